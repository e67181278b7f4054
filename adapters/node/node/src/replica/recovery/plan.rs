//! A recovery that the command line prepares, and that the next start of the program carries out.
//!
//! Only the program can replay commands, because only it has the type of the state. The plan is a
//! subdirectory of the new data directory, and needs nothing outside it:
//!
//! ```text
//!  pending-recovery/survivor-N   a copy of each surviving node
//!                   plan         the decisions of the operator, written last
//!                   replay       the new node, while the program writes it
//!                   ready        the same once it is complete; its files then move up
//! ```
//!
//! A start that fails or crashes keeps the plan. An empty directory would be worse: a supervisor restarts the
//! program, which would then wait for a cluster that does not exist.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use quorate::WallTime;
use quorate_disk::{DirectoryLock, exists, replace_file, sync_directory};
use serde::{Deserialize, Serialize};

use super::{CommandRef, Recovery};
use crate::backup::{Survivor, Survivors, all_or_nothing, files_in, move_files, remove};
use crate::error::Error;
use crate::replica::StateError;
use crate::replica::applier::state_type::StateType;
use crate::replica::types::log::CommandLog;
use crate::start::Settings;
use crate::start::directory::state_directory;

const PENDING: &str = "pending-recovery";
const PLAN: &str = "plan";
const SURVIVOR: &str = "survivor-";
const REPLAY: &str = "replay";
const READY: &str = "ready";

const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Plan {
    format: u32,
    survivors: u8,
    skipped: Vec<CommandRef>,
}

/// Writes a plan into the data directory of the new node.
pub(crate) fn write(
    directory: &Path,
    survivors: &Survivors<CommandLog>,
    skipped: &[CommandRef],
) -> Result<(), StateError> {
    let plan =
        Plan { format: FORMAT, survivors: survivors.nodes().count().try_into()?, skipped: skipped.into() };
    let pending = directory.join(PENDING);
    fs::create_dir(&pending)?;

    for (survivor, copy) in survivors.nodes().zip(plan.copies(&pending)) {
        copy_survivor(survivor, &copy)?;
    }
    sync_directory(&pending)?;

    replace_file(&pending, PLAN, &serde_json::to_vec(&plan)?)?;
    Ok(sync_directory(directory)?)
}

/// Fails if the directory has a plan.
pub(crate) fn check_absent(directory: &Path) -> Result<(), Error> {
    if !exists(&directory.join(PENDING)).map_err(Error::setup_from)? {
        return Ok(());
    }
    Err(Error::setup(format!(
        "{} has a recovery that has not run yet: start the program with it, or delete the directory",
        directory.display()
    )))
}

/// The copies of the survivors in the plan of a data directory. Empty if there is no plan.
pub(crate) fn survivors_in(directory: &Path) -> Result<Vec<PathBuf>, Error> {
    let pending = directory.join(PENDING);
    let names = files_in(&pending).map_err(Error::setup_from)?;
    let copies = names.iter().filter(|name| name.to_string_lossy().starts_with(SURVIVOR));
    Ok(copies.map(|name| pending.join(name)).collect())
}

/// Carries out the plan in the data directory, if there is one. `remedy` ends the message of a failed replay.
pub(crate) fn carry_out(
    settings: &Settings,
    state_type: StateType,
    now: WallTime,
    remedy: &str,
) -> Result<(), Error> {
    let directory = &settings.directory;
    let pending = directory.join(PENDING);
    if !exists(&pending).map_err(Error::setup_from)? {
        return Ok(());
    }

    let _lock = DirectoryLock::new(directory).map_err(Error::setup_from)?;
    let is_replayed = exists(&pending.join(READY)).map_err(Error::setup_from)?
        || fs::read_dir(&pending).is_ok_and(|files| files.count() == 0);
    if !is_replayed {
        replay(&pending, settings, state_type, now).map_err(|error| {
            Error::setup(format!("the recovery has failed, and nothing was changed: {error}; {remedy}"))
                .with_source(error)
        })?;
    }

    let installed = install(&pending, directory);
    installed
        .map_err(|error| Error::setup_from(error).context(format!("cannot complete {}", pending.display())))
}

/// Writes the new node to [`READY`].
fn replay(
    pending: &Path,
    settings: &Settings,
    state_type: StateType,
    now: WallTime,
) -> Result<(), StateError> {
    let plan = fs::read(pending.join(PLAN)).map_err(|error| format!("its plan cannot be read ({error})"))?;
    let plan = serde_json::from_slice::<Plan>(&plan).ok().filter(|plan| plan.format == FORMAT);
    let plan = plan.ok_or("its plan is damaged, or was made by another release of `quorate`")?;
    if settings.storage.is_some() || quorate_disk::owner(&settings.directory)?.is_some() {
        return Err("this node already has a log, or the setting `storage`".into());
    }

    let target = pending.join(REPLAY);
    if exists(&target)? {
        fs::remove_dir_all(&target)?;
    }

    tracing::info!("replaying the log of the survivors for a new cluster");
    let recovery = Recovery { settings, state_type, skipped: &plan.skipped, now };
    all_or_nothing(&target, |target| recovery.run(&plan.copies(pending), target))?;

    fs::rename(&target, pending.join(READY))?;
    Ok(sync_directory(pending)?)
}

/// Moves the new node into the data directory, and deletes the plan. A crash at any step is harmless, because
/// [`READY`] goes last.
fn install(pending: &Path, directory: &Path) -> io::Result<()> {
    move_files(&pending.join(READY), directory)?;

    for name in files_in(pending)?.iter().filter(|name| *name != READY) {
        remove(&pending.join(name))?;
    }
    sync_directory(pending)?;

    fs::remove_dir_all(pending)?;
    sync_directory(directory)
}

impl Plan {
    fn copies(&self, pending: &Path) -> Vec<PathBuf> {
        (1..=self.survivors).map(|number| pending.join(format!("{SURVIVOR}{number}"))).collect()
    }
}

/// Copies the files of a node and its current state, without the data of its former IDs.
fn copy_survivor(survivor: &Survivor, to: &Path) -> io::Result<()> {
    let state = state_directory(&survivor.directory, (survivor.identity.cluster, survivor.identity.id));
    copy_directory(&survivor.directory, to, &state)
}

/// Makes a durable copy of the files in `from`, and of the subdirectories at or below `subtree`.
pub(super) fn copy_directory(from: &Path, to: &Path, subtree: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for name in files_in(from)? {
        let source = from.join(&name);
        // A dangling link has no data.
        if !exists(&source)? {
            continue;
        }

        let metadata = source.metadata()?;
        if metadata.is_file() {
            let mut copy = File::create(to.join(name))?;
            copy.set_permissions(metadata.permissions())?;
            io::copy(&mut File::open(source)?, &mut copy)?;
            copy.sync_all()?;
        } else if metadata.is_dir() && source.starts_with(subtree) {
            copy_directory(&source, &to.join(name), subtree)?;
        }
    }
    sync_directory(to)
}
