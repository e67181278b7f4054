//! An application that records each call with its entry, in memory or in redb, and its workload.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::try_join_all;
use quorate_tokio::redb::{Redb, RedbState, Table, Transaction, View};
use quorate_tokio::{
    ClientHandle, EntryMeta, ErrorKind, Frozen, Query, Replay, State, StateMachine, Timestamp,
};
use serde::{Deserialize, Serialize};

use crate::locks::HeldLocks;
use crate::{DAY, Result};

/// The capacity of the writer's table of idempotency keys.
pub const MAX_KEYS: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    Note(String),
    /// Starts a timer of this many milliseconds.
    Timer(u64),
    /// A command of version 2.
    Stamp,
}

/// The index of the command, and the command.
type Reply = (u64, Command);

/// One call of the application, with its [`EntryMeta`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    pub index: u64,
    micros: u64,
    unix_time: Duration,
    version: u8,
    pub call: Call,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    Apply(Command),
    /// Has the indexes of the commands whose timers have fired.
    Tick(Vec<u64>),
    Migrate,
}

/// The time at which a timer fires, and the index of its command.
type Timer = (Timestamp, u64);

impl Step {
    fn new(entry: EntryMeta, call: Call) -> Self {
        let EntryMeta { index, time, wall_time, version, .. } = entry;
        Self { index: index.get(), micros: time.as_micros(), unix_time: wall_time.as_unix(), version, call }
    }
}

impl Command {
    fn timer(&self, entry: EntryMeta) -> Option<Timer> {
        let Self::Timer(millis) = self else { return None };
        Some((entry.time.after(Duration::from_millis(*millis)), entry.index.get()))
    }

    fn version(&self) -> u8 {
        if *self == Self::Stamp { 2 } else { 1 }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct InMemory {
    steps: Vec<Step>,
    timers: BTreeSet<Timer>,
}

impl State for InMemory {
    const VERSION: u8 = 2;

    type Command = Command;
    type Reply = Reply;

    fn apply(&mut self, entry: EntryMeta, command: &Command) -> Reply {
        self.steps.push(Step::new(entry, Call::Apply(command.clone())));
        self.timers.extend(command.timer(entry));
        (entry.index.get(), command.clone())
    }

    fn version_of(command: &Command) -> u8 {
        command.version()
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.timers.first().map(|(due, _)| *due)
    }

    fn tick(&mut self, entry: EntryMeta) {
        let fired = self.timers.extract_if(..=(entry.time, u64::MAX), |_| true).map(|(_, index)| index);
        self.steps.push(Step::new(entry, Call::Tick(fired.collect())));
    }

    fn migrate(&mut self, entry: EntryMeta) {
        self.steps.push(Step::new(entry, Call::Migrate));
    }

    /// A node queues for each copy of a state that it can freeze, so the log gets `Turn` entries.
    fn freeze(&self) -> Option<Frozen<Self>> {
        Some(Box::new(self.clone()))
    }
}

pub struct InRedb;

const STEPS: Table<u64, Step> = Table::new("steps");
const TIMERS: Table<Timer, ()> = Table::new("timers");

impl InRedb {
    fn record(write: &Transaction, entry: EntryMeta, call: Call) -> Result {
        let number = write.last(STEPS)?.map_or(0, |(last, _)| last + 1);
        write.insert(STEPS, &number, &Step::new(entry, call))
    }
}

impl RedbState for InRedb {
    const VERSION: u8 = 2;

    type Command = Command;
    type Reply = Reply;

    fn apply(write: &Transaction, entry: EntryMeta, command: &Command) -> Result<Reply> {
        Self::record(write, entry, Call::Apply(command.clone()))?;
        if let Some(timer) = command.timer(entry) {
            write.insert(TIMERS, &timer, &())?;
        }
        Ok((entry.index.get(), command.clone()))
    }

    fn version_of(command: &Command) -> u8 {
        command.version()
    }

    fn deadline(view: &View) -> Result<Option<Timestamp>> {
        Ok(view.first(TIMERS)?.map(|((due, _), ())| due))
    }

    fn tick(write: &Transaction, entry: EntryMeta) -> Result {
        let mut fired = Vec::new();
        for row in write.range(TIMERS, ..=(entry.time, u64::MAX)) {
            let (timer, ()) = row?;
            write.remove(TIMERS, &timer)?;
            fired.push(timer.1);
        }
        Self::record(write, entry, Call::Tick(fired))
    }

    fn migrate(write: &Transaction, entry: EntryMeta) -> Result {
        Self::record(write, entry, Call::Migrate)
    }
}

/// Either form of the application.
pub trait History: StateMachine<Command = Command, Reply = Reply> {
    fn steps(&self) -> Result<Vec<Step>>;
}

impl History for InMemory {
    fn steps(&self) -> Result<Vec<Step>> {
        Ok(self.steps.clone())
    }
}

impl History for Redb<InRedb> {
    fn steps(&self) -> Result<Vec<Step>> {
        self.view().range(STEPS, ..).map(|row| Ok(row?.1)).collect()
    }
}

/// The query for the whole history.
#[derive(Serialize, Deserialize)]
pub struct Steps;

impl<S: History> Query<S> for Steps {
    type Reply = Vec<Step>;

    fn run(self, state: &S, _: Timestamp) -> Result<Vec<Step>> {
        state.steps()
    }
}

/// The results that one cluster has acknowledged.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Acknowledged {
    pub steps: Vec<Step>,
    /// Each idempotency key, with its reply.
    keys: Vec<(String, Reply)>,
    pub locks: HeldLocks,
}

impl Acknowledged {
    /// Writes the part of the history that the snapshot gets.
    pub async fn write_first_run<S: History>(&mut self, client: &ClientHandle<S>) -> Result {
        self.write_commands(client).await?;
        self.locks.end_first_run(client).await
    }

