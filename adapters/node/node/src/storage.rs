//! Durable storage of records and snapshots.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use quorate::cluster::{DiskSpace, Identity, IdentityFile};
use quorate::{GroupId, Index, Position, Retained, SnapshotId};

pub(crate) mod body;
mod check;
pub(crate) mod compression;
mod disk;
mod memory;

pub use body::{Body, StoredBody};
pub use check::check_storage;
pub(crate) use disk::reader::DiskReader;
pub use disk::{DiskStorage, IDENTITY_FILE, read_identity};
pub use memory::MemoryDisk;
pub use quorate_disk::ShrinkStep;

/// An append-only log with snapshots, for one node and all its groups.
///
/// Every method may block. The node calls one at a time, from changing threads. While small appends and their
/// syncs are quick, they run on the node's own thread, which may be a worker of its runtime.
///
/// Nothing is durable before [`sync`] returns. After an error, the node stops and writes nothing further,
/// because the state of the storage is unknown.
///
/// Three kinds of errors do not stop the node. A call that fails with [`StorageError::full`] or
/// [`StorageError::transient`] must have had no effect, and the node repeats the call. `sync` must not return
/// either of these two errors. If a read fails with [`StorageError::damaged`], a node with managed members
/// writes to its log that it has lost data.
///
/// [`check_storage`] tests an implementation.
///
/// [`sync`]: Storage::sync
pub trait Storage: Send + 'static {
    /// Reads everything that is durable. Called before the first write, and when the node changes its
    /// identity.
    ///
    /// # Errors
    /// The device failed. Damage is not an error, because other nodes may have the data: see
    /// [`Contents::damage`].
    fn load(&mut self) -> Result<Contents, StorageError>;

    /// Appends a record of a group.
    ///
    /// # Errors
    /// The disk is full, or the device failed.
    fn append(&mut self, group: GroupId, record: &[u8]) -> Result<(), StorageError>;

    /// Appends a record that replaces the entries of its group from `first` on.
    ///
    /// # Errors
    /// The disk is full, or the device failed.
    fn append_entries(&mut self, group: GroupId, first: Index, record: &[u8]) -> Result<(), StorageError>;

    /// Appends a checkpoint, which replaces all earlier records of its group.
    ///
    /// After the next sync, the storage may delete the earlier records of the group, and all its snapshots
    /// except `keep`. If the record has entries, they follow that snapshot.
    ///
    /// # Errors
    /// The disk is full, the snapshot does not exist or is incomplete, or the device failed.
    fn checkpoint(
        &mut self,
        group: GroupId,
        record: &[u8],
        keep: Option<SnapshotId>,
    ) -> Result<(), StorageError>;

    /// Appends a checkpoint that retains some entries and snapshots of its group in the storage. As with any
    /// checkpoint, [`load`] returns no earlier records of the group.
    ///
    /// # Errors
    /// The disk is full, or the device failed.
    ///
    /// [`load`]: Storage::load
    fn partial_checkpoint(
        &mut self,
        group: GroupId,
        record: &[u8],
        retained: Retained,
    ) -> Result<(), StorageError>;

    /// Reads the durable record that holds the entry `index`. That is the last record of the group whose
    /// entries start at or before `index`.
    ///
    /// The result may also include other records with entries of the same group, in log order. It should
    /// include about 4 MiB of the following records, so that the next entries need no further read. The
    /// result may be empty if no checkpoint retains the entry.
    ///
    /// # Errors
    /// The record is damaged, or the device failed.
    fn read_entries(&mut self, group: GroupId, index: Index) -> Result<Vec<Vec<u8>>, StorageError>;

    /// Returns groups that should write a checkpoint, because their old records keep the log from being
    /// truncated.
    ///
    /// The node calls this after each sync. An implementation returns a few groups at a time. It returns
    /// further groups only after the earlier groups have written their checkpoints, or after the log has
    /// grown.
    fn checkpoint_candidates(&mut self) -> Vec<GroupId> {
        Vec::new()
    }

    /// Releases space that the storage has set aside for a busy node. An idle node calls this every few
    /// seconds, and provides what the result asks for if that is worth its cost.
    fn shrink(&mut self) -> ShrinkStep {
        ShrinkStep::Nothing
    }

    /// Writes a chunk of a snapshot from a peer. Chunks arrive in order, but may be repeated. A chunk at
    /// offset 0 restarts an incomplete snapshot, and drops the bytes that were stored for it.
    ///
    /// # Errors
    /// The disk is full, or the device failed.
    fn write_snapshot_chunk(
        &mut self,
        snapshot: SnapshotId,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), StorageError>;

    /// Makes all earlier writes durable.
    ///
    /// # Errors
    /// The device failed.
    fn sync(&mut self) -> Result<(), StorageError>;

    /// Opens the durable part of a snapshot. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// The snapshot is damaged, or the device failed.
    fn open_snapshot(
        &mut self,
        snapshot: SnapshotId,
    ) -> Result<Option<Box<dyn SnapshotReader>>, StorageError>;

    /// Opens a snapshot, and [reads](SnapshotReader::read) once.
    ///
    /// # Errors
    /// The snapshot is damaged, or the device failed.
    fn read_snapshot(
        &mut self,
        snapshot: SnapshotId,
        offset: u64,
        len: usize,
    ) -> Result<Option<Vec<u8>>, StorageError> {
        let Some(reader) = self.open_snapshot(snapshot)? else { return Ok(None) };
        reader.read(offset, len).map(Some)
    }

    /// Checks that the next start would find this storage. The node calls this at least once a second, and
    /// after a call has failed.
    ///
    /// # Errors
    /// The storage was deleted, moved or replaced. The node shows the error, refuses writes, and does not
    /// stop until this check passes again. Writes should fail as [transient](StorageError::transient)
    /// meanwhile.
    fn check_location(&mut self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Measures the disk. The size of the stored snapshots counts as the size of the state. Returns `None` if
    /// the measurement fails. The default reports unlimited space.
    fn space(&mut self) -> Option<DiskSpace> {
        Some(DiskSpace { total_bytes: u64::MAX, free_bytes: u64::MAX, ..DiskSpace::default() })
    }

    /// Starts a new snapshot of the state of a group after the entry `last_included`. The snapshot will have
    /// at least `min_bytes`.
    ///
    /// # Errors
    /// The disk is full, or the device failed.
    fn begin_snapshot(
        &mut self,
        group: GroupId,
        last_included: Position,
        min_bytes: u64,
    ) -> Result<Box<dyn SnapshotWriter>, StorageError>;

    /// Replaces the identity file, atomically and durably. Only a node with managed members has one.
    ///
    /// # Errors
    /// The file may have the old or the new content. The node continues, because its log has a copy.
    fn store_identity(&mut self, file: &IdentityFile) -> Result<(), StorageError>;

    /// Gives the storage a new identity, in the order that [`Stop::Restart`](quorate::cluster::Stop::Restart)
    /// describes. Afterwards the storage has no records and no snapshots.
    ///
    /// # Errors
    /// The disk is full, or the device failed.
    fn reset(&mut self, file: &IdentityFile) -> Result<(), StorageError>;

    /// Prepares an empty storage for one of the first voters of a new cluster. This is the explicit bootstrap
    /// that [`Identity::first`] describes. Call it only when an operator asks for a bootstrap, and not at
    /// each start.
    ///
    /// # Errors
    /// The storage has the data of a node, or cannot be written.
    fn init(&mut self, identity: Identity) -> Result<(), StorageError> {
        if self.load()?.has_node() {
            return Err(StorageError::new(
                "this storage has the data of a node: start that node, or choose another one",
            ));
        }

        self.reset(&IdentityFile::Member(identity))
    }
}

