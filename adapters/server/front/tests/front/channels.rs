//! Messages to the subscribers of channels.

use crate::support::TestClient;
use quorate_server_sim::Standalone;
use std::time::Duration;

#[test]
fn subscriptions_match_redis() {
    let server = Standalone::new(4);
    let (mut subscriber, mut publisher) = (TestClient::connect(&server), TestClient::connect(&server));
    subscriber.assert_replies(&[("SUBSCRIBE a b", "[\"subscribe\" \"a\" 1]")]);
    assert_eq!(subscriber.next_reply(), "[\"subscribe\" \"b\" 2]");
    subscriber.assert_replies(&[
        ("PSUBSCRIBE a*", "[\"psubscribe\" \"a*\" 3]"),
        ("SSUBSCRIBE a", "[\"ssubscribe\" \"a\" 1]"),
        ("PING", "[\"pong\" \"\"]"),
        ("PING hello", "[\"pong\" \"hello\"]"),
    ]);
    assert!(subscriber.request("GET k").starts_with("ERR Can't execute this command"));
    publisher.assert_replies(&[
        ("PUBLISH a one", "2"),
        ("SPUBLISH a two", "1"),
        ("PUBLISH c three", "0"),
        ("PUBLISH ab four", "1"),
        ("PUBSUB CHANNELS", "[\"a\" \"b\"]"),
        ("PUBSUB CHANNELS [b-z]", "[\"b\"]"),
        ("PUBSUB NUMSUB a none", "[\"a\" 1 \"none\" 0]"),
        ("PUBSUB NUMPAT", "1"),
        ("PUBSUB SHARDCHANNELS", "[\"a\"]"),
        ("PUBSUB SHARDNUMSUB a", "[\"a\" 1]"),
        ("UNSUBSCRIBE", "[\"unsubscribe\" nil 0]"),
    ]);
    for message in [
        "[\"message\" \"a\" \"one\"]",
        "[\"pmessage\" \"a*\" \"a\" \"one\"]",
        "[\"smessage\" \"a\" \"two\"]",
        "[\"pmessage\" \"a*\" \"ab\" \"four\"]",
    ] {
        assert_eq!(subscriber.next_reply(), message);
    }
    subscriber.assert_replies(&[
        ("UNSUBSCRIBE b", "[\"unsubscribe\" \"b\" 2]"),
        ("UNSUBSCRIBE", "[\"unsubscribe\" \"a\" 1]"),
        ("PUNSUBSCRIBE a*", "[\"punsubscribe\" \"a*\" 0]"),
        ("RESET", "RESET"),
        ("GET k", "nil"),
    ]);
    publisher.assert_replies(&[("PUBLISH a one", "0"), ("PUBSUB SHARDCHANNELS", "[]")]);
}

#[test]
fn subscriber_in_resp3_gets_replies_between_its_messages() {
    let server = Standalone::new(1);
    let mut client = TestClient::connect(&server);
    client.send_bytes(b"HELLO 3\r\nSUBSCRIBE a\r\nPUBLISH a one\r\nECHO x\r\nUNSUBSCRIBE a\r\nQUIT\r\n");
    let received = String::from_utf8(client.read_to_end()).expect("text");
    let expected = ">3\r\n$9\r\nsubscribe\r\n$1\r\na\r\n:1\r\n:1\r\n$1\r\nx\r\n\
                    >3\r\n$7\r\nmessage\r\n$1\r\na\r\n$3\r\none\r\n\
                    >3\r\n$11\r\nunsubscribe\r\n$1\r\na\r\n:0\r\n+OK\r\n";
    assert!(received.ends_with(expected), "{received}");
}

#[test]
fn subscriber_that_does_not_read_is_disconnected() {
    let server = Standalone::new(1);
    let (mut subscriber, mut publisher) = (TestClient::connect(&server), TestClient::connect(&server));
    subscriber.assert_replies(&[("SUBSCRIBE a", "[\"subscribe\" \"a\" 1]")]);
    subscriber.socket.set_paused(true);
    let payload = "x".repeat(500_000);
    let mut messages = 0;
    while publisher.request(&format!("PUBLISH a {payload}")) == "1" {
        messages += 1;
        assert!(messages < 1_000, "500 MB wait for the subscriber");
    }
    assert!(subscriber.read_to_end().len() < messages * payload.len());
}

