//! The complete snapshots. The log and its snapshot writers share this index, so that a checkpoint need not
//! list a directory with the snapshots of thousands of groups.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::options::SnapshotId;

/// IDs of the complete and durable snapshots.
#[derive(Debug, Default)]
pub(crate) struct SnapshotIndex(Mutex<BTreeSet<SnapshotId>>);

impl SnapshotIndex {
    pub(crate) fn add(&self, id: SnapshotId) {
        self.lock().insert(id);
    }

    pub(crate) fn remove(&self, id: SnapshotId) {
        self.lock().remove(&id);
    }

    pub(crate) fn contains(&self, id: SnapshotId) -> bool {
        self.lock().contains(&id)
    }

    /// Size of the largest snapshot.
    pub(crate) fn max_bytes(&self) -> u64 {
        self.lock().iter().map(|id| id.size).max().unwrap_or(0)
    }

    pub(crate) fn all(&self) -> BTreeSet<SnapshotId> {
        self.lock().clone()
    }

    /// Snapshots of one group.
    pub(crate) fn in_group(&self, group: u64) -> Vec<SnapshotId> {
        let first = SnapshotId { group, term: 0, index: 0, size: 0, digest: 0 };
        let snapshots = self.lock();
        snapshots.range(first..).take_while(|id| id.group == group).copied().collect()
    }

    /// Locks the set, which is valid whenever the lock is free, even after a panic.
    fn lock(&self) -> MutexGuard<'_, BTreeSet<SnapshotId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
