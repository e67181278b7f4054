//! The contents of a node's disk. A crash keeps synced writes, and a prefix of the unsynced ones.

use crate::world::workload::{BrokenInvariant, Check};
use quorate::{
    DurableMachine, GroupId, Index, Pending, Position, Receipt, RecordKind, Retained, SnapshotId, Write,
};
use std::collections::VecDeque;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Range;

/// A write that is not synced.
#[derive(Clone, Copy, Debug, Hash)]
enum UnsyncedWrite {
    Record,
    Checkpoint { group: GroupId, keep: Option<SnapshotId> },
    PartialCheckpoint { group: GroupId, retained: Retained },
    SnapshotChunk { of: SnapshotId, end: usize },
}

/// A snapshot, stored next to the log.
#[derive(Clone, Debug)]
struct StoredSnapshot {
    id: SnapshotId,
    bytes: Vec<u8>,
    /// Number of bytes that survive a crash.
    durable_bytes: usize,
    /// Number of the write that started the snapshot. Earlier checkpoints do not delete it.
    first_write: u64,
}

/// A record of the log: its group and its bytes in the buffer.
#[derive(Clone, Debug)]
struct StoredRecord {
    group: GroupId,
    range: Range<usize>,
    /// It replaces the entries from here on.
    first: Option<Index>,
    /// It precedes a durable checkpoint that needs its entries.
    is_retained: bool,
}

impl StoredRecord {
    fn new(group: GroupId, kind: RecordKind<'_>, range: Range<usize>) -> Self {
        let first = match kind {
            RecordKind::Log | RecordKind::SnapshotChunk { .. } => None,
            RecordKind::Entries { first } => Some(first),
            RecordKind::Checkpoint { snapshot } => {
                Some(snapshot.map_or(Index::default(), |of| of.last_included.index).next())
            }
            RecordKind::PartialCheckpoint(retained) => Some(retained.entries_until),
        };
        Self { group, range, first, is_retained: false }
    }
}

/// Error: a chunk of a snapshot does not follow the chunks before it.
#[derive(Debug)]
pub(crate) struct ChunkGap {
    of: SnapshotId,
    offset: usize,
    present_bytes: usize,
}

impl fmt::Display for ChunkGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "chunk of {:?} at byte {}, after {} bytes", self.of, self.offset, self.present_bytes)
    }
}

/// Log and snapshots, with the durable part of each.
#[derive(Debug, Default)]
pub(crate) struct SimDisk {
    /// Encoded records in the order of writes. `records` lists those that no durable checkpoint made
    /// obsolete.
    log: Vec<u8>,
    records: VecDeque<StoredRecord>,
    /// Number of bytes in `log` that belong to obsolete records.
    obsolete_bytes: usize,
    /// Number of durable entries at the front of `records`.
    durable_records: usize,
    snapshots: Vec<StoredSnapshot>,
    unsynced: VecDeque<UnsyncedWrite>,
    /// Numbers of the last write and of the last durable write.
    last_write: u64,
    last_durable_write: u64,
    pending: VecDeque<(u64, Pending)>,
}

/// The log and the snapshots of a node, for a workload that replaces them. The default is an empty disk.
#[derive(Debug, Default)]
pub struct Disk(pub(crate) SimDisk);

impl Disk {
    /// Appends a durable record.
    pub fn add_record<M: DurableMachine>(&mut self, record: &M::Record<'_>) {
        let disk = &mut self.0;
        let start = disk.log.len();
        M::encode_record(record, &mut disk.log).expect("a vector is never full");
        disk.records.push_back(StoredRecord::new(
            M::record_group(record),
            M::record_kind(record),
            start..disk.log.len(),
        ));
        disk.durable_records = disk.records.len();
    }

    /// A disk with the same contents.
    #[must_use]
    pub fn copy(&self) -> Self {
        self.0.copy()
    }
}

