//! Connections: malformed input, time limits, and bounded memory.

use crate::support::TestClient;
use quorate_frontend::{Config, End};
use quorate_server_sim::{Socket, Standalone};
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn pipelined_requests_are_answered_in_order() {
    let server = Standalone::start();
    let mut client = TestClient::connect(&server);
    for number in 0..1000 {
        client.send_words(&format!("SET k {number}"));
        client.send_words("GET k");
    }
    for number in 0..1000 {
        assert_eq!(client.next_reply(), "OK");
        assert_eq!(client.next_reply(), format!("\"{number}\""));
    }
}

#[test]
fn malformed_request_gets_error_and_closes_connection() {
    let server = Standalone::start();
    let large = format!("*2\r\n$4\r\nECHO\r\n${}\r\n", 2 * 1024 * 1024);
    for (bytes, error) in [
        ("POST / HTTP/1.1\r\n", "ERR Protocol error: this is not a web server"),
        ("\0\0\0", "ERR Protocol error: expected '*', got '\\x00'"),
        ("*1\r\n*1\r\n*1\r\n", "ERR Protocol error: expected '$', got '*'"),
        ("*100000\r\n", "ERR Protocol error: invalid multibulk length, at most 32768 parts"),
        (&large, "ERR Protocol error: invalid bulk length, at most 2097152 bytes per request"),
    ] {
        let mut client = TestClient::connect(&server);
        client.send_words("PING");
        client.send_bytes(bytes.as_bytes());
        assert_eq!(client.next_reply(), "PONG", "what was whole is answered");
        assert_eq!(client.next_reply(), error);
        assert_eq!(client.next_reply(), "closed");
    }
}

