//! The jobs of the application. They own its state while they run.

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate::cluster::Digest;
use quorate::{EntryMeta, Event, GroupId, Index, Position, Timestamp, codec};
use tracing::info;

use super::journal::Journal;
use super::log::{Comparison, Entry};
use super::state_directory::{OpenState, set_aside_others};
use super::{DamagedState, Error, ErrorKind, StateError, StateMachine, find_cause};
use crate::node::reason::panic_message;
use crate::node::{Reply, Work};
use crate::storage::{Body, StorageError, StoredBody};

/// The application does not get all entries, so its indexes have small gaps. A gap beyond this size
/// means that the cluster was begun anew from old data.
const MAX_SKIPPED: u64 = 1 << 16;

/// What a read has returned. Its handle knows the type.
pub(super) type Value = Box<dyn Any + Send>;

type Read<S> = Box<dyn FnOnce(Seen<'_, S>) -> Value + Send>;

pub(super) struct Reader<S> {
    call: Read<S>,
    /// It is so short that the node may call it without a job.
    pub(super) is_inline: bool,
    /// It is the query of a client, and gets the blame if its job hangs after it has begun.
    pub(super) is_tracked: bool,
}

impl<S> Reader<S> {
    pub(super) fn new<T: Send + 'static>(read: impl FnOnce(Seen<'_, S>) -> T + Send + 'static) -> Self {
        Self { call: Box::new(|seen| Box::new(read(seen))), is_inline: false, is_tracked: false }
    }

    pub(super) fn inline(self) -> Self {
        Self { is_inline: true, ..self }
    }

    /// A read changes nothing, so the state is intact after its panic.
    pub(super) fn call(self, seen: Seen<'_, S>) -> Result<Value, Error> {
        catch_unwind(AssertUnwindSafe(|| (self.call)(seen))).map_err(|panic| {
            Error::new(ErrorKind::Refused, format!("the read panicked: {}", panic_message(&*panic)))
        })
    }
}

/// What a read sees.
pub(super) struct Seen<'s, S> {
    pub(super) state: &'s S,
    pub(super) journal: &'s Journal,
    /// The last entry that the state has.
    pub(super) index: Index,
    /// An estimate of the time of the cluster.
    pub(super) time: Timestamp,
}

/// The last entry of a state, the head of its snapshot, and the body.
pub(super) type Frozen = (Position, Vec<u8>, Body);

/// One or more calls of the application.
pub struct Job<S: StateMachine> {
    pub(super) applier: Box<Applier<S>>,
    pub(super) task: Task<S>,
    /// Set when nobody needs the rest of the work.
    pub(super) is_cancelled: Arc<AtomicBool>,
}

pub(super) enum Task<S> {
    /// Closes the state, and opens the one in this directory.
    Open(Option<PathBuf>),
    /// Loads the body of a snapshot, unless the state has the entry with this index.
    Restore(Index, StoredBody),
    /// Replaces a state that differs from that of a majority by the body of a leader's snapshot.
    Repair(Index, StoredBody),
    /// Makes the state durable, and copies it as [`OpenState::body`] does.
    Copy { needs_state: bool, purpose: Purpose },
    /// Applies entries. If there are `reads`, even none, it then commits and runs them.
    Apply { entries: Vec<Entry>, reads: Option<Vec<Reader<S>>>, time: Timestamp },
}

/// What a copy of the state is for.
pub(super) enum Purpose {
    Snapshot,
    Backup(Position, Vec<u8>, Reply<Result<Frozen, Error>>),
}

/// The result of a [`Job`].
pub struct Done<S: StateMachine> {
    pub(super) applier: Box<Applier<S>>,
    pub(super) effects: Effects<S>,
    /// The error ends the sentence "node stopped because".
    pub(super) outcome: Result<Outcome<S>, String>,
}

/// What the entries of a job have caused, also before a failure.
pub(super) struct Effects<S: StateMachine> {
    pub(super) applied: Vec<Applied<S>>,
    pub(super) events: Vec<(Index, Event)>,
    pub(super) digests: Vec<Digest>,
    pub(super) has_hashed_state: bool,
    /// The events up to this entry are unknown, because the state was opened or restored.
    pub(super) gap: Option<Index>,
    /// The job has lacked the state, because that is damaged.
    pub(super) damage: Option<DamagedState>,
}

