//! A storage in memory that lets a test act in the middle of a sync.

use quorate::cluster::IdentityFile;
use quorate::{GroupId, Index, Position, Retained, SnapshotId};
use quorate_node::{Contents, MemoryDisk, SnapshotReader, SnapshotWriter, Storage, StorageError};

/// Calls a hook in each sync after its first append. Panics while it writes a snapshot.
pub struct HookedStorage {
    storage: Box<dyn Storage>,
    before_sync: Box<dyn FnMut() + Send>,
    has_appended: bool,
}

impl HookedStorage {
    pub fn new(before_sync: impl FnMut() + Send + 'static) -> Self {
        let storage = Box::new(MemoryDisk::default().open());
        Self { storage, before_sync: Box::new(before_sync), has_appended: false }
    }
}

impl Storage for HookedStorage {
    fn store_identity(&mut self, file: &IdentityFile) -> Result<(), StorageError> {
        self.storage.store_identity(file)
    }

    fn reset(&mut self, file: &IdentityFile) -> Result<(), StorageError> {
        self.storage.reset(file)
    }

    fn load(&mut self) -> Result<Contents, StorageError> {
        self.storage.load()
    }

    fn append(&mut self, group: GroupId, record: &[u8]) -> Result<(), StorageError> {
        self.has_appended = true;
        self.storage.append(group, record)
    }

    fn append_entries(&mut self, group: GroupId, first: Index, record: &[u8]) -> Result<(), StorageError> {
        self.storage.append_entries(group, first, record)
    }

    fn partial_checkpoint(
        &mut self,
        group: GroupId,
        record: &[u8],
        retained: Retained,
    ) -> Result<(), StorageError> {
        self.storage.partial_checkpoint(group, record, retained)
    }

    fn read_entries(&mut self, group: GroupId, index: Index) -> Result<Vec<Vec<u8>>, StorageError> {
        self.storage.read_entries(group, index)
    }

    fn checkpoint(
        &mut self,
        group: GroupId,
        record: &[u8],
        keep: Option<SnapshotId>,
    ) -> Result<(), StorageError> {
        self.storage.checkpoint(group, record, keep)
    }

    fn write_snapshot_chunk(
        &mut self,
        of: SnapshotId,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), StorageError> {
        self.storage.write_snapshot_chunk(of, offset, bytes)
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        if self.has_appended {
            (self.before_sync)();
        }
        self.storage.sync()
    }

    fn open_snapshot(&mut self, of: SnapshotId) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        self.storage.open_snapshot(of)
    }

    fn begin_snapshot(
        &mut self,
        _: GroupId,
        _: Position,
        _: u64,
    ) -> Result<Box<dyn SnapshotWriter>, StorageError> {
        Ok(Box::new(PanickingWriter))
    }
}

struct PanickingWriter;

impl SnapshotWriter for PanickingWriter {
    fn write(&mut self, _: &[u8]) -> Result<(), StorageError> {
        panic!("panic in a snapshot writer")
    }

    fn finish(self: Box<Self>, _: SnapshotId) -> Result<(), StorageError> {
        Ok(())
    }
}
