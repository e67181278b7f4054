//! Opens the data directory of a node and checks that it belongs to this cluster.

use crate::machine::MAX_WINDOW_BYTES;
use crate::placement;
use quorate::{ClusterId, NodeId};
use quorate_disk::{Options, create_directory, holds_log, is_log_file, replace_file};
use quorate_kv::VERSION;
use quorate_tokio::{DiskStorage, INCARNATIONS_FILE, StorageError};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// Upper bound for the framing of a compacted log window.
const FRAMING_BYTES: u64 = 16 << 20;
/// File with the number of groups and the version of the commands. It is written before the log is created.
const GROUP_COUNT_FILE: &str = "groups";
/// File with the IDs of the cluster's nodes.
const MEMBERS_FILE: &str = "nodes";

/// Between the number of groups and the version of the commands.
const VERSION_SEPARATOR: &str = " groups, version ";

/// The data directory cannot be used.
#[derive(Debug)]
pub enum DiskError {
    /// The data have this version of the commands, which this build cannot read, or name no version.
    Version(Option<u8>),
    /// The directory belongs to a cluster with another number of groups.
    GroupCountMismatch {
        /// Number of groups in the directory.
        stored: u64,
        /// Number of groups that the node was started with.
        requested: u64,
    },
    /// The directory holds a log, but this file is missing or damaged.
    Damaged(&'static str),
    /// The directory belongs to a cluster with other nodes.
    MembersMismatch {
        /// Node IDs in the directory.
        stored: String,
        /// Node IDs that the node was started with.
        requested: String,
    },
    /// Reading or writing failed.
    Io(io::Error),
    /// The log is in use, damaged, or belongs to another node.
    Storage(StorageError),
}

impl fmt::Display for DiskError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::GroupCountMismatch { stored, requested } => write!(
                f,
                "data directory belongs to a cluster with {stored} group{} but --groups is {requested}; the number cannot \
                 change: start with --groups {stored} or choose another --data",
                if *stored == 1 { "" } else { "s" }
            ),
            Self::Version(Some(version)) => write!(
                f,
                "the data directory has version {version} of the commands, and this build reads up to \
                 version {VERSION}; start the build that wrote it, or choose another --data"
            ),
            Self::Version(None) => f.write_str(
                "the data directory names no version of the commands, so this build cannot read it; start \
                 the build that wrote it, or choose another --data",
            ),
            Self::Damaged(file) => write!(f, "the file `{file}` in the data directory is missing or damaged"),
            Self::MembersMismatch { stored, requested } => write!(
                f,
                "data directory belongs to cluster {stored} but this node was started for cluster {requested}; \
                 membership cannot change: start with nodes {stored} or choose another --data",
                stored = stored.replace(", ", ","),
                requested = requested.replace(", ", ",")
            ),
            Self::Io(error) => write!(f, "cannot use data directory: {error}"),
            Self::Storage(error) => error.fmt(f),
        }
    }
}

impl DiskError {
    /// Returns true if durable data are damaged or missing, so that the node needs those of the others.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        match self {
            Self::Damaged(_) => true,
            Self::Storage(error) => error.is_damaged(),
            Self::Version(_)
            | Self::GroupCountMismatch { .. }
            | Self::MembersMismatch { .. }
            | Self::Io(_) => false,
        }
    }

    /// The node to which the log in the directory belongs, if that is another one.
    #[must_use]
    pub fn owner(&self) -> Option<NodeId> {
        let Self::Storage(error) = self else { return None };
        match error.cause().downcast_ref() {
            Some(quorate_disk::Error::IdentityMismatch { found, .. }) => Some(NodeId::new(found.node)),
            _ => None,
        }
    }
}

impl std::error::Error for DiskError {}

impl From<io::Error> for DiskError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl From<StorageError> for DiskError {
    fn from(error: StorageError) -> Self {
        Self::Storage(error)
    }
}

/// Opens the data directory of a node, or creates it.
///
/// The log accepts records up to the size of a compacted log window, the largest that a node writes. Its segments grow
/// up to that size, so an empty node takes 44 MiB.
///
/// If the cluster `is_new`, it uses the latest version of the commands from the start. Other nodes follow their cluster or their
/// data.
///
/// # Errors
/// The directory is in use or damaged, or belongs to another node, other `nodes`, or another number of
/// `groups`.
pub fn open_disk(
    directory: &Path,
    cluster: ClusterId,
    node: NodeId,
    nodes: impl IntoIterator<Item = NodeId>,
    groups: u64,
    is_new: bool,
) -> Result<DiskStorage, DiskError> {
    check_group_count(directory, groups, if is_new { VERSION } else { 1 })?;
    let record_bytes = MAX_WINDOW_BYTES + FRAMING_BYTES;
    let options = Options {
        max_record_bytes: u32::try_from(record_bytes).unwrap_or(u32::MAX),
        segment_bytes: record_bytes + FRAMING_BYTES,
        ..Options::default()
    };
    let storage = DiskStorage::open(directory, cluster, node, options).map_err(DiskError::Storage)?;
    check_members(directory, nodes)?;
    Ok(storage)
}

