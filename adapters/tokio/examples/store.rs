//! Benchmark of a replicated map: three nodes in one process, TCP connections, 256-byte values.
//! `cargo run --release -p quorate-tokio --example store [DIRECTORY]`
//!
//! With a directory, each node stores and syncs its records there. Otherwise storage is in memory. Each
//! client has one request to the leader in flight.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate::raft::Role;
use quorate::replicated::{Outcome, Request, Settings};
use quorate::space::Heap;
use quorate::{ClusterId, EntryMeta, NodeId, Replicated, State};
use quorate_disk::Options;
use quorate_tokio::MemoryDisk;
use quorate_tokio::node::{Handle, Node};

type Store = Replicated<Map, Heap<3, 4096>, 16, 2048>;
type BoxError = Box<dyn std::error::Error>;

const SECONDS: u64 = 3;

#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Map(BTreeMap<String, String>);

impl State for Map {
    type Command = (String, String);
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, (key, value): &(String, String)) {
        self.0.insert(key.clone(), value.clone());
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let directory = std::env::args_os().nth(1).map(PathBuf::from);
    println!(
        "{:>7} {:>12} {:>10} {:>10} {:>13}",
        "clients", "commands/s", "p50 us", "p99 us", "commands/sync"
    );
    for clients in [1, 16, 64, 256] {
        let directory = directory.as_ref().map(|directory| directory.join(clients.to_string()));
        let running = start(directory).await?;
        let leader = leader(&running).await?;
        let before = leader.counters().syncs;
        let mut times = measure(&leader, clients).await?;
        times.sort_unstable();
        println!(
            "{clients:>7} {:>12} {:>10} {:>10} {:>13.1}",
            times.len() as u64 / SECONDS,
            times[times.len() / 2].as_micros(),
            times[times.len() / 100 * 99].as_micros(),
            times.len() as f64 / (leader.counters().syncs - before) as f64,
        );
        for node in running {
            node.shutdown().await;
        }
    }
    Ok(())
}

async fn start(directory: Option<PathBuf>) -> Result<Vec<Node<Store>>, BoxError> {
    let ids = [1, 2, 3].map(NodeId::new);
    let (mut listeners, mut addresses) = (Vec::new(), Vec::new());
    for id in ids {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        addresses.push((id, listener.local_addr()?.to_string()));
        listeners.push(listener);
    }
    let mut running = Vec::new();
    for (id, listener) in ids.into_iter().zip(listeners) {
        let node = Node::builder(ClusterId::new(1), id, Settings::new(id, &ids));
        let node = node.peers(addresses.clone()).listener(listener);
        running.push(match &directory {
            None => node.start(MemoryDisk::default().open()).await?,
            // A checkpoint contains the whole log.
            Some(directory) => {
                let options = Options { max_record_bytes: 40 << 20, ..Options::default() };
                node.start_in(directory.join(id.to_string()), options).await?
            }
        });
    }
    Ok(running)
}

async fn leader(running: &[Node<Store>]) -> Result<Handle<Store>, BoxError> {
    loop {
        for node in running {
            if node.handle().inspect(Replicated::status).await?.role == Role::Leader {
                return Ok(node.handle().clone());
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn measure(handle: &Handle<Store>, clients: usize) -> Result<Vec<Duration>, BoxError> {
    let end = Instant::now() + Duration::from_secs(SECONDS);
    let tasks: Vec<_> =
        (0..clients).map(|client| tokio::spawn(run_client(handle.clone(), client, end))).collect();
    let mut times = Vec::new();
    for task in tasks {
        times.extend(task.await?);
    }
    Ok(times)
}

async fn run_client(handle: Handle<Store>, client: usize, end: Instant) -> Vec<Duration> {
    let (key, value) = (format!("key {client}"), "x".repeat(256));
    let mut times = Vec::new();
    while Instant::now() < end {
        let set = (key.clone(), value.clone());
        let start = Instant::now();
        let outcome = handle.request(Request::Command(set)).await;
        assert!(matches!(outcome, Ok(Outcome::Applied { .. })), "{outcome:?}");
        times.push(start.elapsed());
    }
    times
}
