//! The state of an application in its directory, with the index up to which it is applied.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate::exactly_once::sequencer::{Accepted, Step};
use quorate::replicated::OverdueTimers;
use quorate::{CommandIndex, EntryMeta, Event, FrozenDigest, Timestamp, WallTime};
use quorate_disk::{exists, sync_directory};
use quorate_state::internals::{StateCopy, StoredTables};
use tracing::info;

use super::any_state::{AnyState, AppliedCommands};
use super::journal::{Journal, Record};
use super::state_type::StateType;
use super::worker::Seen;
use crate::error::{Error, ErrorKind};
use crate::replica::find_cause;
use crate::replica::types::log::NO_STATE;
use crate::replica::{DamagedState, EncodingCheck, Refusal, SnapshotCost, StateError};
use crate::start::directory::{JOURNAL_FILE, PREVIOUS_STATE, is_state};
use crate::storage::Body;

/// The delay before a refused tick is retried.
const TICK_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Renames any state directory beside `current` to `state-previous`, and deletes an older `state-previous`.
/// Such a directory belongs to a former identity of the node.
pub(crate) fn set_aside_others(current: &Path) -> io::Result<()> {
    let Some(data_directory) = current.parent() else { return Ok(()) };
    let previous = data_directory.join(PREVIOUS_STATE);
    for entry in fs::read_dir(data_directory)?.collect::<io::Result<Vec<_>>>()? {
        let (name, path) = (entry.file_name(), entry.path());
        let is_former_state = name.to_str().is_some_and(is_state) && path.is_dir() && path != current;
        if is_former_state {
            if exists(&previous)? {
                fs::remove_dir_all(&previous)?;
            }
            fs::rename(path, &previous)?;
        }
    }
    Ok(())
}

/// What a copy of the state has to provide.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    /// Only the check of the encoding.
    Check,
    /// The body of a snapshot that omits the state, which is on disk.
    NoState,
    /// The check, and the body of a snapshot or a backup.
    State,
}

/// A copy of the state after the entry `applied`.
pub(crate) struct Copied {
    pub(crate) applied: CommandIndex,
    pub(crate) body: Option<Body>,
    pub(crate) check: Option<EncodingCheck>,
    pub(crate) size_bytes: Option<u64>,
}

pub(crate) struct OpenState {
    state_type: StateType,
    /// Readers see the state through [`commit`](Self::commit) only.
    state: Box<dyn AnyState>,
    pub(crate) applied: CommandIndex,
    committed: CommandIndex,
    /// The last entry after which the state was synced, or has made a commit that may outlast a crash.
    stored: CommandIndex,
    pub(crate) journal: Journal,
    /// The events that were taken from the state, and that no refusal can undo any more.
    events: Vec<Event>,
    /// The time of the last tick and its error, if the state has refused it.
    refused_tick: Option<(Timestamp, Error)>,
    /// The last tick, until `overdue` has seen the deadlines after it.
    last_tick: Option<EntryMeta>,
    overdue: OverdueTimers,
}

impl OpenState {
    /// A state that has committed the entries up to `applied`.
    fn new(state_type: StateType, state: Box<dyn AnyState>, applied: CommandIndex, journal: Journal) -> Self {
        Self {
            state_type,
            state,
            applied,
            committed: applied,
            stored: applied,
            journal,
            events: Vec::new(),
            refused_tick: None,
            last_tick: None,
            overdue: OverdueTimers::default(),
        }
    }

    /// Opens the state in `directory`. For a state on disk, also loads the journal, and starts with an empty
    /// directory after an interrupted restore.
    pub(crate) fn open(state_type: StateType, directory: &Path) -> Result<Self, StateError> {
        // A state that was restored in part is never opened.
        if state_type.is_durable && (exists(&incomplete_marker(directory))? || !exists(directory)?) {
            clear(directory)?;
            mark_complete(directory)?;
        }

        let remedy = format!(
            "if the state is damaged and another voter has an intact one, delete {}; without such a voter, \
             restore a backup",
            directory.display()
        );
        let state = (state_type.open)(directory).map_err(|error| {
            // A mistake of this build must not tempt an operator to delete the state.
            let is_of_build = find_cause::<Error>(&*error).is_some_and(|it| it.kind() == ErrorKind::Setup);
            let advice = if is_of_build { String::new() } else { format!(" ({remedy})") };
            Failure::of(format!("its state cannot be opened{advice}"))(error)
        })?;
        let applied = state.applied();

        let journal_path = directory.with_file_name(JOURNAL_FILE);
        let mut journal = Journal::default();
        if state_type.is_durable {
            // An empty state ignores the journal, which an earlier state may have left.
            if applied > CommandIndex::default() && exists(&journal_path)? {
                let file = File::open(&journal_path)?;
                journal = Journal::read(file, applied).map_err(|error| format!("{error} ({remedy})"))?;
            }
            journal.store(&journal_path)?;
        }
        Ok(Self::new(state_type, state, applied, journal))
    }