/// Returns true if the data of a node have files with this name. Its directory may also have those of others, such as a
/// password or certificates.
#[must_use]
pub fn is_data_file(name: &OsStr) -> bool {
    let is_text = |name: &str| {
        [GROUP_COUNT_FILE, MEMBERS_FILE, INCARNATIONS_FILE]
            .contains(&name.strip_suffix(".new").unwrap_or(name))
    };
    is_log_file(name) || name.to_str().is_some_and(is_text)
}

/// Compares the number of groups with the stored one. A new directory stores it, and the version that its cluster uses.
fn check_group_count(directory: &Path, groups: u64, version: u8) -> Result<(), DiskError> {
    let Some(stored) = read_line_file(directory, GROUP_COUNT_FILE)? else {
        create_directory(directory)?;
        if holds_log(directory)? {
            return Err(DiskError::Damaged(GROUP_COUNT_FILE));
        }
        return Ok(write_group_count(directory, groups, version)?);
    };
    let (stored, version) = match stored.split_once(VERSION_SEPARATOR) {
        Some((groups, version)) => (groups.parse(), Some(version.parse())),
        None => (stored.parse(), None),
    };
    match (stored, version) {
        (Ok(stored), Some(Ok(1..=VERSION))) if stored == groups => Ok(()),
        (Ok(stored @ 1..=placement::GROUPS), Some(Ok(1..=VERSION))) => {
            Err(DiskError::GroupCountMismatch { stored, requested: groups })
        }
        (_, Some(Ok(version))) if version > VERSION => Err(DiskError::Version(Some(version))),
        (Ok(1..=placement::GROUPS), None) => Err(DiskError::Version(None)),
        _ => Err(DiskError::Damaged(GROUP_COUNT_FILE)),
    }
}

fn write_group_count(directory: &Path, groups: u64, version: u8) -> io::Result<()> {
    write_line_file(directory, GROUP_COUNT_FILE, &format!("{groups}{VERSION_SEPARATOR}{version}"))
}

/// The version of the commands that the cluster uses, as a note in the data directory.
#[derive(Debug)]
pub(crate) struct VersionNote {
    directory: PathBuf,
    groups: u64,
    /// The version that was written.
    noted: Mutex<u8>,
}

impl VersionNote {
    pub(crate) fn new(directory: &Path, groups: u64) -> Self {
        let line = read_line_file(directory, GROUP_COUNT_FILE).ok().flatten();
        let noted = line.and_then(|line| line.split_once(VERSION_SEPARATOR)?.1.parse().ok());
        Self { directory: directory.into(), groups, noted: Mutex::new(noted.unwrap_or_default()) }
    }

