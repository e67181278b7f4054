//! Allocations and allocated bytes for each request, in the frontend and the machine of one node. They do not
//! depend on the speed of the computer. `cargo test -p quorate-server-sim costs:: -- --nocapture` prints
//! them.

use crate::support::TestClient;
use quorate::cluster::Level;
use quorate_server_sim::Standalone;

const REQUESTS: u64 = 1_000;
const VALUE_BYTES: usize = 256;

#[test]
fn requests_take_few_allocations() {
    let client = Standalone::start().connect();
    client.send(b"LOCK.OPEN 1 60000\r\n");
    let session =
        String::from_utf8(client.receive()).expect("a number").trim_matches([':', '\r', '\n']).to_owned();
    // The request, and its limits. They include the socket of the simulator.
    for (request, max_count, max_bytes) in [
        (format!("SET key {}", "v".repeat(VALUE_BYTES)), 16, 4_000),
        ("GET key".to_owned(), 14, 3_200),
        (format!("LOCK.ACQUIRE {session} name 0"), 10, 7_500),
    ] {
        let parts: Vec<_> = request.split(' ').map(|part| format!("${}\r\n{part}\r\n", part.len())).collect();
        let bytes = format!("*{}\r\n{}", parts.len(), parts.concat());
        let send = || {
            client.send(bytes.as_bytes());
            assert!(client.receive().first().is_some_and(|kind| *kind != b'-'));
        };
        // Buffers grow to their size.
        (0..REQUESTS).for_each(|_| send());
        let used = allocation_counter::measure(|| (0..REQUESTS).for_each(|_| send()));
        let (count, bytes) = (used.count_total / REQUESTS, used.bytes_total / REQUESTS);
        println!("{request:.12}: {count} allocations, {bytes} bytes");
        assert!(count <= max_count && bytes <= max_bytes, "{request:.12}");
    }
}

/// A client of a server with a string `k` and a field `f` of the hash `h`, each of `length` bytes.
fn client_with_values(level: Level, length: usize) -> TestClient {
    let mut client = TestClient::connect(&Standalone::at_level(level));
    let value = "v".repeat(length);
    for request in [&["SET", "k", &value][..], &["HSET", "h", "f", &value]] {
        client.send_parts(request);
        client.next_reply();
    }
    client
}

#[test]
fn range_and_length_do_not_copy_a_long_value() {
    let copies = |level| {
        let mut client = client_with_values(level, 100_000);
        [("GETRANGE k 0 1", "\"vv\""), ("HSTRLEN h f", "100000")].map(|reply| {
            allocation_counter::measure(|| client.assert_replies(&[reply])).bytes_total / 100_000
        })
    };
    // The first release can only read the whole field.
    assert_eq!([Level::LATEST, Level::FIRST].map(copies), [[0, 0], [0, 1]]);
}

#[test]
fn append_logs_the_whole_string_only_at_the_first_level() {
    let [latest, first] = [Level::LATEST, Level::FIRST].map(|level| {
        let mut client = client_with_values(level, 400_000);
        client.pipeline(&["MULTI", "APPEND k a", "APPEND k b", "APPEND k c"]);
        client.request("EXEC")
    });
    assert_eq!(latest, "[400001 400002 400003]");
    assert!(first.starts_with("ERR command is larger"), "{first}");
}
