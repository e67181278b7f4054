//! Storage in memory, for tests. It outlives its node and loses writes that were not synced.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use quorate::cluster::IdentityFile;
use quorate::{GroupId, Index, Position, Retained, SnapshotId};

use super::{Contents, SnapshotReader, SnapshotWriter, Storage, StorageError};
use crate::sync::lock;

const RECORDS_PER_READ: usize = 16;

/// A simulated disk in memory, which outlives its node.
///
/// Each [`open`](Self::open) simulates a restart: writes that were not synced are lost, and storage that was
/// opened before fails.
///
/// ```
/// use quorate::GroupId;
/// use quorate_driver::{MemoryDisk, Storage};
///
/// let group = GroupId::default();
/// let disk = MemoryDisk::default();
/// let mut storage = disk.open();
/// storage.append(group, b"synced")?;
/// storage.sync()?;
/// storage.append(group, b"lost")?;
/// assert_eq!(disk.open().load()?.records, [b"synced"]);
/// # Ok::<(), quorate_driver::StorageError>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk(Arc<SharedDisk>);

#[derive(Debug, Default)]
struct SharedDisk {
    state: Mutex<DiskState>,
    /// Wakes paused operations to check the state again.
    resumed: Condvar,
}

#[derive(Debug, Default)]
struct DiskState {
    incarnation: u64,
    records: Vec<StoredRecord>,
    snapshots: Vec<(SnapshotId, Arc<Vec<u8>>)>,
    unsynced: Vec<UnsyncedWrite>,
    identity: Option<IdentityFile>,
    is_failing: bool,
    is_full: bool,
    is_paused: bool,
    /// Number of paused operations.
    waiting: usize,
}

#[derive(Clone, Debug)]
struct StoredRecord {
    group: GroupId,
    /// It replaces the entries from here on.
    first: Option<Index>,
    bytes: Vec<u8>,
    /// It precedes a checkpoint that needs its entries.
    is_retained: bool,
}

impl StoredRecord {
    fn new(group: GroupId, first: Option<Index>, bytes: &[u8]) -> Self {
        Self { group, first, bytes: bytes.to_vec(), is_retained: false }
    }
}

#[derive(Debug)]
enum UnsyncedWrite {
    Append(StoredRecord),
    Checkpoint(StoredRecord, Option<SnapshotId>),
    PartialCheckpoint(StoredRecord, Retained),
    SnapshotChunk { of: SnapshotId, offset: u64, bytes: Vec<u8> },
}

impl MemoryDisk {
    /// Opens the disk after a restart of its node.
    #[must_use]
    pub fn open(&self) -> impl Storage + use<> {
        let mut state = lock(&self.0.state);
        state.incarnation += 1;
        state.unsynced.clear();
        self.0.wake_waiters(&state);
        MemoryStorage { disk: Arc::clone(&self.0), incarnation: state.incarnation }
    }

    /// Copies the durable content to a new disk, like a backup.
    #[must_use]
    pub fn copy(&self) -> Self {
        let DiskState { records, snapshots, identity, .. } = &*lock(&self.0.state);
        let (records, snapshots, identity) = (records.clone(), snapshots.clone(), identity.clone());
        let state = DiskState { records, snapshots, identity, ..DiskState::default() };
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
    /// So a test can check what a node does during a sync. Paused operations fail if the disk is set to fail
    /// or opened again. A node that starts or shuts down waits for them.
    ///
    /// ```
    /// use quorate::GroupId;
    /// use quorate_driver::{MemoryDisk, Storage};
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
    /// # Ok::<(), quorate_driver::StorageError>(())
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
        lock(&self.0.state).contents()
    }
}

impl SharedDisk {
    /// Wakes the paused operations, if there are any.
    fn wake_waiters(&self, state: &DiskState) {
        if state.waiting > 0 {
            self.resumed.notify_all();
        }
    }
}

/// Storage for one incarnation of a node.
#[derive(Debug)]
struct MemoryStorage {
    disk: Arc<SharedDisk>,
    incarnation: u64,
}

