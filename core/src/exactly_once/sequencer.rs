//! Decides which commands of the log take effect, for a host that runs its application on another thread.
//!
//! **Guarantees.** All nodes pass the same entries on to their applications. A command that a client repeats
//! is passed on once. A command under a lock is passed on only while its holder has that grant (fencing).
//! Locks never wait for the application.
//!
//! **Assumes.** The host applies each [`Delivery`] in order, and keeps the replies that an [`Entry`] asks
//! for.
//!
//! ```text
//!  log --Operation--> Sequencer: Executions, lock table --Delivery--> the application
//!                       |
//!                       +--Reply--> the node that has proposed the operation
//! ```
//!
//! **Command indexes.** Commands share log entries, so the log's [`Index`] cannot identify a command. The
//! sequencer numbers commands and other entries with a replicated counter, and the application sees this
//! [`CommandIndex`] in its [`EntryMeta`]. Fencing tokens, session IDs and deduplication use it too. It is
//! never below the log index, so a restore that lifts one lifts both. Command indexes keep rising across
//! restores if a cluster uses fewer than 2^20 of them a second, on average over its life. A command uses two:
//! one for itself, and one for the tick before it.
//!
//! **Leaves out** the meaning of the commands, which pass as bytes. So one compiled log serves all
//! applications.

mod commands;
mod entry;
mod locks;
mod operation;
mod run;
mod schemas;

pub use commands::{Commands, Packing};
pub use entry::{Accepted, Comparison, Entry, Step};
pub use locks::{BatchReply, CapacityChange, GuardOptions, GuardTable, LockBatch, LockStep, News};
pub use operation::{
    Disposition, Encoded, Fence, LockCall, LockName, MAX_NAME_BYTES, Operation, Reply, TurnRequest, Verdict,
    index_in_run, owner_of,
};
pub use run::Run;
pub use schemas::{Build, Mismatch, Schemas};

use alloc::boxed::Box;
use alloc::vec::Vec;

use super::{CommandId, Executions, KeysFull, Precedent};
use crate::codec::{BufferFull, Malformed, Schema, Sink, decode, encode};
use crate::lock_service::{self, Capacity, SessionId};
use crate::{
    Application, CommandIndex, EntryMeta, Event, FrozenDigest, FrozenSnapshot, Index, LimitsHash, Snapshot,
    Timestamp, WallTime,
};
use commands::Unpacked;
use locks::Locks;

/// At least one entry in this many is delivered to the application. A longer gap between the indexes of
/// delivered entries therefore always means that the cluster was restored.
const MAX_WITHHELD_ENTRIES: u64 = 4096;

/// The [`Application`] in the log of a host that runs the user's application elsewhere. Its notifications
/// are the entries that the host has to apply.
#[derive(Debug, Default)]
pub struct Sequencer {
    last_assigned: CommandIndex,
    /// The last step that was passed on.
    last: EntryMeta,
    /// The value of `last` before the present entry.
    previous: EntryMeta,
    executions: Executions,
    locks: Locks,
    schemas: Schemas,
    /// The host has yet to get the present schemas.
    has_new_schemas: bool,
    next: Option<Delivery>,
    next_turn: Option<TurnRequest>,
}

/// The next step for the application.
#[derive(Debug)]
pub enum Delivery {
    /// The next entry.
    Entry(Entry),
    /// A snapshot was loaded. If the application has not yet applied this entry, the host has to replace the
    /// application's state with the body of the snapshot.
    Snapshot(EntryMeta),
    /// The wait of a session with one lock has ended.
    WaitEnded(SessionId, lock_service::Reply),
    /// The shared session of this holder has [news](Sequencer::lock_news), or has ended.
    LockNews(u64),
    /// A node has entered or left the queue for snapshots.
    Turn(TurnRequest),
    /// The schemas of all that follows. The host has to [check](Schemas::check) its types first.
    Schemas(Box<Schemas>),
}

impl Sequencer {
    /// The last index that was assigned. Each later command gets a greater one.
    #[must_use]
    pub const fn last_assigned(&self) -> CommandIndex {
        self.last_assigned
    }

