//! Durable storage of records and snapshots.

use std::error::Error;
use std::fmt;
// loom's `Arc` cannot hold a `dyn`. This one only shares an error.
use std::sync::Arc;

use quorate::{GroupId, SnapshotId};

use crate::lineage::LineageFile;

#[cfg(unix)]
mod disk;
mod memory;
pub mod thread;

#[cfg(unix)]
pub use disk::{DiskReader, DiskStorage, INCARNATIONS_FILE};
pub use memory::MemoryDisk;

/// An append-only log with snapshots, for one node and all its groups.
///
/// The driver calls it from a separate thread, so every method may block. Nothing is durable before [`sync`]
/// returns. After an error, the driver stops the node and calls no further method, because the state of the
/// storage is unknown.
///
/// A write that failed with [`StorageError::full`] is the exception. It had no effect, and all others continue.
/// The driver repeats it until there is space.
///
/// [`sync`]: Storage::sync
pub trait Storage: Send + 'static {
    /// Reads everything that was durable when the storage was opened. Called once, before the first write.
    ///
    /// # Errors
    /// The content is damaged, or the device failed.
    fn load(&mut self) -> Result<Contents, StorageError>;

    /// Appends a record of a group.
    ///
    /// # Errors
    /// The disk is full, or the device failed.
    fn append(&mut self, group: GroupId, record: &[u8]) -> Result<(), StorageError>;

    /// Appends a checkpoint, which replaces all earlier records of its group.
    ///
    /// After the next sync, the storage may delete the earlier records of the group, and all its snapshots
    /// except `keep`.
    ///
    /// # Errors
    /// The disk is full, the snapshot does not exist or is incomplete, or the device failed.
    fn checkpoint(
        &mut self,
        group: GroupId,
        record: &[u8],
        keep: Option<SnapshotId>,
    ) -> Result<(), StorageError>;

    /// Returns groups that should write a checkpoint, because their old records keep the log from being
    /// truncated.
    ///
    /// Called after each sync. Returns a few groups at a time, and others only after these have written their
    /// checkpoints or the log has grown.
    fn checkpoint_candidates(&mut self) -> Vec<GroupId> {
        Vec::new()
    }

    /// Writes a chunk of a snapshot from a peer. Chunks arrive in order, but may be repeated. A chunk at offset 0
    /// starts an incomplete snapshot again: its stored bytes are dropped.
    ///
    /// # Errors
    /// The disk is full, or the device failed.
    fn write_snapshot_chunk(&mut self, of: SnapshotId, offset: u64, bytes: &[u8])
    -> Result<(), StorageError>;

    /// Makes all earlier writes durable.
    ///
    /// # Errors
    /// The device failed.
    fn sync(&mut self) -> Result<(), StorageError>;

    /// Reads up to `len` bytes of a snapshot. Returns `None` if the snapshot does not exist or ends before
    /// `offset`.
    ///
    /// # Errors
    /// The bytes are damaged, or the device failed.
    fn read_snapshot(
        &mut self,
        of: SnapshotId,
        offset: u64,
        len: usize,
    ) -> Result<Option<Vec<u8>>, StorageError>;

    /// Begins a new snapshot of this node's state.
    ///
    /// # Errors
    /// The disk is full, or the device failed.
    fn begin_snapshot(&mut self, of: SnapshotId) -> Result<SnapshotWriter, StorageError>;

    /// Opens the file for the incarnations of this node and its peers. Threads other than that of the log
    /// write to it.
    fn lineage(&mut self) -> Box<dyn LineageFile>;
}

/// Writes a whole snapshot and makes it durable. Runs on a thread of its own, while the log continues.
pub type SnapshotWriter = Box<dyn FnOnce(&[u8]) -> Result<(), StorageError> + Send>;

/// Durable content of a storage.
#[derive(Clone, Debug, Default)]
pub struct Contents {
    /// Records of each group since its last checkpoint, including it, in the order in which they were
    /// written.
    pub records: Vec<Vec<u8>>,
    /// Snapshots, each with the number of bytes that are durable.
    pub snapshots: Vec<(SnapshotId, u64)>,
}

/// Failure of a storage. Clones share the underlying error.
#[derive(Clone, Debug)]
pub struct StorageError {
    cause: Arc<dyn Error + Send + Sync>,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Failed,
    Full,
    Damaged,
}

impl StorageError {
    /// Wraps an error of a storage.
    pub fn new(error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self { cause: Arc::from(error.into()), kind: Kind::Failed }
    }

    /// A write that had no effect, because there was no space for it.
    pub fn full(error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self { kind: Kind::Full, ..Self::new(error) }
    }

    /// Durable data are damaged or missing, so the node must not vote with them.
    pub fn damaged(error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self { kind: Kind::Damaged, ..Self::new(error) }
    }

    /// Returns `true` if the write can be repeated when there is space.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        matches!(self.kind, Kind::Full)
    }

    /// Returns `true` if the node needs the data of its peers, because its own are damaged or missing.
    #[must_use]
    pub const fn is_damaged(&self) -> bool {
        matches!(self.kind, Kind::Damaged)
    }

    /// Returns the underlying error, which callers can downcast.
    #[must_use]
    pub fn cause(&self) -> &(dyn Error + Send + Sync + 'static) {
        &*self.cause
    }
}

impl fmt::Display for StorageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.cause)
    }
}

impl Error for StorageError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.cause.source()
    }
}
