//! The state and the load that all programs share.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::fmt;
use std::time::{Duration, Instant};

/// So few keys that snapshots cost next to nothing.
const KEYS: u32 = 1000;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Put {
    key: u32,
    value: Bytes,
}

impl fmt::Display for Put {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.key.fmt(f)
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Table(HashMap<u32, Vec<u8>>);

impl Table {
    pub fn put(&mut self, put: &Put) {
        self.0.insert(put.key, put.value.to_vec());
    }

    pub fn length_of(&self, key: u32) -> usize {
        self.0.get(&key).map_or(0, Vec::len)
    }
}

/// A replicated [`Table`]. An operation that fails ends the measurement with a panic.
pub trait Service: Clone + Send + 'static {
    /// Returns when a majority has synced the command, and this node has applied it.
    fn put(&self, put: Put) -> impl Future<Output = ()> + Send;

    /// A linearizable read, which a majority confirms.
    fn length_of(&self, key: u32) -> impl Future<Output = usize> + Send;

    fn is_leader(&self) -> bool;
}

/// The command line of all programs.
#[derive(clap::Parser)]
pub struct Arguments {
    /// Counts the addresses from 1. The ID 0 is a client outside the cluster.
    #[arg(long)]
    pub id: u64,
    #[arg(long)]
    pub directory: String,
    /// Differs from the node's own address if that belongs to a relay.
    #[arg(long)]
    pub listen: String,
    /// The commands after which a `Replica` with its default settings takes a snapshot.
    #[arg(long)]
    pub snapshot_commands: u64,
    /// The certificates. Only quorate uses them.
    #[arg(long)]
    pub tls: Option<String>,
    /// The addresses at which the nodes reach each other.
    pub addresses: Vec<String>,
}

/// Answers each line of the input with a line of JSON. `is-leader` asks for the role, and
/// `put|get CLIENTS BYTES SECONDS` runs a load.
pub async fn serve(service: impl Service) {
    let next_line = || tokio::task::spawn_blocking(|| std::io::stdin().lines().next());
    while let Ok(Some(Ok(line))) = next_line().await {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["is-leader"] => println!("{}", service.is_leader()),
            [kind @ ("put" | "get"), clients, bytes, seconds] => {
                let [clients, bytes, seconds] =
                    [clients, bytes, seconds].map(|n| n.parse().expect("a number"));
                let noise = (0..bytes).map(|at: u32| (at.wrapping_mul(2_654_435_761) >> 13) as u8);
                let value = (kind == "put").then(|| noise.collect());
                measure(&service, clients, value, Duration::from_secs(seconds.into())).await;
            }
            _ => panic!("unknown request: {line}"),
        }
    }
}

async fn measure(service: &impl Service, clients: u32, value: Option<Bytes>, duration: Duration) {
    let start = Instant::now();
    let spawn = |first_key| tokio::spawn(client(service.clone(), first_key, value.clone(), start + duration));
    let ended = futures_util::future::try_join_all((0..clients).map(spawn)).await;
    let seconds = start.elapsed().as_secs_f64();
    let mut latencies = ended.expect("no operation fails").concat();
    latencies.sort_unstable();
    let count = latencies.len();
    let rate = count as f64 / seconds;
    let [p50_ms, p99_ms] = [50, 99].map(|percent| latencies[count * percent / 100].as_secs_f64() * 1e3);
    println!(r#"{{"count": {count}, "rate": {rate}, "p50_ms": {p50_ms}, "p99_ms": {p99_ms}}}"#);
}

/// Writes `value`, or reads if there is none, one operation after the other. Returns their latencies.
async fn client(service: impl Service, mut key: u32, value: Option<Bytes>, end: Instant) -> Vec<Duration> {
    let (mut latencies, mut last) = (Vec::new(), Instant::now());
    while last < end {
        key = (key + 1) % KEYS;
        match value.clone() {
            Some(value) => service.put(Put { key, value }).await,
            None => _ = std::hint::black_box(service.length_of(key).await),
        }
        let now = Instant::now();
        latencies.push(now - last);
        last = now;
    }
    latencies
}
