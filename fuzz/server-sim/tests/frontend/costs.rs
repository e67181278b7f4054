//! Allocations and allocated bytes for each request, in the frontend and the machine of one node. They do not
//! depend on the speed of the computer. `cargo test -p quorate-server-sim costs:: -- --nocapture` prints
//! them.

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
