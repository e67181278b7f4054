//! Measures the rate of transfers between two PostgreSQL databases, with three nodes in one process. This
//! command starts the servers, and runs it with several loads:
//!
//! ```sh
//! cargo build --release -p quorate-tokio --example transfer_rate
//! pytest fuzz/e2e --programs=target/release -m benchmark -k transfer_rate
//! ```

use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use quorate_tokio::postgres::{Client, NoTls, Postgres, Statements};
use quorate_tokio::{Refusal, ResourceError, Transactions};

const USAGE: &str = "usage: transfer_rate CALLERS ROWS SECONDS POSTGRES_SETTINGS POSTGRES_SETTINGS NODES...";

type Node = Transactions<Postgres<Add>>;

#[derive(serde::Serialize, serde::Deserialize)]
struct Add {
    row: i32,
    amount: i64,
}

impl Statements for Add {
    async fn execute(&self, client: &Client) -> Result<(), ResourceError> {
        let add = "UPDATE accounts SET balance = balance + $2 WHERE id = $1";
        let rows = client.execute(add, &[&self.row, &self.amount]).await?;
        if rows == 0 { Err(Refusal::new(&"there is no such account").into()) } else { Ok(()) }
    }
}

/// Moves money back and forth between the first two addresses until `end`. Returns the latency of each
/// transfer, or `None` if it has failed.
async fn transfer(node: &Node, addresses: &[String], row: i32, end: Instant) -> Vec<Option<Duration>> {
    let mut latencies = Vec::new();
    let mut from = &addresses[0];
    let mut to = &addresses[1];
    while Instant::now() < end {
        let began = Instant::now();
        let result = node.transact([(from, Add { row, amount: -1 }), (to, Add { row, amount: 1 })]).await;
        latencies.push(result.ok().map(|()| began.elapsed()));
        std::mem::swap(&mut from, &mut to);
    }
    latencies
}

#[tokio::main]
async fn main() -> Result<(), ResourceError> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [callers, rows, seconds, first, second, addresses @ ..] = &arguments[..] else {
        return Err(USAGE.into());
    };

    // No transfer names the resource of the third node.
    let logs = tempfile::tempdir_in(".")?;
    let mut nodes = Vec::new();
    for (address, (name, server)) in addresses.iter().zip([("a", first), ("b", second), ("c", second)]) {
        let node = Node::at(address, logs.path().join(name), Postgres::new(name, server, NoTls)?);
        let node = if nodes.is_empty() { node.init()? } else { node };
        nodes.push(node.cluster(addresses).start().await?);
    }
    try_join_all(nodes.iter().map(|node| node.ready())).await?;

    let began = Instant::now();
    let end = began + Duration::from_secs(seconds.parse()?);
    let callers = nodes.iter().cycle().zip((0..rows.parse()?).cycle()).take(callers.parse()?);
    let results = join_all(callers.map(|(node, row)| transfer(node, addresses, row, end))).await.concat();
    let elapsed = began.elapsed();
    try_join_all(nodes.iter().map(|node| node.shutdown())).await?;

    let mut latencies = Vec::from_iter(results.iter().flatten().copied());
    latencies.sort();
    let percentile = |rank: usize| latencies.get(latencies.len() * rank / 100).copied().unwrap_or_default();
    println!(
        "{} of {} committed, {:.0} a second, median {:.1?}, 99th percentile {:.1?}",
        latencies.len(),
        results.len(),
        latencies.len() as f64 / elapsed.as_secs_f64(),
        percentile(50),
        percentile(99),
    );
    Ok(())
}
