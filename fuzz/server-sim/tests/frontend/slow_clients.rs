//! Clients that are slow or stall, beside those that are not.

use crate::support::TestClient;
use quorate_frontend::{Connection, End, Time};
use quorate_server_sim::{Socket, Standalone};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
const VALUE_BYTES: usize = 500_000;
/// So many unread values fill the buffers for replies.
const FILLING_VALUES: usize = 730;

/// A server with a large value at `k`, and a client of it.
fn serve() -> (Standalone, TestClient) {
    let server = Standalone::start();
    let mut client = TestClient::connect(&server);
    assert_eq!(client.request(&format!("SET k {}", "x".repeat(VALUE_BYTES))), "OK");
    (server, client)
}

/// Connects clients that send `requests`, one client after the other, and then do nothing.
fn stall(server: &Standalone, count: usize, requests: &[u8]) -> Vec<Socket> {
    let connect = |_| {
        let client = server.connect();
        client.set_paused(true);
        client.send(requests);
        server.advance(Duration::from_micros(100));
        client
    };
    (0..count).map(connect).collect()
}

/// Asserts that some of the `clients` have given way, namely the first ones.
#[track_caller]
fn assert_first_gave_way(clients: &[Socket]) {
    let count = clients.iter().take_while(|client| client.end() == Some(End::Overloaded)).count();
    assert!((1..clients.len() / 2).contains(&count), "{count}");
    assert!(clients[count..].iter().all(|client| client.end().is_none()));
}

/// The beginning of a request with a large argument.
fn large_request_start() -> Vec<u8> {
    [format!("*2\r\n$4\r\nECHO\r\n${VALUE_BYTES}\r\n").into_bytes(), vec![b'x'; 70_000]].concat()
}

/// A client that moves only as many bytes as the test says.
struct SlowClient {
    server: Standalone,
    connection: Connection,
}

impl SlowClient {
    fn connect(server: &Standalone) -> Self {
        let connection = server.frontend().connect(Self::time(server), None, None);
        Self { server: server.clone(), connection }
    }

    fn time(server: &Standalone) -> Time {
        Time { now: server.now(), unix: server.time_of_day() }
    }

    /// Runs the connection and the node until both are idle. Returns why the connection has ended, if it has.
    fn run(&mut self) -> Option<End> {
        for _ in 0..8 {
            let polled =
                self.connection.poll(Self::time(&self.server), &mut Context::from_waker(Waker::noop()));
            if let Poll::Ready(end) = polled {
                return Some(end);
            }
            self.server.advance(Duration::ZERO);
        }
        None
    }

    /// Returns false if the server accepts no bytes at the moment.
    fn send(&mut self, bytes: &[u8]) -> bool {
        assert_eq!(self.run(), None);
        let Some(input) = self.connection.input() else { return false };
        input.extend_from_slice(bytes);
        self.connection.on_received(self.server.now());
        assert_eq!(self.run(), None);
        true
    }

    fn read(&mut self, max_bytes: usize) -> usize {
        assert_eq!(self.run(), None);
        let count = self.connection.output().len().min(max_bytes);
        self.connection.on_sent(count);
        assert_eq!(self.run(), None);
        count
    }
}

/// Connects clients that send `request`.
fn slow_clients(server: &Standalone, count: usize, request: &[u8]) -> Vec<SlowClient> {
    let mut clients = Vec::from_iter((0..count).map(|_| SlowClient::connect(server)));
    for client in &mut clients {
        assert!(client.send(request));
    }
    clients
}

/// Lets each of the `clients` act once a second, until `waiting` has a reply.
fn reply_beside(waiting: &mut TestClient, clients: &mut [SlowClient], act: fn(&mut SlowClient)) -> String {
    for _ in 0..10 {
        if !waiting.is_waiting() {
            break;
        }
        clients.iter_mut().for_each(act);
        waiting.socket.server().advance(SECOND);
    }
    waiting.next_reply()
}

#[test]
fn stalled_readers_give_way_in_order() {
    for request in ["GET k", "LRANGE l 0 -1", "SET k x NX GET"] {
        let (server, mut healthy) = serve();
        assert_eq!(healthy.request(&format!("RPUSH l {}", "x".repeat(VALUE_BYTES))), "1");
        let stalled = stall(&server, FILLING_VALUES + 20, format!("{request}\r\n").as_bytes());
        assert!(server.total_buffered_bytes() < 400 << 20, "{}", server.total_buffered_bytes());

        healthy.assert_replies(&[("SET small v", "OK"), ("GET small", "\"v\"")]);
        assert!(stalled.iter().all(|client| client.end().is_none()));
        assert!(healthy.request("GET k").len() > VALUE_BYTES, "{request}");
        assert_first_gave_way(&stalled);
    }
}

