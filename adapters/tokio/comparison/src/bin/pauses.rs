//! Measures the longest wait of a command while each voter takes a snapshot of a large state in memory.
//!
//! All nodes run in this process. A caller on each node, and a `Client`, send one command after another.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Parser;
use futures_util::future::{join_all, try_join_all};
use quorate::Rng;
use quorate_tokio::{Client, ClientHandle, EntryMeta, Replica, State};
use tokio::time::sleep;

const VALUE_BYTES: usize = 1000;
const SNAPSHOT_ENTRIES: usize = 2000;
/// The time in which the nodes finish the checks that follow the fill, or the snapshots.
const SETTLING_TIME: Duration = Duration::from_secs(15);

#[derive(Parser)]
struct Arguments {
    /// An empty directory for the nodes.
    directory: PathBuf,
    #[arg(long, default_value_t = 3)]
    voters: usize,
    #[arg(long, default_value_t = 500)]
    megabytes: u64,
}

#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Texts(BTreeMap<usize, String>);

impl State for Texts {
    /// The number of texts to add.
    type Command = usize;
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, count: &usize) {
        for key in self.0.len()..self.0.len() + count {
            let mut rng = Rng::new(key as u64);
            let text = (0..VALUE_BYTES).map(|_| char::from(b'0' + (rng.next() % 64) as u8));
            self.0.insert(key, text.collect());
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let Arguments { directory, voters, megabytes } = Arguments::parse();
    let listeners = (0..voters).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<Vec<_>, _>>()?;
    let addresses = listeners.iter().map(|listener| Ok(listener.local_addr()?.to_string()));
    let addresses = addresses.collect::<std::io::Result<Vec<_>>>()?;
    let directories = Vec::from_iter((0..voters).map(|at| directory.join(at.to_string())));

    let mut nodes = Vec::new();
    for (at, listener) in listeners.into_iter().enumerate() {
        let node = Replica::<Texts>::at(&addresses[at], &directories[at]).listener(listener);
        let node = node.cluster(&addresses).serve_clients().snapshot_entries(SNAPSHOT_ENTRIES);
        nodes.push(if at == 0 { node.init()? } else { node }.start().await?);
    }
    try_join_all(nodes.iter().map(|node| node.ready())).await?;
    let client = Client::<Texts>::of(addresses).connect().await?;

    for _ in 0..megabytes {
        client.command(1_000_000 / VALUE_BYTES).await?;
    }
    sleep(SETTLING_TIME).await;

    let has_snapshot = |directory: &PathBuf| largest_file_bytes(directory) > megabytes * 700_000;
    let are_written = || directories.iter().all(has_snapshot);
    let handles = nodes.iter().map(|node| -> &ClientHandle<Texts> { node }).chain([&*client]);
    let mut waits = join_all(handles.map(|handle| longest_wait(handle, &are_written))).await;
    let of_client = waits.pop().unwrap_or_default();
    println!("longest wait on the nodes: {waits:.2?}; of the client: {of_client:.2?}");
    Ok(())
}

async fn longest_wait(handle: &ClientHandle<Texts>, are_written: &dyn Fn() -> bool) -> Duration {
    let mut longest = Duration::ZERO;
    let mut written_at = None;
    while written_at.is_none_or(|at: Instant| at.elapsed() < SETTLING_TIME / 3) {
        let began_at = Instant::now();
        if let Err(error) = handle.command(0).await {
            eprintln!("{error}");
        }
        longest = longest.max(began_at.elapsed());

        written_at = written_at.or_else(|| are_written().then(Instant::now));
        sleep(Duration::from_millis(10)).await;
    }
    longest
}

fn largest_file_bytes(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| largest_file_bytes(&entry.path())).max().unwrap_or(0),
        Err(_) => path.metadata().map_or(0, |metadata| metadata.len()),
    }
}
