//! Benchmark of large lock tables: rates, memory, and a client with very many locks.
//!
//! ```text
//! adapters/tokio/comparison/compare.py server-table
//! ```
//!
//! Each cluster has three processes on loopback that sync their logs to disk. The clusters take turns under
//! load, so that other work on the host slows all of them alike.

mod hoarder;
mod load;
mod process;
mod server;

use clap::Parser;
use load::Load;
use server::Cluster;
use std::time::Duration;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The time for which one cluster is under load, before the next one has its turn.
const TURN: Duration = Duration::from_secs(2);

#[derive(Parser)]
struct Arguments {
    /// Locks that the full table holds.
    #[arg(long, default_value_t = 1_000_000)]
    held: u64,
    /// Locks of the client that outlasts a rolling restart, and then dies.
    #[arg(long, default_value_t = 100_000)]
    hoarded: u64,
    /// Clients that acquire and release, each with its own connection and session.
    #[arg(long, default_value_t = 64)]
    clients: usize,
    /// Turns of two seconds for each cluster.
    #[arg(long, default_value_t = 15)]
    turns: u32,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    let arguments = Arguments::parse();
    measure_rates(&arguments).await?;
    hoarder::measure(arguments.hoarded).await
}

async fn measure_rates(&Arguments { held, clients, turns, .. }: &Arguments) -> Result {
    let empty = Cluster::start().await?;
    let full = Cluster::start().await?;

    let empty_bytes = full.resident_bytes()?;
    full.set_lock_limit(held + clients as u64).await?;
    full.fill(full.open_session(server::LONG_LEASE).await?, held).await?;

    let mut on_empty = Load::new(clients, &empty).await?;
    let mut on_full = Load::new(clients, &full).await?;
    for _ in 0..turns {
        on_empty.run(TURN).await?;
        on_full.run(TURN).await?;
    }

    println!("Acquiring and releasing a lock with a random name, {clients} clients:");
    println!("  server, empty table: {on_empty}");
    println!("  server, {held} held locks: {on_full}");
    println!("  share of the rate that remains: {:.2}", on_full.rate() / on_empty.rate());

    let growth_bytes = full.resident_bytes()?.saturating_sub(empty_bytes);
    println!("Resident memory of the largest server node: {} bytes for each held lock", growth_bytes / held);
    Ok(())
}