impl MemoryStorage {
    fn state(&self) -> Result<MutexGuard<'_, DiskState>, StorageError> {
        let state = lock(&self.disk.state);
        self.check_usable(&state)?;
        Ok(state)
    }

    fn check_usable(&self, state: &DiskState) -> Result<(), StorageError> {
        if state.is_failing {
            return Err(StorageError::new("the memory disk is set to fail"));
        }
        if state.incarnation != self.incarnation {
            return Err(StorageError::new("the memory disk was opened again"));
        }
        Ok(())
    }

    /// Returns the state if the disk has space.
    fn state_with_space(&self) -> Result<MutexGuard<'_, DiskState>, StorageError> {
        let state = self.state()?;
        if state.is_full { Err(StorageError::full("the memory disk is full")) } else { Ok(state) }
    }

    /// Returns the state once the disk is not paused.
    fn state_when_resumed(&self) -> Result<MutexGuard<'_, DiskState>, StorageError> {
        let mut state = self.state()?;
        // Bounded by `set_paused`, `set_failing` and `open`.
        while state.is_paused {
            state.waiting += 1;
            state = self.disk.resumed.wait(state).unwrap_or_else(PoisonError::into_inner);
            state.waiting -= 1;
            self.check_usable(&state)?;
        }
        Ok(state)
    }
}

impl Storage for MemoryStorage {
    fn store_identity(&mut self, file: &IdentityFile) -> Result<(), StorageError> {
        self.state()?.identity = Some(file.clone());
        Ok(())
    }

    fn reset(&mut self, file: &IdentityFile) -> Result<(), StorageError> {
        let DiskState { records, snapshots, unsynced, identity, .. } = &mut *self.state()?;
        (*records, *snapshots, *unsynced, *identity) =
            (Vec::new(), Vec::new(), Vec::new(), Some(file.clone()));
        Ok(())
    }

    fn load(&mut self) -> Result<Contents, StorageError> {
        Ok(self.state()?.contents())
    }

    fn append(&mut self, group: GroupId, record: &[u8]) -> Result<(), StorageError> {
        self.state_with_space()?.unsynced.push(UnsyncedWrite::Append(StoredRecord::new(group, None, record)));
        Ok(())
    }

    fn append_entries(&mut self, group: GroupId, first: Index, record: &[u8]) -> Result<(), StorageError> {
        self.state_with_space()?.unsynced.push(UnsyncedWrite::Append(StoredRecord::new(
            group,
            Some(first),
            record,
        )));
        Ok(())
    }

    fn partial_checkpoint(
        &mut self,
        group: GroupId,
        record: &[u8],
        retained: Retained,
    ) -> Result<(), StorageError> {
        let record = StoredRecord::new(group, Some(retained.entries_until), record);
        self.state()?.unsynced.push(UnsyncedWrite::PartialCheckpoint(record, retained));
        Ok(())
    }

    fn read_entries(&mut self, group: GroupId, index: Index) -> Result<Vec<Vec<u8>>, StorageError> {
        let state = self.state()?;
        let records = state.position_of(group, index).map_or(&[][..], |at| &state.records[at..]);
        let records = records.iter().filter(|record| record.group == group && record.first.is_some());
        Ok(records.take(RECORDS_PER_READ).map(|record| record.bytes.clone()).collect())
    }

    fn checkpoint(
        &mut self,
        group: GroupId,
        record: &[u8],
        keep: Option<SnapshotId>,
    ) -> Result<(), StorageError> {
        let first = keep.map_or(Index::default(), |of| of.last_included.index).next();
        self.state()?
            .unsynced
            .push(UnsyncedWrite::Checkpoint(StoredRecord::new(group, Some(first), record), keep));
        Ok(())
    }

    fn write_snapshot_chunk(
        &mut self,
        of: SnapshotId,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), StorageError> {
        let mut state = self.state_with_space()?;
        state.unsynced.push(UnsyncedWrite::SnapshotChunk { of, offset, bytes: bytes.to_vec() });
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        let mut state = self.state_when_resumed()?;
        let writes = std::mem::take(&mut state.unsynced);
        writes.into_iter().try_for_each(|write| state.apply(write))
    }