/// Covers the writes that are not durable, and the snapshots.
impl Hash for SimDisk {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.records().skip(self.durable_records).for_each(|record| record.hash(hasher));
        self.unsynced.hash(hasher);
        for StoredSnapshot { id, bytes, durable_bytes, first_write } in &self.snapshots {
            (id, bytes, durable_bytes, first_write.saturating_sub(self.last_durable_write)).hash(hasher);
        }
    }
}

impl SimDisk {
    pub(crate) const fn last_write(&self) -> u64 {
        self.last_write
    }

    /// Number of the oldest write that is not durable.
    pub(crate) const fn first_unsynced_write(&self) -> u64 {
        self.last_durable_write + 1
    }

    /// Writes the record of a machine.
    pub(crate) fn save<M: DurableMachine>(&mut self, write: Write<M::Record<'_>>) -> Check {
        let (record, pending) = write.split();
        let encode = |log: &mut Vec<u8>| M::encode_record(&record, log).expect("a vector is never full");
        let written = self.write(M::record_group(&record), M::record_kind(&record), pending, encode);
        written.map_err(|gap| BrokenInvariant::new("chunks of a snapshot are written in order", gap))
    }

    /// Writes a record or a snapshot chunk, according to `place`. `encode` appends the bytes of a record.
    ///
    /// # Errors
    /// The snapshot chunk leaves a gap after the chunks before it.
    fn write(
        &mut self,
        group: GroupId,
        place: RecordKind<'_>,
        pending: Pending,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), ChunkGap> {
        let unsynced = match place {
            RecordKind::Log | RecordKind::Entries { .. } => UnsyncedWrite::Record,
            RecordKind::PartialCheckpoint(retained) => UnsyncedWrite::PartialCheckpoint { group, retained },
            RecordKind::Checkpoint { snapshot } => UnsyncedWrite::Checkpoint { group, keep: snapshot },
            RecordKind::SnapshotChunk { snapshot: of, offset, bytes } => {
                self.write_snapshot_chunk(of, offset, bytes)?
            }
        };
        if !matches!(place, RecordKind::SnapshotChunk { .. }) {
            let start = self.log.len();
            encode(&mut self.log);
            self.records.push_back(StoredRecord::new(group, place, start..self.log.len()));
        }
        self.unsynced.push_back(unsynced);
        self.last_write += 1;
        self.pending.push_back((self.last_write, pending));
        Ok(())
    }

    fn write_snapshot_chunk(
        &mut self,
        of: SnapshotId,
        offset: u64,
        bytes: &[u8],
    ) -> Result<UnsyncedWrite, ChunkGap> {
        let at = match self.snapshots.iter().position(|snapshot| snapshot.id == of) {
            Some(at) => at,
            None => {
                self.snapshots.push(StoredSnapshot {
                    id: of,
                    bytes: Vec::new(),
                    durable_bytes: 0,
                    first_write: 0,
                });
                self.snapshots.len() - 1
            }
        };
        let offset = offset as usize;
        if offset == 0 {
            self.restart_snapshot(at);
        }
        let held = &mut self.snapshots[at].bytes;
        if offset > held.len() {
            return Err(ChunkGap { of, offset, present_bytes: held.len() });
        }
        let end = offset + bytes.len();
        held.resize(held.len().max(end), 0);
        held[offset..end].copy_from_slice(bytes);
        Ok(UnsyncedWrite::SnapshotChunk { of, end })
    }

    /// Handles the first chunk of a snapshot, which drops the bytes of an earlier attempt.
    fn restart_snapshot(&mut self, at: usize) {
        let snapshot = &mut self.snapshots[at];
        snapshot.first_write = self.last_write + 1;
        if snapshot.bytes.len() as u64 == snapshot.id.size_bytes {
            return;
        }
        (snapshot.bytes, snapshot.durable_bytes) = (Vec::new(), 0);
        for write in &mut self.unsynced {
            if let UnsyncedWrite::SnapshotChunk { of, end } = write
                && *of == snapshot.id
            {
                *end = 0;
            }
        }
    }

