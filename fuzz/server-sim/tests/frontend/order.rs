//! The order of a pipeline, and requests whose outcome is unknown. The simulator has these under faults.

use crate::support::TestClient;
use quorate_server_sim::Standalone;

/// The entries in the log, whether or not they are durable.
fn entries(server: &Standalone) -> u64 {
    server.raft_status().last.get()
}

#[test]
fn only_consecutive_writes_are_in_flight_together() {
    let server = Standalone::start();
    let mut client = TestClient::connect(&server);
    client.request("MSET a 0 b 0");
    for (next, in_flight) in [("INCR a", 4), ("INCR b", 4), ("GET a", 2), ("DEL a b", 4), ("APPEND a 1", 2)] {
        server.set_disk_hangs(true);
        let before = entries(&server);
        client.send_bytes(format!("INCR a\r\nINCR a\r\n{next}\r\nINCR a\r\n").as_bytes());
        assert!(client.is_waiting());
        assert_eq!(entries(&server) - before, in_flight, "{next}");
        server.set_disk_hangs(false);
        assert!((0..4).all(|_| client.next_reply().trim_matches('"').parse::<u64>().is_ok()));
    }
}

#[test]
fn pipeline_has_one_costly_write_in_flight() {
    let server = Standalone::start();
    for search in
        ["LINSERT l BEFORE b c\r\n", "LREM l 0 b\r\n", "RPOPLPUSH l l\r\n", "MULTI\r\nLPOS l b\r\nEXEC\r\n"]
    {
        let mut client = TestClient::connect(&server);
        client.request("RPUSH l a");
        server.set_disk_hangs(true);
        let before = entries(&server);
        client.send_bytes(search.repeat(8).as_bytes());
        assert_eq!(entries(&server) - before, 1, "{search}");
        server.set_disk_hangs(false);
        assert_eq!(entries(&server) - before, 8, "{search}");
    }
}

#[test]
fn few_commands_whose_replies_may_be_large_are_in_flight() {
    let server = Standalone::start();
    let mut clients: Vec<_> = (0..50).map(|_| TestClient::connect(&server)).collect();
    clients[0].request("RPUSH l a");
    server.set_disk_hangs(true);
    let before = entries(&server);
    clients.iter_mut().for_each(|client| client.send_words("LPOP none 100000"));
    // A busy node collects requests for a moment.
    server.advance(std::time::Duration::from_millis(10));
    assert_eq!(entries(&server) - before, 32);
    server.set_disk_hangs(false);
    assert!(clients.iter_mut().all(|client| client.next_reply() == "nil"));
}

#[test]
fn each_request_wakes_the_node_unless_its_batch_waits() {
    let server = Standalone::start();
    let mut client = TestClient::connect(&server);
    client.request("SET a 0");
    server.set_disk_hangs(true);
    let mut wake_ups_and_entries = |requests: usize| {
        let entries_before = entries(&server);
        let wake_ups_before = server.wake_ups();
        client.send_bytes("SET a 1\r\n".repeat(requests).as_bytes());
        (server.wake_ups() - wake_ups_before, entries(&server) - entries_before)
    };

    assert_eq!(wake_ups_and_entries(8), (8, 8));
    assert_eq!(wake_ups_and_entries(1), (1, 0), "the step sets the deadline of the next batch");
    assert_eq!(wake_ups_and_entries(6), (0, 0));
    assert_eq!(wake_ups_and_entries(1), (1, 8), "the batch is as large as the one in flight");
}

#[test]
fn reads_keep_their_order_if_their_batch_ends_early() {
    let mut client = TestClient::connect(&Standalone::start());
    let large = "x".repeat(400_000);
    client.send_parts(&["RPUSH", "l", &large, &large, "a", "b"]);
    assert_eq!(client.next_reply(), "4");
    let requests = ["LPOS l a", "LPOS l b", "LINDEX l 0", "LLEN l", "LPOS l c", "RPOP l", "LPOS l b", "PING"];
    assert!(
        client.pipeline(&requests) == ["2", "3", &format!("{large:?}"), "4", "nil", "\"b\"", "nil", "PONG"]
    );
}

#[test]
fn no_request_starts_while_an_earlier_one_may_still_take_effect() {
    let server = Standalone::start();
    let mut client = TestClient::connect(&server);
    client.assert_replies(&[("SET a 0", "OK")]);
    server.set_disk_hangs(true);
    assert!(client.request("INCR a").starts_with("CLUSTERDOWN"));
    let replies = client.pipeline(&["INCR b", "PING", "GET a"]);
    assert!(
        replies[0].starts_with("CLUSTERDOWN") && replies[1] == "PONG" && replies[2] == replies[0],
        "{replies:?}"
    );
    server.set_disk_hangs(false);
    client.assert_replies(&[("MGET a b", "[\"1\" nil]")]);
}
