//! Works on the directories and backups of replicas without the type of their state. The command line
//! `quorate` is built on these functions.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate::exactly_once::sequencer::{Delivery, LockStep, Operation, TurnRequest};
use quorate::lock_service::lease_holder::Action;

use super::{CommandRef, doubts, plan};
use crate::backup::{
    BackupHeader, BlockReader, Inspection, LoggedCommand, Selection, Survivors, Target,
    check_not_interrupted, explain, write_state,
};
use crate::error::Error;
use crate::replica::applier::state_directory::OpenState;
use crate::replica::applier::state_type::StateType;
use crate::replica::types::log::{self, CommandLog};
use crate::replica::{StateError, StateMachine};
use crate::start::directory;
use crate::storage::Body;

pub(crate) use super::plan::{check_absent as check_no_recovery, survivors_in as planned_survivors};

/// The services that have fixed members, and no log of commands.
const LOGLESS_SERVICES: [&str; 5] = ["Fleet: ", "Mutex: ", "Quota: ", "Registers: ", "SharedCounter: "];
/// The limit for a state that is edited in memory.
const MAX_EDITED_BYTES: u64 = 4 << 30;

/// The name of the application whose replica has this directory. `None` for any other directory, such as one
/// of the lock server.
///
/// # Errors
/// The directory cannot be read, belongs to a service without a log, or has a recovery that has not run.
pub fn application_of(directory: &Path) -> Result<Option<String>, Error> {
    directory::check_exists(directory)?;
    check_not_interrupted(directory).map_err(Error::setup_from)?;
    plan::check_absent(directory)?;

    match directory::read_application(directory)? {
        Some(name) if LOGLESS_SERVICES.iter().any(|prefix| name.starts_with(prefix)) => {
            Err(Error::setup(format!("{} belongs to '{name}', which has no Raft log", directory.display())))
        }
        None if directory::was_claimed(directory) => Err(Error::setup(format!(
            "{} has lost its file `application`: write the name of the application into it",
            directory.display()
        ))),
        name => Ok(name),
    }
}

/// Describes the directory of a replica that has stopped. Changes nothing.
///
/// # Errors
/// The directory is in use, or has no log.
pub fn inspect(directory: &Path, selection: Selection) -> Result<Inspection, Error> {
    Ok(Inspection::read(directory, &log::LAYOUT, selection, describe, commands_of)?)
}

fn describe(operation: &Operation) -> String {
    let quoted = |name: &[u8]| format!("{:?}", String::from_utf8_lossy(name));
    match operation {
        Operation::Runs(batch) | Operation::CommandsSharingTicks(batch) => {
            format!("batch of {}", batch.count())
        }
        Operation::Lock(call) => {
            let verb = match call.action {
                Action::Open(..) => "open a session for",
                Action::Acquire(_) => "acquire",
                Action::Renew(_) => "renew",
                Action::Close(_) => "release",
            };
            format!("{verb} the lock {}", quoted(&call.name))
        }
        Operation::Locks(batches) => match batches.as_slice() {
            [batch] => match (batch.action, batch.steps.as_slice()) {
                (Action::Close(_), _) => "close a lock session".into(),
                (Action::Open(..), []) => "open a lock session".into(),
                (_, []) => "renew a lock session".into(),
                (_, [LockStep::Acquire { name, .. }]) => format!("acquire the lock {}", quoted(name)),
                (_, [LockStep::Release(name)]) => format!("release the lock {}", quoted(name)),
                (_, steps) => format!("acquire or release {} locks", steps.len()),
            },
            batches => format!("{} calls of lock sessions", batches.len()),
        },
        Operation::LockCapacity(_) => "change the limits of the lock table".into(),
        Operation::Schemas(_) => "record the schemas".into(),
        Operation::BreakLock(name) => format!("break the lock {}", quoted(name)),
        Operation::Compare { .. } => "compare the replicas".into(),
        Operation::Turn(TurnRequest::Leave(node)) => format!("node {} ends its snapshot", node.get()),
        Operation::Turn(TurnRequest::Enter(node) | TurnRequest::Renew(node, _)) => {
            format!("node {} queues for a snapshot", node.get())
        }
    }
}

/// The commands of an entry that take effect. Duplicates and fenced commands have no index.
fn commands_of(delivery: Delivery) -> Vec<LoggedCommand> {
    let Delivery::Entry(entry) = delivery else { return Vec::new() };
    let commands = entry.steps().filter_map(|step| {
        let name = CommandRef::of(&step)?.to_string();
        Some(LoggedCommand { index: step.meta.index, name, bytes: step.command?.bytes.to_vec() })
    });
    commands.collect()
}

/// Reads the directories of nodes that have stopped, and locks them until the result is dropped.
///
/// # Errors
/// A directory is in use, has no intact log, or belongs to another application or cluster.
pub fn read_survivors(application: &str, directories: &[PathBuf]) -> Result<Survivors<CommandLog>, Error> {
    super::read_survivors(application, directories).map_err(Error::setup_from)
}

/// The state in memory of nodes that have stopped, with all commands of the most up-to-date log.
pub(crate) fn read_state<S: StateMachine + Clone>(
    application: &str,
    directories: &[PathBuf],
) -> Result<S, Error> {
    let Survivors { chosen, mut log, snapshot, .. } = read_survivors(application, directories)?;
    let state_type = StateType::of::<S>();
    let mut replay = || -> Result<S, StateError> {
        // A state in memory needs no directory.
        let last = log.application().last_delivered().index;
        let mut state = super::copy_survivor_state(state_type, &chosen, snapshot, last, Path::new(""))?;
        super::replay_log(&chosen, &mut log, None, &[], &mut |entry| {
            let commands = &mut *(state_type.new_commands)();
            entry.steps().try_for_each(|step| state.apply(step, commands).map(drop))
        })?;
        Ok(state.commit()?.downcast::<S>().clone())
    };
    replay().map_err(Error::setup_from)
}