    /// Replaces the contents of the directory by the state in the body of a snapshot. Returns `None`, and
    /// changes nothing, if the body has no state.
    pub(crate) fn restore(
        state_type: StateType,
        directory: &Path,
        body: &mut dyn Read,
    ) -> Result<Option<Self>, StateError> {
        let mut version = [0];
        body.read_exact(&mut version)?;
        let [version] = version;
        if version == NO_STATE {
            return Ok(None);
        }
        if version > state_type.release {
            return Err(format!("a snapshot has version {version} of the state: upgrade this node").into());
        }
        if state_type.is_durable {
            clear(directory)?;
        }

        let mut numbers = [[0; 8]; 2];
        body.read_exact(numbers.as_flattened_mut())?;
        let [applied, journal_bytes] = numbers.map(u64::from_le_bytes);
        let applied = CommandIndex::new(applied);
        let mut journal = Journal::read(body.take(journal_bytes), applied)?;

        let state = (state_type.restore)(directory, version, body);
        let state = state.map_err(Failure::of("its state cannot be restored from a snapshot"))?;
        // The application may not have read all bytes, and the digest is checked only with the last ones.
        io::copy(body, &mut io::sink())?;
        if state_type.is_durable {
            journal.store(&directory.with_file_name(JOURNAL_FILE))?;
        }

        let mut restored = Self::new(state_type, state, applied, journal);
        restored.committed = CommandIndex::default();
        restored.sync()?;
        if state_type.is_durable {
            mark_complete(directory)?;
        }
        Ok(Some(restored))
    }

    /// Applies one step of an entry. Adds its command to `commands` and returns true, unless the step has no
    /// command or was applied before.
    pub(crate) fn apply(
        &mut self,
        step: Step<'_>,
        commands: &mut dyn AppliedCommands,
    ) -> Result<bool, StateError> {
        let Step { meta, tick_index, previous_version, command, forgotten } = step;
        let index = meta.index.get();
        let version = meta.version;
        if version > self.state_type.release {
            return Err(format!("entry {index} has version {version} of the application: upgrade it").into());
        }

        if version > self.journal.version() {
            // The version is durable in the journal before the state is migrated.
            self.journal.add(Record::Version(meta.index, version));
            self.journal.sync()?;
        }

        // After a restart, entries that are applied already are skipped.
        if meta.index <= self.applied {
            // A power failure may have cut the end of the journal, and nothing else removes a small reply.
            self.journal.forget(forgotten);
            return Ok(false);
        }

        let tick = EntryMeta { index: tick_index, ..meta };
        // The entry that raises the version runs each migration up to it.
        for version in (previous_version..version).map(|before| before + 1) {
            const ADVICE: &str = "if other nodes have passed it, empty the directory of this one";
            let failed = Failure::of(format!("its migration to version {version} has failed ({ADVICE})"));
            info!(version, index, "migrating the state");
            // A migration may replace the state by a decoded copy.
            self.keep_events();
            self.state.migrate(EntryMeta { version, ..tick }).map_err(failed)?;
            info!(version, index, "migrated the state");
        }

        self.tick(tick)?;
        if let Some(command) = command {
            self.apply_command(meta, command, commands)?;
        }

        self.journal.forget(forgotten);
        if let Some(command) = command.filter(|command| command.keeps_reply) {
            // A repeated command gets the error of the first one.
            let mut reply = commands.pack_last_reply();
            // Only a batch of the first level shares indexes. The first release may still read its journal.
            if tick_index == meta.index {
                reply = reply.map_err(Error::without_reason);
            }
            self.journal.add(Record::Reply(meta.index, reply));
            self.journal.has_unsynced_key |= command.has_key;
        }
        self.applied = meta.index;
        Ok(command.is_some())
    }