    /// The bytes of the last record in the log.
    pub(crate) fn last_record(&self) -> &[u8] {
        self.records.back().map_or(&[], |record| &self.log[record.range.clone()])
    }

    /// Makes all writes up to the given number durable. Returns how many were not durable before.
    pub(crate) fn sync(&mut self, last_covered_write: u64) -> usize {
        let count = last_covered_write.min(self.last_write).saturating_sub(self.last_durable_write) as usize;
        for _ in 0..count {
            if let Some(write) = self.unsynced.pop_front() {
                self.last_durable_write += 1;
                self.apply_durable(write);
            }
        }
        count
    }

    /// Applies the effect of a write that becomes durable. A checkpoint deletes the earlier records of its
    /// group.
    fn apply_durable(&mut self, write: UnsyncedWrite) {
        match write {
            UnsyncedWrite::Record => self.durable_records += 1,
            UnsyncedWrite::Checkpoint { group, keep } => {
                self.on_checkpoint(group, self.durable_records);
                let number = self.last_durable_write;
                self.snapshots.retain(|snapshot| {
                    snapshot.id.group != group || Some(snapshot.id) == keep || snapshot.first_write > number
                });
            }
            UnsyncedWrite::PartialCheckpoint { group, retained } => {
                self.on_checkpoint(group, self.position_of(group, retained.entries_from).unwrap_or(0));
                self.snapshots.retain(|StoredSnapshot { id, .. }| {
                    id.group != group || id.last_included.index >= retained.snapshots_from
                });
            }
            UnsyncedWrite::SnapshotChunk { of, end } => {
                if let Some(snapshot) = self.snapshots.iter_mut().find(|snapshot| snapshot.id == of) {
                    snapshot.durable_bytes = snapshot.durable_bytes.max(end);
                }
            }
        }
    }

    /// The next record becomes durable. It deletes those of its group before the one at `retained`.
    fn on_checkpoint(&mut self, group: GroupId, retained: usize) {
        let (mut at, checkpoint, before) = (0, self.durable_records, self.records.len());
        self.records.retain_mut(|record| {
            record.is_retained |= record.group == group && at < checkpoint;
            let is_obsolete = record.group == group && at < retained;
            self.obsolete_bytes += if is_obsolete { record.range.len() } else { 0 };
            at += 1;
            !is_obsolete
        });
        self.durable_records = checkpoint + 1 - (before - self.records.len());
        self.compact();
    }

    /// The durable record with an entry.
    fn position_of(&self, group: GroupId, index: Index) -> Option<usize> {
        let has_entry =
            |record: &StoredRecord| record.group == group && record.first.is_some_and(|first| first <= index);
        self.records.range(..self.durable_records).rposition(has_entry)
    }

    /// The record with an entry, with some before and after it. Their entries may have been replaced.
    pub(crate) fn read_entries(
        &self,
        group: GroupId,
        index: Index,
        around: usize,
    ) -> impl Iterator<Item = &[u8]> {
        let near = |at: usize| at.saturating_sub(around)..self.durable_records.min(at + 1 + around);
        let records = self.records.range(self.position_of(group, index).map_or(0..0, near));
        let records = records.filter(move |record| record.group == group && record.first.is_some());
        records.map(|record| &self.log[record.range.clone()])
    }

    /// Removes obsolete records from the buffer once they occupy more than half of it.
    fn compact(&mut self) {
        if self.obsolete_bytes * 2 <= self.log.len() {
            return;
        }
        let mut end = 0;
        for StoredRecord { range, .. } in &mut self.records {
            self.log.copy_within(range.clone(), end);
            *range = end..end + range.len();
            end = range.end;
        }
        self.log.truncate(end);
        self.obsolete_bytes = 0;
    }