pub(super) struct Applied<S: StateMachine> {
    pub(super) entry: EntryMeta,
    pub(super) command: S::Command,
    /// An error if the state has refused the command.
    pub(super) reply: Result<S::Reply, Error>,
    /// About the memory that these two take.
    pub(super) size_bytes: usize,
}

pub(super) enum Outcome<S> {
    Unchanged,
    /// The state is another one, so commands are skipped.
    Replaced,
    /// The same, by a [`Task::Repair`].
    Repaired,
    /// The state lacks entries that the log has dropped, and the snapshot has none.
    Lost,
    /// The snapshot cannot be read.
    Unreadable(StorageError),
    /// The process has no file descriptors at the moment.
    Postponed(Task<S>),
    Copied(Purpose, io::Result<Body>),
    /// The results of the reads.
    Read(Vec<Result<Value, Error>>),
}

/// The state of the application, with what the node has to know about it.
pub(super) struct Applier<S> {
    /// The directory of the state, while the node has an ID.
    directory: Option<PathBuf>,
    /// Also `None` while the state is lost.
    open: Option<OpenState<S>>,
    /// The reason why the state was closed, until another one is opened or restored.
    damage: Option<DamagedState>,
    /// The node has had a state before, maybe under another ID.
    has_opened: bool,
    /// The entry that is being applied, and whether it raises the version.
    applying: Option<(Index, bool)>,
    /// A hash of all replies since the last comparison, if this node has computed all of them.
    replies_hash: Option<u64>,
    /// The time at which the state has work to do.
    pub(super) deadline: Option<Timestamp>,
}

impl<S: StateMachine> Work for Job<S> {
    type Done = Done<S>;

    fn run(self) -> Done<S> {
        let Self { mut applier, task, is_cancelled } = self;
        let mut effects = Effects {
            applied: Vec::new(),
            events: Vec::new(),
            digests: Vec::new(),
            has_hashed_state: false,
            gap: None,
            damage: None,
        };
        let run = || {
            let outcome = applier.run(task, &mut effects, &|| is_cancelled.load(Ordering::Relaxed));
            applier.deadline = applier.open.as_ref().and_then(OpenState::deadline);
            outcome.map_err(|error| applier.explain(&error))
        };
        let outcome = catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
            let at = applier.applying.map(|(index, migrates)| {
                format!(" in entry {}{}", index.get(), if migrates { ", which runs a migration" } else { "" })
            });
            let at = at.unwrap_or_default();
            Err(format!("its application panicked{at}: {}; correct it, and restart", panic_message(&*panic)))
        });
        if outcome.is_err() {
            // Rule replica.failed.closed: A state that has failed is not committed or called again.
            let _ = catch_unwind(AssertUnwindSafe(|| applier.open = None));
        }
        Done { applier, effects, outcome }
    }
}

impl<S: StateMachine> Applier<S> {
    pub(super) const fn new() -> Self {
        Self {
            directory: None,
            open: None,
            damage: None,
            has_opened: false,
            applying: None,
            replies_hash: None,
            deadline: None,
        }
    }

    /// The last entry that the state has.
    pub(super) fn applied(&self) -> Index {
        self.open.as_ref().map(|open| open.applied).unwrap_or_default()
    }