#[test]
fn names_and_patterns_are_compared_only_if_they_are_short() {
    let server = Standalone::new(1);
    let mut client = TestClient::connect(&server);
    let [name, pattern] = [1025, 257].map(|length| "x".repeat(length));
    let longer_than = |length| format!("ERR the name is longer than {length} bytes");
    client.assert_replies(&[
        (&format!("PUBLISH {name} x"), &longer_than(1024)),
        (&format!("PUBSUB CHANNELS {pattern}"), &longer_than(256)),
        (&format!("PUBSUB SHARDCHANNELS {pattern}"), &longer_than(256)),
    ]);
}

#[test]
fn patterns_of_a_node_have_a_size_limit() {
    let server = Standalone::new(4);
    let (mut first, mut second) = (TestClient::connect(&server), TestClient::connect(&server));
    let pattern = |index: usize| format!("{index:255}*").replace(' ', "a");
    for index in 0..64 {
        assert!(first.request(&format!("PSUBSCRIBE {}", pattern(index))).starts_with("[\"psubscribe\""));
    }
    assert!(second.request("PSUBSCRIBE x").contains("exceed 16384 bytes"));
    assert!(second.request(&format!("PSUBSCRIBE {}", pattern(0))).starts_with("[\"psubscribe\""));
}

#[test]
fn changes_of_keys_are_sent_if_the_setting_says_so() {
    let server = Standalone::new(4);
    let (mut subscriber, mut client) = (TestClient::connect(&server), TestClient::connect(&server));
    subscriber.assert_replies(&[("PSUBSCRIBE __key*", "[\"psubscribe\" \"__key*\" 1]")]);
    client.assert_replies(&[
        ("SET quiet 1", "OK"),
        ("CONFIG GET notify-keyspace-events", "[\"notify-keyspace-events\" \"\"]"),
        ("CONFIG SET notify-keyspace-events KA", "OK"),
        ("CONFIG GET notify*", "[]"),
        ("SET a 1 PX 50", "OK"),
        ("SET a 2 NX", "nil"),
        ("DEL a none", "1"),
        ("SELECT 2", "OK"),
        ("RPUSH l 1", "1"),
        ("LMOVE l l2 LEFT LEFT", "\"1\""),
        ("MULTI", "OK"),
        ("HSET h f 1", "QUEUED"),
        ("SADD s 1", "QUEUED"),
        ("EXEC", "[1 1]"),
        ("CONFIG SET notify-keyspace-events Ex", "OK"),
        ("SET b 1 PX 50", "OK"),
    ]);
    server.advance(Duration::from_millis(50));
    client.assert_replies(&[
        ("GET b", "nil"),
        ("CONFIG GET notify-keyspace-events", "[\"notify-keyspace-events\" \"xE\"]"),
        ("CONFIG SET notify-keyspace-events ''", "OK"),
        ("SET c 1 PX 50", "OK"),
    ]);
    server.advance(Duration::from_millis(50));
    client.assert_replies(&[("GET c", "nil"), ("PUBLISH __key:end end", "1")]);
    for (channel, message) in [
        ("__keyspace@0__:a", "set"),
        ("__keyspace@0__:a", "expire"),
        ("__keyspace@0__:a", "del"),
        ("__keyspace@2__:l", "rpush"),
        ("__keyspace@2__:l2", "lpush"),
        ("__keyspace@2__:l", "lpop"),
        ("__keyspace@2__:l", "del"),
        ("__keyspace@2__:h", "hset"),
        ("__keyspace@2__:s", "sadd"),
        ("__keyevent@2__:expired", "b"),
        ("__key:end", "end"),
    ] {
        let expected = format!("[\"pmessage\" \"__key*\" \"{channel}\" \"{message}\"]");
        assert_eq!(subscriber.next_reply(), expected);
    }
}