#[test]
fn incomplete_request_has_no_effect() {
    let server = Standalone::start();
    let mut half = TestClient::connect(&server);
    half.send_bytes(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\n");
    drop(half);
    let mut client = TestClient::connect(&server);
    client.assert_replies(&[("GET k", "nil")]);
}

fn send(server: &Standalone, request: &[u8]) -> Socket {
    let socket = server.connect();
    socket.send(request);
    socket
}

/// Why a connection ends, and after how many seconds. `None` if it lasts for ten minutes.
fn end_of(socket: &Socket) -> Option<(End, u64)> {
    (1..=600).find_map(|seconds| {
        socket.server().advance(SECOND);
        Some((socket.end()?, seconds))
    })
}

fn server_with_password() -> Standalone {
    let server = Standalone::start();
    server.block_on(server.frontend().set_password("secret")).expect("its job runs");
    server
}

#[test]
fn client_has_to_finish_a_request_but_may_be_idle() {
    let server = Standalone::start();
    assert_eq!(end_of(&send(&server, b"*1\r\n$4\r\nPI")), Some((End::TimedOut, 30)));
    assert_eq!(end_of(&server.connect()), None);
    let limited = Standalone::with_config(Config { idle_timeout: Some(60 * SECOND), ..Config::default() });
    assert_eq!(end_of(&limited.connect()), Some((End::TimedOut, 60)));
}

#[test]
fn client_has_to_keep_reading_a_backup() {
    assert_eq!(end_of(&send(&Standalone::start(), b"QUORATE.BACKUP\r\n")), Some((End::TimedOut, 60)));
}

#[test]
fn client_that_fills_its_buffer_while_it_waits_is_disconnected() {
    let requests = [b"BLPOP l 0\r\n".to_vec(), b"PING\r\n".repeat(10_000)].concat();
    assert_eq!(end_of(&send(&Standalone::start(), &requests)), Some((End::TimedOut, 30)));
}

#[test]
fn guest_is_disconnected_also_while_its_password_waits_for_its_turn() {
    let server = server_with_password();
    let guests: Vec<_> =
        (0..20).map(|number| send(&server, format!("AUTH {number}\r\n").as_bytes())).collect();
    assert_eq!(end_of(&guests[19]), Some((End::TimedOut, 10)));
    assert!(guests.iter().all(|guest| guest.end().is_some()));
}

#[test]
fn guest_that_sends_without_pause_is_disconnected() {
    let guest = server_with_password().connect();
    for _ in 0..10 {
        assert_eq!(guest.end(), None);
        guest.send(b"\n");
        guest.server().advance(SECOND);
    }
    assert_eq!(guest.end(), Some(End::TimedOut));
}

#[test]
fn client_can_log_in_again_after_a_reset() {
    let server = server_with_password();
    let mut client = TestClient::connect(&server);
    for (request, reply, pause) in
        [("AUTH secret", "OK", 60), ("RESET", "RESET", 5), ("AUTH secret", "OK", 60), ("PING", "PONG", 0)]
    {
        assert_eq!(client.request(request), reply);
        server.advance(pause * SECOND);
    }
}

#[test]
fn client_that_does_not_read_costs_bounded_memory_and_time() {
    for request in ["GET k\r\n", "LRANGE l 0 -1\r\n"] {
        let server = Standalone::start();
        let (mut other, slow, value) =
            (TestClient::connect(&server), server.connect(), "x".repeat(128 * 1024));
        other.assert_replies(&[
            (&format!("SET k {value}"), "OK"),
            (&format!("RPUSH l {value} {value} {value} {value}"), "4"),
        ]);
        slow.set_paused(true);
        slow.send(request.repeat(2_000).as_bytes());
        assert!(
            server.buffered_bytes() < if request.starts_with('L') { 5 << 20 } else { 17 << 20 },
            "{}",
            server.buffered_bytes()
        );
        other.assert_replies(&[("DEL k", "1")]);
        assert_eq!(end_of(&slow), Some((End::TimedOut, 30)));
    }
}

/// A server with a list of 500 kB, and clients that send these requests and do not read.
fn clients_that_do_not_read(count: usize, requests: &str) -> (Standalone, Vec<Socket>) {
    let server = Standalone::start();
    let element = "x".repeat(500_000);
    let mut writer = TestClient::connect(&server);
    writer.send_parts(&["RPUSH", "l", &element]);
    assert_eq!(writer.next_reply(), "1");
    let clients: Vec<_> = (0..count).map(|_| server.connect()).collect();
    for client in &clients {
        client.set_paused(true);
        client.send(requests.as_bytes());
    }
    (server, clients)
}

#[test]
fn large_reply_to_a_query_is_kept_only_within_the_budget() {
    for request in ["LRANGE l 0 -1\r\n", "LINDEX l 0\r\n"] {
        let (server, clients) = clients_that_do_not_read(800, &request.repeat(2));
        // Beside the budget, each connection has 128 KiB.
        let max_bytes = (256 << 20) + 800 * (128 << 10);
        assert!(server.total_buffered_bytes() < max_bytes, "{}", server.total_buffered_bytes());
        TestClient::connect(&server).assert_replies(&[("LLEN l", "1")]);

        let mut read_bytes = 0;
        for client in clients.iter().chain(&clients) {
            client.set_paused(false);
            read_bytes += client.receive().len();
        }
        assert_eq!(read_bytes / 500_000, 2 * clients.len());
    }
}

#[test]
fn replies_that_wait_are_limited_for_all_clients_together() {
    let (server, clients) = clients_that_do_not_read(100, &"MULTI\r\nLINDEX l 0\r\nEXEC\r\n".repeat(16));
    assert!(server.total_buffered_bytes() < 320 << 20, "{}", server.total_buffered_bytes());
    server.advance(5 * SECOND);
    assert_eq!([clients[0].end(), clients[99].end()], [Some(End::Overloaded), None]);
    TestClient::connect(&server).assert_replies(&[("LLEN l", "1")]);
}

#[test]
fn renewal_passes_a_flood_of_writes() {
    let server = Standalone::start();
    let mut holder = TestClient::connect(&server);
    let session = holder.request("LOCK.OPEN 1 10000");
    server.set_disk_hangs(true);
    let flood: Vec<_> = (0..100).map(|_| send(&server, &b"INCR n\r\n".repeat(128))).collect();
    holder.send_bytes(format!("LOCK.RENEW {session}\r\nGET n\r\n").as_bytes());
    server.set_disk_hangs(false);
    assert_eq!(holder.next_reply(), "OK");
    let earlier: usize = holder.next_reply().trim_matches('"').parse().expect("a number");
    assert!(earlier < flood.len() * 128 / 2, "{earlier} writes came before the renewal");
}

#[test]
fn shutdown_delivers_pending_replies() {
    let server = Standalone::start();
    let [mut writing, mut waiting] = [(); 2].map(|()| TestClient::connect(&server));
    waiting.send_words("BLPOP l 0");
    server.set_disk_hangs(true);
    writing.send_words("INCRBY n 7");
    server.frontend().close();
    server.set_disk_hangs(false);
    assert_eq!([writing.next_reply(), writing.next_reply()], ["7", "closed"]);
    assert!(waiting.next_reply().starts_with("CLUSTERDOWN this node is stopping"));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn requests_queue_for_admission_instead_of_failing() {
    let server = Standalone::start();
    let large = "v".repeat(quorate_kv::keyspace::limits::VALUE_BYTES);
    // More requests than a node allows in flight, and more bytes.
    for (count, pipeline, value) in [(1_000, 5, "v"), (48, 1, &large)] {
        let mut clients: Vec<_> = (0..count).map(|_| TestClient::connect(&server)).collect();
        server.set_disk_hangs(true);
        for (number, client) in clients.iter_mut().enumerate() {
            (0..pipeline).for_each(|_| client.send_words(&format!("MSET a{number} {value} b{number} v")));
        }
        server.set_disk_hangs(false);
        clients
            .iter_mut()
            .for_each(|client| (0..pipeline).for_each(|_| assert_eq!(client.next_reply(), "OK")));
    }
}