/// Reads a snapshot on any thread. The reader keeps working after the storage has deleted the snapshot.
pub trait SnapshotReader: Send {
    /// Reads `len` bytes, or fewer at the end.
    ///
    /// # Errors
    /// The bytes are damaged, or the device failed.
    fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, StorageError>;
}

impl SnapshotReader for Arc<Vec<u8>> {
    fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, StorageError> {
        let from_offset =
            usize::try_from(offset).ok().and_then(|offset| self.get(offset..)).unwrap_or_default();
        Ok(from_offset[..len.min(from_offset.len())].to_vec())
    }
}

/// Writes a new snapshot on a separate thread, while the log continues. Dropping the writer discards the
/// snapshot.
pub trait SnapshotWriter: Send {
    /// Appends bytes.
    ///
    /// # Errors
    /// The disk is full, or the device failed.
    fn write(&mut self, bytes: &[u8]) -> Result<(), StorageError>;

    /// Makes the snapshot durable under this ID.
    ///
    /// # Errors
    /// The disk is full, or the device failed.
    fn finish(self: Box<Self>, snapshot: SnapshotId) -> Result<(), StorageError>;
}

/// Durable content of a storage.
#[derive(Clone, Debug, Default)]
pub struct Contents {
    /// The identity file, unless it is missing, cannot be read, or belongs to another log.
    pub identity: Option<IdentityFile>,
    /// Set if the log cannot be read, or if the identity file names a log that is missing. There are no
    /// records then.
    pub damage: Option<StorageError>,
    /// The last checkpoint of each group and all its later records, in the order in which they were written.
    pub records: Vec<Vec<u8>>,
    /// Snapshots, each with the number of bytes that are durable.
    pub snapshots: Vec<(SnapshotId, u64)>,
}

impl Contents {
    /// Returns true if the storage has the data of a node, even damaged ones.
    pub(crate) const fn has_node(&self) -> bool {
        let is_member = matches!(self.identity, Some(IdentityFile::Member(_)));
        is_member || self.damage.is_some() || !self.records.is_empty()
    }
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
    Transient,
    Damaged,
}

impl StorageError {
    /// A failure after which the content of the storage is unknown. The node stops.
    pub fn new(error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self { cause: Arc::from(error.into()), kind: Kind::Failed }
    }

    /// A write that had no effect, because there was no space for it.
    pub fn full(error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self { kind: Kind::Full, ..Self::new(error) }
    }

    /// A call that had no effect, and may succeed later. For example, the process was out of file
    /// descriptors.
    pub fn transient(error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self { kind: Kind::Transient, ..Self::new(error) }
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

    /// Returns `true` if the call can be repeated after a moment.
    #[must_use]
    pub const fn is_transient(&self) -> bool {
        matches!(self.kind, Kind::Transient)
    }

    /// Returns `true` if the node's data are damaged or missing, so that it needs a copy from its peers.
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

impl From<StorageError> for crate::error::Error {
    fn from(error: StorageError) -> Self {
        Self::setup_from(error)
    }
}
