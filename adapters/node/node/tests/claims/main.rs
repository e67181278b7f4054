//! Claims about the driver on real threads, sockets and clocks.
//!
//! The logic of a node is the same on each runtime, so most claims run only on `quorate-threads`, whose calls
//! block. Those in [`sockets`] run on both runtimes. One program holds them all, so that the node is compiled
//! once for each machine.

mod adder;
mod cluster;
mod compaction;
mod costs;
mod counter;
mod handshake;
mod hooked_storage;
mod in_place;
mod interop;
mod lost_data;
mod managed;
mod on_disk;
mod on_tokio;
mod one_node;
mod peers;
mod raw_peer;
mod replicated;
mod runtime;
mod sockets;
mod storage;
mod take_over;

use std::net::TcpListener;
use std::time::{Duration, Instant};

use adder::{Adder, Request, Settings};
use quorate::cluster::StoredRecord;
use quorate::{ClusterId, NodeId};
use quorate_node::{Driven, Limits, MemoryDisk, RequestResult};
use quorate_threads::node::{Builder, Handle, Node, PendingOutcome};

const CLUSTER: ClusterId = ClusterId::new(7);
const ONE: NodeId = NodeId::new(1);
const TWO: NodeId = NodeId::new(2);
const THREE: NodeId = NodeId::new(3);

/// Time limit of each wait: long enough for a busy computer.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The default limits, with timeouts that a busy computer does not reach.
fn limits_without_timeouts() -> Limits {
    Limits { handshake_timeout: TIMEOUT, shutdown_timeout: TIMEOUT, ..Limits::default() }
}

/// A node whose adder waits for all `peers`.
fn node(id: NodeId, peers: &[NodeId]) -> Builder<Adder> {
    Node::builder(CLUSTER, id, settings(id, peers)).limits(limits_without_timeouts())
}

/// A running node without peers.
fn start_single_node(disk: &MemoryDisk) -> Node<Adder> {
    node(ONE, &[]).start(disk.open()).expect("the node starts")
}

fn settings(id: NodeId, peers: &[NodeId]) -> Settings {
    let peers = peers.iter().copied().filter(|peer| *peer != id).collect();
    Settings { id, peers, window: 1024, snapshot_after: 0 }
}

/// The number of durable records of the machine, without those that the node writes about itself.
fn machine_records(disk: &MemoryDisk) -> usize {
    let is_of_machine =
        |record: &&Vec<u8>| matches!(StoredRecord::decode(record), Ok(StoredRecord::Machine(_)));
    disk.contents().records.iter().filter(is_of_machine).count()
}

/// A listener on a free port, and its address.
fn bind() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("the socket is bound").to_string();
    (listener, address)
}

/// Adds one and returns the sum.
fn add_one(handle: &Handle<Adder>) -> u64 {
    let pending = handle.submit(Request::Add(1)).expect("the node runs");
    match wait_for_outcome("addition", pending).expect("the node runs") {
        adder::Outcome::Added(sum) => sum,
        adder::Outcome::Bytes(bytes) => panic!("an addition returned bytes: {bytes:?}"),
    }
}

/// The sum of node `of`, as the node of `handle` knows it.
fn total(handle: &Handle<Adder>, of: NodeId) -> u64 {
    handle.inspect(move |adder| adder.total(of)).expect("the node runs")
}

/// Waits for an outcome, and fails after [`TIMEOUT`].
fn wait_for_outcome<M: Driven>(name: &str, pending: PendingOutcome<M>) -> RequestResult<M> {
    pending.wait_timeout(TIMEOUT).unwrap_or_else(|_| panic!("{name}: no outcome after {TIMEOUT:?}"))
}

/// Runs `work` on a thread of its own, and fails after [`TIMEOUT`].
fn run_with_timeout<T: Send + 'static>(name: &str, work: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, result) = std::sync::mpsc::channel();
    let thread = std::thread::spawn(move || drop(sender.send(work())));
    match result.recv_timeout(TIMEOUT) {
        Ok(value) => value,
        Err(_) if thread.is_finished() => panic!("{name}: panicked"),
        Err(_) => panic!("{name}: still running after {TIMEOUT:?}"),
    }
}

/// Waits until `condition` holds, and fails after [`TIMEOUT`].
fn wait_until(name: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < TIMEOUT, "not after {TIMEOUT:?}: {name}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Blocks the thread of the machine until the sender is dropped. The returned thread ends then.
fn block_machine(handle: &Handle<Adder>) -> (std::sync::mpsc::Sender<()>, std::thread::JoinHandle<()>) {
    let (release, released) = std::sync::mpsc::channel::<()>();
    let (begin, began) = std::sync::mpsc::channel();
    let handle = handle.clone();
    let block = move |_: &Adder| {
        begin.send(()).expect("the test waits");
        assert!(released.recv().is_err());
    };
    let blocked = std::thread::spawn(move || handle.inspect(block).expect("the node runs"));
    began.recv().expect("the node runs");
    (release, blocked)
}