    /// Takes the receipts for all writes up to the given number. Each incarnation gets one receipt, which
    /// covers its last write.
    pub(crate) fn receipts(&mut self, last_covered_write: u64) -> impl Iterator<Item = Receipt> + use<> {
        let count = self.pending.partition_point(|&(number, _)| number <= last_covered_write);
        let mut latest = Vec::<Pending>::new();
        for (_, pending) in self.pending.drain(..count) {
            let earlier = latest
                .iter()
                .position(|other| other.is_same_incarnation(&pending))
                .map(|at| latest.remove(at));
            latest.push(match earlier {
                Some(earlier) => earlier.merge(pending),
                None => pending,
            });
        }
        latest.into_iter().map(Pending::assert_durable)
    }

    /// Simulates a crash that keeps the first `kept` unsynced writes. Returns the number of lost writes.
    pub(crate) fn crash(&mut self, kept: usize) -> usize {
        self.sync(self.last_durable_write + kept as u64);
        let lost = self.unsynced.len();
        self.unsynced.clear();
        self.pending.clear();
        self.last_write = self.last_durable_write;
        self.records.truncate(self.durable_records);
        // The last durable record is never obsolete: a later checkpoint of its group would have to be
        // durable too.
        self.log.truncate(self.records.back().map_or(0, |record| record.range.end));
        self.obsolete_bytes =
            self.log.len() - self.records.iter().map(|record| record.range.len()).sum::<usize>();
        self.snapshots.iter_mut().for_each(|snapshot| snapshot.bytes.truncate(snapshot.durable_bytes));
        self.snapshots.retain(|snapshot| snapshot.durable_bytes > 0);
        lost
    }

    /// A copy of the durable part.
    pub(crate) fn copy(&self) -> Disk {
        let (log, records, snapshots) = (self.log.clone(), self.records.clone(), self.snapshots.clone());
        let mut copy =
            Self { log, records, snapshots, unsynced: VecDeque::new(), pending: VecDeque::new(), ..*self };
        copy.crash(0);
        Disk(copy)
    }

    /// Number of unsynced writes.
    pub(crate) fn unsynced(&self) -> usize {
        self.unsynced.len()
    }

    /// The records of the log, in order.
    fn records(&self) -> impl Iterator<Item = &[u8]> {
        self.records.iter().map(|record| &self.log[record.range.clone()])
    }

    /// What a crash leaves behind: the records in order, and the snapshots, each with the number of its
    /// bytes.
    pub(crate) fn durable(&self) -> (impl Iterator<Item = &[u8]>, Vec<(SnapshotId, u64)>) {
        let snapshots = self.snapshots.iter().filter(|snapshot| snapshot.durable_bytes > 0);
        let snapshots = snapshots.map(|snapshot| (snapshot.id, snapshot.durable_bytes as u64));
        let replayed = self.records.range(..self.durable_records).filter(|record| !record.is_retained);
        (replayed.map(|record| &self.log[record.range.clone()]), snapshots.collect())
    }

    /// The stored bytes of a snapshot.
    pub(crate) fn snapshot(&self, of: SnapshotId) -> Option<&[u8]> {
        self.snapshots.iter().find(|snapshot| snapshot.id == of).map(|snapshot| snapshot.bytes.as_slice())
    }

