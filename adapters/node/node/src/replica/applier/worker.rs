//! The jobs of the application. A job owns the state while it runs.

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate::cluster::Digest;
use quorate::exactly_once::sequencer::{Comparison, Entry, Step};
use quorate::{CommandIndex, Event, FrozenDigest, Index, Position, Timestamp, WallTime};
use quorate_state::internals::StoredTables;
use tracing::info;

use super::any_state::AppliedCommands;
use super::diverged;
use super::journal::Journal;
use super::pauses::PauseSignal;
use super::replay::ReplayCheck;
use super::results::Place;
use super::state_directory::{Copied, Extent, OpenState, set_aside_others};
use super::state_type::StateType;
use crate::error::{Error, ErrorKind};
use crate::node::Work;
use crate::node::reason::panic_message;
use crate::replica::types::callers::Executed;
use crate::replica::types::parcel::Parcel;
use crate::replica::{DamagedState, SnapshotCost, StateError, find_cause};
use crate::storage::{Body, StorageError, StoredBody};

/// The largest normal gap between the indexes of two applied entries. Small gaps occur because the log does
/// not deliver every entry to the application. A larger gap means that the cluster was bootstrapped from old
/// data.
const MAX_SKIPPED: u64 = 1 << 16;

/// A function that reads the state.
pub(crate) struct Reader {
    call: Box<dyn FnOnce(Seen<'_>) -> Executed + Send>,
    /// The function runs the query of a remote client. If the job hangs after the query has begun, the node
    /// tells the client that the query is slow.
    pub(crate) is_tracked: bool,
}

impl Reader {
    pub(crate) fn new<T: Send + 'static>(read: impl FnOnce(Seen<'_>) -> T + Send + 'static) -> Self {
        Self::fallible(|seen| {
            let index = seen.index;
            Ok((Box::new(read(seen)), index))
        })
    }

    pub(crate) fn fallible(read: impl FnOnce(Seen<'_>) -> Executed + Send + 'static) -> Self {
        Self { call: Box::new(read), is_tracked: false }
    }

    /// Stands in for a read whose result nobody gets.
    pub(super) fn dropped() -> Self {
        Self::fallible(|_| Err(Error::dropped()))
    }

    /// Runs the read, and turns a panic into an error for the caller. The state is intact after such a panic,
    /// because a read changes nothing.
    fn call(self, seen: Seen<'_>) -> Executed {
        catch_unwind(AssertUnwindSafe(|| (self.call)(seen))).map_err(|panic| {
            Error::new(ErrorKind::Refused, format!("the read panicked: {}", panic_message(&*panic)))
        })?
    }
}

/// The view that a read gets: the state, its journal, and the index of its last command.
pub(crate) struct Seen<'s> {
    pub(crate) state: &'s dyn Any,
    pub(crate) journal: &'s Journal,
    /// The last entry that was applied to the state.
    pub(crate) index: CommandIndex,
    /// An estimate of the time of the cluster.
    pub(crate) time: Timestamp,
}

impl<'s> Seen<'s> {
    pub(crate) fn state<S: 'static>(&self) -> &'s S {
        self.state.downcast_ref().expect("a handle has the type of its state")
    }
}