    /// Begins the part that stays in the log.
    pub async fn begin_second_run<S: History>(&mut self, client: &ClientHandle<S>) -> Result {
        self.locks.begin_second_run(client).await?;
        // Redb syncs the first write of a release to each table, so that one comes early.
        write_timers(client).await
    }

    /// Fills the table of keys, which then refuses a command.
    pub async fn end_second_run<S: History>(&mut self, client: &ClientHandle<S>) -> Result {
        self.write_commands(client).await?;

        let refused = client.command_with_key("one too many", Command::Note("refused".into())).await;
        assert_eq!(refused.map_err(|error| error.kind()), Err(ErrorKind::Overloaded));
        self.end(client).await
    }

    /// Sends one more command, whose index depends on all earlier entries, and records the history.
    pub async fn end<S: History>(&mut self, client: &ClientHandle<S>) -> Result {
        let (index, _) = client.command(Command::Note("last".into())).await?;
        assert!(self.steps.iter().all(|step| step.index < index));
        self.steps = client.query(Steps).await?;
        Ok(())
    }

    /// Checks that a finished upgrade has run the migration once, and has activated the latest level.
    pub async fn check_upgraded<S: History>(&mut self, client: &ClientHandle<S>) -> Result {
        let (index, _) = client.command(Command::Stamp).await?;
        self.end(client).await?;

        assert_eq!(self.steps.iter().filter(|step| step.call == Call::Migrate).count(), 1);
        assert_eq!(
            self.steps.iter().filter(|step| step.index == index).count(),
            1,
            "a tick has its own index"
        );
        Ok(())
    }

    /// Checks the history, the keys and the locks. Then adds a command, which the next check expects.
    pub async fn check<S: History>(&mut self, client: &ClientHandle<S>) -> Result {
        for (key, reply) in &self.keys {
            assert_eq!(client.command_with_key(key, reply.1.clone()).await?, *reply, "{key}");
            let conflict = client.command_with_key(key, Command::Note("another".into())).await;
            assert_eq!(conflict.map_err(|error| error.kind()), Err(ErrorKind::Refused), "{key}");
        }

        let mut steps = client.query(Steps).await?.into_iter();
        for acknowledged in &self.steps {
            assert_eq!(steps.next().as_ref(), Some(acknowledged));
        }
        for later in steps {
            assert_eq!(later.call, Call::Tick(Vec::new()), "{later:?}");
        }

        self.locks.check(client).await?;
        self.end(client).await
    }

    /// Checks that a replay ends with the history, and returns the number of its commands.
    pub fn check_replay<S: History>(&self, mut replay: Replay<S>) -> Result<usize> {
        let mut commands = 0;
        while let Some(step) = replay.next()? {
            let Some(command) = step.command else { continue };
            assert_eq!(step.reply, Some(Ok((step.entry.index.get(), command.clone()))));
            assert_eq!(replay.state().steps()?.last(), Some(&Step::new(step.entry, Call::Apply(command))));
            commands += 1;
        }

        assert!(replay.state().steps()?.starts_with(&self.steps));
        Ok(commands)
    }

    async fn write_commands<S: History>(&mut self, client: &ClientHandle<S>) -> Result {
        // A node stores replies of up to 64 bytes apart from larger ones.
        for repeats in (0..MAX_KEYS / 2).map(|number| 20 * number) {
            let key = format!("key {}", self.keys.len());
            let reply = client.command_with_key(&key, Command::Note("größe".repeat(repeats))).await?;
            self.keys.push((key, reply));
        }

        let guard = client.lock_with_ttl("fence", DAY).await?;
        client.command_under(&guard, Command::Note("fenced".into())).await?;
        guard.release().await?;
        write_timers(client).await
    }
}

async fn write_timers<S: History>(client: &ClientHandle<S>) -> Result {
    // One batch, in which timers fire between the commands. The last timer does not fire in any test.
    let delays = [0, 0, 0, 0, 0, 0, DAY.as_millis().try_into()?];
    try_join_all(delays.map(|millis| client.command(Command::Timer(millis)))).await?;

    // This timer gets an entry of its own.
    let (index, _) = client.command(Command::Timer(100)).await?;
    let is_last_timer = |step: &Step| matches!(&step.call, Call::Tick(fired) if fired.contains(&index));
    while !client.query(Steps).await?.iter().any(is_last_timer) {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}
