//! The real record log on a disk in memory, for tests.

use std::sync::{Arc, Condvar, Mutex, PoisonError};

use quorate::cluster::{DiskSpace, Identity, IdentityFile};
use quorate::{ClusterId, GroupId, Index, NodeId, Position, Retained, SnapshotId};
use quorate_disk::Options;
use quorate_disk::memory::MemoryDisk as Files;

use super::{Contents, DiskStorage, ShrinkStep, SnapshotReader, SnapshotWriter, Storage, StorageError};
use crate::sync::lock;

/// Maximum bytes of log entries in one checkpoint. A replica has the same limit.
const WINDOW_BYTES: u64 = 64 << 20;

/// A simulated disk in memory, which outlives its node. It runs the same record log as a data directory.
///
/// Each [`open`](Self::open) simulates a restart: writes that were not synced are lost, and storage that was
/// opened before fails.
///
/// ```
/// use quorate::GroupId;
/// use quorate_node::{MemoryDisk, Storage};
///
/// let group = GroupId::default();
/// let disk = MemoryDisk::default();
/// let mut storage = disk.open();
/// storage.append(group, b"synced")?;
/// storage.sync()?;
/// storage.append(group, b"lost")?;
/// assert_eq!(disk.open().load()?.records, [b"synced"]);
/// # Ok::<(), quorate_node::StorageError>(())
/// ```
#[derive(Clone, Default, derive_more::Debug)]
#[debug("MemoryDisk")]
pub struct MemoryDisk(Arc<SharedDisk>);

#[derive(Default)]
struct SharedDisk {
    state: Mutex<DiskState>,
    /// Wakes paused operations to check the state again.
    resumed: Condvar,
}

#[derive(Default)]
struct DiskState {
    /// Each `open` replaces the files by a copy of their durable bytes.
    files: Arc<Files>,
    incarnation: u64,
    is_failing: bool,
    is_full: bool,
    is_paused: bool,
    /// Number of paused operations.
    waiting: usize,
}

impl MemoryDisk {
    /// Opens the disk after a restart of its node.
    #[must_use]
    pub fn open(&self) -> impl Storage + use<> {
        let mut state = lock(&self.0.state);
        state.incarnation += 1;
        state.files = state.files.without_unsynced_bytes();
        self.0.wake_waiters(&state);

        let access = Access { disk: Arc::clone(&self.0), incarnation: state.incarnation };
        MemoryStorage { access, files: Arc::clone(&state.files), storage: open_files(&state.files) }
    }

    /// Copies the durable content to a new disk, like a backup.
    #[must_use]
    pub fn copy(&self) -> Self {
        let files = lock(&self.0.state).files.without_unsynced_bytes();
        let state = DiskState { files, ..DiskState::default() };
        Self(Arc::new(SharedDisk { state: Mutex::new(state), resumed: Condvar::default() }))
    }

    /// Makes all operations fail, or work again.
    pub fn set_failing(&self, failing: bool) {
        let mut state = lock(&self.0.state);
        state.is_failing = failing;
        self.0.wake_waiters(&state);
    }

    /// Makes the disk full, or gives it space again. Checkpoints still fit, as on a real disk.
    pub fn set_full(&self, full: bool) {
        lock(&self.0.state).is_full = full;
    }

    /// Pauses all syncs and writes of snapshots, or resumes them.
    ///
    /// This lets a test check what a node does during a sync. Paused operations fail if the disk is set to
    /// fail or opened again. A node that starts or shuts down waits for them.
    ///
    /// ```
    /// use quorate::GroupId;
    /// use quorate_node::{MemoryDisk, Storage};
    ///
    /// let disk = MemoryDisk::default();
    /// let mut storage = disk.open();
    /// disk.set_paused(true);
    /// let node = std::thread::spawn(move || {
    ///     storage.append(GroupId::default(), b"record")?;
    ///     storage.sync()
    /// });
    /// while disk.paused_operations() == 0 {
    ///     std::thread::yield_now();
    /// }
    /// assert!(disk.contents().records.is_empty());
    /// disk.set_paused(false);
    /// node.join().expect("no panic")?;
    /// assert_eq!(disk.contents().records, [b"record"]);
    /// # Ok::<(), quorate_node::StorageError>(())
    /// ```
    pub fn set_paused(&self, paused: bool) {
        let mut state = lock(&self.0.state);
        state.is_paused = paused;
        self.0.wake_waiters(&state);
    }

