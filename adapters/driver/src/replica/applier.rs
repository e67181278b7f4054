//! The jobs of the application. They own its state while they run.

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate::cluster::Digest;
use quorate::{EntryMeta, Event, GroupId, Index, Position, Timestamp, codec};
use tracing::info;

use super::journal::Journal;
use super::log::{Comparison, Entry};
use super::state_directory::{OpenState, set_aside_others};
use super::{Error, ErrorKind, StateError, StateMachine};
use crate::node::reason::panic_message;
use crate::node::{Reply, Work};
use crate::storage::{Body, StorageError, StoredBody};

/// The application does not get entries without a proposal, so its indexes have small gaps. A gap beyond this
/// size means that the cluster was begun anew from old data.
const MAX_SKIPPED: u64 = 1 << 16;

/// What a read has returned. Its handle knows the type.
pub(super) type Value = Box<dyn Any + Send>;

type Read<S> = Box<dyn FnOnce(Seen<'_, S>) -> Value + Send>;

pub(super) struct Reader<S> {
    call: Read<S>,
    /// It is so short that the node may call it without a job.
    pub(super) is_inline: bool,
}

impl<S> Reader<S> {
    pub(super) fn new<T: Send + 'static>(read: impl FnOnce(Seen<'_, S>) -> T + Send + 'static) -> Self {
        Self { call: Box::new(|seen| Box::new(read(seen))), is_inline: false }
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
}

pub(super) struct Applied<S: StateMachine> {
    pub(super) entry: EntryMeta,
    pub(super) command: S::Command,
    pub(super) reply: S::Reply,
    /// About the memory that these two take.
    pub(super) size_bytes: usize,
}

pub(super) enum Outcome<S> {
    Unchanged,
    /// The state is another one, so commands are skipped.
    Replaced,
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
        };
        let run = || {
            let outcome = applier.run(task, &mut effects, &|| is_cancelled.load(Ordering::Relaxed));
            applier.deadline = applier.open.as_ref().and_then(OpenState::deadline);
            outcome.map_err(|error| error.to_string())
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

    pub(super) fn is_committed(&self) -> bool {
        self.open.as_ref().is_none_or(OpenState::is_committed)
    }

    fn run(
        &mut self,
        task: Task<S>,
        effects: &mut Effects<S>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Outcome<S>, StateError> {
        let opened = match task {
            Task::Open(ref directory) => self.open(directory.clone()),
            Task::Restore(last, _) if self.open.as_ref().is_some_and(|open| last <= open.applied) => {
                return Ok(Outcome::Unchanged);
            }
            Task::Restore(_, ref body) => self.restore(body, is_cancelled),
            Task::Copy { needs_state, purpose } => {
                return Ok(Outcome::Copied(purpose, self.copy(needs_state)?));
            }
            Task::Apply { entries, reads, time } => {
                for entry in entries {
                    if is_cancelled() {
                        return Ok(Outcome::Unchanged);
                    }
                    self.apply(&entry, effects)?;
                }
                return reads.map_or(Ok(Outcome::Unchanged), |reads| self.read(reads, time));
            }
        };
        effects.gap = Some(self.applied());
        opened.or_else(
            |error| if lacks_descriptors(&error) { Ok(Outcome::Postponed(task)) } else { Err(error) },
        )
    }

    fn open(&mut self, directory: Option<PathBuf>) -> Result<Outcome<S>, StateError> {
        self.open.take().as_mut().map(OpenState::commit).transpose()?;
        self.directory = directory;
        // Without a directory, the state is only closed. The node may be stopping, so receivers of changes
        // get no `Skipped` yet.
        let Some(directory) = &self.directory else { return Ok(Outcome::Unchanged) };
        if S::IS_DURABLE {
            set_aside_others(directory)?;
        }
        self.open = Some(OpenState::open(directory)?);
        self.replies_hash = (self.applied() == Index::default()).then_some(0);
        Ok(if std::mem::replace(&mut self.has_opened, true) { Outcome::Replaced } else { Outcome::Unchanged })
    }

    fn restore(
        &mut self,
        body: &StoredBody,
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
        // Rule replica.state.lost: A state that lacks entries which the log has dropped is not used.
        Ok(self.open.as_ref().map_or(Outcome::Lost, |open| {
            info!(index = open.applied.get(), "restored the state from a snapshot");
            Outcome::Replaced
        }))
    }

    /// The inner error only fails the copy.
    fn copy(&mut self, needs_state: bool) -> Result<io::Result<Body>, StateError> {
        let Some(open) = &mut self.open else { return Ok(Err(io::Error::other("this node has no state"))) };
        open.commit()?;
        // Rule replica.snapshot.sync: The state is durable before a snapshot replaces its log.
        match open.sync() {
            Err(error) if lacks_descriptors(&error) => return Ok(Err(io::Error::other(error))),
            synced => synced?,
        }
        Ok(open.body(needs_state).map_err(io::Error::other))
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
            self.replies_hash = self.replies_hash.map(|before| codec::digest(&(before, &reply)));
            let size_bytes =
                entry.command.as_ref().map_or(0, |bytes| bytes.len()) + codec::encoded_bytes(&reply);
            effects.applied.push(Applied { entry: entry.meta, command, reply, size_bytes });
        }
        effects.events.extend(open.take_events().into_iter().map(|event| (index, event)));
        if entry.comparison.is_some() && is_new {
            let state_hash = if entry.comparison == Some(Comparison::All) { open.digest()? } else { None };
            effects.has_hashed_state |= state_hash.is_some();
            // Releases may encode equal values differently. So the scheme includes the version, and only
            // digests of one scheme are compared.
            let schemes = [0, 1].map(|kind| S::VERSION << 1 | kind);
            let hashes = schemes.into_iter().zip([self.replies_hash.replace(0), state_hash]);
            let digest = |(scheme, hash): (_, Option<_>)| {
                Some(Digest { group: GroupId::default(), index, scheme, hash: hash? })
            };
            effects.digests.extend(hashes.filter_map(digest));
        }
        self.applying = None;
        Ok(())
    }

    fn read(&mut self, reads: Vec<Reader<S>>, time: Timestamp) -> Result<Outcome<S>, StateError> {
        self.open.as_mut().map(OpenState::commit).transpose()?;
        let seen = self.show(time);
        let missing =
            || Error::new(ErrorKind::Unavailable, "this node has no state yet: wait until it is ready");
        let run = |read: Reader<S>| read.call(Seen { ..*seen.as_ref().ok_or_else(missing)? });
        Ok(Outcome::Read(reads.into_iter().map(run).collect()))
    }
}

fn lacks_descriptors(error: &StateError) -> bool {
    std::iter::successors(Some(&**error as &dyn std::error::Error), |error| error.source())
        .any(|cause| cause.downcast_ref().is_some_and(quorate_disk::is_out_of_descriptors))
}
