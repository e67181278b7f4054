//! Streams and their consumer groups. The end-to-end tests compare all commands with Redis.

use crate::support::TestClient;
use quorate_server_sim::Standalone;

#[test]
fn each_entry_goes_to_one_consumer_and_to_all_other_readers() {
    let server = Standalone::new(4);
    let mut adding = TestClient::connect(&server);
    adding.assert_replies(&[("XGROUP CREATE jobs workers $ MKSTREAM", "OK")]);
    let mut waiting = Vec::new();
    for command in [
        "XREADGROUP GROUP workers ann COUNT 1 BLOCK 0 STREAMS other jobs > >",
        "XREADGROUP GROUP workers ann COUNT 1 BLOCK 0 STREAMS jobs >",
        "XREADGROUP GROUP workers bob COUNT 1 BLOCK 0 STREAMS jobs >",
        "XREAD BLOCK 0 STREAMS jobs $",
        "XREAD BLOCK 0 STREAMS jobs other $ $",
    ] {
        let mut client = TestClient::connect(&server);
        client.send_words(command);
        waiting.push(client);
    }
    assert_eq!(waiting[0].next_reply(), "NOGROUP No such key or consumer group");
    adding.assert_replies(&[("XADD jobs 1-0 task a", "\"1-0\"")]);
    let first = "[[\"jobs\" [[\"1-0\" [\"task\" \"a\"]]]]]";
    for reader in [1, 3, 4] {
        assert_eq!(waiting[reader].next_reply(), first, "{reader}");
    }
    adding.assert_replies(&[("XADD jobs 2-0 task b", "\"2-0\"")]);
    assert_eq!(waiting[2].next_reply(), "[[\"jobs\" [[\"2-0\" [\"task\" \"b\"]]]]]");
    adding.assert_replies(&[
        ("XPENDING jobs workers", "[2 \"1-0\" \"2-0\" [[\"ann\" \"1\"] [\"bob\" \"1\"]]]"),
        ("XACK jobs workers 1-0 2-0 3-0", "2"),
        ("XREADGROUP GROUP workers ann BLOCK 10 STREAMS jobs >", "nil"),
        (
            "XREADGROUP GROUP workers ann STREAMS jobs $",
            "ERR XREADGROUP does not accept the ID $: use > for new entries",
        ),
    ]);
}

#[test]
fn streams_are_read_in_transactions_and_scripts() {
    let server = Standalone::new(4);
    let mut client = TestClient::connect(&server);
    let read = "XREADGROUP GROUP g c BLOCK 0 COUNT 1 STREAMS s t > >";
    client.assert_replies(&[
        ("SELECT 3", "OK"),
        ("XGROUP CREATE s g 0 MKSTREAM", "OK"),
        ("XGROUP CREATE t g 0 MKSTREAM", "OK"),
        ("XADD s 1-0 f v", "\"1-0\""),
        ("MULTI", "OK"),
        (read, "QUEUED"),
        (read, "QUEUED"),
        ("XREAD STREAMS s 0", "QUEUED"),
        ("EXEC", "[[[\"s\" [[\"1-0\" [\"f\" \"v\"]]]]] nil [[\"s\" [[\"1-0\" [\"f\" \"v\"]]]]]]"),
        ("XADD t 2-0 f v", "\"2-0\""),
    ]);
    let script = "local streams = redis.call('XREADGROUP', 'GROUP', 'g', 'c', 'STREAMS', 's', 't', '>', '>')
        return {#streams, streams[1][1], streams[1][2][1][1], redis.call('XACK', 't', 'g', '2-0')}";
    client.send_parts(&["EVAL", script, "2", "s", "t"]);
    assert_eq!(client.next_reply(), "[1 \"t\" \"2-0\" 1]");
    client.send_parts(&["EVAL_RO", script, "2", "s", "t"]);
    assert!(client.next_reply().starts_with("ERR"));
}

#[test]
fn option_of_xadd_may_follow_the_limit() {
    let server = Standalone::new(4);
    let mut client = TestClient::connect(&server);
    client.assert_replies(&[
        ("XADD s MAXLEN 1 NOMKSTREAM 1-0 f v", "nil"),
        ("XADD s 1-0 f v", "\"1-0\""),
        ("XADD s MAXLEN ~ 1 LIMIT 5 NOMKSTREAM 2-0 f v", "\"2-0\""),
        ("XADD s MAXLEN = 1 3-0 nomkstream v", "\"3-0\""),
        ("XRANGE s - +", "[[\"3-0\" [\"nomkstream\" \"v\"]]]"),
    ]);
}

#[test]
fn group_that_a_later_stream_lacks_prevents_all_deliveries() {
    let server = Standalone::new(4);
    let mut client = TestClient::connect(&server);
    let (read, no_group) = ("XREADGROUP GROUP g c STREAMS s t > >", "NOGROUP No such key or consumer group");
    let added = [("XGROUP CREATE s g 0 MKSTREAM", "OK"), ("XADD s 1-0 f v", "\"1-0\""), (read, no_group)];
    client.assert_replies(&added);
    let executed = format!("[{no_group}]");
    client.assert_replies(&[("MULTI", "OK"), (read, "QUEUED"), ("EXEC", &executed)]);
    client.send_parts(
        &["EVAL", "return redis.call(unpack(ARGV))", "0"]
            .into_iter()
            .chain(read.split(' '))
            .collect::<Vec<_>>(),
    );
    assert_eq!(client.next_reply(), no_group);
    client.assert_replies(&[("XPENDING s g", "[0 nil nil nil]")]);
}

#[test]
fn read_returns_the_streams_that_fit_into_a_reply() {
    let server = Standalone::new(4);
    let mut client = TestClient::connect(&server);
    let value = "x".repeat(400 * 1024);
    for stream in ["a", "b", "c"] {
        client.assert_replies(&[(&format!("XGROUP CREATE {stream} g 0 MKSTREAM"), "OK")]);
        client.assert_replies(&[(&format!("XADD {stream} 1-0 f {value}"), "\"1-0\"")]);
    }
    let entries = |stream: &str| format!("[\"{stream}\" [[\"1-0\" [\"f\" \"{value}\"]]]]");
    let (first, second) = (format!("[{} {}]", entries("a"), entries("b")), format!("[{}]", entries("c")));
    // What was not returned was not delivered either.
    let read = "XREADGROUP GROUP g ann STREAMS a b c > > >";
    client.assert_replies(&[(read, &first), (read, &second), (read, "nil")]);
    let repeated = format!("XREAD STREAMS{}{}", " a".repeat(4_000), " 0".repeat(4_000));
    client.assert_replies(&[(&repeated, &format!("[{0} {0}]", entries("a")))]);
    let script = "return #redis.call('XREAD', 'STREAMS', 'a', 'a', 'a', 0, 0, 0)";
    client.send_parts(&["EVAL", script, "1", "a"]);
    let reply = client.next_reply();
    assert!(reply.contains("reply is larger"), "{reply}");
}