    /// Adds a complete, durable snapshot.
    pub(crate) fn add_snapshot(&mut self, group: GroupId, at: Position, bytes: Vec<u8>) -> SnapshotId {
        let id = SnapshotId::of(at, &bytes).in_group(group);
        self.snapshots.retain(|snapshot| snapshot.id != id);
        self.snapshots.push(StoredSnapshot {
            id,
            durable_bytes: bytes.len(),
            bytes,
            first_write: self.last_write + 1,
        });
        id
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::machine::durable::Ledger;

    const FIRST: GroupId = GroupId::new(0);

    fn write(store: &mut SimDisk, place: RecordKind<'_>, record: &[u8]) {
        write_in(store, FIRST, place, record);
    }

    fn write_in(store: &mut SimDisk, group: GroupId, place: RecordKind<'_>, record: &[u8]) {
        let pending = Ledger::new(group.get()).write((), true).split().1;
        store.write(group, place, pending, |log| log.extend_from_slice(record)).expect("no gap");
    }

    fn records(store: &SimDisk) -> Vec<&[u8]> {
        store.records().collect()
    }

    #[test]
    fn crash_keeps_synced_records_and_a_prefix_of_the_rest() {
        let mut store = SimDisk::default();
        for record in [b"a", b"b", b"c", b"d"] {
            write(&mut store, RecordKind::Log, record);
        }
        store.sync(2);
        assert_eq!(store.crash(1), 1);
        assert_eq!(records(&store), [b"a", b"b", b"c"]);
    }

    #[test]
    fn only_a_durable_checkpoint_drops_earlier_records() {
        let mut store = SimDisk::default();
        write(&mut store, RecordKind::Log, b"a");
        write(&mut store, RecordKind::Checkpoint { snapshot: None }, b"checkpoint");
        write(&mut store, RecordKind::Log, b"b");
        store.sync(1);
        assert_eq!(records(&store), [&b"a"[..], b"checkpoint", b"b"]);
        store.sync(3);
        assert_eq!(records(&store), [&b"checkpoint"[..], b"b"]);
        write(&mut store, RecordKind::Log, b"c");
        assert_eq!(store.last_record(), b"c");
        store.crash(0);
        assert_eq!(records(&store), [&b"checkpoint"[..], b"b"]);
    }

    #[test]
    fn checkpoint_drops_only_its_own_group() {
        let (mut store, other) = (SimDisk::default(), GroupId::new(7));
        let of = SnapshotId::of(Position::ORIGIN, &[0]);
        for group in [FIRST, other] {
            store.add_snapshot(group, of.last_included, vec![0]);
            write_in(&mut store, group, RecordKind::Log, b"first");
        }
        write_in(&mut store, other, RecordKind::Checkpoint { snapshot: None }, b"checkpoint");
        write_in(&mut store, FIRST, RecordKind::Log, b"last");
        store.sync(3);
        assert_eq!(records(&store), [&b"first"[..], b"checkpoint", b"last"]);
        assert_eq!(store.durable().1, [(of, 1)]);
        store.crash(0);
        assert_eq!(records(&store), [&b"first"[..], b"checkpoint"]);
        write_in(&mut store, FIRST, RecordKind::Checkpoint { snapshot: None }, b"second");
        store.sync(4);
        assert_eq!(records(&store), [&b"checkpoint"[..], b"second"]);
        assert_eq!(store.durable().1, []);
    }

    #[test]
    fn each_group_gets_its_own_receipt() {
        let (mut store, other) = (SimDisk::default(), GroupId::new(7));
        for group in [FIRST, other, FIRST] {
            write_in(&mut store, group, RecordKind::Log, b"a");
        }
        store.sync(2);
        assert_eq!(store.receipts(2).count(), 2);
        store.sync(3);
        assert_eq!(store.receipts(3).count(), 1);
        assert_eq!(store.receipts(3).count(), 0);
    }

    #[test]
    fn synced_snapshot_chunks_survive_a_crash() {
        let snapshot = SnapshotId::new(Position::ORIGIN, 6);
        let mut store = SimDisk::default();
        write(&mut store, RecordKind::SnapshotChunk { snapshot, offset: 0, bytes: b"abc" }, b"");
        store.sync(1);
        write(&mut store, RecordKind::SnapshotChunk { snapshot, offset: 3, bytes: b"def" }, b"");
        assert_eq!(store.durable().1, [(snapshot, 3)]);
        store.crash(0);
        assert_eq!(store.snapshot(snapshot), Some(&b"abc"[..]));
    }
}
