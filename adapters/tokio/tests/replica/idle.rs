//! Idle replicas: work at a time of day, and the space of deleted data.

use std::path::Path;
use std::time::Duration;

use quorate::{EntryMeta, Rng, State, WallTime};
use quorate_tokio::StateMachine;
use quorate_tokio::redb::{Redb, RedbState, Result, Table, Transaction, View};
use tokio::time::{advance, sleep};

use crate::nodes::{Hosts, kill, ready};

const DAY: Duration = Duration::from_secs(86_400);
const TEXTS: Table<u64, String> = Table::new("texts");
const PURGE_AT: Table<(), WallTime> = Table::new("purge");

/// Texts that are all deleted a day after the last one.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Archive {
    texts: Vec<String>,
    purge_at: Option<WallTime>,
}

impl State for Archive {
    type Command = String;
    type Reply = ();

    fn apply(&mut self, entry: EntryMeta, text: &String) {
        self.texts.push(text.clone());
        self.purge_at = Some(entry.wall_time.after(DAY));
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        self.purge_at
    }

    fn tick(&mut self, entry: EntryMeta) {
        if self.purge_at.is_some_and(|time| time <= entry.wall_time) {
            *self = Self::default();
        }
    }
}

impl RedbState for Archive {
    type Command = String;
    type Reply = ();

    fn apply(write: &Transaction, entry: EntryMeta, text: &String) -> Result<()> {
        write.insert(TEXTS, &entry.index.get(), text)?;
        write.insert(PURGE_AT, &(), &entry.wall_time.after(DAY))
    }

    fn wall_deadline(view: &View) -> Result<Option<WallTime>> {
        view.get(PURGE_AT, &())
    }

    fn tick(write: &Transaction, entry: EntryMeta) -> Result<()> {
        if write.get(PURGE_AT, &())?.is_some_and(|time| time <= entry.wall_time) {
            write.remove(PURGE_AT, &())?;
            for row in write.range(TEXTS, ..) {
                write.remove(TEXTS, &row?.0)?;
            }
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn paused_test_skips_to_a_time_of_day_across_a_restart() {
    let hosts = Hosts::new();
    let start = || ready(hosts.unlisted::<Archive>(0).alone());
    let node = start().await;
    node.command("minutes".into()).await.expect("it runs");
    kill(node).await;

    advance(DAY - Duration::from_secs(600)).await;
    let node = start().await;
    // The comparison after a start is an entry, which would run the work too.
    advance(Duration::from_secs(300)).await;
    sleep(Duration::from_secs(2)).await;
    assert_eq!(node.read(|archive| archive.texts.len()).await, Ok(1));

    advance(Duration::from_secs(300)).await;
    sleep(Duration::from_secs(2)).await;
    assert_eq!(node.read(|archive| archive.texts.len()).await, Ok(0));
}

fn size_bytes(path: &Path) -> u64 {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    path.metadata().map_or(0, |file| file.len()) + entries.map(|entry| size_bytes(&entry.path())).sum::<u64>()
}

async fn assert_directory_shrinks<S: StateMachine<Command = String>>() {
    let hosts = Hosts::new();
    let megabytes = || size_bytes(&hosts.directory(0)) >> 20;
    let node = ready(hosts.unlisted::<S>(0).alone()).await;

    // Random text keeps its size in a snapshot.
    let mut rng = Rng::new(1);
    let text = String::from_iter((0..1_000_000).map(|_| char::from(rng.below(128) as u8)));
    for _ in 0..24 {
        node.command(text.clone()).await.expect("it runs");
    }
    node.node().free_storage();
    sleep(Duration::from_secs(10)).await;
    assert!(megabytes() > 70, "{}", megabytes());

    advance(DAY).await;
    // The paused clock does not wait for the thread that creates and deletes segments.
    for _ in 0..1000 {
        if megabytes() < 52 {
            return;
        }
        sleep(Duration::from_secs(10)).await;
    }
    panic!("the directory still has {} MiB", megabytes());
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: .ci/deep runs it"]
async fn directory_shrinks_after_a_state_in_memory() {
    assert_directory_shrinks::<Archive>().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: .ci/deep runs it"]
async fn directory_shrinks_after_a_state_in_redb() {
    assert_directory_shrinks::<Redb<Archive>>().await;
}