    /// The version that was written last.
    pub(crate) fn read(&self) -> u8 {
        *self.noted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes a version, unless the note has it or a later one.
    pub(crate) fn write(&self, version: u8) -> io::Result<()> {
        // Two threads that replace the file at the same time damage it.
        let mut noted = self.noted.lock().unwrap_or_else(PoisonError::into_inner);
        if *noted < version {
            write_group_count(&self.directory, self.groups, version)?;
            *noted = version;
        }
        Ok(())
    }
}

/// Compares the node IDs with the stored ones. A new directory stores them. Two nodes with different lists
/// would count different majorities, and the cluster could split.
fn check_members(directory: &Path, nodes: impl IntoIterator<Item = NodeId>) -> Result<(), DiskError> {
    let nodes: BTreeSet<_> = nodes.into_iter().map(NodeId::get).collect();
    let requested = nodes.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
    match read_line_file(directory, MEMBERS_FILE)? {
        // The directory is new, or its first start was interrupted.
        None => Ok(write_line_file(directory, MEMBERS_FILE, &requested)?),
        Some(stored) if stored == requested => Ok(()),
        Some(stored) if stored.split(", ").all(|node| node.parse::<u64>().is_ok()) => {
            Err(DiskError::MembersMismatch { stored, requested })
        }
        Some(_) => Err(DiskError::Damaged(MEMBERS_FILE)),
    }
}

/// Returns the line of a file without its end, or `None` if the file does not exist.
fn read_line_file(directory: &Path, name: &'static str) -> Result<Option<String>, DiskError> {
    match fs::read_to_string(directory.join(name)) {
        Ok(text) => Ok(Some(text.trim().into())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(DiskError::Damaged(name)),
        Err(error) => Err(error.into()),
    }
}

/// Replaces a file of one line atomically.
fn write_line_file(directory: &Path, name: &str, line: &str) -> io::Result<()> {
    replace_file(directory, name, format!("{line}\n").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tempfile::TempDir;

    #[test]
    fn group_count_is_fixed_by_the_first_start() {
        let data = TempDir::new().expect("a directory");
        let directory = data.path().join("node");
        check_group_count(&directory, 4, 1).expect("new directory");
        check_group_count(&directory, 4, 1).expect("same number");
        assert!(matches!(
            check_group_count(&directory, 5, 1),
            Err(DiskError::GroupCountMismatch { stored: 4, requested: 5 })
        ));
        for damaged in ["", "0 groups, version 1", "65 groups, version 1", "4 groups, version 0"] {
            fs::write(directory.join(GROUP_COUNT_FILE), damaged).expect("it is there");
            assert!(matches!(check_group_count(&directory, 4, 1), Err(DiskError::Damaged(GROUP_COUNT_FILE))));
        }
    }

    #[test]
    fn directory_of_another_version_is_refused_and_not_damaged() {
        let data = TempDir::new().expect("a directory");
        check_group_count(data.path(), 4, 1).expect("new");
        let note = VersionNote::new(data.path(), 4);
        note.write(VERSION).expect("it is there");
        check_group_count(data.path(), 4, 1).expect("this release can read it");
        note.write(VERSION + 1).expect("it is there");
        // After a restart, the node may know only an earlier version of the cluster for a while.
        VersionNote::new(data.path(), 4).write(VERSION).expect("it is there");
        let refused = check_group_count(data.path(), 4, 1).expect_err("a later version");
        assert!(matches!(refused, DiskError::Version(Some(version)) if version == VERSION + 1));
        assert!(!refused.is_damaged());
        fs::write(data.path().join(GROUP_COUNT_FILE), "4").expect("it is there");
        assert!(matches!(check_group_count(data.path(), 4, 1), Err(DiskError::Version(None))));
    }

    /// As do the first clients that use a new command.
    #[test]
    fn threads_note_a_version_at_the_same_time() {
        for _ in 0..20 {
            let data = TempDir::new().expect("a directory");
            let note = VersionNote::new(data.path(), 4);
            std::thread::scope(|threads| {
                let writers: Vec<_> = (0..8).map(|_| threads.spawn(|| note.write(VERSION))).collect();
                for writer in writers {
                    writer.join().expect("no panic").expect("the version is noted");
                }
            });
            check_group_count(data.path(), 4, 1).expect("the file is whole");
        }
    }

    #[test]
    fn log_without_group_count_is_refused() {
        let data = TempDir::new().expect("a directory");
        fs::write(data.path().join("groups.new"), "").expect("it is there");
        // The root of a file system has such a directory.
        fs::create_dir(data.path().join("lost+found")).expect("it is there");
        check_group_count(data.path(), 4, 1).expect("new");
        fs::remove_file(data.path().join(GROUP_COUNT_FILE)).expect("it is there");
        fs::write(data.path().join("mark"), "").expect("it is there");
        assert!(matches!(check_group_count(data.path(), 4, 1), Err(DiskError::Damaged(GROUP_COUNT_FILE))));
    }

    #[test]
    fn members_are_fixed_by_the_first_start() {
        let data = TempDir::new().expect("a directory");
        let check = |nodes: &[u64]| check_members(data.path(), nodes.iter().copied().map(NodeId::new));
        // A temporary file of an interrupted first start does not count.
        fs::write(data.path().join("nodes.new"), "1, 2").expect("it is there");
        check(&[3, 1, 2]).expect("new");
        check(&[1, 2, 3]).expect("the same");
        for others in [&[3][..], &[1, 2], &[1, 2, 4], &[1, 2, 3, 4]] {
            let refused = check(others).expect_err("others").to_string();
            assert!(refused.starts_with("data directory belongs to cluster 1,2,3 but"), "{refused}");
        }
        fs::write(data.path().join(MEMBERS_FILE), "").expect("it is there");
        assert!(matches!(check(&[1, 2, 3]), Err(DiskError::Damaged(MEMBERS_FILE))));
    }
}