    /// Applies a step as if the state had refused its command, without showing the command to the state.
    pub(crate) fn skip(
        &mut self,
        step: Step<'_>,
        commands: &mut dyn AppliedCommands,
    ) -> Result<(), StateError> {
        // The time and the version of a skipped command still apply.
        self.apply(Step { command: None, ..step }, commands)?;

        // The retry of a skipped command is refused.
        if step.command.is_some_and(|command| command.keeps_reply) {
            let refusal = Error::new(ErrorKind::Refused, "an operator has skipped the command in a recovery");
            self.journal.add(Record::Reply(step.meta.index, Err(refusal)));
        }
        Ok(())
    }

    fn apply_command(
        &mut self,
        entry: EntryMeta,
        command: &Accepted,
        commands: &mut dyn AppliedCommands,
    ) -> Result<(), StateError> {
        self.keep_events();
        let Some(result) = commands.apply(&mut *self.state, entry, command) else {
            let index = entry.index.get();
            return Err(
                format!("entry {index} has a command that this release cannot decode: upgrade it").into()
            );
        };

        if let Some(refusal) = self.refusal_in(entry, result)? {
            commands.add_refused(entry, refusal);
        }
        Ok(())
    }

    fn tick(&mut self, entry: EntryMeta) -> Result<(), StateError> {
        self.keep_events();
        self.last_tick = Some(entry);
        let result = self.state.tick(entry);
        self.refused_tick = self.refusal_in(entry, result)?.map(|error| (entry.time, error));
        Ok(())
    }

    /// Takes the events from the state, so that the refusal of a later call does not undo them.
    fn keep_events(&mut self) {
        let events = self.state.take_events();
        if !events.is_empty() {
            self.events.extend(events);
        }
    }

    /// Returns the refusal in the result of a call, which is the same on all replicas. Any other error is a
    /// failure of this node.
    fn refusal_in(
        &mut self,
        entry: EntryMeta,
        result: Result<(), StateError>,
    ) -> Result<Option<Error>, StateError> {
        let Err(error) = result else { return Ok(None) };

        // A refusal fails one call, and stops no node.
        let refusal = Refusal::find(&*error).map(super::refusal::error_of);
        let Some(refusal) = refusal else {
            return Err(Failure::of(format!("entry {} cannot be applied", entry.index.get()))(error));
        };

        // A refused call has no events.
        drop(self.state.take_events());
        Ok(Some(refusal))
    }

    /// Commits all applied entries, and returns the state. Before the commit, a read may miss those entries,
    /// like a read outside the open write transaction of a database.
    pub(crate) fn commit(&mut self) -> Result<&mut dyn AnyState, StateError> {
        // A read sees the state only after all applied entries are committed.
        if self.committed < self.applied {
            // The replies of an entry are stored before a restart can skip it.
            let may_last = self.state_type.is_durable && self.state.may_commit_durably();
            let must_sync = self.journal.has_unsynced_key && may_last;
            let stored = if must_sync { self.journal.sync() } else { self.journal.flush() };
            stored.map_err(|error| format!("its replies cannot be stored: {error}"))?;
            self.state.commit(self.applied).map_err(Failure::of("its state cannot be stored"))?;
            self.committed = self.applied;
            if may_last {
                self.stored = self.applied;
            }
        }
        Ok(&mut *self.state)
    }

    pub(crate) fn digest(&mut self) -> Result<Option<u64>, StateError> {
        let version = self.journal.version();
        self.commit()?.digest(version).map_err(Failure::of("its state cannot be compared"))
    }

    /// Changes a state in memory outside of the log, before it becomes the first state of a new cluster.
    pub(crate) fn amend(&mut self, change: impl FnOnce(&mut dyn AnyState)) {
        change(&mut *self.state);
    }

    pub(crate) fn take_events(&mut self) -> Vec<Event> {
        self.keep_events();
        std::mem::take(&mut self.events)
    }

    pub(crate) fn snapshot_cost(&self) -> SnapshotCost {
        self.state.snapshot_cost(self.journal.version())
    }

    pub(crate) fn size_bytes(&self) -> Option<u64> {
        self.state.size_bytes(self.journal.version())
    }

