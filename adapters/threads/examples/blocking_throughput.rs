//! Benchmark of the driver with a machine that does little work itself, like `throughput` of `quorate-tokio`.
//! `cargo run --release -p quorate-threads --example blocking_throughput [each] [DIRECTORY]`
//!
//! With a directory, each node stores and syncs its records there. Otherwise storage is in memory.
//!
//! Each client has one request in flight. Clients share one thread per processor, like the tasks of tokio.
//! With `each`, each client has its own thread.

#[allow(dead_code, unreachable_pub, missing_docs, reason = "shared with the tests")]
#[path = "../../driver/tests/common/adder.rs"]
mod adder;

use std::collections::VecDeque;
use std::net::TcpListener;
use std::path::PathBuf;
use std::time::Instant;

use adder::{Adder, Request, Settings};
use quorate::{ClusterId, NodeId};
use quorate_threads::MemoryDisk;
use quorate_threads::node::{Handle, Node};

const REQUESTS: u64 = 400_000;

/// Requests with storage in a directory, which is slower.
const DURABLE_REQUESTS: u64 = 50_000;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args_os().skip(1).peekable();
    let each = arguments.next_if(|word| word == "each").is_some();
    let directory = arguments.next().map(PathBuf::from);
    let processors = std::thread::available_parallelism()?.get() as u64;
    let most = if directory.is_some() { DURABLE_REQUESTS } else { REQUESTS };
    println!(
        "{:>5} {:>7} {:>12} {:>14} {:>10}",
        "nodes", "clients", "requests/s", "requests/sync", "us each"
    );
    for nodes in [1, 3] {
        for clients in [1, 16, 64, 256] {
            let directory = directory.as_ref().map(|directory| directory.join(format!("{nodes}-{clients}")));
            let running = start(nodes, directory)?;
            let handle = running[0].handle().clone();
            handle.request(Request::Add(1))?;
            let requests = if clients == 1 { most / 20 } else { most };
            let threads = if each { clients } else { clients.min(processors) };
            let seconds = measure(&handle, threads, clients, requests);
            let counters = handle.counters();
            println!(
                "{nodes:>5} {clients:>7} {:>12.0} {:>14.1} {:>10.1}",
                requests as f64 / seconds,
                counters.requests as f64 / counters.syncs as f64,
                seconds * 1e6 * clients as f64 / requests as f64,
            );
            for node in running {
                node.shutdown();
            }
        }
    }
    Ok(())
}

fn start(nodes: u64, directory: Option<PathBuf>) -> Result<Vec<Node<Adder>>, Box<dyn std::error::Error>> {
    let ids: Vec<_> = (1..=nodes).map(NodeId::new).collect();
    let mut listeners = Vec::new();
    let mut addresses = Vec::new();
    for id in &ids {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        addresses.push((*id, listener.local_addr()?.to_string()));
        listeners.push(listener);
    }
    let mut running = Vec::new();
    for (id, listener) in ids.iter().zip(listeners) {
        let peers = ids.iter().copied().filter(|peer| peer != id).collect();
        let settings = Settings { id: *id, peers, window: 4096, snapshot_after: 0 };
        let node = Node::builder(ClusterId::new(1), *id, settings);
        let node = node.peers(addresses.clone()).listener(listener);
        running.push(match &directory {
            None => node.start(MemoryDisk::default().open())?,
            Some(directory) => {
                node.start_in(directory.join(id.to_string()), quorate_disk::Options::default())?
            }
        });
    }
    Ok(running)
}

fn measure(handle: &Handle<Adder>, threads: u64, clients: u64, requests: u64) -> f64 {
    let start = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| run_clients(handle, clients / threads, requests / threads));
        }
    });
    start.elapsed().as_secs_f64()
}

/// Runs several clients on one thread. Each has one request in flight.
fn run_clients(handle: &Handle<Adder>, clients: u64, requests: u64) {
    let submit = || handle.submit(Request::Add(1)).expect("the node runs");
    let mut outcomes: VecDeque<_> = (0..clients).map(|_| submit()).collect();
    for _ in clients..requests {
        outcomes.pop_front().expect("each client has a request").wait().expect("the node runs");
        outcomes.push_back(submit());
    }
    for pending in outcomes {
        pending.wait().expect("the node runs");
    }
}
