//! A store in memory.

use super::{Change, Contents, Store};
use crate::{GroupId, RestoreError, SnapshotId};
use alloc::vec::Vec;
use core::convert::Infallible;

/// A [`Store`] for tests and first steps, which ends with its process.
///
/// A real node must not restart with an empty store, because it would forget its votes. Give it a
/// `quorate_disk::DiskStore`.
///
/// ```
/// use quorate::GroupId;
/// use quorate::driver::{Change, MemoryStore, Store};
///
/// let group = GroupId::default();
/// let mut store = MemoryStore::default();
/// store.write(&Change::Append { group, record: b"old".into() })?;
/// store.write(&Change::Checkpoint { group, record: b"new".into(), snapshot: None })?;
/// assert_eq!(store.load()?.records, [b"new"]);
/// # Ok::<(), core::convert::Infallible>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct MemoryStore {
    records: Vec<(GroupId, Vec<u8>)>,
    snapshots: Snapshots,
}

impl Store for MemoryStore {
    type Error = Infallible;

    fn load(&mut self) -> Result<Contents, Infallible> {
        let records = self.records.iter().map(|(_, record)| record.clone()).collect();
        Ok(Contents { records, snapshots: self.snapshots.0.clone() })
    }

    fn write(&mut self, change: &Change) -> Result<(), Infallible> {
        match change {
            Change::Append { group, record } => self.records.push((*group, record.clone())),
            Change::Checkpoint { group, record, .. } => {
                self.records.retain(|(owner, _)| owner != group);
                self.records.push((*group, record.clone()));
            }
            Change::Snapshot { .. } => {}
        }
        self.snapshots.apply(change);
        Ok(())
    }

    fn sync(&mut self) -> Result<(), Infallible> {
        Ok(())
    }
}

/// Snapshots, each with the bytes that it has so far.
#[derive(Clone, Debug, Default)]
pub(super) struct Snapshots(pub(super) Vec<(SnapshotId, Vec<u8>)>);

impl Snapshots {
    pub(super) fn apply(&mut self, change: &Change) {
        match change {
            Change::Append { .. } => {}
            Change::Checkpoint { group, snapshot, .. } => {
                self.0.retain(|(id, _)| id.group != *group || Some(*id) == *snapshot);
            }
            Change::Snapshot { snapshot, offset, bytes } => self.write(*snapshot, *offset, bytes),
        }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn sizes(&self) -> Vec<(SnapshotId, u64)> {
        self.0.iter().map(|(id, bytes)| (*id, bytes.len() as u64)).collect()
    }

    pub(super) fn read(&self, snapshot: SnapshotId, offset: u64, len: u64) -> Result<&[u8], RestoreError> {
        let stored = self.0.iter().find(|(id, _)| *id == snapshot);
        let chunk = stored.and_then(|(_, bytes)| bytes.get(to_index(offset)..)?.get(..to_index(len)));
        chunk.ok_or(RestoreError::SnapshotMissing(snapshot))
    }

    fn write(&mut self, snapshot: SnapshotId, offset: u64, chunk: &[u8]) {
        if let Some((_, bytes)) = self.0.iter_mut().find(|(id, _)| *id == snapshot) {
            bytes.truncate(to_index(offset));
            bytes.extend_from_slice(chunk);
            return;
        }

        // A group receives one snapshot at a time, so its earlier transfers are abandoned.
        let begins_transfer = (chunk.len() as u64) < snapshot.size_bytes;
        if begins_transfer {
            self.0.retain(|(id, bytes)| id.group != snapshot.group || bytes.len() as u64 == id.size_bytes);
        }
        self.0.push((snapshot, chunk.to_vec()));
    }
}

/// An offset that exceeds the address space lies beyond each vector.
fn to_index(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}