    pub(crate) const fn is_durable(&self) -> bool {
        self.state_type.is_durable
    }

    pub(crate) fn freeze_digest(&self) -> Option<FrozenDigest> {
        self.state.freeze_digest(self.journal.version())
    }

    /// Returns an application bug that no request would report: `tick` was refused.
    pub(crate) fn application_bug(&self) -> Option<Error> {
        let tick_error = |(_, error): &(Timestamp, Error)| {
            let message = format!("timers do not run, because the application refuses its `tick`: {error}");
            Error::new(ErrorKind::Refused, message)
        };
        self.refused_tick.as_ref().map(tick_error)
    }

    pub(crate) fn read_view(&self, time: Timestamp) -> Option<Seen<'_>> {
        let is_readable = self.is_committed() && self.damage().is_none();
        is_readable.then_some(Seen { state: &*self.state, journal: &self.journal, index: self.applied, time })
    }

    /// The state as it is, even after a failure or before a commit.
    #[cfg(feature = "backup")]
    pub(crate) fn as_any(&self) -> &dyn std::any::Any {
        &*self.state
    }

    pub(crate) fn damage(&self) -> Option<DamagedState> {
        self.state.damage()
    }

    /// Returns true if a restart may continue from the present state, or from a snapshot of it.
    pub(crate) fn is_stored(&self) -> bool {
        self.stored >= self.applied
    }

    pub(crate) fn is_committed(&self) -> bool {
        self.committed >= self.applied
    }

    /// The cluster time and the time of day at which the state needs a tick.
    pub(crate) fn deadlines(&mut self) -> (Option<Timestamp>, Option<WallTime>) {
        let deadline = self.state.deadline();
        let wall_deadline = self.state.wall_deadline();

        // After a refused tick, the deadline is postponed to the time of the retry. The state's own deadline
        // stays in the past, and would make the leader fill the log with ticks.
        if let Some((refused_at, _)) = &self.refused_tick {
            return (deadline.max(Some(refused_at.after(TICK_RETRY_DELAY))), wall_deadline);
        }

        // A state on disk may know its new deadlines only after the commit.
        if self.is_committed()
            && let Some(tick) = self.last_tick.take()
        {
            self.overdue.on_applied(tick, deadline, wall_deadline);
        }
        (self.overdue.next_tick().or(deadline), wall_deadline)
    }

    pub(crate) fn tables(&self) -> Option<StoredTables> {
        self.state.stored_tables()
    }

    /// Lets the state in `directory` release unused space. Returns its size, if that is known.
    pub(crate) fn shrink(&mut self, directory: &Path) -> Result<Option<u64>, StateError> {
        self.commit()?;
        // A compaction makes the commits durable.
        self.journal.sync()?;
        self.state.shrink().map_err(Failure::of("its state cannot release unused space"))?;

        let estimate = self.size_bytes();
        if estimate.is_none() && self.state_type.is_durable {
            return Ok(directory_bytes(directory).ok());
        }
        Ok(estimate)
    }

    pub(crate) fn sync(&mut self) -> Result<(), StateError> {
        self.commit()?;
        self.journal.sync()?;
        self.stored = self.applied;
        self.state.sync().map_err(Failure::of("its state cannot be synced"))
    }

    /// The body of a snapshot that contains the committed state.
    pub(crate) fn body(&mut self) -> Result<Body, StateError> {
        Ok(self.copy(Extent::State)?.body.expect("the state was asked for"))
    }

    pub(crate) fn copy(&mut self, extent: Extent) -> Result<Copied, StateError> {
        let applied = self.applied;
        if extent == Extent::NoState {
            return Ok(Copied {
                applied,
                body: Some(Box::new(|to| to.write_all(&[NO_STATE]))),
                check: None,
                size_bytes: None,
            });
        }

        let version = self.journal.version();
        let StateCopy { writer, check, size_bytes } = self.state.copy(version, extent == Extent::State)?;
        // The state may include entries beyond the head of its snapshot. The body carries the applied index,
        // so that the receiver does not apply them again.
        let body = writer.filter(|_| extent == Extent::State).map(|write_state| -> Body {
            let journal = self.journal.freeze();
            Box::new(move |to| {
                to.write_all(&[version])?;
                // The journal is encoded twice, because its bytes would take more memory than its replies.
                to.write_all(
                    [applied.get(), journal.write(&mut io::sink())?].map(u64::to_le_bytes).as_flattened(),
                )?;
                journal.write(to)?;
                write_state(to).map_err(io::Error::other)
            })
        });
        Ok(Copied { applied, body, check, size_bytes })
    }
}

