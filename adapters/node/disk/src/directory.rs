//! Operations on a data directory whose log is not open: finding its owner, and setting the log aside.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use crate::anchor::Anchor;
use crate::error::Error;
use crate::files::{RealDirectory, create_directory, exists, replace_file};
use crate::format::{HeaderError, MARK_MAGIC, SegmentHeader};
use crate::names::FileName;
use crate::options::{Identity, Options};
use crate::system::open_directory;
use crate::{DiskSpace, RecordLog, Recovered};

/// Number of bytes that are read to decode a segment header. The header itself is shorter.
const HEADER_BYTES: u64 = 512;
/// Limit on the number that is appended to the name of a subdirectory when a log is set aside.
const MAX_SET_ASIDE: usize = 1000;

/// A data directory: a real one, or a simulated disk.
pub trait DataDirectory: Send + 'static {
    /// The name of the directory in errors.
    fn path(&self) -> &Path;
    /// Returns true while the path leads to nothing, or to another directory. Call no other method then.
    fn is_lost(&self) -> bool;
    /// Takes a [`DirectoryLock`].
    fn lock(&self) -> Result<Box<dyn Send>, Error>;
    /// Calls [`RecordLog::open`].
    fn open_log(&self, identity: Identity, options: Options) -> Result<(RecordLog, Recovered), Error>;
    /// Calls [`owner`].
    fn owner(&self) -> Result<Option<Identity>, Error>;
    /// Moves the file `first`, if it exists, and then the log to the subdirectory `name`. Returns the
    /// subdirectory, or `None` if there was no log. The log must not be open.
    ///
    /// Nothing is overwritten: if an earlier log occupies the subdirectory, a number is appended to `name`.
    /// If a crash interrupts the move, the remaining log is either complete or is reported as damaged.
    /// Another call moves the remaining files.
    fn set_aside(&self, name: &str, first: Option<&str>) -> io::Result<Option<PathBuf>>;
    /// Reads what `replace_file` has written.
    fn read_file(&self, name: &str) -> io::Result<Vec<u8>>;
    /// Calls [`replace_file`].
    fn replace_file(&self, name: &str, bytes: &[u8]) -> io::Result<()>;
    /// Calls [`DiskSpace::of`].
    fn space(&self) -> io::Result<DiskSpace>;
}

impl Anchor {
    /// Opens a data directory. Creates it if it does not exist.
    ///
    /// # Errors
    /// A call to the operating system failed.
    pub fn create(directory: &Path) -> Result<Self, Error> {
        create_directory(directory)
            .and_then(|()| Self::new(directory))
            .map_err(|source| Error::io(directory, source))
    }
}

impl DataDirectory for Anchor {
    fn path(&self) -> &Path {
        self.path()
    }

    fn is_lost(&self) -> bool {
        self.is_lost()
    }

    fn lock(&self) -> Result<Box<dyn Send>, Error> {
        Ok(Box::new(DirectoryLock::new(self.path())?))
    }

    fn open_log(&self, identity: Identity, options: Options) -> Result<(RecordLog, Recovered), Error> {
        RecordLog::open(self.path(), identity, options)
    }

    fn owner(&self) -> Result<Option<Identity>, Error> {
        owner(self.path())
    }

    fn set_aside(&self, name: &str, first: Option<&str>) -> io::Result<Option<PathBuf>> {
        set_aside(self.path(), name, first)
    }

    fn read_file(&self, name: &str) -> io::Result<Vec<u8>> {
        fs::read(self.path().join(name))
    }

    fn replace_file(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        replace_file(self.path(), name, bytes)
    }

    fn space(&self) -> io::Result<DiskSpace> {
        DiskSpace::of(self.path())
    }
}

/// Keeps other processes out of a data directory, as an open [`RecordLog`](crate::RecordLog) does.
pub struct DirectoryLock(#[allow(dead_code, reason = "unlocks when it is dropped")] RealDirectory);

impl DirectoryLock {
    /// The name of the file that is locked.
    pub const FILE: &str = crate::names::LOCK;

    /// Locks a directory. Creates it if it does not exist.
    ///
    /// # Errors
    /// The directory is in use, has a [foreign file](Error::ForeignFile), or a call to the operating system
    /// failed.
    pub fn new(directory: &Path) -> Result<Self, Error> {
        RealDirectory::open(directory, u64::MAX).map(Self)
    }
}

impl std::fmt::Debug for DirectoryLock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DirectoryLock")
    }
}

