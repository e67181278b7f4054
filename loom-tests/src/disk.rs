//! A simulated disk that counts its operations.

use quorate::cluster::IdentityFile;
use quorate::{GroupId, SnapshotId};
use quorate_driver::sync::{Arc, Mutex, lock};
use quorate_driver::{Contents, SnapshotWriter, Storage, StorageError};

/// A simulated disk. Clones refer to the same disk.
#[derive(Clone, Default)]
pub struct ProbeDisk(Arc<Mutex<DiskHistory>>);

/// Operations of a disk so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskHistory {
    /// Appended records.
    pub appended: usize,
    /// Durable records.
    pub durable: usize,
    /// Syncs, including a failed one.
    pub syncs: usize,
    /// `true` after a failed sync. The disk must not be used afterwards.
    pub failed: bool,
    /// Durable snapshots.
    pub snapshots: usize,
    /// `true` after the storage was dropped.
    pub closed: bool,
}

/// Called with the number of each sync, from 1 on. The sync fails if it returns `false`.
pub type OnSync = Box<dyn FnMut(usize) -> bool + Send>;

struct ProbeStorage {
    disk: ProbeDisk,
    on_sync: OnSync,
}

impl ProbeDisk {
    /// Opens the disk. May be called once.
    pub fn open(&self, on_sync: impl FnMut(usize) -> bool + Send + 'static) -> Box<dyn Storage> {
        Box::new(ProbeStorage { disk: self.clone(), on_sync: Box::new(on_sync) })
    }

    /// Returns the operations so far.
    #[must_use]
    pub fn state(&self) -> DiskHistory {
        *lock(&self.0)
    }

    fn record(&self, change: impl FnOnce(&mut DiskHistory)) {
        let mut state = lock(&self.0);
        assert!(!state.failed, "the driver used storage that has failed");
        change(&mut state);
    }
}

impl Storage for ProbeStorage {
    fn store_identity(&mut self, _: &IdentityFile) -> Result<(), StorageError> {
        unreachable!("no test needs it")
    }

    fn reset(&mut self, _: &IdentityFile) -> Result<(), StorageError> {
        unreachable!("no test needs it")
    }

    fn load(&mut self) -> Result<Contents, StorageError> {
        Ok(Contents::default())
    }

    fn append(&mut self, _: GroupId, _: &[u8]) -> Result<(), StorageError> {
        self.disk.record(|state| state.appended += 1);
        Ok(())
    }

    fn checkpoint(&mut self, _: GroupId, _: &[u8], _: Option<SnapshotId>) -> Result<(), StorageError> {
        unreachable!("no test needs it")
    }

    fn write_snapshot_chunk(&mut self, _: SnapshotId, _: u64, _: &[u8]) -> Result<(), StorageError> {
        unreachable!("no test needs it")
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        self.disk.record(|state| state.syncs += 1);
        let DiskHistory { appended, syncs, .. } = self.disk.state();
        if (self.on_sync)(syncs) {
            self.disk.record(|state| state.durable = appended);
            return Ok(());
        }
        self.disk.record(|state| state.failed = true);
        Err(StorageError::new("the disk is set to fail"))
    }

    fn read_snapshot(&mut self, _: SnapshotId, _: u64, len: usize) -> Result<Option<Vec<u8>>, StorageError> {
        Ok(Some(vec![0; len]))
    }

    fn begin_snapshot(
        &mut self,
        _: GroupId,
        _: quorate::Position,
        _: u64,
    ) -> Result<Box<dyn SnapshotWriter>, StorageError> {
        Ok(Box::new(self.disk.clone()))
    }
}

impl SnapshotWriter for ProbeDisk {
    fn write(&mut self, _: &[u8]) -> Result<(), StorageError> {
        Ok(())
    }

    fn finish(self: Box<Self>, _: SnapshotId) -> Result<(), StorageError> {
        self.record(|state| state.snapshots += 1);
        Ok(())
    }
}

impl Drop for ProbeStorage {
    fn drop(&mut self) {
        lock(&self.disk.0).closed = true;
    }
}