#[test]
fn stalled_writers_give_way_in_order() {
    let (server, mut healthy) = serve();
    let stalled = stall(&server, 260, &large_request_start());
    assert_eq!(healthy.request(&format!("SET k {}", "y".repeat(VALUE_BYTES))), "OK");
    assert_first_gave_way(&stalled);
}

#[test]
fn trickling_request_gives_way_and_its_client_stays() {
    let (server, mut healthy) = serve();
    // So many requests fill the buffers, and none has to wait.
    let mut writers = slow_clients(&server, 238, &large_request_start());

    healthy.send_words(&format!("SET k {}", "y".repeat(VALUE_BYTES)));
    assert_eq!(reply_beside(&mut healthy, &mut writers, |writer| _ = writer.send(b"x")), "OK");
    assert!(writers[120..].iter().all(|writer| writer.connection.output().is_empty()));

    let first = &mut writers[0];
    assert!(first.connection.output().starts_with(b"-TRYAGAIN the request arrived too slowly"));
    first.read(usize::MAX);
    // The line ends complete the refused request. Those beyond its end are empty lines.
    assert!(first.send(&[&[b'\n'; VALUE_BYTES][..], b"PING\r\n"].concat()));
    assert_eq!(first.connection.output(), b"+PONG\r\n");
}

#[test]
fn stalled_tenant_gives_way_only_to_its_own_clients() {
    let (server, mut admin) = serve();
    assert_eq!(admin.request("ACL SETUSER ann on nopass ~* +@all -@admin"), "OK");
    let other = stall(&server, 1, b"GET k\r\n");
    let log_in = |_| {
        let mut client = TestClient::connect(&server);
        assert_eq!(client.request("AUTH ann any"), "OK");
        client
    };
    let mut clients = Vec::from_iter((0..FILLING_VALUES / 4 + 10).map(log_in));
    let mut healthy = clients.pop().expect("many");
    for client in &mut clients {
        client.socket.set_paused(true);
        client.send_words("GET k");
        server.advance(Duration::from_millis(1));
    }

    assert!(healthy.request("GET k").len() > VALUE_BYTES);
    assert_first_gave_way(&Vec::from_iter(clients.into_iter().map(|client| client.socket)));
    assert_eq!(other[0].end(), None);
}

#[test]
fn stalled_pipeline_gives_way_to_another_one() {
    let (server, _) = serve();
    let requests = b"GET k\r\n".repeat(1 << 17);
    let mut stalled = SlowClient::connect(&server);
    while stalled.send(&requests) {}
    // A client that keeps nobody waiting may stay.
    server.advance(10 * SECOND);
    assert_eq!(stalled.run(), None);

    let mut healthy = SlowClient::connect(&server);
    assert!(healthy.send(&requests));
    assert_eq!(stalled.run(), Some(End::Overloaded));
    assert!(healthy.send(&requests));
}

#[test]
fn client_may_take_minutes_for_a_request_and_its_reply() {
    let (server, _) = serve();
    let mut client = SlowClient::connect(&server);
    let request = format!("*2\r\n$4\r\nECHO\r\n${VALUE_BYTES}\r\n{}\r\n", "x".repeat(VALUE_BYTES));
    for piece in request.as_bytes().chunks(50_000) {
        server.advance(20 * SECOND);
        assert!(client.send(piece));
    }

    let mut read_bytes = 0;
    for _ in 0..11 {
        server.advance(20 * SECOND);
        read_bytes += client.read(50_000);
    }
    assert!(read_bytes > VALUE_BYTES);
}

#[test]
fn full_buffers_refuse_queries_and_keep_the_replies_of_commands() {
    let (server, mut client) = serve();
    let mut readers = slow_clients(&server, FILLING_VALUES, b"GET k\r\n");

    client.send_words("GET k");
    let reply = reply_beside(&mut client, &mut readers, |reader| _ = reader.read(100));
    assert!(reply.starts_with("TRYAGAIN"), "{reply:.20}");
    assert!(client.request("SET k new GET").len() > VALUE_BYTES);
    client.assert_replies(&[("GET k", "\"new\"")]);
}

#[test]
fn overdrawn_buffers_refuse_commands_before_their_effect() {
    let (server, mut client) = serve();
    let _stalled = stall(&server, 2 * FILLING_VALUES, b"SET k x NX GET\r\n");
    assert!(client.request("SET k new GET").starts_with("TRYAGAIN"));
    client.assert_replies(&[("STRLEN k", &VALUE_BYTES.to_string()), ("SET small v", "OK")]);
}

