//! Fuzzes the Redis server with arbitrary requests in pieces of any size. Each request gets one reply, and
//! memory is bounded.

mod client;
mod generator;

use crate::Tape;
use client::{ClientStream, ReplyCounter};
use quorate::NodeId;
use quorate_server::{MemoryStore, Server};
use std::sync::Arc;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

/// Heap limit for a connection and a small store.
const MAX_HEAP_BYTES: u64 = 4 << 20;
/// Less than a connection reads ahead while its client waits for a lock, so that it always sees the end of
/// the input.
const MAX_INPUT_BYTES: usize = 12 * 1024;

thread_local! {
    static RUNTIME: Runtime =
        Builder::new_current_thread().enable_time().build().expect("a runtime without threads");
}

/// The first byte selects raw bytes or generated commands.
pub fn run(bytes: &[u8]) {
    let mut tape = Tape::new(bytes);
    let what = tape.byte();
    // Number of bytes that arrive at a time.
    let chunk_bytes = [usize::MAX, 1, 7, 100][usize::from(what >> 1) % 4];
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
    // Starts the runtime first, so that its memory does not count.
    RUNTIME.with(|runtime| runtime.block_on(async {}));
    let used = allocation_counter::measure(|| {
        let store = Arc::new(MemoryStore::default());
        store.list_node(NodeId::new(1), "localhost:6379");
        store.list_node(NodeId::new(2), "");
        let front = Server::new(store);
        let (_stop, stopped) = watch::channel(false);
        let client = ClientStream::new(input, chunk_bytes, &mut replies);
        let served = RUNTIME.with(|runtime| runtime.block_on(front.serve_stream(client, 1, stopped)));
        served.expect("this stream does not fail");
    });
    assert!(used.bytes_max < MAX_HEAP_BYTES, "{} bytes of memory", used.bytes_max);
    replies.count()
}
