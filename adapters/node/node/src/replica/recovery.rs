//! A new cluster from the directories of surviving nodes, without the commands that an operator names.
//!
//! A command is never skipped within a running cluster. One node replays the log from a state before the
//! command, and all other nodes of the new cluster copy the result. So no replica has the command, even in
//! part.

pub(crate) mod doubts;
#[doc(hidden)]
pub mod offline;
pub(super) mod plan;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fmt, io};

use quorate::exactly_once::sequencer::{Delivery, Entry, Step};
use quorate::replicated::Replayed;
use quorate::{CommandIndex, EntryMeta, SnapshotId, WallTime};
use quorate_disk::exists;
use serde::{Deserialize, Serialize};

use super::StateError;
use super::applier::replay::ReplayCheck;
use super::applier::results::{Place, Results};
use super::applier::state_directory::OpenState;
use super::applier::state_type::StateType;
use super::types::log::{self, CommandLog};
use super::types::schema::NodeTypes;
use crate::backup::{Survivor, Survivors, Target, all_or_nothing, check_not_interrupted, files_in};
use crate::error::Error;
use crate::node::reason::panic_message;
use crate::problem::{Kind, log_problem};
use crate::start::Settings;
use crate::start::directory::{
    check_directory, check_exists, claim_directory, is_left_by_empty_node, state_directory,
};
use crate::storage::body;

/// A recovery commits the state after this many entries. A recovery may apply gigabytes, which are too many
/// for one transaction.
const ENTRIES_PER_COMMIT: u64 = 64;

/// Names one command of a log by its index and the CRC-32 of its bytes, as `quorate inspect` prints it.
/// The hash keeps a mistyped index from naming another command.
///
/// ```
/// use quorate_node::replica::CommandRef;
///
/// assert_eq!("17:09f3a61c".parse::<CommandRef>()?.to_string(), "17:09f3a61c");
/// assert!("17".parse::<CommandRef>().is_err());
/// # Ok::<(), quorate_node::replica::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandRef {
    #[serde(rename = "position")]
    index: CommandIndex,
    hash: u32,
}

impl CommandRef {
    pub(super) fn of(step: &Step<'_>) -> Option<Self> {
        Some(Self { index: step.meta.index, hash: crc32fast::hash(&step.command?.bytes) })
    }
}

impl fmt::Display for CommandRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{:08x}", self.index.get(), self.hash)
    }
}

impl FromStr for CommandRef {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parse = || {
            let (index, hash) = text.split_once(':')?;
            Some(Self {
                index: CommandIndex::new(index.parse().ok()?),
                hash: u32::from_str_radix(hash, 16).ok()?,
            })
        };
        parse().ok_or_else(|| {
            Error::setup(format!("'{text}' is not an INDEX:HASH, as `quorate inspect` prints it"))
        })
    }
}

/// Claims an empty directory for an application, and lets `write` fill it. An error leaves nothing behind.
pub(crate) fn fill_empty_directory(
    directory: &Path,
    application: &str,
    write: impl FnOnce(&Path) -> Result<(), StateError>,
) -> Result<(), Error> {
    check_empty(directory)?;
    check_directory(directory, application)?;
    let filled = all_or_nothing(directory, |target| {
        claim_directory(target, application)?;
        write(target)
    });
    filled.map_err(|error| Error::setup_from(error).context("no cluster was bootstrapped"))
}

/// A directory in which a node has only waited for its cluster counts as empty.
pub(super) fn check_empty(directory: &Path) -> Result<(), Error> {
    check_not_interrupted(directory).map_err(Error::setup_from)?;
    if files_in(directory).map_err(Error::setup_from)?.iter().all(|name| is_left_by_empty_node(name)) {
        return Ok(());
    }
    Err(Error::setup(format!("{} is not empty: choose a new directory", directory.display())))
}

pub(super) struct Recovery<'r> {
    pub(super) settings: &'r Settings,
    pub(super) state_type: StateType,
    pub(super) skipped: &'r [CommandRef],
    pub(super) now: WallTime,
}

