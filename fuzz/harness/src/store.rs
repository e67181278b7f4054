//! The storage of a node, in memory.

use crate::harness::FuzzMachine;
use quorate::{
    DurableMachine, GroupId, Instant, Position, RecordKind, RestoreError, SnapshotId, StoredState,
};

/// Records and snapshots. All written data survives a crash.
#[derive(Clone, Debug, Default)]
pub struct NodeStore {
    pub records: Vec<Vec<u8>>,
    /// The group of each record, for machines with several groups.
    pub groups: Vec<GroupId>,
    pub snapshots: Vec<(SnapshotId, Vec<u8>)>,
}

impl NodeStore {
    /// Restores a machine.
    pub fn restore<M: FuzzMachine>(&self, incarnation: u64, now: Instant) -> Result<M, RestoreError> {
        let snapshots: Vec<_> = self.snapshots.iter().map(|(of, bytes)| (*of, bytes.len() as u64)).collect();
        let records = self.records.iter().map(Vec::as_slice);
        M::restore(&M::settings(), incarnation, now, StoredState { records, snapshots: &snapshots })
    }

    pub fn snapshot_bytes(&self, of: SnapshotId) -> Option<&[u8]> {
        self.snapshots.iter().find(|(other, _)| *other == of).map(|(_, bytes)| bytes.as_slice())
    }

    pub fn write_snapshot(&mut self, group: GroupId, at: Position, bytes: Vec<u8>) -> SnapshotId {
        let of = SnapshotId::of(at, &bytes).in_group(group);
        self.snapshots.retain(|(other, _)| *other != of);
        self.snapshots.push((of, bytes));
        of
    }

    pub fn save_record<M: DurableMachine>(&mut self, record: &M::Record<'_>) {
        match M::record_kind(record) {
            RecordKind::Log | RecordKind::Entries { .. } | RecordKind::PartialCheckpoint(_) => {}
            RecordKind::Checkpoint { snapshot: keep } => {
                let group = M::record_group(record);
                self.groups.resize(self.records.len(), GroupId::default());
                let mut of = self.groups.iter();
                self.records.retain(|_| of.next() != Some(&group));
                self.groups.retain(|of| *of != group);
                self.snapshots.retain(|(of, _)| of.group != group || Some(*of) == keep);
            }
            RecordKind::SnapshotChunk { snapshot: of, offset, bytes } => {
                if !self.snapshots.iter().any(|(other, _)| *other == of) {
                    self.snapshots.push((of, Vec::new()));
                }
                let found = self.snapshots.iter_mut().find(|(other, _)| *other == of);
                let stored = &mut found.expect("it is there now").1;
                let offset = usize::try_from(offset).expect("an offset fits into memory");
                assert!(offset <= stored.len(), "chunks of a snapshot are written in order");
                if offset == 0 && (stored.len() as u64) < of.size_bytes {
                    stored.clear();
                }
                let end = offset + bytes.len();
                stored.resize(stored.len().max(end), 0);
                stored[offset..end].copy_from_slice(bytes);
                assert!(stored.len() as u64 <= of.size_bytes, "a snapshot has the declared length");
                return;
            }
        }
        let mut bytes = Vec::new();
        M::encode_record(record, &mut bytes).expect("a vector is never full");
        self.groups.resize(self.records.len(), GroupId::default());
        self.records.push(bytes);
        self.groups.push(M::record_group(record));
    }
}
