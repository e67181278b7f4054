//! Measures whether `Sagas` sustains a rate of sagas of two steps, for longer than it keeps their outcomes.
//!
//! Three nodes with default settings run in this process. Each has workers, and starts a third of the sagas
//! on a fixed schedule, whether or not the earlier ones have ended. A saga counts once `ended` has returned
//! its results. Waits are measured from the scheduled time.

use std::error::Error;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser;
use futures_util::future::try_join_all;
use quorate::Rng;
use quorate_tokio::Sagas;
use quorate_tokio::sagas::{Queue, Saga};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

const NODES: usize = 3;
const PAYLOAD_BYTES: usize = 256;
/// Each action returns a number, such as that of a booking.
const QUEUES: [Queue<String, u64>; 2] = [Queue::new("flights"), Queue::new("hotels")];
/// Sagas are started in groups, as the timer of the runtime has a resolution of 1 ms.
const GROUPS_PER_SECOND: u32 = 100;

type Failure = Box<dyn Error + Send + Sync>;

#[derive(Parser)]
struct Arguments {
    /// An empty directory for the nodes.
    directory: PathBuf,
    /// Sagas a second.
    #[arg(long, default_value_t = 1050)]
    rate: u32,
    #[arg(long, default_value_t = 720)]
    seconds: u32,
    /// Workers for each queue on each node.
    #[arg(long, default_value_t = 64)]
    workers: usize,
    /// Seconds between two reports.
    #[arg(long, default_value_t = 60)]
    report: u32,
}

/// For each saga that has ended, the time until its start was confirmed, and until its results were read.
#[derive(Default)]
struct Waits(Vec<[Duration; 2]>);

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let Arguments { directory, rate, seconds, workers, report } = Arguments::parse();
    let nodes = start_nodes(&directory).await?;
    for node in &nodes {
        for queue in (0..workers).flat_map(|_| QUEUES) {
            tokio::spawn(node.work(queue, async |task| Ok(task.token), async |_, _| Ok(())));
        }
    }

    let mut names = Rng::new(1);
    let mut running = JoinSet::new();
    let mut waits = Waits::default();
    let mut started = 0;
    let mut reported = 0;
    let began_at = Instant::now();

    for group in 1..=seconds * GROUPS_PER_SECOND {
        let due_at = began_at + Duration::from_secs(group.into()) / GROUPS_PER_SECOND;
        sleep_until(due_at).await;
        while started < u64::from(group) * u64::from(rate) / u64::from(GROUPS_PER_SECOND) {
            let name = format!("trip:{:016x}", names.next());
            running.spawn(run_saga(nodes[started as usize % NODES].clone(), name, due_at));
            started += 1;
        }
        while let Some(ended) = running.try_join_next() {
            waits.0.push(ended??);
        }

        if group % (report * GROUPS_PER_SECOND) == 0 {
            let totals = nodes[0].outcome_totals().await?.unwrap_or_default();
            println!(
                "{:4} s: {}; {} outcomes of {} MB on a node; the process has {} MB",
                group / GROUPS_PER_SECOND,
                waits.describe_from(reported, Duration::from_secs(report.into())),
                totals.count,
                totals.bytes / 1_000_000,
                megabytes("VmRSS"),
            );
            reported = waits.0.len();
        }
    }

    while let Some(ended) = running.join_next().await {
        waits.0.push(ended??);
    }
    let all = waits.describe_from(0, began_at.elapsed());
    println!("in all: {all}; the process had at most {} MB", megabytes("VmHWM"));
    Ok(())
}

async fn start_nodes(directory: &Path) -> Result<Vec<Sagas>, Failure> {
    let listeners = (0..NODES).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<Vec<_>, _>>()?;
    let addresses = listeners.iter().map(|listener| Ok(listener.local_addr()?.to_string()));
    let addresses = addresses.collect::<std::io::Result<Vec<_>>>()?;

    let mut nodes = Vec::new();
    for (at, listener) in listeners.into_iter().enumerate() {
        let node = Sagas::at(&addresses[at], directory.join(at.to_string()));
        let node = node.listener(listener).cluster(&addresses);
        nodes.push(if at == 0 { node.init()? } else { node }.start().await?);
    }
    try_join_all(nodes.iter().map(|node| node.ready())).await?;
    Ok(nodes)
}

/// Any error ends the run, a refusal by a full table too.
async fn run_saga(node: Sagas, name: String, due_at: Instant) -> Result<[Duration; 2], Failure> {
    let steps = QUEUES.into_iter();
    let saga = steps.fold(Saga::default(), |saga, queue| saga.step(queue, "x".repeat(PAYLOAD_BYTES)));
    node.start(&name, saga).await?;
    let until_started = due_at.elapsed();

    let outcome = node.ended(&name).await?;
    for queue in QUEUES {
        if outcome.results(queue)?.len() != 1 {
            return Err(format!("the saga {name} lacks a result: {outcome:?}").into());
        }
    }
    Ok([until_started, due_at.elapsed()])
}

impl Waits {
    fn describe_from(&self, first: usize, elapsed: Duration) -> String {
        let waits = &self.0[first..];
        let [start, end] = [0, 1].map(|kind| {
            let mut sorted = Vec::from_iter(waits.iter().map(|wait| wait[kind]));
            sorted.sort_unstable();
            let [median, longest] = [sorted.get(sorted.len() / 2), sorted.last()]
                .map(|wait| wait.copied().unwrap_or_default().as_millis());
            format!("median {median} ms, longest {longest} ms")
        });
        let rate = waits.len() as f64 / elapsed.as_secs_f64();
        format!("{rate:.0} sagas a second; start: {start}; end: {end}")
    }
}

/// A field of the status of this process, on Linux.
fn megabytes(field: &str) -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find(|line| line.starts_with(field));
    let kibibytes = line.and_then(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok());
    kibibytes.unwrap_or_default() * 1024 / 1_000_000
}