impl Recovery<'_> {
    /// Creates the first node of a new cluster in `target`.
    pub(super) fn run(&self, directories: &[PathBuf], target: &Path) -> Result<(), StateError> {
        let survivors = read_survivors(&self.settings.application(), directories)?;
        for (directory, damage) in survivors.damages() {
            let directory = directory.display();
            log_problem!(Kind::LostData, "the log in {directory} is read only up to its damage: {damage}");
        }
        catch_panic(|| self.write_successor(survivors, target))
    }

    /// Copies the state of the survivor with the most up-to-date log, and replays that log on the copy.
    fn write_successor(&self, survivors: Survivors<CommandLog>, target: &Path) -> Result<(), StateError> {
        let first_node = survivors.first_node(Target {
            address: &self.settings.address,
            directory: target,
            release: self.state_type.release,
            now: self.now.as_unix(),
            storage: None,
        })?;

        let Survivors { chosen: survivor, mut log, snapshot, known_commit, .. } = survivors;
        let types = (self.state_type.describe)();
        types.check_markers()?;
        types.check(log.application().schemas(), None)?;

        let directory = state_directory(target, (first_node.identity.cluster, first_node.identity.id));
        let mut state = copy_survivor_state(
            self.state_type,
            &survivor,
            snapshot,
            log.application().last_delivered().index,
            &directory,
        )?;

        // A command is skipped only on a state from before it.
        if let Some(command) = self.skipped.iter().find(|command| command.index <= state.applied) {
            return Err(format!(
                "the state of node {} has already applied the command {command}",
                survivor.identity.id.get()
            )
            .into());
        }

        // A skipped command is meant to change the state.
        let results = Results::read(&survivor.directory).filter(|_| self.skipped.is_empty());
        let results =
            results.map(|(_, results)| Results { replies: Vec::new(), ..results }).unwrap_or_default();
        let mut replay = ReplayCheck::new(results.comparable(types.replay_schemes()), String::new(), None);
        replay.on_loaded(state.applied);

        state.amend(doubts::begin_recovery);
        let mut last_committed_command = log.application().last_assigned();
        replay_log(&survivor, &mut log, Some(&types), self.skipped, &mut |entry| {
            if entry.log_index <= known_commit {
                last_committed_command = entry.last().index;
            }
            self.replay_entry(&mut state, entry)?;
            warn_of_other_results(&mut replay, &mut state, entry);
            Ok(())
        })?;
        state.commit()?;
        types.check(log.application().schemas(), state.tables().as_ref())?;
        check_log_reaches_state(
            log.application().last_delivered(),
            (state.applied, state.journal.version()),
        )?;

        // A recovered state learns which of its entries may not be committed.
        state.amend(|state| (self.state_type.on_recovery)(state, last_committed_command));
        state.sync()?;
        first_node.write(&log::LAYOUT, log, Some(state.body()?))?;
        Ok(())
    }

    /// Applies one entry, and commits the state at regular indexes.
    fn replay_entry(&self, state: &mut OpenState, entry: &Entry) -> Result<(), StateError> {
        let commands = &mut *(self.state_type.new_commands)();
        for step in entry.steps() {
            let command = CommandRef::of(&step);
            let is_skipped = command.is_some_and(|command| self.skipped.contains(&command));

            let replay = || {
                if is_skipped {
                    state.skip(step, commands)?;
                } else {
                    state.apply(step, commands)?;
                }
                drop(state.take_events());
                Ok(())
            };
            catch_panic(replay).map_err(|error| match command {
                Some(command) if !is_skipped => {
                    format!("{error}; correct the program, or skip the command {command}")
                }
                Some(_) | None => format!(
                    "{error}, in the tick or migration of entry {}; correct the program",
                    step.meta.index.get()
                ),
            })?;
        }

        if entry.log_index.get().is_multiple_of(ENTRIES_PER_COMMIT) {
            state.commit()?;
        }
        Ok(())
    }
}

/// A recovery may be the way out of a difference, so it continues with what this build computes.
fn warn_of_other_results(replay: &mut ReplayCheck, state: &mut OpenState, entry: &Entry) {
    let place = Place { index: entry.last().index, log_index: entry.log_index };
    if replay.on_entry(place, state).is_err() {
        log_problem!(
            Kind::Divergence,
            "the recovered state differs from that of the survivor at entry {}: `apply` has changed, or is \
             not deterministic; to keep the acknowledged results, recover again with the previous build",
            place.index.get()
        );
        *replay = ReplayCheck::default();
    }
}

pub(super) fn catch_panic<T>(call: impl FnOnce() -> Result<T, StateError>) -> Result<T, StateError> {
    let result = catch_unwind(AssertUnwindSafe(call));
    result.map_err(|panic| format!("the application panicked: {}", panic_message(&*panic)))?
}

