//! Measures the longest wait of a command while three nodes finish an upgrade that adds a field to the rows
//! of a large table in redb.
//!
//! All nodes run in this process. A caller on each node sends one command after another.

use std::net::TcpListener;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Parser;
use futures_util::future::{join, try_join_all};
use quorate_tokio::redb::{AnyTable, Redb, RedbState, Result, Table, Transaction};
use quorate_tokio::{EntryMeta, Replica, Since, StateMachine};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

const ROWS_PER_COMMAND: u64 = 1000;
/// The nodes rest for one period. Commands then run for two, and the upgrade is finished between those.
const PERIOD: Duration = Duration::from_secs(5);
/// Commands that are sent this long after `finish_upgrade` has returned still count as affected by it.
const AFTERMATH: Duration = Duration::from_millis(500);

#[derive(Parser)]
struct Arguments {
    /// An empty directory for the nodes.
    directory: PathBuf,
    #[arg(long, default_value_t = 1_000_000)]
    rows: u64,
}

#[derive(Clone, Serialize, Deserialize)]
enum Command {
    /// Adds rows from this ID on.
    Fill(u64),
    Retry(u64),
}

macro_rules! release {
    ($name:ident = $version:literal, $job:ident { $($added:tt)* }, $retry:expr) => {
        struct $name;

        #[derive(Default, Serialize, Deserialize)]
        struct $job {
            tenant: String,
            $($added)*
        }

        impl $name {
            const JOBS: Table<u64, $job> = Table::new("jobs");
            const RETRY: fn(&mut $job) = $retry;
        }

        impl RedbState for $name {
            const VERSION: u8 = $version;
            const TABLES: &[&dyn AnyTable] = &[&Self::JOBS];
            type Command = Command;
            type Reply = ();

            fn apply(write: &Transaction, _: EntryMeta, command: &Command) -> Result<()> {
                let (first, count) = match *command {
                    Command::Fill(first) => (first, ROWS_PER_COMMAND),
                    Command::Retry(id) => (id, 1),
                };
                for id in first..first + count {
                    let mut job = write.get(Self::JOBS, &id)?.unwrap_or_default();
                    job.tenant = format!("tenant {id}");
                    Self::RETRY(&mut job);
                    write.insert(Self::JOBS, &id, &job)?;
                }
                Ok(())
            }
        }
    };
}

release!(First = 1, OldJob {}, |_| {});
release!(
    Second = 2,
    Job {
        #[serde(with = "Since::<2>")]
        attempts: u32
    },
    |job| job.attempts += 1
);

#[tokio::main]
async fn main() -> Result<()> {
    let Arguments { directory, rows } = Arguments::parse();
    let listeners = (0..3).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<Vec<_>, _>>()?;

    let old = start::<Redb<First>>(&directory, &listeners).await?;
    for first in (0..rows).step_by(ROWS_PER_COMMAND as usize) {
        old[0].command(Command::Fill(first)).await?;
    }
    for node in &old {
        node.view().await?;
    }
    try_join_all(old.iter().map(|node| node.shutdown())).await?;

    let nodes = start::<Redb<Second>>(&directory, &listeners).await?;
    sleep(PERIOD).await;
    let commands = try_join_all(nodes.iter().map(|node| send_commands(node, rows)));
    let finish = async {
        sleep(PERIOD).await;
        let began = Instant::now();
        nodes[0].finish_upgrade().await.map(|()| began..Instant::now())
    };
    let (commands, upgrade) = join(commands, finish).await;
    let commands = commands?.concat();
    let upgrade = upgrade?;

    println!("`finish_upgrade` took {:.1?}, with {rows} rows", upgrade.end - upgrade.start);
    let is_affected = |it: &&Range<Instant>| it.end > upgrade.start && it.start < upgrade.end + AFTERMATH;
    let (affected, others): (Vec<_>, Vec<_>) = commands.iter().partition(is_affected);
    for (when, commands) in [("during the upgrade", affected), ("at other times", others)] {
        let longest = commands.iter().map(|command| command.end - command.start).max().unwrap_or_default();
        println!("longest wait of {} commands {when}: {longest:.1?}", commands.len());
    }
    Ok(())
}

async fn start<S: StateMachine>(root: &Path, listeners: &[TcpListener]) -> Result<Vec<Replica<S>>> {
    let addresses = listeners.iter().map(|listener| Ok(listener.local_addr()?.to_string()));
    let addresses = addresses.collect::<Result<Vec<_>>>()?;

    let mut nodes = Vec::new();
    for (at, listener) in listeners.iter().enumerate() {
        let node = Replica::<S>::at(&addresses[at], root.join(at.to_string())).name("jobs");
        let node = node.listener(listener.try_clone()?).cluster(&addresses).timeout(Duration::from_secs(60));
        nodes.push(if at == 0 && S::VERSION == 1 { node.init()? } else { node }.start().await?);
    }
    try_join_all(nodes.iter().map(|node| node.ready())).await?;
    Ok(nodes)
}

/// Changes rows all over the table for two periods. Returns the time of each command.
async fn send_commands(node: &Replica<Redb<Second>>, rows: u64) -> Result<Vec<Range<Instant>>> {
    let mut rng = quorate::Rng::new(rows);
    let mut commands = Vec::new();
    let end = Instant::now() + 2 * PERIOD;
    while Instant::now() < end {
        let sent = Instant::now();
        node.command(Command::Retry(rng.below(rows))).await?;
        commands.push(sent..Instant::now());
    }
    Ok(commands)
}
