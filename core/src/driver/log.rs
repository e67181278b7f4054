//! The driver's view of its store: it collects the next job, keeps the snapshots, and bounds the log.

use super::job::Writes;
use super::memory::Snapshots;
use super::{Change, Error};
use crate::{DurableMachine, GroupId, RecordKind, RestoreError, SnapshotId, Write};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

pub(super) const LOG_ON_DISK: RestoreError =
    RestoreError::InvalidSettings("`Driver` needs a `log_bytes` of 0");

/// A shorter log is not worth a checkpoint.
const CHECKPOINT_AFTER_BYTES: u64 = 1 << 20;
/// Twice the default window of Raft, so that only a store that hangs silences a node.
const MAX_WAITING_BYTES: usize = 64 << 20;

#[derive(Debug, Default)]
pub(super) struct Log {
    /// The writes for the next job.
    waiting: Writes,
    /// The size of their records. A machine writes one snapshot of a group at a time, so those do not count.
    waiting_bytes: usize,
    /// The snapshots that the store has after all writes so far.
    snapshots: Snapshots,
    sizes: BTreeMap<GroupId, Size>,
    /// The size of the records from before the start. Their groups are unknown, so they count for each.
    loaded_bytes: u64,
}

/// The size of the log of one group.
#[derive(Clone, Copy, Debug, Default)]
struct Size {
    checkpoint_bytes: u64,
    /// The records since the last checkpoint, or since the last request for one.
    appended_bytes: u64,
}

impl Log {
    pub(super) fn new(records: &[Vec<u8>], snapshots: Vec<(SnapshotId, Vec<u8>)>) -> Self {
        let loaded_bytes = records.iter().map(|record| record.len() as u64).sum();
        let mut log = Self { loaded_bytes, ..Self::default() };

        for (snapshot, bytes) in snapshots {
            let is_partial = (bytes.len() as u64) < snapshot.size_bytes;
            if is_partial {
                log.postpone_checkpoint(snapshot.group);
            }
            // Rule driver.snapshot.torn: A snapshot that a crash has torn does not replace the log.
            if is_partial || snapshot.matches(&bytes) {
                log.snapshots.0.push((snapshot, bytes));
            }
        }
        log
    }

    pub(super) const fn snapshots(&self) -> &Snapshots {
        &self.snapshots
    }

    pub(super) const fn is_full(&self) -> bool {
        self.waiting_bytes >= MAX_WAITING_BYTES
    }

    pub(super) fn take_writes(&mut self) -> Option<Writes> {
        let Writes { changes, pending, snapshots } = &self.waiting;
        if changes.is_empty() && pending.is_empty() && snapshots.is_empty() {
            return None;
        }

        self.waiting_bytes = 0;
        Some(core::mem::take(&mut self.waiting))
    }

    /// Adds the groups whose logs have grown long to the store's candidates. Some machines, such as
    /// registers, never compact by themselves.
    pub(super) fn take_checkpoints_due(&mut self, mut groups: Vec<GroupId>) -> Vec<GroupId> {
        for (group, size) in &mut self.sizes {
            // The threshold grows with the checkpoint, so that a large state is not written over and over.
            if size.appended_bytes > CHECKPOINT_AFTER_BYTES + 2 * size.checkpoint_bytes {
                size.appended_bytes = 0;
                groups.push(*group);
            }
        }
        groups
    }

    pub(super) fn save<M: DurableMachine>(&mut self, write: Write<M::Record<'_>>) -> Result<(), Error> {
        let (record, pending) = write.split();
        let group = M::record_group(&record);
        let kind = M::record_kind(&record);

        let mut bytes = Vec::new();
        if let RecordKind::SnapshotChunk { bytes: chunk, .. } = kind {
            bytes.extend_from_slice(chunk);
        } else {
            M::encode_record(&record, &mut bytes)?;
        }
        self.waiting_bytes += size_of::<Change>() + bytes.len();

        match kind {
            RecordKind::Log | RecordKind::Entries { .. } => self.append(group, bytes),
            RecordKind::Checkpoint { snapshot } => self.write_checkpoint(group, bytes, snapshot),
            RecordKind::SnapshotChunk { snapshot, offset, .. } => {
                self.postpone_checkpoint(group);
                self.write_snapshot(snapshot, offset, bytes);
            }
            RecordKind::PartialCheckpoint(_) => return Err(LOG_ON_DISK.into()),
        }
        self.waiting.pending.push(pending);
        Ok(())
    }

    pub(super) fn write_own_snapshot(&mut self, snapshot: SnapshotId, bytes: Vec<u8>) {
        self.write_snapshot(snapshot, 0, bytes);
        self.waiting.snapshots.push(snapshot);
    }

    /// The machine does not see this change among its snapshots.
    pub(super) fn write_schemas(&mut self, change: Change) {
        self.waiting.changes.push(change);
    }

    fn append(&mut self, group: GroupId, record: Vec<u8>) {
        let loaded = Size { checkpoint_bytes: 0, appended_bytes: self.loaded_bytes };
        self.sizes.entry(group).or_insert(loaded).appended_bytes += record.len() as u64;

        self.push(Change::Append { group, record });
    }

    fn write_checkpoint(&mut self, group: GroupId, record: Vec<u8>, snapshot: Option<SnapshotId>) {
        self.sizes.insert(group, Size { checkpoint_bytes: record.len() as u64, appended_bytes: 0 });

        self.push(Change::Checkpoint { group, record, snapshot });
    }

    /// A checkpoint would delete a partly received snapshot. The transfer ends with a checkpoint anyway.
    fn postpone_checkpoint(&mut self, group: GroupId) {
        self.sizes.entry(group).or_default().appended_bytes = 0;
    }

    fn write_snapshot(&mut self, snapshot: SnapshotId, offset: u64, bytes: Vec<u8>) {
        // The log may depend on a complete snapshot, and a crash could tear it if it were written again.
        let is_complete = self.snapshots.read(snapshot, 0, snapshot.size_bytes).is_ok();
        if !is_complete {
            self.push(Change::Snapshot { snapshot, offset, bytes });
        }
    }

    fn push(&mut self, change: Change) {
        self.snapshots.apply(&change);
        self.waiting.changes.push(change);
    }
}