/// Passes each entry of a survivor's log to `apply`. Fails if the log lacks one of the `skipped` commands,
/// or if the `reader` would misread it.
pub(super) fn replay_log(
    survivor: &Survivor,
    log: &mut CommandLog,
    reader: Option<&NodeTypes>,
    skipped: &[CommandRef],
    apply: &mut dyn FnMut(&Entry) -> Result<(), StateError>,
) -> Result<(), StateError> {
    let mut missing = skipped.to_vec();
    let mut applied = Ok(());
    survivor.apply_log(log, |step| {
        if let (Replayed::Notification(Delivery::Schemas(schemas)), Some(types), Ok(())) =
            (&step, reader, &applied)
        {
            applied = types.check(schemas, None).map_err(StateError::from);
        }
        let Replayed::Notification(Delivery::Entry(entry)) = step else { return };
        missing.retain(|command| entry.steps().all(|step| CommandRef::of(&step) != Some(*command)));
        if applied.is_ok() {
            applied = apply(&entry);
        }
    })?;

    // Both the index and the hash of a skipped command match the log.
    if let Some(command) = missing.first() {
        let directory = survivor.directory.display();
        return Err(format!(
            "the log has no command {command} after its snapshot: see `quorate inspect {directory}`"
        )
        .into());
    }
    applied
}

/// A snapshot holds the state from the time of its turn, so a survivor that has just received one may lack
/// the last entries of that state. `last` is the end of its log.
fn check_log_reaches_state(
    last: EntryMeta,
    (applied, version): (CommandIndex, u8),
) -> Result<(), StateError> {
    if applied <= last.index {
        return Ok(());
    }

    let gap = format!("the state is at index {}, but the log ends at {}", applied.get(), last.index.get());
    if version > last.version {
        // The new cluster would migrate the state a second time.
        return Err(format!("{gap}, before an upgrade: use another survivor, or restore a backup").into());
    }
    log_problem!(Kind::LostData, "{gap}: do not repeat the commands in between, whose keys are lost");
    Ok(())
}

pub(super) fn read_survivors(
    application: &str,
    directories: &[PathBuf],
) -> Result<Survivors<CommandLog>, StateError> {
    for directory in directories {
        check_exists(directory)?;
        check_directory(directory, application)?;
    }
    Ok(Survivors::read(directories, &log::LAYOUT)?)
}

/// Restores the state in a node's snapshot to `directory`. The snapshot ends with the entry `last`. Without a
/// snapshot of any entry, the state starts empty. Returns `None` if the snapshot omits the state.
pub(super) fn restore_snapshot(
    state_type: StateType,
    node: &Survivor,
    snapshot: Option<SnapshotId>,
    last: CommandIndex,
    directory: &Path,
) -> Result<Option<OpenState>, StateError> {
    let Some(snapshot) = snapshot.filter(|_| last > CommandIndex::default()) else {
        return OpenState::open(state_type, directory).map(Some);
    };
    let loaded = body::load(snapshot, node.reader.open_snapshot(snapshot)?)?;
    let body = loaded.and_then(|(_, body)| body).ok_or("a snapshot is incomplete")?;
    body.read(&|| false, |body| OpenState::restore(state_type, directory, body))?
}

/// Copies the state of a surviving node to `directory`. The copy includes at least the entries up to `last`,
/// at which the survivor's snapshot ends.
fn copy_survivor_state(
    state_type: StateType,
    node: &Survivor,
    snapshot: Option<SnapshotId>,
    last: CommandIndex,
    directory: &Path,
) -> Result<OpenState, StateError> {
    if let Some(restored) = restore_snapshot(state_type, node, snapshot, last, directory)? {
        return Ok(restored);
    }

    // The snapshot has no state, so the survivor's own state on disk is the source.
    let survivor_directory = state_directory(&node.directory, (node.identity.cluster, node.identity.id));
    let mut source =
        exists(&survivor_directory)?.then(|| OpenState::open(state_type, &survivor_directory)).transpose()?;
    let source = source.as_mut().filter(|source| source.applied >= last);
    let source =
        source.ok_or_else(|| format!("{} is missing or an old copy", survivor_directory.display()))?;

    let body = source.body()?;

    // One side writes the body and the other reads it, so they run on two threads with a pipe between them.
    let (mut from, mut to) = io::pipe()?;
    let writer = std::thread::Builder::new().spawn(move || body(&mut to))?;
    let restored = OpenState::restore(state_type, directory, &mut from)?;
    // The writer fails, and does not wait, if the reader has left bytes in the pipe.
    drop(from);
    writer.join().map_err(|_| "the application panicked")??;
    restored.ok_or_else(|| "the state was not copied".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_that_is_an_upgrade_ahead_of_its_log_is_refused() {
        let last =
            EntryMeta { version: 1, ..EntryMeta::new(CommandIndex::new(10), quorate::Timestamp::default()) };
        assert!(check_log_reaches_state(last, (CommandIndex::new(12), 1)).is_ok());
        assert!(check_log_reaches_state(last, (CommandIndex::new(12), 2)).is_err());
    }
}