#[test]
fn value_in_many_replies_of_a_connection_counts_once() {
    for request in ["SET k x NX GET\r\n", "MULTI\r\nGET k\r\nEXEC\r\n"] {
        let (server, mut client) = serve();
        let mut readers = slow_clients(&server, 16, request.repeat(128).as_bytes());

        client.send_words("GET k");
        let reply = reply_beside(&mut client, &mut readers, |reader| _ = reader.read(100));
        assert!(reply.len() > VALUE_BYTES, "{request}: {reply}");
    }
}

#[test]
fn large_request_without_a_buffer_is_refused_and_aborts_its_transaction() {
    let (server, mut client) = serve();
    let mut writers = slow_clients(&server, 240, &large_request_start());
    let keys = format!(" {}", "k".repeat(1_000)).repeat(100);
    let mut assert_refused = |client: &mut TestClient, request: &str| {
        client.send_words(&format!("{request}{keys}"));
        let reply = reply_beside(client, &mut writers, |writer| _ = writer.send(&[b'x'; 33_000]));
        assert!(reply.starts_with("TRYAGAIN large requests"), "{reply}");
    };

    client.assert_replies(&[("MULTI", "OK"), ("DEL k", "QUEUED")]);
    assert_refused(&mut client, "MSET");
    assert!(client.request("EXEC").starts_with("EXECABORT"));

    assert_refused(&mut client, "WATCH");
    client.assert_replies(&[("MULTI", "OK"), ("DEL k", "QUEUED")]);
    assert!(client.request("EXEC").starts_with("EXECABORT"));
    client.assert_replies(&[("EXISTS k", "1")]);
}

#[test]
fn subscriber_that_reads_outlasts_a_burst_and_a_stalled_one_does_not() {
    let (server, mut publisher) = serve();
    let mut reader = slow_clients(&server, 1, b"SUBSCRIBE a\r\n").remove(0);
    let stalled = stall(&server, 1, b"SUBSCRIBE a\r\n");

    let (messages, mut read_bytes) = (24, 0);
    for _ in 0..messages {
        publisher.request(&format!("PUBLISH a {}", "x".repeat(VALUE_BYTES)));
        server.advance(SECOND);
        read_bytes += reader.read(1_000);
    }
    assert_eq!(stalled[0].end(), Some(End::Overloaded));

    read_bytes += (0..2 * messages).map(|_| reader.read(usize::MAX)).sum::<usize>();
    assert_eq!(read_bytes / VALUE_BYTES, messages);
}

/// Publishes `count` large messages.
fn publish(publisher: &mut TestClient, channel: &str, count: usize) {
    let request = format!("PUBLISH {channel} {}", "x".repeat(VALUE_BYTES));
    for _ in 0..count {
        publisher.request(&request);
    }
}

#[test]
fn subscriber_that_is_furthest_behind_gives_way_to_a_burst() {
    let (server, mut publisher) = serve();
    let mut behind = slow_clients(&server, 1, b"SUBSCRIBE a\r\n").remove(0);
    let mut other = slow_clients(&server, 1, b"SUBSCRIBE b\r\n").remove(0);
    publish(&mut publisher, "a", 280);
    assert_eq!(behind.run(), None);

    publish(&mut publisher, "b", 50);
    assert_eq!([behind.run(), other.run()], [Some(End::Overloaded), None]);
    assert_eq!((0..100).map(|_| other.read(usize::MAX)).sum::<usize>() / VALUE_BYTES, 50);
}

#[test]
fn subscribers_of_a_tenant_fall_behind_only_within_its_share() {
    let (server, mut publisher) = serve();
    assert_eq!(publisher.request("ACL SETUSER ann on nopass &* +@all -@admin"), "OK");
    let mut other = slow_clients(&server, 1, b"SUBSCRIBE other\r\n").remove(0);
    let subscribe =
        |channel| slow_clients(&server, 2, format!("AUTH ann any\r\nSUBSCRIBE {channel}\r\n").as_bytes());
    let mut pairs = ["a", "b"].map(subscribe);
    publish(&mut publisher, "other", 100);

    // Each pair fits into the share alone, because a message counts once.
    publish(&mut publisher, "a", 70);
    publish(&mut publisher, "b", 50);
    let ends = pairs.each_mut().map(|pair| Vec::from_iter(pair.iter_mut().map(SlowClient::run)));
    assert_eq!(ends, [[Some(End::Overloaded); 2], [None; 2]]);
    assert_eq!(other.run(), None);
}