    fn open_snapshot(&mut self, of: SnapshotId) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        let state = self.state()?;
        Ok(state
            .snapshots
            .iter()
            .find(|(id, _)| *id == of)
            .map(|(_, bytes)| Box::new(Arc::clone(bytes)) as _))
    }

    fn begin_snapshot(
        &mut self,
        _: GroupId,
        _: Position,
        _: u64,
    ) -> Result<Box<dyn SnapshotWriter>, StorageError> {
        drop(self.state_with_space()?);
        let storage = Self { disk: Arc::clone(&self.disk), incarnation: self.incarnation };
        Ok(Box::new(MemoryWriter { storage, bytes: Vec::new() }))
    }
}

struct MemoryWriter {
    storage: MemoryStorage,
    bytes: Vec<u8>,
}

impl SnapshotWriter for MemoryWriter {
    fn write(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    fn finish(self: Box<Self>, of: SnapshotId) -> Result<(), StorageError> {
        let Self { storage, bytes } = *self;
        storage.state_when_resumed()?.apply(UnsyncedWrite::SnapshotChunk { of, offset: 0, bytes })
    }
}

impl DiskState {
    fn contents(&self) -> Contents {
        let snapshots = self.snapshots.iter().map(|(of, bytes)| (*of, bytes.len() as u64)).collect();
        let records = self
            .records
            .iter()
            .filter(|record| !record.is_retained)
            .map(|record| record.bytes.clone())
            .collect();
        Contents { identity: self.identity.clone(), damage: None, records, snapshots }
    }

    /// The record with an entry.
    fn position_of(&self, group: GroupId, index: Index) -> Option<usize> {
        self.records
            .iter()
            .rposition(|record| record.group == group && record.first.is_some_and(|first| first <= index))
    }

    fn apply(&mut self, write: UnsyncedWrite) -> Result<(), StorageError> {
        match write {
            UnsyncedWrite::Append(record) => self.records.push(record),
            UnsyncedWrite::PartialCheckpoint(record, Retained { entries_from, snapshots_from, .. }) => {
                let group = record.group;
                let mut later = self.records.split_off(self.position_of(group, entries_from).unwrap_or(0));
                later.iter_mut().for_each(|record| record.is_retained |= record.group == group);
                self.records.retain(|record| record.group != group);
                self.records.extend(later.into_iter().chain([record]));
                self.snapshots
                    .retain(|(id, _)| id.group != group || id.last_included.index >= snapshots_from);
            }
            UnsyncedWrite::Checkpoint(record, keep) => {
                let group = record.group;
                self.records.retain(|record| record.group != group);
                self.records.push(record);
                self.snapshots.retain(|(id, _)| id.group != group || Some(*id) == keep);
            }
            UnsyncedWrite::SnapshotChunk { of, offset, bytes } => {
                self.write_snapshot_chunk(of, offset, &bytes)?
            }
        }
        Ok(())
    }

    fn write_snapshot_chunk(
        &mut self,
        of: SnapshotId,
        offset: u64,
        chunk: &[u8],
    ) -> Result<(), StorageError> {
        if self.snapshots.iter().all(|(id, _)| *id != of) {
            self.snapshots.push((of, Arc::default()));
        }
        let snapshot =
            self.snapshots.iter_mut().find(|(id, _)| *id == of).map(|(_, bytes)| Arc::make_mut(bytes));
        let gap = || StorageError::new("a snapshot chunk begins after the end of the snapshot");
        let (Some(snapshot), Ok(offset)) = (snapshot, usize::try_from(offset)) else { return Err(gap()) };
        if offset == 0 && (snapshot.len() as u64) < of.size_bytes {
            snapshot.clear();
        }
        // Another repeated chunk does not truncate the snapshot.
        let behind = snapshot.get(offset + chunk.len()..).unwrap_or_default().to_vec();
        if offset > snapshot.len() {
            return Err(gap());
        }
        snapshot.truncate(offset);
        snapshot.extend_from_slice(chunk);
        snapshot.extend_from_slice(&behind);
        Ok(())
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
            let of = SnapshotId::new(quorate::Position::default(), 5);
            let mut writer = storage.begin_snapshot(of.group, of.last_included, 5).expect("the disk works");
            writer.write(b"state").expect("the disk works");
            disk.set_paused(true);
            let paused =
                [std::thread::spawn(move || storage.sync()), std::thread::spawn(move || writer.finish(of))];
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