/// Returns the owner of the log in a directory. `None` if there is no log, or its creation was interrupted.
///
/// # Errors
/// [`Error::Corrupt`] if the directory has files of a log, but no segment with a valid header.
pub fn owner(directory: &Path) -> Result<Option<Identity>, Error> {
    let files = log_files(directory).map_err(|source| Error::io(directory, source))?;
    find_owner(directory, files, |name| {
        let mut bytes = Vec::new();
        File::open(directory.join(name))?.take(HEADER_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    })
}

/// Returns the identity in the first valid segment header among `files`, or `None` if there are neither
/// segments nor snapshots. Fails if there are such files but no valid header.
pub(crate) fn find_owner(
    directory: &Path,
    files: Vec<(String, FileName)>,
    read_header: impl Fn(&str) -> io::Result<Vec<u8>>,
) -> Result<Option<Identity>, Error> {
    let mut has_data = false;
    for (name, kind) in files {
        if let FileName::Segment(_) = kind {
            let file = directory.join(&name);
            let bytes = read_header(&name).map_err(|source| Error::io(&file, source))?;
            match SegmentHeader::decode(&bytes) {
                Ok(header) => return Ok(Some(header.identity)),
                Err(HeaderError::Version(found)) => return Err(Error::Version { file, found }),
                Err(HeaderError::Damaged) => {}
            }
        }
        has_data |= matches!(kind, FileName::Segment(_) | FileName::Snapshot(_));
    }

    let evidence = "no segment of the log has a valid header";
    if has_data { Err(Error::Corrupt { file: directory.into(), offset: 0, evidence }) } else { Ok(None) }
}

/// Moves the file `first` and then the log to a subdirectory, whose path is returned. Temporary and
/// preallocated files are deleted. If there are neither segments nor snapshots, the files are deleted instead
/// of moved, and the result is `None`.
fn set_aside(directory: &Path, name: &str, first: Option<&str>) -> io::Result<Option<PathBuf>> {
    let mut files_to_move = Vec::new();
    if let Some(first) = first
        && exists(&directory.join(first))?
    {
        files_to_move.push(first.to_owned());
    }

    let mut has_data = false;
    for (file, kind) in log_files(directory)? {
        has_data |= matches!(kind, FileName::Segment(_) | FileName::Snapshot(_));
        match kind {
            FileName::Segment(_) | FileName::Snapshot(_) | FileName::HighWaterMark => {
                files_to_move.push(file)
            }
            FileName::Preallocated(_)
            | FileName::PartialSnapshot(_)
            | FileName::Unfinished
            | FileName::Reserve => {
                fs::remove_file(directory.join(file))?;
            }
            FileName::Lock | FileName::Other => {}
        }
    }
    let target = free_subdirectory(directory, name, &files_to_move)?;

    // Both directories are opened before anything is moved, so that running out of file descriptors cannot
    // interrupt the move.
    let source_handle = open_directory(directory)?;
    let target_handle = if has_data {
        create_directory(&target)?;
        Some(open_directory(&target)?)
    } else {
        None
    };

    for file in files_to_move {
        let from = directory.join(&file);
        if let Some(target_handle) = &target_handle {
            fs::rename(from, target.join(file))?;
            target_handle.sync_all()?;
        } else {
            fs::remove_file(from)?;
        }
        // Each move is synced, so that a power failure cannot reorder the moves. If the newest segments were
        // moved first, the remaining ones could look like a shorter, intact log.
        source_handle.sync_all()?;
    }
    Ok(has_data.then_some(target))
}

/// The first of `name`, `name.2`, `name.3` and so on that contains none of `files`.
fn free_subdirectory(directory: &Path, name: &str, files: &[String]) -> io::Result<PathBuf> {
    let numbered = (2..MAX_SET_ASIDE).map(|number| format!("{name}.{number}"));
    let names = [name.to_owned()].into_iter().chain(numbered);
    let is_free = |target: &PathBuf| files.iter().all(|file| matches!(exists(&target.join(file)), Ok(false)));

    let target = names.map(|name| directory.join(name)).find(is_free);
    target.ok_or_else(|| io::Error::other(format!("delete the earlier logs in {name}.*")))
}

/// Checks that a new log would overwrite no file of another program.
///
/// Only `mark` and `reserve` have names that another program may use. If the directory has a segment, these
/// two files are assumed to belong to the log, whatever they contain.
pub(crate) fn check_no_foreign_file(directory: &Path) -> Result<(), Error> {
    let files = log_files(directory).map_err(|source| Error::io(directory, source))?;
    if files.iter().any(|(_, kind)| matches!(kind, FileName::Segment(_))) {
        return Ok(());
    }

    let ambiguous =
        files.iter().filter(|(_, kind)| matches!(kind, FileName::HighWaterMark | FileName::Reserve));
    for (name, _) in ambiguous {
        let file = directory.join(name);
        if !is_left_by_log(&file).map_err(|source| Error::io(&file, source))? {
            return Err(Error::ForeignFile { file });
        }
    }
    Ok(())
}

/// Returns `true` if the file may be a leftover of a log whose segments were lost or never created. A
/// leftover contains only zeros, or begins with the magic bytes of a high-water mark.
fn is_left_by_log(file: &Path) -> io::Result<bool> {
    if !file.is_file() {
        return Ok(false);
    }

    let zeros = [0; 8192];
    let mut content = BufReader::with_capacity(zeros.len(), File::open(file)?);
    if content.fill_buf()?.starts_with(&MARK_MAGIC[..]) {
        return Ok(true);
    }

    while !content.fill_buf()?.is_empty() {
        if !zeros.starts_with(content.buffer()) {
            return Ok(false);
        }
        content.consume(content.buffer().len());
    }
    Ok(true)
}

fn log_files(directory: &Path) -> io::Result<Vec<(String, FileName)>> {
    let names = fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    names.collect::<io::Result<_>>().map(in_order)
}

/// Sorts the files of a log: the segments from the oldest to the newest, and then all other files.
///
/// Files are moved away in this order. If the newest segments were moved first, a crash during the move could
/// leave a shorter log that looks intact.
pub(crate) fn in_order(names: Vec<String>) -> Vec<(String, FileName)> {
    let mut files = Vec::from_iter(names.into_iter().map(|name| (name.clone(), FileName::parse(&name))));
    files.sort_by_key(|(name, kind)| (!matches!(kind, FileName::Segment(_)), name.clone()));
    files
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LogReader, Options, RecordLog, names};

    const NODE: Identity = Identity { cluster: 7, node: 3 };

    /// Writes a log of several segments.
    fn write_log(directory: &Path) {
        let options = Options {
            segment_bytes: 1 << 14,
            max_record_bytes: 1 << 10,
            reserve_bytes: 0,
            ..Options::default()
        };
        let (mut log, _) = RecordLog::open(directory, NODE, options).expect("the directory is new");
        for _ in 0..30 {
            log.append(0, &[7; 1000]).and_then(|()| log.sync()).expect("there is space");
        }
    }

    #[test]
    fn log_names_its_owner_until_all_headers_are_damaged() {
        let data = tempfile::tempdir().expect("a directory");
        let lock = DirectoryLock::new(data.path()).expect("it is new");
        assert!(matches!(DirectoryLock::new(data.path()), Err(Error::Locked { .. })));
        assert_eq!(owner(data.path()).expect("it can be read"), None);
        drop(lock);

        write_log(data.path());
        for (name, kind) in log_files(data.path()).expect("it can be read") {
            if let FileName::Segment(_) = kind {
                assert_eq!(owner(data.path()).expect("a header is left"), Some(NODE));
                fs::write(data.path().join(name), "damage").expect("it is there");
            }
        }

        assert!(matches!(owner(data.path()), Err(Error::Corrupt { .. })));
    }

    #[test]
    fn logs_are_set_aside_whole_and_overwrite_nothing() {
        let data = tempfile::tempdir().expect("a directory");
        fs::write(data.path().join("password"), "of the operator").expect("it is new");
        assert_eq!(set_aside(data.path(), "old", Some("identity")).expect("it can be read"), None);

        for (name, is_interrupted) in [("old", true), ("old.2", false)] {
            write_log(data.path());
            fs::write(data.path().join("identity"), name).expect("it is new");
            let target = data.path().join(name);
            if is_interrupted {
                create_directory(&target).expect("it is new");
                let first = names::segment(1);
                fs::rename(data.path().join(&first), target.join(first)).expect("it is there");
                let rest = LogReader::open(data.path(), NODE);
                assert!(rest.map_or(true, |rest| rest.damage().is_some()), "the rest looks intact");
            }
            assert_eq!(
                set_aside(data.path(), "old", Some("identity")).expect("it can be moved"),
                Some(target.clone())
            );
            assert_eq!(LogReader::open(&target, NODE).expect("it is whole").records().count(), 30);
            assert_eq!(fs::read_to_string(target.join("identity")).expect("it was moved"), name);
            assert_eq!(owner(data.path()).expect("it can be read"), None);
        }
        assert!(data.path().join("password").exists());
    }
}
