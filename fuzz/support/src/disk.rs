//! The store of a node, in memory.

use quorate::codec::{BufferFull, Sink};
use quorate::{
    DurableMachine, GroupId, Instant, NodeId, RecordKind, RestoreError, SnapshotId, SnapshotRequest,
    SnapshotResult, StoredState,
};
use std::collections::BTreeSet;

/// A vector that is a sink without the feature `alloc` too.
pub struct Buffer(Vec<u8>);

impl Sink for Buffer {
    fn put(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

/// The bytes that `encode` writes.
pub fn encoded(encode: impl FnOnce(&mut Buffer) -> Result<(), BufferFull>) -> Vec<u8> {
    let mut buffer = Buffer(Vec::new());
    encode(&mut buffer).expect("a vector is never full");
    buffer.0
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Checkpoint {
    Partial,
    Full,
}

#[derive(Clone, Debug, PartialEq)]
pub struct StoredRecord {
    pub group: GroupId,
    pub checkpoint: Option<Checkpoint>,
    pub bytes: Vec<u8>,
}

/// A snapshot request whose result the machine does not have yet.
#[derive(Clone, Copy, Debug)]
pub enum Job {
    Write(SnapshotId),
    Abandon(GroupId),
    Read { to: NodeId, snapshot: SnapshotId, offset: u64, len: usize },
    Load(SnapshotId),
    ReadEntries(GroupId),
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Disk {
    /// All records, also those that a checkpoint has replaced: a crash may lose that checkpoint.
    pub log: Vec<StoredRecord>,
    /// Number of records that survive a crash.
    pub durable: usize,
    /// Snapshots change at once, without a sync.
    pub snapshots: Vec<(SnapshotId, Vec<u8>)>,
}

impl Disk {
    /// A disk with made-up records.
    pub fn with_records(records: impl IntoIterator<Item = Vec<u8>>) -> Self {
        let stored = |bytes| StoredRecord { group: GroupId::default(), checkpoint: None, bytes };
        let log: Vec<_> = records.into_iter().map(stored).collect();
        Self { durable: log.len(), log, snapshots: Vec::new() }
    }

    pub fn restore<M: DurableMachine>(
        &self,
        settings: &M::Settings,
        seed: u64,
        now: Instant,
    ) -> Result<M, RestoreError> {
        let snapshots = Vec::from_iter(self.snapshots.iter().map(|(id, bytes)| (*id, bytes.len() as u64)));
        let records = self.records().into_iter().map(|record| record.bytes.as_slice());
        let mut machine = M::restore(settings, seed, now, StoredState { records, snapshots: &snapshots })?;
        machine.set_wall_time(quorate::WallTime::UNIX_EPOCH);
        Ok(machine)
    }

    pub fn save<M: DurableMachine>(&mut self, record: &M::Record<'_>) {
        let group = M::record_group(record);
        let checkpoint = match M::record_kind(record) {
            RecordKind::Log | RecordKind::Entries { .. } => None,
            RecordKind::PartialCheckpoint(retained) => {
                let first = retained.snapshots_from;
                self.snapshots.retain(|(id, _)| id.group != group || id.last_included.index >= first);
                Some(Checkpoint::Partial)
            }
            RecordKind::Checkpoint { snapshot } => {
                self.snapshots.retain(|(id, _)| id.group != group || Some(*id) == snapshot);
                Some(Checkpoint::Full)
            }
            RecordKind::SnapshotChunk { snapshot, offset, bytes } => {
                return self.save_chunk(snapshot, offset as usize, bytes);
            }
        };
        let bytes = encoded(|sink| M::encode_record(record, sink));
        self.log.push(StoredRecord { group, checkpoint, bytes });
    }

    fn save_chunk(&mut self, snapshot: SnapshotId, offset: usize, chunk: &[u8]) {
        let mut bytes = self.snapshot(snapshot).unwrap_or_default().to_vec();
        assert!(offset <= bytes.len(), "chunks are written in order");
        if offset == 0 && (bytes.len() as u64) < snapshot.size_bytes {
            bytes.clear();
        }
        bytes.splice(offset..bytes.len().min(offset + chunk.len()), chunk.iter().copied());
        assert!(bytes.len() as u64 <= snapshot.size_bytes, "a snapshot has the declared length");
        self.save_snapshot(snapshot, bytes);
    }

    pub fn save_snapshot(&mut self, snapshot: SnapshotId, bytes: Vec<u8>) {
        self.snapshots.retain(|(id, _)| *id != snapshot);
        self.snapshots.push((snapshot, bytes));
    }

    pub fn sync(&mut self) {
        self.durable = self.log.len();
    }

    pub fn lose_unsynced(&mut self) {
        self.log.truncate(self.durable);
    }

    /// Begins the work on a request. A snapshot is written at once.
    pub fn begin(&mut self, request: SnapshotRequest, machine: &impl DurableMachine) -> Job {
        match request {
            SnapshotRequest::Write { group, last_included } => {
                let snapshot =
                    machine.snapshot_to_write(group, last_included).expect("it was just requested");
                let bytes = encoded(|sink| snapshot.write(sink));
                let id = SnapshotId::of(last_included, &bytes).in_group(group);
                self.save_snapshot(id, bytes);
                Job::Write(id)
            }
            SnapshotRequest::Read { to, snapshot, offset, len } => Job::Read { to, snapshot, offset, len },
            SnapshotRequest::Load { snapshot } => Job::Load(snapshot),
            SnapshotRequest::ReadEntries { group, .. } => Job::ReadEntries(group),
        }
    }

    /// The results of a job, or `None` if the disk lacks the bytes to read.
    pub fn results(&self, job: Job) -> Option<Vec<SnapshotResult<'_>>> {
        Some(match job {
            Job::Write(snapshot) => vec![SnapshotResult::Written(snapshot)],
            Job::Abandon(group) => vec![SnapshotResult::Abandoned(group)],
            Job::Read { to, snapshot, offset, len } => {
                let bytes = self.snapshot(snapshot)?.get(offset as usize..)?.get(..len)?;
                vec![SnapshotResult::Read { to, snapshot, offset, bytes }]
            }
            Job::Load(snapshot) => vec![SnapshotResult::Loaded { snapshot, bytes: self.snapshot(snapshot)? }],
            Job::ReadEntries(group) => {
                let records = self.log.iter().filter(|record| record.group == group);
                records.map(|record| SnapshotResult::Entries { group, record: &record.bytes }).collect()
            }
        })
    }

    /// The records that a restart replays: those of each group from its last checkpoint on.
    pub fn records(&self) -> Vec<&StoredRecord> {
        let (mut records, mut complete_groups) = (Vec::new(), BTreeSet::new());
        for record in self.log.iter().rev() {
            if !complete_groups.contains(&record.group) {
                complete_groups.extend(record.checkpoint.map(|_| record.group));
                records.push(record);
            }
        }
        records.reverse();
        records
    }

    /// The bytes of [these records](Self::records).
    pub fn record_bytes(&self) -> Vec<Vec<u8>> {
        self.records().iter().map(|record| record.bytes.clone()).collect()
    }

    /// Number of checkpoints of a kind that were ever written.
    pub fn checkpoints(&self, kind: Checkpoint) -> usize {
        self.log.iter().filter(|record| record.checkpoint == Some(kind)).count()
    }

    pub fn snapshot(&self, snapshot: SnapshotId) -> Option<&[u8]> {
        self.snapshots.iter().find(|(id, _)| *id == snapshot).map(|(_, bytes)| bytes.as_slice())
    }
}