impl Drop for OpenState {
    fn drop(&mut self) {
        // A database may make its commits durable when it closes. An error is ignored, because it concerns
        // only a power failure that follows.
        let _ = self.journal.sync();
    }
}

/// An error of the application, with a text that names the operation that has failed.
#[derive(Debug, thiserror::Error)]
#[error("{0}: {1}")]
struct Failure(String, #[source] StateError);

impl Failure {
    fn of(what: impl Into<String>) -> impl FnOnce(StateError) -> StateError {
        move |cause| Box::new(Self(what.into(), cause))
    }
}

/// The size of all files below a directory. Links are not followed.
fn directory_bytes(directory: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        bytes += if metadata.is_dir() { directory_bytes(&entry.path())? } else { metadata.len() };
    }
    Ok(bytes)
}

/// A file that exists while the directory is not complete.
pub(crate) fn incomplete_marker(directory: &Path) -> PathBuf {
    directory.with_extension("incomplete")
}

/// Empties or creates the directory, and marks it as incomplete.
fn clear(directory: &Path) -> io::Result<()> {
    File::create(incomplete_marker(directory))?;
    sync_parent(directory)?;
    if exists(directory)? {
        fs::remove_dir_all(directory)?;
    }
    fs::create_dir(directory)?;
    sync_parent(directory)
}

fn mark_complete(directory: &Path) -> io::Result<()> {
    sync_directory(directory)?;
    fs::remove_file(incomplete_marker(directory))?;
    sync_parent(directory)
}

fn sync_parent(directory: &Path) -> io::Result<()> {
    directory.parent().map_or(Ok(()), sync_directory)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::Locks;

    #[test]
    fn reply_is_in_the_file_once_its_entry_is_committed() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join(JOURNAL_FILE);
        let index = CommandIndex::new(1);
        let state_type = StateType::of::<Locks>();
        let mut open = OpenState::open(state_type, directory.path()).expect("it is empty");
        // As for a state on disk.
        open.journal.store(&file).expect("there is space");

        let meta = EntryMeta::new(index, Timestamp::default());
        let command = Accepted { bytes: bytes::Bytes::new(), version: 1, keeps_reply: true, has_key: true };
        let step = Step {
            meta,
            tick_index: meta.index,
            previous_version: 1,
            command: Some(&command),
            forgotten: &[],
        };
        open.apply(step, &mut *(state_type.new_commands)()).expect("it is valid");
        open.commit().expect("there is space");
        let stored = Journal::read(File::open(file).expect("it exists"), index).expect("it is whole");
        assert!(stored.reply(index).is_some());
    }

    #[test]
    #[cfg(feature = "redb")]
    fn reply_to_a_key_is_synced_before_a_durable_commit_and_no_other() {
        use crate::replica::redb::{Redb, RedbState, Result, Table, Transaction};

        struct Marks;

        impl RedbState for Marks {
            type Command = ();
            type Reply = ();

            fn apply(write: &Transaction, entry: EntryMeta, (): &()) -> Result<()> {
                write.insert(Table::<u64, ()>::new("marks"), &entry.index.get(), &())
            }
        }

        let data = tempfile::tempdir().expect("a directory");
        let state_type = StateType::of::<Redb<Marks>>();
        let mut open = OpenState::open(state_type, &data.path().join("state")).expect("it is empty");
        let command = Accepted { bytes: bytes::Bytes::new(), version: 1, keeps_reply: true, has_key: true };
        let is_synced = |index| {
            let meta = EntryMeta::new(CommandIndex::new(index), Timestamp::default());
            let command = Some(&command);
            let step = Step { meta, tick_index: meta.index, previous_version: 1, command, forgotten: &[] };
            open.apply(step, &mut *(state_type.new_commands)()).expect("it is valid");
            open.commit().expect("there is space");
            !open.journal.has_unsynced_key
        };
        // The first row of a table makes its commit durable.
        assert_eq!([1, 2].map(is_synced), [true, false]);
    }
}
