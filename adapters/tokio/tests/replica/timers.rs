//! Timers of which each tick ends only a part.

use std::time::Duration;

use quorate_tokio::redb::{Redb, RedbState, Result, Table, Transaction, View};
use quorate_tokio::{CommandIndex, EntryMeta, Replica, State, StateMachine, Timestamp, WallTime};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::nodes::{Hosts, ready};

/// A tick ends one timer, once the time or the date has come.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Chores {
    left: u32,
    due: Option<Timestamp>,
    date: Option<WallTime>,
}

impl State for Chores {
    /// The number of timers, and whether they have a date.
    type Command = (u32, bool);
    type Reply = ();

    fn apply(&mut self, entry: EntryMeta, &(left, are_dated): &(u32, bool)) {
        let delay = Duration::from_millis(10);
        let due = (!are_dated).then(|| entry.time.after(delay));
        *self = Self { left, due, date: are_dated.then(|| entry.wall_time.after(delay)) };
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.due.filter(|_| self.left > 0)
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        self.date.filter(|_| self.left > 0)
    }

    fn tick(&mut self, entry: EntryMeta) {
        let is_due = self.due.is_some_and(|due| due <= entry.time)
            || self.date.is_some_and(|it| it <= entry.wall_time);
        self.left = self.left.saturating_sub(is_due.into());
    }
}

const CHORES: Table<(), Chores> = Table::new("chores");

struct StoredChores;

impl RedbState for StoredChores {
    type Command = (u32, bool);
    type Reply = ();

    fn apply(write: &Transaction, entry: EntryMeta, command: &(u32, bool)) -> Result<()> {
        let mut chores = Chores::default();
        State::apply(&mut chores, entry, command);
        write.insert(CHORES, &(), &chores)
    }

    fn deadline(view: &View) -> Result<Option<Timestamp>> {
        Ok(view.get(CHORES, &())?.as_ref().and_then(State::deadline))
    }

    fn wall_deadline(view: &View) -> Result<Option<WallTime>> {
        Ok(view.get(CHORES, &())?.as_ref().and_then(State::wall_deadline))
    }

    fn tick(write: &Transaction, entry: EntryMeta) -> Result<()> {
        let Some(mut chores) = write.get(CHORES, &())? else { return Ok(()) };
        State::tick(&mut chores, entry);
        write.insert(CHORES, &(), &chores)
    }
}

/// Sets timers, and returns the number of entries within the next 5 s of a paused clock.
async fn entries_for<S>(node: &Replica<S>, timers: (u32, bool)) -> Result<u64>
where
    S: StateMachine<Command = (u32, bool)>,
{
    let (_, first): (_, CommandIndex) = node.request(timers).await?;
    sleep(Duration::from_secs(5)).await;
    Ok(node.index().await?.get() - first.get())
}

#[tokio::test(start_paused = true)]
async fn due_timers_get_the_ticks_that_they_need_at_once() -> Result<()> {
    let hosts = Hosts::new();
    let in_memory = ready(hosts.unlisted::<Chores>(0).alone()).await;
    let on_disk = ready(hosts.unlisted::<Redb<StoredChores>>(1).alone()).await;

    for timers @ (count, _) in [(1, false), (30, false), (30, true)] {
        // One further entry may be a comparison of the replicas.
        let expected = u64::from(count)..=u64::from(count) + 1;
        for entries in [entries_for(&in_memory, timers).await?, entries_for(&on_disk, timers).await?] {
            assert!(expected.contains(&entries), "{entries} entries for {timers:?}");
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn deadline_that_stays_due_falls_back_to_the_tick_interval() -> Result<()> {
    let hosts = Hosts::new();
    let node =
        ready(hosts.unlisted::<Chores>(0).storage(quorate_tokio::MemoryDisk::default().open()).alone());
    let entries = entries_for(&node.await, (u32::MAX, false)).await?;
    assert!((1_001..1_010).contains(&entries), "{entries}");
    Ok(())
}