    /// The last step that was passed on to the application.
    #[must_use]
    pub const fn last_delivered(&self) -> EntryMeta {
        self.last
    }

    /// The locks of all guards, as of the last applied entry.
    #[must_use]
    pub const fn locks(&self) -> &GuardTable {
        &self.locks.table
    }

    /// The limits of the lock table in a cluster whose level allows [`Operation::Locks`].
    #[must_use]
    pub fn lock_capacity(&self) -> Capacity {
        self.locks.shared_capacity()
    }

    /// The news of a holder's shared session after the first `seen`. `None` if the session has ended.
    #[must_use]
    pub fn lock_news(&self, holder: u64, session: SessionId, seen: u64) -> Option<News> {
        // Another node may have applied the entry that opens the session before this one.
        let is_ahead = session.get() > self.last_assigned.get();
        self.locks.news(holder, session, seen).or_else(|| is_ahead.then(News::default))
    }

    /// The schemas as of the last applied entry.
    #[must_use]
    pub const fn schemas(&self) -> &Schemas {
        &self.schemas
    }

    /// The present entry, without its operation.
    const fn bare_entry(&self, log_index: Index) -> Entry {
        Entry {
            log_index,
            meta: self.last,
            previous_version: self.previous.version,
            commands: Vec::new(),
            has_tick_indexes: false,
            forgotten: Vec::new(),
            comparison: None,
        }
    }

    /// Adds the commands of a batch that take effect to `entry`, and returns the verdicts on all commands.
    fn apply_batch(&mut self, batch: &Commands, entry: &mut Entry) -> Vec<Verdict> {
        entry.commands.reserve_exact(batch.count());

        let mut verdicts = Vec::new();
        let mut commands = Vec::new();
        let mut commands_left = batch.count();
        for mut run in batch.unpack() {
            commands.clear();
            if entry.has_tick_indexes {
                commands.extend(run::commands_in(run.bytes).take(commands_left));
            } else {
                commands.push(run.bytes);
            }
            commands_left -= commands.len();

            let mut unjudged = commands.as_slice();
            while !unjudged.is_empty() {
                let verdict = self.admit(batch, &run, unjudged, entry);
                unjudged = unjudged.get(verdict.count..).unwrap_or_default();
                if let Some(id) = &mut run.id {
                    id.advance(verdict.count);
                }
                verdicts.push(verdict);
            }
        }

        self.last = entry.last();
        // Rule sequencer.index.unique: The next entry continues after the last command of a batch.
        self.last_assigned = self.last.index;
        verdicts
    }

    /// Judges the first of these `commands` of a run, and as many further ones as fare alike. Adds them to
    /// `entry`, unless they are duplicates, are too old, have lost the lock that fences them, or have a key
    /// that cannot be kept.
    fn admit(
        &mut self,
        batch: &Commands,
        run: &Unpacked<'_>,
        commands: &[&[u8]],
        entry: &mut Entry,
    ) -> Verdict {
        let only_first = |disposition| Verdict { count: 1, disposition };
        let first = commands.first().copied().unwrap_or_default();
        // Rule replica.command.once: A command that a client repeats is not applied again.
        match run.id.as_ref().map_or(Precedent::None, |id| self.executions.find(id, first)) {
            Precedent::None => {}
            Precedent::Executed(index) => return only_first(Disposition::Repeated(index)),
            Precedent::Conflict => return only_first(Disposition::Conflict),
            Precedent::Unknown => return only_first(Disposition::Unknown),
        }

        let count =
            run.id.as_ref().map_or(commands.len(), |id| self.executions.count_new(id, commands.len()));
        let new_commands = commands.iter().copied().take(count);
        let verdict = |disposition| Verdict { count, disposition };

        // Rule replica.fence: A command under a lock takes effect only while its holder has that grant.
        if run.fence.as_ref().is_some_and(|fence| !self.locks.is_held(fence.holder, &fence.name, fence.token))
        {
            return verdict(Disposition::LockLost);
        }

        let EntryMeta { index, time, .. } = entry.command_meta_at(entry.commands.len());
        if let Some(id) = &run.id {
            let indexes = (0..count).map(|offset| index_in_run(index, offset));
            match self.executions.record(id, indexes.zip(new_commands.clone()), time, batch.key_limits()) {
                Ok(forgotten) => entry.forgotten.extend(forgotten),
                Err(KeysFull) => return verdict(Disposition::KeysFull),
            }
        }

        entry.commands.extend(new_commands.map(|command| Accepted {
            bytes: batch.share(command),
            version: batch.version(),
            keeps_reply: run.id.is_some(),
            has_key: run.id.as_ref().and_then(CommandId::key).is_some(),
        }));
        verdict(Disposition::Accepted(index))
    }

