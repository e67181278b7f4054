//! Messages to the subscribers of channels.

use crate::support::TestClient;
use quorate_server_sim::Standalone;

#[test]
fn subscriptions_match_redis() {
    let server = Standalone::start();
    let (mut subscriber, mut publisher) = (TestClient::connect(&server), TestClient::connect(&server));
    subscriber.assert_replies(&[("SUBSCRIBE a b", "[\"subscribe\" \"a\" 1]")]);
    assert_eq!(subscriber.next_reply(), "[\"subscribe\" \"b\" 2]");
    subscriber.assert_replies(&[
        ("PSUBSCRIBE a*", "[\"psubscribe\" \"a*\" 3]"),
        ("PING", "[\"pong\" \"\"]"),
        ("PING hello", "[\"pong\" \"hello\"]"),
    ]);
    assert!(subscriber.request("GET k").starts_with("ERR Can't execute this command"));
    publisher.assert_replies(&[
        ("PUBLISH a one", "2"),
        ("PUBLISH c three", "0"),
        ("PUBLISH ab four", "1"),
        ("PUBSUB CHANNELS", "[\"a\" \"b\"]"),
        ("PUBSUB CHANNELS [b-z]", "[\"b\"]"),
        ("PUBSUB NUMSUB a none", "[\"a\" 1 \"none\" 0]"),
        ("PUBSUB NUMPAT", "1"),
        ("UNSUBSCRIBE", "[\"unsubscribe\" nil 0]"),
    ]);
    for message in [
        "[\"message\" \"a\" \"one\"]",
        "[\"pmessage\" \"a*\" \"a\" \"one\"]",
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
    publisher.assert_replies(&[("PUBLISH a one", "0"), ("PUBSUB CHANNELS", "[]")]);
}

#[test]
fn subscriber_in_resp3_gets_replies_between_its_messages() {
    let server = Standalone::start();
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
    let server = Standalone::start();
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
    let server = Standalone::start();
    let mut client = TestClient::connect(&server);
    let [name, pattern] = [1025, 257].map(|length| "x".repeat(length));
    let longer_than = |length| format!("ERR the name is longer than {length} bytes");
    client.assert_replies(&[
        (&format!("PUBLISH {name} x"), &longer_than(1024)),
        (&format!("PUBSUB CHANNELS {pattern}"), &longer_than(256)),
    ]);
}

#[test]
fn patterns_of_a_node_have_a_size_limit() {
    let server = Standalone::start();
    let (mut first, mut second) = (TestClient::connect(&server), TestClient::connect(&server));
    let pattern = |index: usize| format!("{index:255}*").replace(' ', "a");
    for index in 0..64 {
        assert!(first.request(&format!("PSUBSCRIBE {}", pattern(index))).starts_with("[\"psubscribe\""));
    }
    assert!(second.request("PSUBSCRIBE x").contains("exceed 16384 bytes"));
    assert!(second.request(&format!("PSUBSCRIBE {}", pattern(0))).starts_with("[\"psubscribe\""));
}

#[test]
fn pattern_takes_space_once_and_until_its_last_subscriber_leaves() {
    let server = Standalone::start();
    let [mut first, mut second] = [(); 2].map(|()| TestClient::connect(&server));
    let subscribe = |number: u32| format!("PSUBSCRIBE {number:0256}");
    let fits = |client: &mut TestClient, number| !client.request(&subscribe(number)).starts_with("ERR");
    assert!((0..64).all(|number| fits(&mut first, number)));
    assert!(fits(&mut second, 0));

    for (client, has_space) in [(&mut first, false), (&mut second, true)] {
        client.request(&format!("PUNSUBSCRIBE {:0256}", 0));
        assert_eq!(fits(client, 64), has_space);
    }
}
