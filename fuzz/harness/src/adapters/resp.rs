//! Fuzzes the Redis server with arbitrary requests in pieces of any size. Each request gets one reply, and
//! memory is bounded.

mod all_commands;
mod generator;
mod replies;

use crate::tape::Tape;
use quorate_server_sim::Standalone;
use replies::ReplyCounter;

/// Heap limit for a connection and a small state.
const MAX_HEAP_BYTES: u64 = 4 << 20;
/// Less than a connection reads ahead while its client waits for a lock, so that it always sees the end of
/// the input.
const MAX_INPUT_BYTES: usize = 12 * 1024;

/// The first byte selects raw bytes or generated commands.
pub fn run(bytes: &[u8]) {
    let mut tape = Tape::new(bytes);
    let what = tape.byte();
    // Number of bytes that arrive at a time.
    let chunk_bytes = [usize::MAX, 1, 7, 100][usize::from(what >> 1) % 4];
    if (0xA0..0xE0).contains(&what) {
        // Some of these commands block or subscribe, so the number of replies is unknown.
        serve_input(&all_commands::generate_requests(&mut tape, MAX_INPUT_BYTES), chunk_bytes);
        return;
    }
    if what & 1 == 0 {
        let all = tape.rest();
        serve_input(&all[..all.len().min(MAX_INPUT_BYTES)], chunk_bytes);
        return;
    }
    let generated = generator::generate_requests(&mut tape, MAX_INPUT_BYTES);
    let replies = serve_input(&generated.bytes, chunk_bytes);
    assert!(replies <= generated.count, "{replies} replies to {} requests", generated.count);
    assert!(
        replies == generated.count || generated.may_close,
        "{replies} replies to {} requests",
        generated.count
    );
}

/// Serves a client that sends this input and disconnects. Returns the number of replies.
fn serve_input(input: &[u8], chunk_bytes: usize) -> usize {
    let mut replies = ReplyCounter::default();
    let server = Standalone::start();
    let used = allocation_counter::measure(|| {
        let socket = server.connect();
        for chunk in input.chunks(chunk_bytes) {
            socket.send(chunk);
            replies.take(&socket.receive());
        }
        socket.close_write();
        let has_ended = || {
            replies.take(&socket.receive());
            socket.end()
        };
        server.wait_for(has_ended).expect("the connection ends");
    });
    assert!(used.bytes_max < MAX_HEAP_BYTES, "{} bytes of memory", used.bytes_max);
    replies.count()
}