    /// Writes the part of a snapshot that precedes the locks.
    fn write_head(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        let EntryMeta { index, time, wall_time, version } = self.last;
        encode(&(index, time, wall_time, version, self.last_assigned, &self.executions, &self.schemas), sink)
    }

    /// Cancels the delivery of the current entry, unless `MAX_WITHHELD_ENTRIES` entries have passed since the
    /// last delivery. The application does not need the entries of lock calls. Delivering them would cost the
    /// application a commit each, and fill its backlog while it is slow.
    fn withhold_entry(&mut self) {
        let gap = self.last_assigned.get().saturating_sub(self.previous.index.get());
        if gap < MAX_WITHHELD_ENTRIES {
            self.last = self.previous;
            self.next = None;
        }
    }
}

#[deny(clippy::missing_trait_methods)]
impl Application for Sequencer {
    const CHECKS_SNAPSHOTS: bool = false;
    /// The host has checked the command of the application when it encoded it.
    const CHECKS_COMMANDS: bool = false;
    const NOTIFIES_CLIENTS: bool = false;
    /// The sequencer passes commands on as bytes, so it supports every version. The host rejects a version
    /// that its release does not support.
    const VERSION: u8 = u8::MAX;

    type Command = Operation;
    type Reply = Reply;
    type Query = ();
    type QueryReply = ();
    type Notification = Delivery;

    /// Begins the delivery of an entry. If the entry has an operation, `apply` completes or withholds it.
    fn tick(&mut self, logged: EntryMeta) {
        // Rule sequencer.index.restore: Command indexes follow the log index when a restore lifts it.
        self.last_assigned = self.last_assigned.next().max(logged.index);
        self.previous = self.last;
        self.last = EntryMeta { index: self.last_assigned, ..logged };

        self.locks.tick(self.last);
        self.next = Some(Delivery::Entry(self.bare_entry(logged.index.to_log())));
    }

    fn apply(&mut self, logged: EntryMeta, operation: &Operation) -> Reply {
        let mut entry = self.bare_entry(logged.index.to_log());
        let mut last_step = entry.meta;
        let reply = match operation {
            Operation::Compare { spared } => {
                entry.comparison = Some(spared.map_or(Comparison::All, Comparison::Sparing));
                Reply::Compare
            }
            Operation::Runs(batch) => {
                entry.has_tick_indexes = true;
                Reply::Runs(self.apply_batch(batch, &mut entry))
            }
            Operation::CommandsSharingTicks(batch) => {
                let verdicts = self.apply_batch(batch, &mut entry);
                Reply::Commands(verdicts.into_iter().map(|verdict| verdict.disposition).collect())
            }
            Operation::Lock(call) => Reply::Lock(self.locks.apply_call(entry.meta, call)),
            Operation::Locks(batches) => Reply::Locks(self.locks.apply_batches(&mut last_step, batches)),
            Operation::BreakLock(name) => Reply::BreakLock(self.locks.break_lock(&mut last_step, name)),
            Operation::LockCapacity(change) => {
                self.locks.adjust(**change);
                Reply::LockCapacity
            }
            Operation::Turn(request) => {
                self.next_turn = Some(*request);
                Reply::Turn
            }
            Operation::Schemas(schemas) => {
                if schemas.follows(&self.schemas) {
                    self.schemas.clone_from(schemas);
                    self.has_new_schemas = true;
                }
                Reply::Schemas
            }
        };
        self.next = Some(Delivery::Entry(entry));
        // Rule sequencer.index.locks: The next entry continues after the last step of a batch of locks.
        self.last_assigned = self.last_assigned.max(last_step.index);

        // Rule replica.locks.apart: Locks do not pass through the application.
        if operation.commands().is_none() && !matches!(operation, Operation::Compare { .. }) {
            self.withhold_entry();
        }
        reply
    }