/// Runs the query of a client from its encoding.
pub(crate) type Handler = fn(&Parcel, Seen<'_>) -> Result<Parcel, Error>;

/// One or more calls of the application.
pub struct Job {
    pub(crate) worker: Box<Worker>,
    pub(crate) task: Task,
    pub(crate) is_short: bool,
    pub(crate) signals: Arc<Signals>,
}

/// What a running job and its node tell each other.
#[derive(Default)]
pub(crate) struct Signals {
    /// Set when the rest of the work is not needed any more.
    pub(crate) is_cancelled: AtomicBool,
    pub(crate) pause: PauseSignal,
}

pub(crate) enum Task {
    /// Opens the state in a directory. The entries that follow are checked by this replay.
    Open(PathBuf, Box<ReplayCheck>),
    /// Commits and closes the state, and writes its results.
    Close,
    /// Loads the body of a snapshot, unless the entry with this index is applied already.
    Restore(CommandIndex, StoredBody),
    /// Loads the body of a leader's snapshot, because this node's state differs from the state of a majority.
    Repair(CommandIndex, StoredBody),
    /// Asks the state what a copy would cost.
    Assess,
    /// Copies the state. Without the `cost` for which the node has its turn, only a cheap state is copied.
    Copy { extent: Extent, cost: Option<SnapshotCost> },
    /// Writes a state that differs from that of a majority to a file, unless it has more than `max_bytes`.
    Keep { max_bytes: u64 },
    /// Lets the state release unused space, and measures it.
    Shrink,
    /// Applies entries. If `reads` is present, even empty, the job then commits the state and runs the reads.
    Apply { entries: Vec<Entry>, reads: Option<Vec<Reader>>, time: Timestamp },
    /// Applies an entry after which the state is hashed. The same job copies the state, unless that would be
    /// a long pause.
    Compare { entry: Entry, needs_body: bool },
}

/// The contents of a backup: the head and the body of a snapshot that ends with the entry `last`.
pub(crate) struct Frozen {
    pub(crate) last: Position,
    pub(crate) head: quorate::FrozenSnapshot,
    pub(crate) body: Body,
}

/// The result of a [`Job`].
pub struct Done {
    pub(crate) worker: Box<Worker>,
    pub(crate) effects: Effects,
    /// The error ends the sentence "node stopped because".
    pub(crate) outcome: Result<Outcome, Error>,
}

/// The effects of the entries that a job has applied. They are valid even if the job has failed later.
#[derive(Default)]
pub(crate) struct Effects {
    /// The number of commands that were applied. The worker buffers the commands and their replies.
    pub(crate) commands: usize,
    pub(crate) last_command: CommandIndex,
    pub(crate) events: Vec<(CommandIndex, Event)>,
    /// The digests of the comparisons that cover only the replies.
    pub(crate) digests: Vec<Digest>,
    /// The events up to this entry are unknown, because the state was opened or restored.
    pub(crate) gap: Option<CommandIndex>,
    /// Set if the job could not use the state, because the state is damaged.
    pub(crate) damage: Option<DamagedState>,
}

/// The result of a comparison that covers the state.
pub(crate) struct Compared {
    /// Has no hash of the state if that is `frozen`, or if the node was spared a long pause.
    pub(crate) digest: Digest,
    /// Computes the hash on another thread.
    pub(crate) frozen: Option<FrozenDigest>,
    pub(crate) cost: SnapshotCost,
    pub(crate) copy: Option<io::Result<Copied>>,
}

pub(crate) enum Outcome {
    Unchanged,
    /// The state was replaced, so the receivers of changes have missed commands.
    Replaced,
    /// A [`Task::Repair`] has replaced the state.
    Repaired,
    /// The state lacks entries that the log has dropped, and the snapshot has no state.
    Lost,
    /// The snapshot cannot be read.
    Unreadable(StorageError),
    /// The process has no file descriptors at the moment, or the data directory is lost.
    Postponed(Task),
    Compared(Box<Compared>),
    Copied(io::Result<Copied>),
    /// The cost of a copy that was not made.
    Assessed(SnapshotCost),
    /// The size of the state after a [`Task::Shrink`], if it is known.
    Shrunk(Option<u64>),
    /// The results of the reads.
    Read(Vec<Executed>),
}

impl Work for Job {
    type Done = Done;

    fn run(self) -> Done {
        let Self { mut worker, task, signals, .. } = self;
        let mut effects = Effects::default();
        let outcome = worker.run_job(task, &mut effects, &signals);
        Done { worker, effects, outcome }
    }

    fn is_short(&self) -> bool {
        self.is_short
    }
}

/// Owns the open state, and the results of the last job.
pub(crate) struct Worker {
    state_type: StateType,
    pub(super) data_directory: Option<quorate_disk::Anchor>,
    /// The directory of the state, while the node has an ID.
    directory: Option<PathBuf>,
    /// `None` while the state is closed, damaged or lost.
    open: Option<OpenState>,
    /// The damage for which the state was closed. Cleared when a state is opened or restored.
    damage: Option<DamagedState>,
    /// This worker has opened a state before, possibly under another node ID.
    has_opened: bool,
    /// The entry that is being applied, for the message after a panic.
    applying: Option<Applying>,
    /// A hash of all replies since the last comparison, if this node has computed all of them.
    replies_hash: Option<u64>,
    digest_scheme: u64,
    pub(crate) replay: ReplayCheck,
    /// The cluster time and the time of day at which the state needs a tick, as of the last job.
    pub(crate) deadlines: (Option<Timestamp>, Option<WallTime>),
    /// The types of the tables of the state, as of the last job.
    pub(crate) tables: Option<StoredTables>,
    /// The commands of the last job.
    pub(crate) commands: Box<dyn AppliedCommands>,
}

#[derive(Clone, Copy)]
struct Applying {
    index: CommandIndex,
    runs_migration: bool,
}

impl Worker {
    /// Takes the [scheme](crate::replica::types::schema::NodeTypes::digest_scheme) of its digests.
    pub(crate) fn new(state_type: StateType, digest_scheme: u64) -> Self {
        Self {
            state_type,
            data_directory: None,
            directory: None,
            open: None,
            damage: None,
            has_opened: false,
            applying: None,
            replies_hash: None,
            digest_scheme,
            replay: ReplayCheck::default(),
            deadlines: (None, None),
            tables: None,
            commands: (state_type.new_commands)(),
        }
    }

    /// Carries out a task, which may block. After an error or a panic, the state is closed.
    fn run_job(&mut self, task: Task, effects: &mut Effects, signals: &Signals) -> Result<Outcome, Error> {
        let run = || {
            let outcome = self.run(task, effects, signals);
            if let (Ok(_), Some(open)) = (&outcome, &self.open) {
                self.replay.keep_replies(open);
            }
            self.deadlines = self.open.as_mut().map(OpenState::deadlines).unwrap_or_default();
            self.tables = self.open.as_ref().and_then(OpenState::tables);
            outcome.map_err(|error| Error::new(ErrorKind::Stopped, self.explain(&error)).with_source(error))
        };
        let outcome = catch_unwind(AssertUnwindSafe(run));
        let outcome = outcome.unwrap_or_else(|panic| {
            Err(Error::new(ErrorKind::Stopped, explain_panic(&*panic, self.applying)))
        });

        // The replies of a changed build would make healthy peers doubt their states.
        if self.replay.is_unchecked() {
            effects.digests.clear();
        }
        if outcome.is_err() {
            // A state that has failed is not committed or called again.
            let _ = catch_unwind(AssertUnwindSafe(|| self.open = None));
        }
        outcome
    }

    /// The last entry that was applied to the state.
    pub(crate) fn applied(&self) -> CommandIndex {
        self.open.as_ref().map(|open| open.applied).unwrap_or_default()
    }

    /// Returns true if the state has entries that it may commit, and has not committed yet.
    pub(crate) fn needs_commit(&self) -> bool {
        self.open.as_ref().is_some_and(|open| !open.is_committed()) && !self.replay.is_unchecked()
    }

    /// Returns an error if the state is damaged, or reveals a [bug of the
    /// application](OpenState::application_bug).
    pub(crate) fn defect(&self) -> Option<Error> {
        match &self.open {
            Some(open) => open.application_bug(),
            None => self.damage.is_some().then(|| self.no_state_error()),
        }
    }

    /// Carries out one task. A task that opens or restores the state is postponed if the process is out of
    /// file descriptors, or its data directory is lost.
    fn run(&mut self, task: Task, effects: &mut Effects, signals: &Signals) -> Result<Outcome, StateError> {
        let is_cancelled = &|| signals.is_cancelled.load(Ordering::Relaxed);
        self.close_if_damaged();

        let load_result = match task {
            Task::Open(..) | Task::Restore(..) | Task::Repair(..) if self.is_directory_lost() => {
                return Ok(Outcome::Postponed(task));
            }
            Task::Shrink if self.is_directory_lost() => return Ok(Outcome::Shrunk(None)),
            Task::Open(ref directory, ref replay) => self.open(directory.clone(), ReplayCheck::clone(replay)),
            Task::Close => self.close(),
            Task::Restore(last, _) if self.open.as_ref().is_some_and(|open| last <= open.applied) => {
                return Ok(Outcome::Unchanged);
            }
            Task::Restore(_, ref body) => self.restore(body, Outcome::Replaced, is_cancelled),
            Task::Repair(_, ref body) => self.restore(body, Outcome::Repaired, is_cancelled),
            Task::Assess => {
                signals.pause.begin();
                return Ok(Outcome::Assessed(
                    self.open.as_ref().map_or(SnapshotCost::Low, OpenState::snapshot_cost),
                ));
            }
            Task::Copy { extent, cost } => {
                signals.pause.begin();
                if let Some(cost) = cost {
                    signals.pause.expect(cost);
                } else if extent != Extent::NoState
                    && let Some(open) = &self.open
                {
                    let cost = open.snapshot_cost();
                    if cost != SnapshotCost::Low {
                        return Ok(Outcome::Assessed(cost));
                    }
                }

                let copied = self.copy(extent);
                let copied = self
                    .unless_damaged(copied)?
                    .unwrap_or_else(|| Err(io::Error::other(self.no_state_error())));
                effects.damage.clone_from(&self.damage);
                return Ok(Outcome::Copied(copied));
            }
            Task::Compare { entry, needs_body } => {
                let is_new = self.apply_unless_damaged(&entry, effects, &signals.pause)?;
                let compared = if is_new {
                    self.compare(&entry, needs_body, effects, &signals.pause)
                } else {
                    Ok(Outcome::Unchanged)
                };
                let outcome = self.unless_damaged(compared)?.unwrap_or(Outcome::Unchanged);
                effects.damage.clone_from(&self.damage);
                return Ok(outcome);
            }
            Task::Keep { max_bytes } => {
                signals.pause.begin();
                signals.pause.expect(SnapshotCost::LongPause);
                if let (Some(open), Some(data)) = (&mut self.open, &self.data_directory)
                    && !data.is_lost()
                {
                    diverged::keep(open, data.path(), max_bytes);
                }
                return Ok(Outcome::Unchanged);
            }
            Task::Shrink => {
                signals.pause.begin();
                let state_bytes = self.shrink()?;
                effects.damage.clone_from(&self.damage);
                return Ok(Outcome::Shrunk(state_bytes));
            }
            Task::Apply { entries, reads, time } => {
                for entry in entries {
                    if is_cancelled() {
                        return Ok(Outcome::Unchanged);
                    }
                    if self.apply_unless_damaged(&entry, effects, &signals.pause)?
                        && entry.comparison.is_some()
                    {
                        effects.digests.push(self.digest_of_replies(entry.log_index));
                    }
                }
                let outcome = reads.map_or(Ok(Outcome::Unchanged), |reads| self.read(reads, time));
                effects.damage.clone_from(&self.damage);
                return outcome;
            }
        };

        // Only tasks that open, close or restore the state get here. No earlier event is known after them.
        effects.gap = Some(self.applied());
        self.replay.on_loaded(self.applied());
        match load_result {
            Err(error) if lacks_descriptors(&error) || self.is_directory_lost() => {
                Ok(Outcome::Postponed(task))
            }
            result => result,
        }
    }

    /// Returns true while the path of the data directory leads to nothing, or to another directory.
    fn is_directory_lost(&self) -> bool {
        self.data_directory.as_ref().is_some_and(quorate_disk::Anchor::is_lost)
    }

    /// Commits and closes the state. The node may be stopping, so receivers of changes get no `Skipped` yet.
    fn close(&mut self) -> Result<Outcome, StateError> {
        if self.needs_commit() {
            self.commit()?;
        }
        let replay = std::mem::take(&mut self.replay);
        let finished = self.open.take().map_or(Ok(()), |mut open| replay.finish(&mut open));

        self.damage = None;
        self.directory = None;
        finished.map(|()| Outcome::Unchanged)
    }

    fn open(&mut self, directory: PathBuf, replay: ReplayCheck) -> Result<Outcome, StateError> {
        self.close()?;
        self.replay = replay;

        let directory = &*self.directory.insert(directory);
        if self.state_type.is_durable {
            set_aside_others(directory)?;
        }

        // Damage is only noted here, and a later job reports it. The next task may restore this node's own
        // snapshot, which replaces the damaged state.
        let opened = OpenState::open(self.state_type, directory);
        self.open = self.unless_damaged(opened)?;
        // The hash is comparable only if it covers all replies, so it starts here only for an empty state.
        self.replies_hash = (self.applied() == CommandIndex::default()).then_some(0);

        let outcome = if self.has_opened { Outcome::Replaced } else { Outcome::Unchanged };
        self.has_opened = true;
        Ok(outcome)
    }

    /// Replaces the state by the one in the `body` of a snapshot. Returns the outcome `success` if that has
    /// worked.
    fn restore(
        &mut self,
        body: &StoredBody,
        success: Outcome,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Outcome, StateError> {
        let Some(directory) = &self.directory else { return Ok(Outcome::Unchanged) };
        self.open = None;
        self.replies_hash = None;

        info!("restoring the state from a snapshot: this node counts as far behind until that has ended");
        match body.read(is_cancelled, |body| OpenState::restore(self.state_type, directory, body)) {
            Ok(restored) => self.open = restored?,
            Err(_) if is_cancelled() => return Ok(Outcome::Unchanged),
            Err(error) => return Ok(Outcome::Unreadable(error)),
        }

        // A state that lacks entries which the log has dropped is not used.
        let Some(open) = &self.open else { return Ok(Outcome::Lost) };
        info!(index = open.applied.get(), "restored the state from a snapshot");
        self.damage = None;
        Ok(success)
    }

    /// Copies the state. The inner error fails only the copy. The outer error is a failure of the state.
    fn copy(&mut self, extent: Extent) -> Result<io::Result<Copied>, StateError> {
        let Some(open) = &mut self.open else { return Ok(Err(io::Error::other(self.no_state_error()))) };
        open.commit()?;

        // The state is durable before a snapshot replaces its log.
        if extent != Extent::Check {
            match open.sync() {
                Err(error) if lacks_descriptors(&error) => return Ok(Err(io::Error::other(error))),
                synced => synced?,
            }
        }

        match open.copy(extent) {
            Err(error) if find_cause::<DamagedState>(&*error).is_some() => Err(error),
            copied => Ok(copied.map_err(io::Error::other)),
        }
    }

    /// Lets the open state release unused space. Returns its size, if that is known.
    fn shrink(&mut self) -> Result<Option<u64>, StateError> {
        let (Some(open), Some(directory)) = (&mut self.open, &self.directory) else { return Ok(None) };
        match open.shrink(directory) {
            Err(error) if lacks_descriptors(&error) => Ok(None),
            shrunk => Ok(self.unless_damaged(shrunk)?.flatten()),
        }
    }

    /// Applies one entry to the open state, and records its replies and its events. Returns false if no state
    /// is open, or if the state has the entry already.
    fn apply(
        &mut self,
        entry: &Entry,
        effects: &mut Effects,
        pause: &PauseSignal,
    ) -> Result<bool, StateError> {
        let Some(open) = &self.open else { return Ok(false) };
        let index = entry.meta.index;
        let is_new = index > open.applied;
        // A cluster that is restored from a backup continues at a much higher index. The events of the
        // skipped indexes are unknown, so a watch from an earlier index has to fail. A new cluster starts at
        // a high index too, but has skipped nothing.
        let is_first = open.applied == CommandIndex::default();
        if !is_first && index.get().saturating_sub(open.applied.get()) > MAX_SKIPPED {
            effects.gap = Some(CommandIndex::new(index.get() - 1));
            effects.events.clear();
        }

        for step in entry.steps() {
            self.apply_step(step, effects)?;
        }

        if is_new {
            self.check_replay(entry, pause)?;
        }
        self.applying = None;
        Ok(is_new)
    }

    fn check_replay(&mut self, entry: &Entry, pause: &PauseSignal) -> Result<(), StateError> {
        let Some(open) = &mut self.open else { return Ok(()) };
        if self.replay.hashes_state_at(entry.log_index) {
            pause.begin();
            pause.expect(SnapshotCost::LongPause);
        }
        let place = Place { index: open.applied, log_index: entry.log_index };
        self.replay.on_entry(place, open)
    }

    fn apply_step(&mut self, step: Step<'_>, effects: &mut Effects) -> Result<(), StateError> {
        let Some(open) = &mut self.open else { return Ok(()) };
        let index = step.meta.index;

        self.applying = Some(Applying { index, runs_migration: step.previous_version < step.meta.version });
        let has_applied_command = open.apply(step, &mut *self.commands)?;
        if has_applied_command {
            self.replies_hash = self.replies_hash.map(|hash| self.commands.hash_last_reply(hash));
            self.replay.replies_hash =
                self.replay.replies_hash.map(|hash| self.commands.hash_last_reply(hash));
            effects.commands += 1;
            effects.last_command = index;
        }
        effects.events.extend(open.take_events().into_iter().map(|event| (index, event)));
        Ok(())
    }

    /// Ends the hash of the replies at the comparison with this log index.
    const fn digest_of_replies(&mut self, index: Index) -> Digest {
        Digest { index, scheme: self.digest_scheme, state: None, replies: self.replies_hash.replace(0) }
    }

    /// Hashes the state after an entry, and copies it. The entry has [`Comparison::Sparing`] only if that
    /// names this node.
    fn compare(
        &mut self,
        entry: &Entry,
        needs_body: bool,
        effects: &mut Effects,
        pause: &PauseSignal,
    ) -> Result<Outcome, StateError> {
        let mut digest = self.digest_of_replies(entry.log_index);
        // A hash of the state needs a commit, which a replay must not make before its check.
        let Some(open) = self.open.as_mut().filter(|_| !self.replay.is_unchecked()) else {
            effects.digests.push(digest);
            return Ok(Outcome::Unchanged);
        };
        open.commit()?;
        pause.begin();

        let frozen = open
            .freeze_digest()
            .map(|hash| if open.is_durable() { hash } else { self.replay.keep_frozen_state(hash) });
        let cost = open.snapshot_cost();
        let is_spared =
            cost == SnapshotCost::LongPause && matches!(entry.comparison, Some(Comparison::Sparing(_)));
        if frozen.is_none() && !is_spared {
            pause.expect(cost);
            let hash = open.digest()?;
            self.replay.keep_state(hash.filter(|_| !open.is_durable()));
            // The states of an application without a digest count as equal.
            digest.state = Some(hash.unwrap_or_default());
        }

        let extent = match cost {
            SnapshotCost::Low | SnapshotCost::Background if needs_body => Some(Extent::State),
            // A state that cannot be stored is reported before its first snapshot.
            SnapshotCost::Low => Some(Extent::Check),
            SnapshotCost::Background | SnapshotCost::LongPause => None,
        };
        let copy = extent.map(|extent| self.copy(extent)).transpose()?;
        Ok(Outcome::Compared(Box::new(Compared { digest, frozen, cost, copy })))
    }

    /// Commits the state, runs the reads, and returns their results in order.
    fn read(&mut self, reads: Vec<Reader>, time: Timestamp) -> Result<Outcome, StateError> {
        self.commit()?;
        let view = || self.open.as_ref()?.read_view(time);
        let run = |read: Reader| read.call(view().ok_or_else(|| self.no_state_error())?);
        let mut values = Vec::from_iter(reads.into_iter().map(run));

        self.close_if_damaged();
        // If a read has found damage, all reads of the job fail, even if the application has ignored the
        // error.
        if self.damage.is_some() {
            values.fill_with(|| Err(self.no_state_error()));
        }
        Ok(Outcome::Read(values))
    }

    /// Commits the open state, if there is one. Damage closes the state, and is not returned as an error.
    fn commit(&mut self) -> Result<(), StateError> {
        let committed = self.open.as_mut().map_or(Ok(()), |open| open.commit().map(drop));
        self.unless_damaged(committed).map(drop)
    }

    /// Applies an entry. If the state turns out to be damaged, closes the state instead of failing the node.
    fn apply_unless_damaged(
        &mut self,
        entry: &Entry,
        effects: &mut Effects,
        pause: &PauseSignal,
    ) -> Result<bool, StateError> {
        let panic = match catch_unwind(AssertUnwindSafe(|| self.apply(entry, effects, pause))) {
            Ok(applied) => return Ok(self.unless_damaged(applied)?.unwrap_or(false)),
            Err(panic) => panic,
        };

        // Damage can cause the panic: a database may panic when its transaction is dropped, and an
        // application may unwrap the error. So the panic is passed on only if the state reports no damage.
        self.close_if_damaged();
        if self.damage.is_none() {
            resume_unwind(panic);
        }
        Ok(false)
    }

    /// Returns the value or the error of `result`. If the error reports a damaged state, closes the state and
    /// returns `None` instead.
    fn unless_damaged<T>(&mut self, result: Result<T, StateError>) -> Result<Option<T>, StateError> {
        let error = match result {
            Ok(value) => return Ok(Some(value)),
            Err(error) => error,
        };
        // A node with a damaged state keeps its log, and still votes.
        let damage = find_cause::<DamagedState>(&*error).cloned();
        self.close_damaged(damage.ok_or(error)?);
        Ok(None)
    }

    fn close_if_damaged(&mut self) {
        if let Some(damage) = self.open.as_ref().and_then(OpenState::damage) {
            self.close_damaged(damage);
        }
    }

    /// Closes a damaged state. Its files stay until a copy replaces them.
    fn close_damaged(&mut self, damage: DamagedState) {
        self.damage = Some(damage);
        self.applying = None;
        // A database may panic when it closes a damaged file.
        let open = self.open.take();
        let _ = catch_unwind(AssertUnwindSafe(|| drop(open)));
    }

    /// The text of an error that stops the node. For a full disk, this adds the directory and a remedy, which
    /// the application's own message may lack.
    fn explain(&self, error: &StateError) -> String {
        let text = error.to_string();
        let kind = find_cause::<io::Error>(&**error).map(io::Error::kind);
        match (&self.directory, kind) {
            (Some(directory), Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)) => {
                format!("{text}; free space on the disk of {}, and restart the node", directory.display())
            }
            (_, _) => text,
        }
    }

    /// The error for a request that arrives while no state is open.
    fn no_state_error(&self) -> Error {
        match &self.damage {
            Some(damage) => Error::caused_by(ErrorKind::Unavailable, damage.clone()),
            None => Error::new(ErrorKind::Unavailable, "this node has no state yet: wait until it is ready"),
        }
    }
}

/// The message with which the node stops after a panic of the application. It names the entry that was being
/// applied, if any.
fn explain_panic(panic: &(dyn Any + Send), applying: Option<Applying>) -> String {
    let place = match applying {
        Some(Applying { index, runs_migration: true }) => {
            format!(" in entry {}, which runs a migration", index.get())
        }
        Some(Applying { index, runs_migration: false }) => format!(" in entry {}", index.get()),
        None => String::new(),
    };
    let advice = applying.map_or_else(String::new, |Applying { index, .. }| {
        format!("; `quorate inspect DIR --command {}` shows the command, and how to skip it", index.get())
    });
    format!("its application panicked{place}: {}; correct it, and restart{advice}", panic_message(panic))
}

/// Returns true if the error, or any of its sources, says that the process is out of file descriptors.
fn lacks_descriptors(error: &StateError) -> bool {
    std::iter::successors(Some(&**error as &dyn std::error::Error), |error| error.source())
        .any(|cause| cause.downcast_ref().is_some_and(quorate_disk::is_out_of_descriptors))
}
