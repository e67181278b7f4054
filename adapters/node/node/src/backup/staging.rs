//! Writes the first node of a new cluster so that no node ever starts from a part of it.
//!
//! The files are written to a subdirectory, and then move up. While the subdirectory exists, nodes refuse to
//! start: they would take the directory for an empty one, and could join another cluster.

use std::ffi::OsString;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use quorate_disk::{DirectoryLock, create_directory, exists, sync_directory};

const STAGING: &str = "unfinished-bootstrap";

/// Lets `write` fill the path that it is given, and moves the files to `directory`. Creates `directory` if
/// necessary, and keeps it locked. If `write` fails, nothing is left behind.
///
/// # Errors
/// The error of `write`, or the directory is in use, has a log, or cannot be written.
#[doc(hidden)]
pub fn all_or_nothing<T, E: From<io::Error>>(
    directory: &Path,
    write: impl FnOnce(&Path) -> Result<T, E>,
) -> Result<T, E> {
    let has_existed = exists(directory)?;
    let lock = DirectoryLock::new(directory).map_err(io::Error::other)?;
    check_not_interrupted(directory)?;
    if quorate_disk::owner(directory).map_err(io::Error::other)?.is_some() {
        return Err(
            io::Error::other(format!("{} has a log: choose a new directory", directory.display())).into()
        );
    }

    let staging = directory.join(STAGING);
    create_directory(&staging)?;
    sync_directory(directory)?;

    let result = write(&staging);
    if result.is_ok() {
        move_files(&staging, directory)?;
    }
    fs::remove_dir_all(&staging)?;
    sync_directory(directory)?;

    // A recovery that fails leaves no file behind.
    if result.is_err() {
        fs::remove_file(directory.join(DirectoryLock::FILE))?;
        // On Windows, a deleted file may stay in its directory until it is closed.
        drop(lock);
        if !has_existed {
            fs::remove_dir(directory)?;
        }
    }
    result
}

/// Checks that no call of [`all_or_nothing`] is incomplete in a directory.
///
/// # Errors
/// One still runs, its process has ended, or the directory cannot be read.
#[doc(hidden)]
pub fn check_not_interrupted(directory: &Path) -> io::Result<()> {
    if exists(&directory.join(STAGING))? {
        return Err(io::Error::other(format!(
            "{} has a restore or recovery that has not finished: if it no longer runs, empty the directory \
             and repeat it",
            directory.display()
        )));
    }
    Ok(())
}

/// Durably moves the contents of a directory into another, which the caller has locked.
pub(crate) fn move_files(from: &Path, to: &Path) -> io::Result<()> {
    for name in files_in(from)?.iter().filter(|name| *name != DirectoryLock::FILE) {
        fs::rename(from.join(name), to.join(name))?;
    }
    sync_directory(to)
}

/// The names in a directory, except `lost+found`. Empty if the directory does not exist.
pub(crate) fn files_in(directory: &Path) -> io::Result<Vec<OsString>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => {
            return Err(io::Error::new(
                error.kind(),
                format!("cannot read {}: {error}", directory.display()),
            ));
        }
        Ok(entries) => entries,
    };

    let mut names = entries.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    names.retain(|name| name != "lost+found");
    Ok(names)
}

/// Removes a file, or a directory with its contents.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::start::directory::claim_directory;

    #[test]
    fn no_node_starts_during_a_restore_or_after_its_interruption() {
        let root = tempfile::tempdir().expect("a directory");
        let interruption = std::panic::catch_unwind(|| {
            all_or_nothing(root.path(), |_| -> io::Result<()> {
                std::panic::resume_unwind(Box::new(DirectoryLock::new(root.path()).is_err()))
            })
        });
        let was_locked = interruption.expect_err("it unwinds");
        assert_eq!(was_locked.downcast_ref(), Some(&true));

        let refusal = claim_directory(root.path(), "seats").expect_err("the data are incomplete");
        assert!(refusal.to_string().contains("has not finished"), "{refusal}");
    }
}