    fn apply_as_root(&mut self, entry: EntryMeta, command: &Self::Command) -> Self::Reply {
        Application::apply(self, entry, command)
    }

    fn batch_len(operation: &Operation) -> usize {
        if let Operation::Locks(batches) = operation {
            return batches.len().max(1);
        }
        operation.commands().map_or(1, Commands::count)
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.locks.table.deadline()
    }

    fn next_notification(&mut self) -> Option<Delivery> {
        if self.has_new_schemas {
            self.has_new_schemas = false;
            return Some(Delivery::Schemas(Box::new(self.schemas.clone())));
        }

        self.next
            .take()
            .or_else(|| self.next_turn.take().map(Delivery::Turn))
            .or_else(|| self.locks.next_delivery())
    }

    fn query(&self, _: Timestamp, (): &()) {}

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        self.write_head(sink)?;
        self.locks.write_sessions(sink)?;
        self.locks.table.write_snapshot(sink)
    }

    fn load_snapshot(&mut self, mut bytes: &[u8]) -> Result<(), Malformed> {
        let (index, time, wall_time, version) = decode(&mut bytes)?;
        self.last_assigned = decode(&mut bytes)?;
        self.executions = decode(&mut bytes)?;
        self.schemas = decode(&mut bytes)?;
        self.has_new_schemas = true;
        self.locks.load_snapshot(bytes)?;
        self.last = EntryMeta { index, time, wall_time, version };
        self.next = Some(Delivery::Snapshot(self.last));
        Ok(())
    }

    fn write_snapshot_for(&self, _: u8, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        self.write_snapshot(sink)
    }

    fn freeze(&self, _: u8) -> Option<FrozenSnapshot> {
        let head = Self {
            last_assigned: self.last_assigned,
            last: self.last,
            executions: self.executions.clone(),
            schemas: self.schemas.clone(),
            ..Self::default()
        };
        let mut sessions = Vec::new();
        self.locks.write_sessions(&mut sessions).ok()?;
        Some(Box::new(Frozen { head, sessions, table: Box::new(self.locks.table.frozen()) }))
    }

    fn restore(bytes: &[u8]) -> Result<Self, Malformed> {
        let mut sequencer = Self::default();
        sequencer.load_snapshot(bytes)?;
        Ok(sequencer)
    }

    fn passes_dry_run(_: &[u8]) -> bool {
        false
    }

    fn can_wait(&self, _: &Operation) -> bool {
        false
    }

    // The host calls the following methods on the user's application. The lock table has no use for them.

    fn version_of(_: &Operation) -> u8 {
        1
    }

    fn schema(_: u8) -> Option<Schema> {
        None
    }

    fn migrate(&mut self, _: EntryMeta) {}

    fn wall_deadline(&self) -> Option<WallTime> {
        None
    }

    fn take_events(&mut self) -> Vec<Event> {
        Vec::new()
    }

    fn digest(&self, _: u8) -> Option<u64> {
        None
    }

    fn freeze_digest(&self, _: u8) -> Option<FrozenDigest> {
        None
    }

    fn limits(version: u8) -> LimitsHash {
        GuardTable::limits(version)
    }
}

/// A copy of a sequencer, which another thread encodes.
struct Frozen {
    /// Has no locks.
    head: Sequencer,
    sessions: Vec<u8>,
    table: FrozenSnapshot,
}

impl Snapshot for Frozen {
    fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        self.head.write_head(sink)?;
        sink.put(&self.sessions)?;
        self.table.write(sink)
    }
}

#[cfg(test)]
mod tests;
