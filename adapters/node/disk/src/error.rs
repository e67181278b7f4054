//! Errors of a log.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use crate::format::VERSION;
use crate::options::{Identity, SnapshotId};
use crate::system::OUT_OF_DESCRIPTORS;

/// Error of a [`RecordLog`](crate::RecordLog). The message says what to do next.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A call to the operating system failed. A failed write or sync poisons the log.
    #[error(fmt = write_io)]
    Io {
        /// The file or directory.
        file: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The directory is open in this process or another one.
    #[error(
        "data directory {} is in use by another process; stop that process, or choose another directory",
        .directory.display()
    )]
    Locked {
        /// The path that was to be opened.
        directory: PathBuf,
    },
    /// [`DiskStore::open`](crate::DiskStore::open) has found no store. Nothing was created.
    #[error(
        "data directory {} has no store; check the path, and create a store only for a node ID that has \
         never run",
        .directory.display()
    )]
    NoStore {
        /// The path that was to be opened.
        directory: PathBuf,
    },
    /// [`DiskStore::create`](crate::DiskStore::create) has found a store. Nothing was changed.
    #[error(
        "data directory {} has a store already; open that store, or choose another directory",
        .directory.display()
    )]
    StoreExists {
        /// The path that was to get a new store.
        directory: PathBuf,
    },
    /// The directory has no log, but contains a file of another program under a name that the log needs.
    /// Nothing was changed.
    #[error(
        "{} is not a file of quorate, which would overwrite it; move it, or choose another directory",
        .file.display()
    )]
    ForeignFile {
        /// The file that has to be moved away.
        file: PathBuf,
    },
    /// The file belongs to another cluster or node.
    #[error(
        "cannot open {}: it belongs to node {} of cluster {}, and this is node {} of cluster {}; choose \
         the directory of this node",
        .file.display(), .found.node, .found.cluster, .expected.node, .expected.cluster
    )]
    IdentityMismatch {
        /// The first file that was found to have another owner.
        file: PathBuf,
        /// Owner of the file.
        found: Identity,
        /// Identity of this node.
        expected: Identity,
    },
    /// This release does not support the format of the file.
    #[error(
        "cannot read {}: it has format version {found}, and this build reads version {VERSION}; use the \
         build that wrote it, and copy the data through a client, such as `quorate export`",
        .file.display()
    )]
    Version {
        /// The first file that was found to have an unsupported format.
        file: PathBuf,
        /// Format version of the file.
        found: u32,
    },
    /// Durable data is damaged or missing. Opening the log changed nothing.
    #[error(
        "{} is damaged at byte {offset}: {evidence}; acknowledged writes may be missing, so this node must \
         not vote: keep its directory, and let this host join the cluster as a new node, with another ID \
         and directory",
        .file.display()
    )]
    Corrupt {
        /// The file or directory.
        file: PathBuf,
        /// Offset of the damage in bytes.
        offset: u64,
        /// Description of the damage.
        evidence: &'static str,
    },
    /// The disk is full, or `max_bytes` is reached. Records that were appended before can still be synced,
    /// and [`RecordLog::checkpoint`](crate::RecordLog::checkpoint) still works.
    #[error(
        "disk is full: cannot extend {}; no acknowledged write is lost: free some space",
        .file.display()
    )]
    DiskFull {
        /// The file or directory that could not grow.
        file: PathBuf,
    },
    /// The record is longer than `max_record_bytes`. It was not appended.
    #[error(
        "cannot append a record of {bytes} bytes: the limit is {limit}; split it or raise `max_record_bytes`"
    )]
    RecordTooLong {
        /// Length of the record, without its header.
        bytes: usize,
        /// Value of `max_record_bytes`.
        limit: u32,
    },
    /// The options contradict each other.
    #[error("invalid options: {0}")]
    Options(&'static str),
    /// The snapshot does not exist.
    #[error(
        "no complete snapshot of group {} at term {}, index {} with {} bytes; write it first",
        .0.group, .0.term, .0.index, .0.size
    )]
    SnapshotNotFound(SnapshotId),
    /// The chunk would leave a gap, or exceeds the size of the snapshot. It was not written.
    #[error(
        "chunk at offset {offset} does not fit the snapshot of index {} with {} bytes; continue at offset \
         {next}",
        .id.index, .id.size
    )]
    ChunkOutOfOrder {
        /// The snapshot that is being received.
        id: SnapshotId,
        /// The offset in bytes at which the snapshot has to continue.
        next: u64,
        /// The offset in bytes of the rejected chunk.
        offset: u64,
    },
    /// An earlier write or sync failed. The content of the disk is unknown until the log is opened again.
    #[error("an earlier write or sync failed; open the log again and restore the machine from its records")]
    Poisoned,
    /// The path no longer leads to the open log, so the next start would miss further writes. The call had no
    /// effect, and succeeds once the directory is back.
    #[error(
        "data directory {} was deleted, moved or replaced, so this node stores nothing; move the directory \
         back, or see `quorate explain Q210` before you stop the node",
        .directory.display()
    )]
    Lost {
        /// The path at which the log was opened.
        directory: PathBuf,
    },
}

impl Error {
    /// Returns `true` if the call failed for lack of file descriptors. The call had no effect, the log is not
    /// poisoned, and the same call can be repeated later.
    ///
    /// [`RecordLog::sync`](crate::RecordLog::sync) and a [`SnapshotWriter`](crate::SnapshotWriter) open no
    /// file.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Io { source, .. } if is_out_of_descriptors(source))
    }

    /// Wraps an I/O error. A full disk becomes [`Error::DiskFull`], so that the caller can free space.
    pub(crate) fn io(file: &Path, source: io::Error) -> Self {
        if is_full(&source) {
            Self::DiskFull { file: file.into() }
        } else {
            Self::Io { file: file.into(), source }
        }
    }
}

/// Returns `true` if a write failed because the disk or a quota is full.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns `true` if a call failed because the process or the system has too many open files.
pub fn is_out_of_descriptors(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(|code| OUT_OF_DESCRIPTORS.contains(&code))
}

fn write_io(file: &Path, source: &io::Error, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let file = file.display();
    if is_out_of_descriptors(source) {
        write!(f, "cannot open {file}: {source}; try again, or raise the limit of open files")
    } else {
        write!(f, "cannot access {file}: {source}; check the path and the disk, then restart the node")
    }
}