/// Those of the `commands` that the most up-to-date log has after its snapshot.
pub(crate) fn find_commands(
    mut survivors: Survivors<CommandLog>,
    commands: &[CommandRef],
) -> Result<Vec<CommandRef>, Error> {
    let mut found = Vec::new();
    let replayed = super::replay_log(&survivors.chosen, &mut survivors.log, None, &[], &mut |entry| {
        found.extend(
            entry.steps().filter_map(|step| CommandRef::of(&step)).filter(|it| commands.contains(it)),
        );
        Ok(())
    });
    replayed.map_err(Error::setup_from)?;
    Ok(found)
}

/// Makes a durable copy of the directory of a replica, if it exists.
pub(crate) fn copy(from: &Path, to: &Path) -> Result<(), Error> {
    let copy = || if quorate_disk::exists(from)? { plan::copy_directory(from, to, from) } else { Ok(()) };
    copy().map_err(|error| Error::setup_from(error).context(format!("cannot copy {}", from.display())))
}

/// Prepares an empty `directory` so that the next start of the application there
/// [recovers](crate::start::Builder::recover_without) from copies of the survivors.
///
/// # Errors
/// The log lacks a command that is to be skipped, or the directory is not empty or cannot be written. Nothing
/// is left behind.
pub fn plan_recovery(
    application: &str,
    mut survivors: Survivors<CommandLog>,
    skipped: &[CommandRef],
    directory: &Path,
) -> Result<(), Error> {
    plan::check_absent(directory)?;

    // This is the recovery without its state, so the program meets no error that could be reported now.
    super::replay_log(&survivors.chosen, &mut survivors.log, None, skipped, &mut |_| Ok(()))
        .map_err(Error::setup_from)?;

    super::fill_empty_directory(directory, application, |target| plan::write(target, &survivors, skipped))
}

/// Writes the only node of a new cluster into an empty `directory`. `blocks` are those after the header of
/// `file`.
///
/// # Errors
/// The backup is damaged, the clock is behind it, or the directory is not empty or cannot be written. Nothing
/// is left behind.
pub fn restore(
    file: &Path,
    header: &BackupHeader,
    mut blocks: BlockReader<impl Read>,
    address: &str,
    directory: &Path,
) -> Result<(), Error> {
    super::fill_empty_directory(directory, &header.application, |directory| {
        let Target { now, .. } = Target::new(address, directory, u8::MAX);
        restore_part(file, header, &mut blocks, address, directory, now)?;
        Ok(blocks.finish().map_err(|error| explain(file, error))?)
    })
}

/// As [`restore`], for one of several backups in a file. Call it within
/// [`all_or_nothing`](crate::backup::all_or_nothing).
///
/// # Errors
/// As [`restore`], but files may be left behind.
pub(crate) fn restore_part(
    file: &Path,
    header: &BackupHeader,
    blocks: &mut BlockReader<impl Read>,
    address: &str,
    directory: &Path,
    now: Duration,
) -> Result<(), Error> {
    directory::claim_directory(directory, &header.application)?;

    // The program checks the version when it starts.
    let release = u8::MAX;
    doubts::restore(file, header, blocks, Target { address, directory, release, now, storage: None })
}

/// Reads the blocks after the header of a backup, and lets `edit` change their state, which has to be one in
/// memory, of up to 4 GiB. Returns the blocks of the changed backup.
///
/// # Errors
/// The backup is truncated or damaged, or has another state.
pub fn edit_backup<S: StateMachine>(
    blocks: &mut BlockReader<impl Read>,
    edit: impl FnOnce(&mut S),
) -> io::Result<BlockReader<io::Cursor<Vec<u8>>>> {
    let mut head = Vec::new();
    let mut body = Vec::new();
    blocks.copy_state(log::LAYOUT.max_head_bytes, &mut head)?;
    blocks.copy_state(MAX_EDITED_BYTES, &mut body)?;

    let mut edited = Vec::new();
    let mut append = |block: &[u8]| {
        edited.extend((block.len() as u32).to_le_bytes());
        edited.extend(block);
        Ok(())
    };
    write_state(&mut append, |to| to.write_all(&head))?;
    write_state(&mut append, edit_body(&body, edit)?)?;
    Ok(BlockReader::new(io::Cursor::new(edited)))
}

/// Reads the blocks after the header of a backup, but not the [end of the file](BlockReader::finish). Returns
/// the size of the state in bytes.
///
/// # Errors
/// The backup is truncated or damaged.
pub fn check_backup(header: &BackupHeader, blocks: &mut BlockReader<impl Read>) -> io::Result<u64> {
    let (_, body_bytes) = log::LAYOUT.check_backup(header, blocks)?;
    Ok(body_bytes)
}

/// Changes the state in the body of a backup.
pub(in crate::replica) fn edit_body<S: StateMachine>(
    mut body: &[u8],
    edit: impl FnOnce(&mut S),
) -> io::Result<Body> {
    // A state in memory needs no directory.
    let state =
        OpenState::restore(StateType::of::<S>(), Path::new(""), &mut body).map_err(io::Error::other)?;
    let mut state = state.ok_or_else(|| io::Error::other("it has no state"))?;

    state.amend(|state| edit(state.downcast()));
    state.body().map_err(io::Error::other)
}
