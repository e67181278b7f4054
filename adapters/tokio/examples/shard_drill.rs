//! Hosts of shards, and clients that check or load them. `fuzz/e2e/library/test_shards.py` runs it.
//!
//! The variable `TLS` names a directory with certificates, `RELEASE=1` runs the first version, and `LOG`
//! prints warnings. A host has its status page 99 ports above its own.

use futures_util::future::try_join_all;
use quorate_tokio::{
    Client, ClientHandle, EntryMeta, Error, ErrorKind, Event, Query, Replica, Shards, ShardsClient, State,
    StateError, Timestamp,
};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};

const USAGE: &str = "usage: host PORT SHARDS ADDRESS... | replica PORT ADDRESS... | total ADDRESS... | \
    check ADDRESS... | load sharded|unsharded IN_FLIGHT WRITES ADDRESS...";
const CLIENT_TIMEOUT: Duration = Duration::from_secs(120);

/// The commands that all replicas of this process have applied.
static APPLIED: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Default, Serialize, Deserialize)]
struct Store {
    values: HashMap<u64, String>,
    total: u64,
    #[serde(skip)]
    events: Vec<Event>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Set(u64, String),
    Increment,
}

impl State for Store {
    const VERSION: u8 = 2;

    type Command = Command;
    type Reply = u64;

    fn apply(&mut self, _: EntryMeta, command: &Command) -> u64 {
        APPLIED.fetch_add(1, Relaxed);
        match command {
            Command::Set(key, value) => {
                self.values.insert(*key, value.clone());
            }
            Command::Increment => {
                self.total += 1;
                self.events.push(Event::new("total", &self.total));
            }
        }
        self.total
    }

    fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct Total;

impl Query<Store> for Total {
    type Reply = u64;

    fn run(self, store: &Store, _: Timestamp) -> Result<u64, StateError> {
        Ok(store.total)
    }
}

async fn host(port: u16, count: usize, hosts: &[&str]) -> Result<(), Error> {
    let mut builder = Shards::<Store>::at(format!("127.0.0.1:{port}"), format!("data-{port}"))
        .cluster(hosts.iter().copied())
        .count(count)
        .serve_query::<Total>()
        .http(format!("127.0.0.1:{}", port + 99));
    if let Ok(directory) = std::env::var("TLS") {
        builder = builder.tls(directory);
    }
    if std::env::var("RELEASE").is_ok_and(|release| release == "1") {
        builder = builder.max_version(1);
    }

    let host = builder.start().await?;
    host.ready().await?;
    report_work();
    host.stopped().await
}

/// A node without shards, for comparison.
async fn replica(port: u16, nodes: &[&str]) -> Result<(), Error> {
    let builder = Replica::<Store>::at(format!("127.0.0.1:{port}"), format!("data-{port}"));
    let replica = builder.cluster(nodes.iter().copied()).serve_clients().start().await?;
    replica.ready().await?;
    report_work();
    replica.stopped().await
}

/// Answers each line of the input with the number of applied commands.
fn report_work() {
    println!("ready");
    std::thread::spawn(|| {
        for _ in std::io::stdin().lines().map_while(Result::ok) {
            println!("{}", APPLIED.load(Relaxed));
        }
    });
}

async fn connect(hosts: &[&str]) -> Result<ShardsClient<Store>, Error> {
    let builder = ShardsClient::of(hosts.iter().copied()).timeout(CLIENT_TIMEOUT);
    match std::env::var("TLS") {
        Ok(directory) => builder.tls(directory).connect().await,
        Err(_) => builder.connect().await,
    }
}

/// Counts in each shard until a line of input arrives, and prints the sum of the totals.
async fn check(client: ShardsClient<Store>) -> Result<(), Error> {
    let is_over = AtomicBool::new(false);
    let await_line = async {
        println!("ready");
        let _ = BufReader::new(tokio::io::stdin()).lines().next_line().await;
        is_over.store(true, Relaxed);
    };

    let (totals, ()) =
        tokio::join!(try_join_all(client.shards().map(|shard| count(shard, &is_over))), await_line);
    println!("{}", totals?.iter().sum::<u64>());
    Ok(())
}

/// Counts under one lock. Each command has to count once, and the watch has to show it or report a gap.
async fn count(shard: &ClientHandle<Store>, is_over: &AtomicBool) -> Result<u64, Error> {
    let guard = shard.lock_with_ttl("counter", Duration::from_secs(30)).await?;
    let (mut total, index) = shard.query_with_index(Total).await?;
    let mut watch = shard.watch::<u64>("total", index);

    while !is_over.load(Relaxed) {
        total += 1;
        assert_eq!(shard.command_under(&guard, Command::Increment).await?, total, "a command counts once");
        match watch.next().await {
            Err(error) if error.kind() == ErrorKind::TooOld => {
                watch = shard.watch("total", shard.index().await?)
            }
            event => assert_eq!(event?.value, total, "a watch has no silent gap"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    guard.release().await?;
    Ok(total)
}

/// Sets values of 256 bytes under new keys.
async fn load(route: impl Fn(u64) -> ClientHandle<Store>, in_flight: u64, writes: u64) -> Result<(), Error> {
    let write = async |first: u64| {
        for key in (first..writes).step_by(in_flight as usize) {
            route(key).command(Command::Set(key, "x".repeat(256))).await?;
        }
        Ok::<_, Error>(())
    };

    try_join_all((0..in_flight).map(write)).await?;
    println!("done");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    if std::env::var("LOG").is_ok() {
        tracing_subscriber::fmt().with_ansi(false).with_max_level(tracing::Level::WARN).init();
    }

    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match &arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["host", port, count, hosts @ ..] => host(port.parse()?, count.parse()?, hosts).await?,
        ["replica", port, nodes @ ..] => replica(port.parse()?, nodes).await?,
        ["total", hosts @ ..] => {
            println!("{}", connect(hosts).await?.query_all(Total).await?.iter().sum::<u64>())
        }
        ["check", hosts @ ..] => check(connect(hosts).await?).await?,
        ["load", "sharded", in_flight, writes, hosts @ ..] => {
            let client = connect(hosts).await?;
            load(|key| client.shard(key.to_le_bytes()).clone(), in_flight.parse()?, writes.parse()?).await?;
        }
        ["load", "unsharded", in_flight, writes, nodes @ ..] => {
            let client = Client::<Store>::of(nodes.iter().copied()).connect().await?;
            load(|_| ClientHandle::clone(&client), in_flight.parse()?, writes.parse()?).await?;
        }
        _ => return Err(USAGE.into()),
    }
    Ok(())
}