    /// Number of paused operations.
    #[must_use]
    pub fn paused_operations(&self) -> usize {
        lock(&self.0.state).waiting
    }

    /// Returns the durable content.
    #[must_use]
    pub fn contents(&self) -> Contents {
        let files = lock(&self.0.state).files.without_unsynced_bytes();
        open_files(&files).load().expect("a copy of the disk has no faults")
    }
}

/// The options of a log in memory. Segments start small, because their preallocated zeros take memory.
fn options() -> Options {
    Options { first_segment_bytes: 64 << 10, reserve_bytes: 0, ..Options::for_window(WINDOW_BYTES) }
}

fn open_files(files: &Arc<Files>) -> DiskStorage {
    DiskStorage::open_managed_in(Arc::clone(files), options()).expect("a copy of the disk has no faults")
}

impl SharedDisk {
    /// Wakes the paused operations, if there are any.
    fn wake_waiters(&self, state: &DiskState) {
        if state.waiting > 0 {
            self.resumed.notify_all();
        }
    }
}

/// The right of one incarnation of a node to use the disk.
#[derive(Clone)]
struct Access {
    disk: Arc<SharedDisk>,
    incarnation: u64,
}

impl Access {
    fn check(&self) -> Result<(), StorageError> {
        self.check_state(&lock(&self.disk.state))
    }

    /// Fails if the disk is set to fail, or if a later incarnation of the node has opened it.
    fn check_state(&self, state: &DiskState) -> Result<(), StorageError> {
        if state.is_failing {
            return Err(StorageError::new("the memory disk is set to fail"));
        }
        if state.incarnation != self.incarnation {
            return Err(StorageError::new("the memory disk was opened again"));
        }
        Ok(())
    }

    fn check_space(&self) -> Result<(), StorageError> {
        let state = lock(&self.disk.state);
        self.check_state(&state)?;
        if state.is_full { Err(StorageError::full("the memory disk is full")) } else { Ok(()) }
    }

    /// Runs a write that makes data durable, while holding the lock of the disk. Without the lock, a
    /// concurrent `open` could copy the files just before the write, and lose data that were reported as
    /// durable.
    fn persist(&self, write: impl FnOnce() -> Result<(), StorageError>) -> Result<(), StorageError> {
        let state = lock(&self.disk.state);
        self.check_state(&state)?;
        write()
    }

    /// Waits while the disk is paused, and then runs a write that makes data durable, as
    /// [`persist`](Self::persist) does.
    fn persist_when_resumed(
        &self,
        write: impl FnOnce() -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let mut state = lock(&self.disk.state);
        self.check_state(&state)?;

        // `set_paused`, `set_failing` and `open` end this wait.
        while state.is_paused {
            state.waiting += 1;
            state = self.disk.resumed.wait(state).unwrap_or_else(PoisonError::into_inner);
            state.waiting -= 1;
            self.check_state(&state)?;
        }
        write()
    }
}

/// Storage for one incarnation of a node.
struct MemoryStorage {
    access: Access,
    files: Arc<Files>,
    storage: DiskStorage,
}

impl MemoryStorage {
    /// Returns the log, and creates it if there is none. Only a node with fixed members has no log here,
    /// because a node with managed members creates its log with `reset`. A node with fixed members never
    /// passes its ID to the storage, so the new log has an arbitrary owner.
    fn log(&mut self) -> Result<&mut DiskStorage, StorageError> {
        self.access.check()?;
        if !self.storage.has_log() {
            let files = Arc::clone(&self.files);
            self.storage = DiskStorage::open_in(files, ClusterId::new(1), NodeId::new(1), options())?;
        }
        Ok(&mut self.storage)
    }

    fn log_with_space(&mut self) -> Result<&mut DiskStorage, StorageError> {
        self.access.check_space()?;
        self.log()
    }
}

#[deny(clippy::missing_trait_methods)]
impl Storage for MemoryStorage {
    fn store_identity(&mut self, file: &IdentityFile) -> Result<(), StorageError> {
        self.access.persist(|| self.storage.store_identity(file))
    }

    fn reset(&mut self, file: &IdentityFile) -> Result<(), StorageError> {
        self.access.persist(|| self.storage.reset(file))
    }

    fn load(&mut self) -> Result<Contents, StorageError> {
        self.access.check()?;
        self.storage.load()
    }

    fn append(&mut self, group: GroupId, record: &[u8]) -> Result<(), StorageError> {
        self.log_with_space()?.append(group, record)
    }

