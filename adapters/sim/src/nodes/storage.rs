//! Stands between a node and its storage: it refuses records for a while, and sees what is left unsynced.

use super::{Disk, Site};
use quorate::cluster::{DiskSpace, Identity, IdentityFile};
use quorate::{ClusterId, GroupId, Index, NodeId, Position, Retained, SnapshotId};
use quorate_disk::Options;
use quorate_node::{
    Contents, DiskStorage, ShrinkStep, SnapshotReader, SnapshotWriter, Storage, StorageError,
};
use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

impl Site {
    /// Opens the real log on the disk of a host, for a node with managed members.
    ///
    /// # Errors
    /// The disk fails.
    pub fn open_storage(&self, at: usize) -> Result<impl Storage + use<>, StorageError> {
        let disk = Arc::clone(&self.host(at).disk);
        self.open_storage_on(at, disk)
    }

    pub(super) fn open_storage_on(
        &self,
        at: usize,
        disk: Disk,
    ) -> Result<impl Storage + use<>, StorageError> {
        let storage = DiskStorage::open_managed_in(disk, self.log_options())?;
        Ok(WatchedStorage(storage, Arc::clone(&self.host(at).process.storage)))
    }

    /// The same for a node with fixed members. All these logs have one owner, so only the node itself can
    /// notice records of another node or cluster.
    ///
    /// # Errors
    /// The disk fails.
    pub fn open_fixed_storage(&self, at: usize) -> Result<impl Storage + use<>, StorageError> {
        let host = self.host(at);
        let disk = Arc::clone(&host.disk);
        let storage = DiskStorage::open_in(disk, ClusterId::new(1), NodeId::new(1), self.log_options())?;
        Ok(WatchedStorage(storage, Arc::clone(&host.process.storage)))
    }

    /// Small segments, so that a short run fills several.
    pub(super) fn log_options(&self) -> Options {
        Options {
            first_segment_bytes: 32 << 10,
            reserve_bytes: 16 << 10,
            max_record_bytes: self.setup.max_record_bytes,
            segment_bytes: u64::from(self.setup.max_record_bytes) + (16 << 10),
            ..Options::default()
        }
    }
}

struct WatchedStorage(DiskStorage, Arc<Watch>);

#[derive(Default)]
pub(crate) struct Watch {
    /// Only so many records fit, if the disk is full.
    pub(crate) free_records: Mutex<Option<u64>>,
    /// The node has started, so it can repeat what fails.
    pub(crate) has_started: AtomicBool,
    /// A record was written, and neither a sync nor a failure has followed.
    pub(crate) has_unsynced: AtomicBool,
    /// Entries were read since this was last reset.
    pub(crate) has_read_entries: AtomicBool,
    /// The log has returned to short segments.
    pub(crate) has_shrunk: AtomicBool,
    /// The calls that have failed once.
    failed: Mutex<HashSet<&'static str>>,
    /// The snapshots of the application of which chunks were written.
    pub(crate) received: Mutex<HashSet<SnapshotId>>,
}

impl WatchedStorage {
    /// Fails the first call with this name after the start. A random shortage of descriptors would seldom hit
    /// such a rare call.
    fn fail_once(&self, call: &'static str) -> Result<(), StorageError> {
        let fails = self.1.has_started.load(Ordering::Relaxed)
            && self.1.failed.lock().expect("no panic holds it").insert(call);
        if fails { Err(StorageError::transient("no descriptor is free")) } else { Ok(()) }
    }

    fn write(
        &mut self,
        write: impl FnOnce(&mut DiskStorage) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        if let Some(free_records) = &mut *self.1.free_records.lock().expect("no panic holds it") {
            *free_records =
                free_records.checked_sub(1).ok_or_else(|| StorageError::full("the disk is full"))?;
        }
        let written = write(&mut self.0);
        if !written.as_ref().is_err_and(|error| error.is_full() || error.is_transient()) {
            self.1.has_unsynced.store(written.is_ok(), Ordering::Relaxed);
        }
        written
    }
}

#[deny(clippy::missing_trait_methods)]
impl Storage for WatchedStorage {
    fn append(&mut self, group: GroupId, record: &[u8]) -> Result<(), StorageError> {
        self.write(|disk| disk.append(group, record))
    }

    fn append_entries(&mut self, group: GroupId, first: Index, record: &[u8]) -> Result<(), StorageError> {
        self.write(|disk| disk.append_entries(group, first, record))
    }

    fn partial_checkpoint(
        &mut self,
        group: GroupId,
        record: &[u8],
        retained: Retained,
    ) -> Result<(), StorageError> {
        self.write(|disk| disk.partial_checkpoint(group, record, retained))
    }

    fn read_entries(&mut self, group: GroupId, index: Index) -> Result<Vec<Vec<u8>>, StorageError> {
        self.fail_once("read_entries")?;
        self.1.has_read_entries.store(true, Ordering::Relaxed);
        self.0.read_entries(group, index)
    }

    fn checkpoint(
        &mut self,
        group: GroupId,
        record: &[u8],
        keep: Option<SnapshotId>,
    ) -> Result<(), StorageError> {
        self.write(|disk| disk.checkpoint(group, record, keep))
    }

    fn write_snapshot_chunk(
        &mut self,
        of: SnapshotId,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), StorageError> {
        self.1.received.lock().expect("no panic holds it").extend(Some(of).filter(|of| of.group.get() == 0));
        self.write(|disk| disk.write_snapshot_chunk(of, offset, bytes))
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        self.1.has_unsynced.store(false, Ordering::Relaxed);
        self.0.sync()
    }

    fn load(&mut self) -> Result<Contents, StorageError> {
        self.0.load()
    }

    fn shrink(&mut self) -> ShrinkStep {
        let step = self.0.shrink();
        self.1.has_shrunk.fetch_or(step == ShrinkStep::Checkpoints, Ordering::Relaxed);
        step
    }

    fn checkpoint_candidates(&mut self) -> Vec<GroupId> {
        self.0.checkpoint_candidates()
    }

    fn open_snapshot(&mut self, of: SnapshotId) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        self.0.open_snapshot(of)
    }

    fn check_location(&mut self) -> Result<(), StorageError> {
        self.0.check_location()
    }

    fn space(&mut self) -> Option<DiskSpace> {
        self.0.space()
    }

    fn begin_snapshot(
        &mut self,
        group: GroupId,
        at: Position,
        min_bytes: u64,
    ) -> Result<Box<dyn SnapshotWriter>, StorageError> {
        self.0.begin_snapshot(group, at, min_bytes)
    }

    fn store_identity(&mut self, file: &IdentityFile) -> Result<(), StorageError> {
        self.0.store_identity(file)
    }

    fn reset(&mut self, file: &IdentityFile) -> Result<(), StorageError> {
        self.fail_once("reset")?;
        self.0.reset(file)
    }

    fn read_snapshot(
        &mut self,
        snapshot: SnapshotId,
        offset: u64,
        len: usize,
    ) -> Result<Option<Vec<u8>>, StorageError> {
        self.0.read_snapshot(snapshot, offset, len)
    }

    fn init(&mut self, identity: Identity) -> Result<(), StorageError> {
        self.fail_once("reset")?;
        self.0.init(identity)
    }
}