    /// What a read sees, if there is a state and it is committed.
    pub(super) fn show(&self, time: Timestamp) -> Option<Seen<'_, S>> {
        self.open.as_ref()?.show(time)
    }

    /// What is wrong with the state: it is damaged, or has a [mistake](OpenState::mistake).
    pub(super) fn defect(&self) -> Option<Error> {
        match &self.open {
            Some(open) => open.mistake(),
            None => self.damage.is_some().then(|| self.missing()),
        }
    }

    pub(super) fn is_committed(&self) -> bool {
        self.open.as_ref().is_none_or(OpenState::is_committed)
    }

    fn run(
        &mut self,
        task: Task<S>,
        effects: &mut Effects<S>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Outcome<S>, StateError> {
        self.close_if_damaged();
        let opened = match task {
            Task::Open(ref directory) => self.open(directory.clone()),
            Task::Restore(last, _) if self.open.as_ref().is_some_and(|open| last <= open.applied) => {
                return Ok(Outcome::Unchanged);
            }
            Task::Restore(_, ref body) => self.restore(body, Outcome::Replaced, is_cancelled),
            Task::Repair(_, ref body) => self.restore(body, Outcome::Repaired, is_cancelled),
            Task::Copy { needs_state, purpose } => {
                let copied = self.copy(needs_state);
                let body =
                    self.unless_damaged(copied)?.unwrap_or_else(|| Err(io::Error::other(self.missing())));
                effects.damage.clone_from(&self.damage);
                return Ok(Outcome::Copied(purpose, body));
            }
            Task::Apply { entries, reads, time } => {
                for entry in entries {
                    if is_cancelled() {
                        return Ok(Outcome::Unchanged);
                    }
                    self.apply_unless_damaged(&entry, effects)?;
                }
                let outcome = reads.map_or(Ok(Outcome::Unchanged), |reads| self.read(reads, time));
                effects.damage.clone_from(&self.damage);
                return outcome;
            }
        };
        effects.gap = Some(self.applied());
        opened.or_else(
            |error| if lacks_descriptors(&error) { Ok(Outcome::Postponed(task)) } else { Err(error) },
        )
    }

    fn open(&mut self, directory: Option<PathBuf>) -> Result<Outcome<S>, StateError> {
        self.commit()?;
        self.open = None;
        self.damage = None;
        self.directory = directory;
        // Without a directory, the state is only closed. The node may be stopping, so receivers of changes
        // get no `Skipped` yet.
        let Some(directory) = &self.directory else { return Ok(Outcome::Unchanged) };
        if S::IS_DURABLE {
            set_aside_others(directory)?;
        }
        // The snapshot of this node may follow and replace a damaged state, so only a later job reports it.
        let opened = OpenState::open(directory);
        self.open = self.unless_damaged(opened)?;
        self.replies_hash = (self.applied() == Index::default()).then_some(0);
        Ok(if std::mem::replace(&mut self.has_opened, true) { Outcome::Replaced } else { Outcome::Unchanged })
    }

    fn restore(
        &mut self,
        body: &StoredBody,
        success: Outcome<S>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Outcome<S>, StateError> {
        let Some(directory) = &self.directory else { return Ok(Outcome::Unchanged) };
        (self.open, self.replies_hash) = (None, None);
        info!("restoring the state from a snapshot: this node counts as far behind until that has ended");
        match body.read(is_cancelled, |body| OpenState::restore(directory, body)) {
            Ok(restored) => self.open = restored?,
            Err(_) if is_cancelled() => return Ok(Outcome::Unchanged),
            Err(error) => return Ok(Outcome::Unreadable(error)),
        }
        if self.open.is_some() {
            self.damage = None;
        }
        // Rule replica.state.lost: A state that lacks entries which the log has dropped is not used.
        Ok(self.open.as_ref().map_or(Outcome::Lost, |open| {
            info!(index = open.applied.get(), "restored the state from a snapshot");
            success
        }))
    }

    /// The inner error only fails the copy.
    fn copy(&mut self, needs_state: bool) -> Result<io::Result<Body>, StateError> {
        let Some(open) = &mut self.open else { return Ok(Err(io::Error::other(self.missing()))) };
        open.commit()?;
        // Rule replica.snapshot.sync: The state is durable before a snapshot replaces its log.
        match open.sync() {
            Err(error) if lacks_descriptors(&error) => return Ok(Err(io::Error::other(error))),
            synced => synced?,
        }
        match open.body(needs_state) {
            Err(error) if find_cause::<DamagedState>(&*error).is_some() => Err(error),
            body => Ok(body.map_err(io::Error::other)),
        }
    }

    fn apply(&mut self, entry: &Entry, effects: &mut Effects<S>) -> Result<(), StateError> {
        let Some(open) = &mut self.open else { return Ok(()) };
        let (index, is_new) = (entry.meta.index, entry.meta.index > open.applied);
        // A cluster that begins from a backup continues at a much higher index. The events in between are
        // unknown, so a watch across them has to fail.
        if index.get().saturating_sub(open.applied.get()) > MAX_SKIPPED {
            (effects.gap, effects.events) = (Some(Index::new(index.get() - 1)), Vec::new());
        }
        self.applying = Some((index, entry.previous_version < entry.meta.version));
        if let Some((command, reply)) = open.apply(entry)? {
            // The text of a refusal may differ between builds, as the name of a type does.
            let accepted = reply.as_ref().ok();
            self.replies_hash = self.replies_hash.map(|before| codec::digest(&(before, accepted)));
            let size_bytes =
                entry.command.as_ref().map_or(0, |bytes| bytes.len()) + codec::encoded_bytes(&accepted);
            effects.applied.push(Applied { entry: entry.meta, command, reply, size_bytes });
        }
        effects.events.extend(open.take_events().into_iter().map(|event| (index, event)));
        if entry.comparison.is_some() && is_new {
            let state = (entry.comparison == Some(Comparison::All)).then(|| open.digest()).transpose()?;
            effects.has_hashed_state |= state.flatten().is_some();
            effects.digests.push(Digest {
                group: GroupId::default(),
                index,
                // Releases may encode equal values differently, so their digests are not compared.
                scheme: S::VERSION,
                // The states of an application without a digest count as equal.
                state: state.map(Option::unwrap_or_default),
                replies: self.replies_hash.replace(0),
            });
        }
        // Rule replica.state.encoding: A state that cannot be stored is reported before its first snapshot.
        if entry.comparison == Some(Comparison::All) && is_new {
            open.check_encoding();
        }
        self.applying = None;
        Ok(())
    }

    fn read(&mut self, reads: Vec<Reader<S>>, time: Timestamp) -> Result<Outcome<S>, StateError> {
        self.commit()?;
        let run = |read: Reader<S>| read.call(self.show(time).ok_or_else(|| self.missing())?);
        let mut values = Vec::from_iter(reads.into_iter().map(run));

        self.close_if_damaged();
        // Rule replica.damage.read: A read that has met damage fails, even if it has ignored the error.
        if self.damage.is_some() {
            values.fill_with(|| Err(self.missing()));
        }
        Ok(Outcome::Read(values))
    }

    fn commit(&mut self) -> Result<(), StateError> {
        let committed = self.open.as_mut().map_or(Ok(()), |open| open.commit().map(drop));
        self.unless_damaged(committed).map(drop)
    }

    fn apply_unless_damaged(&mut self, entry: &Entry, effects: &mut Effects<S>) -> Result<(), StateError> {
        let panic = match catch_unwind(AssertUnwindSafe(|| self.apply(entry, effects))) {
            Ok(applied) => return self.unless_damaged(applied).map(drop),
            Err(panic) => panic,
        };

        // A database that has met damage may panic again when its transaction is dropped. So may an
        // application that unwraps the error.
        self.close_if_damaged();
        if self.damage.is_none() {
            resume_unwind(panic);
        }
        Ok(())
    }

    /// Passes a result on, unless its error is damage. Then it closes the state, and returns `None`.
    fn unless_damaged<T>(&mut self, result: Result<T, StateError>) -> Result<Option<T>, StateError> {
        let error = match result {
            Ok(value) => return Ok(Some(value)),
            Err(error) => error,
        };
        // Rule replica.damage.continues: A damaged state costs its node neither its log nor its vote.
        let damage = find_cause::<DamagedState>(&*error).cloned();
        self.close_damaged(damage.ok_or(error)?);
        Ok(None)
    }

    fn close_if_damaged(&mut self) {
        if let Some(damage) = self.open.as_ref().and_then(OpenState::damage) {
            self.close_damaged(damage);
        }
    }

    /// The files stay until a copy replaces them.
    fn close_damaged(&mut self, damage: DamagedState) {
        self.damage = Some(damage);
        self.applying = None;
        // A database may panic when it closes a damaged file.
        let open = self.open.take();
        let _ = catch_unwind(AssertUnwindSafe(|| drop(open)));
    }

    /// The text of an error that stops the node. That of a full disk may name neither a file nor a remedy.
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

    /// The error for a request that finds no state.
    fn missing(&self) -> Error {
        match &self.damage {
            Some(damage) => Error::new(ErrorKind::Unavailable, damage),
            None => Error::new(ErrorKind::Unavailable, "this node has no state yet: wait until it is ready"),
        }
    }
}

fn lacks_descriptors(error: &StateError) -> bool {
    std::iter::successors(Some(&**error as &dyn std::error::Error), |error| error.source())
        .any(|cause| cause.downcast_ref().is_some_and(quorate_disk::is_out_of_descriptors))
}