    fn append_entries(&mut self, group: GroupId, first: Index, record: &[u8]) -> Result<(), StorageError> {
        self.log_with_space()?.append_entries(group, first, record)
    }

    fn checkpoint(
        &mut self,
        group: GroupId,
        record: &[u8],
        keep: Option<SnapshotId>,
    ) -> Result<(), StorageError> {
        self.log()?.checkpoint(group, record, keep)
    }

    fn partial_checkpoint(
        &mut self,
        group: GroupId,
        record: &[u8],
        retained: Retained,
    ) -> Result<(), StorageError> {
        self.log()?.partial_checkpoint(group, record, retained)
    }

    fn read_entries(&mut self, group: GroupId, index: Index) -> Result<Vec<Vec<u8>>, StorageError> {
        self.log()?.read_entries(group, index)
    }

    fn check_location(&mut self) -> Result<(), StorageError> {
        self.storage.check_location()
    }

    fn shrink(&mut self) -> ShrinkStep {
        self.log_with_space().map_or(ShrinkStep::Nothing, Storage::shrink)
    }

    fn checkpoint_candidates(&mut self) -> Vec<GroupId> {
        self.storage.checkpoint_candidates()
    }

    fn write_snapshot_chunk(
        &mut self,
        snapshot: SnapshotId,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), StorageError> {
        self.log_with_space()?.write_snapshot_chunk(snapshot, offset, bytes)
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        self.log()?;
        self.access.persist_when_resumed(|| self.storage.sync())
    }

    fn open_snapshot(
        &mut self,
        snapshot: SnapshotId,
    ) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        self.log()?.open_snapshot(snapshot)
    }

    fn space(&mut self) -> Option<DiskSpace> {
        self.storage.space()
    }

    fn begin_snapshot(
        &mut self,
        group: GroupId,
        last_included: Position,
        min_bytes: u64,
    ) -> Result<Box<dyn SnapshotWriter>, StorageError> {
        let writer = self.log_with_space()?.begin_snapshot(group, last_included, min_bytes)?;
        Ok(Box::new(MemoryWriter { access: self.access.clone(), writer }))
    }

    fn read_snapshot(
        &mut self,
        snapshot: SnapshotId,
        offset: u64,
        len: usize,
    ) -> Result<Option<Vec<u8>>, StorageError> {
        self.open_snapshot(snapshot)?.map(|reader| reader.read(offset, len)).transpose()
    }

    fn init(&mut self, identity: Identity) -> Result<(), StorageError> {
        self.access.persist(|| self.storage.init(identity))
    }
}

struct MemoryWriter {
    access: Access,
    writer: Box<dyn SnapshotWriter>,
}

impl SnapshotWriter for MemoryWriter {
    fn write(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        self.writer.write(bytes)
    }

    fn finish(self: Box<Self>, snapshot: SnapshotId) -> Result<(), StorageError> {
        let Self { access, writer } = *self;
        access.persist_when_resumed(|| writer.finish(snapshot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paused_writes_resume_or_fail_with_the_disk() {
        type End = (fn(&MemoryDisk), &'static str);
        let ends: [End; 3] = [
            (|disk| disk.set_paused(false), "done"),
            (|disk| disk.set_failing(true), "the memory disk is set to fail"),
            (|disk| drop(disk.open()), "the memory disk was opened again"),
        ];
        for (end, expected) in ends {
            let disk = MemoryDisk::default();
            let mut storage = disk.open();
            storage.append(GroupId::default(), b"record").expect("the disk works");
            let snapshot = SnapshotId::new(quorate::Position::default(), 5);
            let mut writer =
                storage.begin_snapshot(snapshot.group, snapshot.last_included, 5).expect("the disk works");
            writer.write(b"state").expect("the disk works");

            disk.set_paused(true);
            let paused = [
                std::thread::spawn(move || storage.sync()),
                std::thread::spawn(move || writer.finish(snapshot)),
            ];
            while disk.paused_operations() < 2 {
                std::thread::yield_now();
            }
            let Contents { records, snapshots, .. } = disk.contents();
            assert_eq!((records.len(), snapshots.len()), (0, 0));

            end(&disk);
            for operation in paused {
                let result = operation.join().expect("no panic");
                assert_eq!(result.map_or_else(|error| error.to_string(), |()| "done".into()), expected);
            }
            let Contents { records, snapshots, .. } = disk.contents();
            let is_done = usize::from(expected == "done");
            assert_eq!((disk.paused_operations(), records.len(), snapshots.len()), (0, is_done, is_done));
        }
    }
}
