//! The data directory of a node: the names of its files, and the check that it belongs to the application.

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use quorate::{ClusterId, NodeId};
use quorate_disk::exists;

use crate::backup::check_not_interrupted;
use crate::error::Error;
use crate::storage::{IDENTITY_FILE, read_identity};

/// The file that names the application.
const NAME_FILE: &str = "application";
/// The file with the cached replies of a state on disk.
pub(crate) const JOURNAL_FILE: &str = "replies";
/// The file with hashes of the latest results of a replica.
pub(crate) const RESULTS_FILE: &str = "replay.hashes";
/// The directory with the state of the node's previous identity.
pub(crate) const PREVIOUS_STATE: &str = "state-previous";
/// The directory with the last state that has differed from that of a majority.
pub(crate) const DIVERGED_STATE: &str = "state-diverged";

/// The directory for the state of a node with this identity.
pub(crate) fn state_directory(data: &Path, (cluster, id): (ClusterId, NodeId)) -> PathBuf {
    data.join(format!("state-{:016x}-{}", cluster.get(), id.get()))
}

/// Returns true if a file name starts like the name of a [`state_directory`]: `state-` and 16 hexadecimal
/// digits.
pub(crate) fn is_state(name: &str) -> bool {
    let cluster = name.strip_prefix("state-").and_then(|suffix| suffix.get(..16));
    cluster.is_some_and(|digits| u64::from_str_radix(digits, 16).is_ok())
}

/// Creates a data directory for an application, or checks that it belongs to that application.
pub(crate) fn claim_directory(directory: &Path, application: &str) -> Result<(), Error> {
    let is_claimed = check_directory(directory, application)?;
    if is_claimed {
        return Ok(());
    }

    let content = format!("{application}\n");
    if let Some(file) = foreign_file(directory, content.as_bytes()) {
        return Err(Error::setup_from(quorate_disk::Error::ForeignFile { file }));
    }

    let _lock = quorate_disk::DirectoryLock::new(directory).map_err(Error::setup_from)?;
    quorate_disk::replace_file(directory, NAME_FILE, content.as_bytes())
        .map_err(|error| Error::setup_from(error).context(format!("cannot write in {}", directory.display())))
}

/// Looks for a file of another program that a node would overwrite or delete. The directory has no
/// [`NAME_FILE`] yet, and `content` is what the node is about to write into that file.
fn foreign_file(directory: &Path, content: &[u8]) -> Option<PathBuf> {
    // `NAME_FILE` is replaced by way of a spare file. An interrupted replacement leaves a part of `content`
    // in the spare file, and a complete replacement leaves zeros. Either shows that a node has used this
    // directory before.
    let spare = directory.join(format!("{NAME_FILE}.new"));
    let is_written_by_node = |(offset, byte): (usize, &u8)| *byte == 0 || content.get(offset) == Some(byte);
    match std::fs::read(&spare) {
        Ok(bytes) if bytes.is_empty() => {}
        Ok(bytes) if bytes.iter().enumerate().all(is_written_by_node) => return None,
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Ok(_) | Err(_) => return Some(spare),
    }
    // A valid identity file also shows that the files belong to a node.
    if matches!(read_identity(directory), Ok(Some(_))) {
        return None;
    }

    let mut entries = std::fs::read_dir(directory).ok()?.flatten();
    entries.find(|entry| entry.file_name().to_str().is_some_and(is_reserved)).map(|entry| entry.path())
}

/// Returns true if a node may write or delete a file with this name, besides those of its log.
fn is_reserved(name: &str) -> bool {
    let final_name = name.strip_suffix(".new").unwrap_or(name);
    [IDENTITY_FILE, JOURNAL_FILE].contains(&final_name)
        || [RESULTS_FILE, PREVIOUS_STATE, DIVERGED_STATE].contains(&name)
        || is_state(name)
}

/// Returns true for a file that a node writes before it has any data.
pub(crate) fn is_left_by_empty_node(name: &OsStr) -> bool {
    let spare = format!("{NAME_FILE}.new");
    [NAME_FILE, &spare, quorate_disk::DirectoryLock::FILE].iter().any(|known| name == *known)
}

/// Checks that a directory has no log and no state. It may have other files, such as those of a storage.
#[cfg(feature = "backup")]
pub(crate) fn check_no_node(directory: &Path) -> Result<(), Error> {
    let names = crate::backup::files_in(directory).map_err(Error::setup_from)?;
    let is_of_node = |name: &str| name == IDENTITY_FILE || is_state(name);
    if names.iter().filter_map(|name| name.to_str()).any(is_of_node) {
        let directory = directory.display();
        return Err(Error::setup(format!("{directory} has the data of a node: choose a new directory")));
    }
    Ok(())
}

/// Checks that a path leads to a directory.
pub(crate) fn check_exists(directory: &Path) -> Result<(), Error> {
    if exists(directory).map_err(Error::setup_from)? && directory.is_dir() {
        return Ok(());
    }
    Err(Error::setup(format!("there is no directory {}: check the path", directory.display())))
}

/// Checks that a directory has no data of another application. Returns true if the directory already belongs
/// to this application, and false if no application has claimed it yet.
pub(crate) fn check_directory(directory: &Path, application: &str) -> Result<bool, Error> {
    check_not_interrupted(directory).map_err(Error::setup_from)?;

    let shown = directory.display();
    let message = match read_application(directory)? {
        Some(found) if found == application => return Ok(true),
        Some(found) => {
            let advice = rename_advice(&found, application);
            format!(
                "by its file `{NAME_FILE}`, {shown} has the data of the application '{found}', and this is \
                 '{application}': choose another directory{advice}"
            )
        }
        None if !exists(directory).map_err(Error::setup_from)? => return Ok(false),
        // The name file is missing, so the directory must not contain a log.
        None => match quorate_disk::owner(directory) {
            Ok(None) => return Ok(false),
            Err(error @ quorate_disk::Error::Io { .. }) => return Err(Error::setup_from(error)),
            Ok(Some(_)) | Err(_) => format!(
                "{shown} has the log of another program, or lacks its file `{NAME_FILE}`: choose another \
                 directory"
            ),
        },
    };
    Err(Error::setup(message))
}

/// Returns true if a directory has the spare of a [`NAME_FILE`], and a log.
pub(crate) fn was_claimed(directory: &Path) -> bool {
    directory.join(format!("{NAME_FILE}.new")).exists()
        && matches!(quorate_disk::owner(directory), Ok(Some(_)))
}

/// The application that has claimed a directory, if any.
pub(crate) fn read_application(directory: &Path) -> Result<Option<String>, Error> {
    match std::fs::read_to_string(directory.join(NAME_FILE)) {
        Ok(name) => Ok(Some(name.trim_end().into())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::setup_from(error).context(format!("cannot read {}", directory.display()))),
    }
}

/// Returns the advice to set `name` to the name that was found in the directory. A full name has the form
/// `engine: name`, or just `name` for a replica. The advice is empty if the engines differ, because another
/// name would not help then.
fn rename_advice(found: &str, application: &str) -> String {
    let (found_engine, found_name) = found.split_once(": ").unwrap_or(("", found));
    let (engine, _) = application.split_once(": ").unwrap_or_default();
    if found_engine == engine {
        format!(", or set `name(\"{found_name}\")` if it was renamed")
    } else {
        String::new()
    }
}
