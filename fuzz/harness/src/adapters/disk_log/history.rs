//! Records the operations on a log, and which of them are durable.

use quorate_disk::{RecordLog, SnapshotId};
use std::collections::{BTreeMap, BTreeSet};

/// A record, with its group.
pub type Record = (u64, Vec<u8>);

/// The content of a snapshot. It is unique for each ID.
pub fn snapshot_bytes(of: SnapshotId) -> Vec<u8> {
    (0..of.size).map(|at| (at * 31 + of.index * 7 + of.group * 13) as u8).collect()
}

#[derive(Clone, Debug)]
struct AppendedRecord {
    record: Record,
    is_checkpoint: bool,
    snapshot: Option<SnapshotId>,
}

/// A snapshot that is being received.
#[derive(Clone, Copy, Debug)]
struct IncomingSnapshot {
    id: SnapshotId,
    written: u64,
    durable: u64,
}

#[derive(Default)]
pub struct History {
    appended: Vec<AppendedRecord>,
    durable: usize,
    /// All records that were ever appended, including obsolete ones.
    ever_appended: BTreeSet<Record>,
    last_number: u64,
    complete: Vec<SnapshotId>,
    incoming: BTreeMap<u64, IncomingSnapshot>,
    /// Snapshots that the next sync deletes.
    obsolete: BTreeSet<SnapshotId>,
    /// A sync has failed since the log was opened. Its writes may or may not be on disk.
    sync_failed: bool,
}

impl History {
    /// Creates a unique record.
    pub fn record(&mut self, length: usize) -> Vec<u8> {
        self.last_number += 1;
        let mut record = self.last_number.to_le_bytes().to_vec();
        record.extend((0..length).map(|at| (at as u64 * 31 + self.last_number * 7) as u8));
        record
    }

    pub fn appended(&mut self, record: Record) {
        self.ever_appended.insert(record.clone());
        self.appended.push(AppendedRecord { record, is_checkpoint: false, snapshot: None });
    }

    /// Adds a checkpoint. The next sync makes earlier records of its group obsolete.
    pub fn checkpointed(&mut self, record: Record, snapshot: Option<SnapshotId>) {
        self.ever_appended.insert(record.clone());
        let partials = self.incoming.values().map(|partial| partial.id);
        self.obsolete.extend(self.complete.iter().copied().chain(partials).filter(|of| of.group == record.0));
        if let Some(of) = snapshot {
            self.obsolete.remove(&of);
        }
        self.appended.push(AppendedRecord { record, is_checkpoint: true, snapshot });
    }

    pub fn synced(&mut self, done: bool) {
        self.sync_failed |= !done;
        if self.sync_failed {
            return;
        }
        for partial in self.incoming.values_mut() {
            partial.durable = partial.written;
            if partial.durable == partial.id.size {
                self.complete.push(partial.id);
            }
        }
        self.incoming.retain(|_, partial| partial.durable < partial.id.size);
        let obsolete = std::mem::take(&mut self.obsolete);
        self.complete.retain(|of| !obsolete.contains(of));
        self.incoming.retain(|_, partial| !obsolete.contains(&partial.id));
        self.durable = self.appended.len();
    }

    /// The ID of a complete snapshot, if there is one.
    pub fn complete(&self, which: u8) -> Option<SnapshotId> {
        self.complete.get(usize::from(which) % 4).copied()
    }

    pub fn snapshot_written(&mut self, of: SnapshotId) {
        if !self.complete.contains(&of) {
            self.complete.push(of);
        }
    }

    /// Offset of the next chunk of a snapshot.
    pub fn next_chunk_offset(&self, of: SnapshotId) -> u64 {
        self.incoming_snapshot(of).map_or(0, |partial| partial.written)
    }

    pub fn chunk_written(&mut self, id: SnapshotId, offset: u64, bytes: u64) {
        if self.complete.contains(&id) {
            return;
        }
        let mut partial =
            self.incoming_snapshot(id).unwrap_or(IncomingSnapshot { id, written: 0, durable: 0 });
        partial.written = partial.written.max(offset + bytes);
        self.incoming.insert(id.group, partial);
    }

    fn incoming_snapshot(&self, of: SnapshotId) -> Option<IncomingSnapshot> {
        self.incoming.get(&of.group).copied().filter(|partial| partial.id == of)
    }

    /// A failed first chunk still replaces an incomplete snapshot.
    pub fn chunk_failed(&mut self, of: SnapshotId) {
        if self.incoming_snapshot(of).is_none() {
            self.incoming.remove(&of.group);
        }
    }

    /// A power failure may garble the last physical sector of an incomplete snapshot. Each has eight sectors
    /// of the file, which hold 504 bytes or the header.
    pub fn power_failed(&mut self) {
        for partial in self.incoming.values_mut() {
            let safe_sectors = (1 + partial.durable / 504) / 8 * 8;
            partial.durable = safe_sectors.saturating_sub(1) * 504;
        }
    }

    /// The records that a log with `end` records returns.
    fn visible(&self, end: usize) -> impl Iterator<Item = &Record> {
        let appended = self.appended[..end].iter().enumerate();
        let mut from = BTreeMap::<u64, usize>::new();
        from.extend(appended.clone().filter(|(_, of)| of.is_checkpoint).map(|(at, of)| (of.record.0, at)));
        let is_needed = move |at: usize, group: u64| from.get(&group).is_none_or(|from| *from <= at);
        appended.filter(move |(at, of)| is_needed(*at, of.record.0)).map(|(_, of)| &of.record)
    }

    /// The greatest length, at least `least`, for which the log returns these records.
    fn matching_end(&self, found: &[Record], least: usize) -> Option<usize> {
        (least..=self.appended.len()).rfind(|end| self.visible(*end).eq(found))
    }

    /// Checks that a log contains all durable records, and only appended ones. All of them are durable from
    /// now on.
    pub fn recover(&mut self, found: &[Record]) {
        let end = self.matching_end(found, self.durable);
        let end = end.unwrap_or_else(|| {
            panic!("{} records of {}, {} of them synced", found.len(), self.appended.len(), self.durable)
        });
        self.appended.truncate(end);
        self.durable = end;
    }

    /// Checks that durable snapshots exist and have the correct content.
    pub fn recover_snapshots(&mut self, log: &RecordLog, found: &[(SnapshotId, u64)]) {
        for (of, bytes) in found {
            let read = log.read_snapshot(*of, 0, of.size as usize).unwrap_or_else(|error| panic!("{error}"));
            assert_eq!(read.len() as u64, *bytes);
            assert!(snapshot_bytes(*of).starts_with(&read), "a snapshot has the written content");
        }
        let durable =
            |of: SnapshotId| found.iter().find(|(other, _)| *other == of).map_or(0, |(_, bytes)| *bytes);
        let mut kept = BTreeMap::new();
        kept.extend(self.appended.iter().filter(|of| of.is_checkpoint).map(|of| (of.record.0, of.snapshot)));
        for of in kept.into_values().flatten() {
            assert_eq!(durable(of), of.size, "the snapshot at the start of the log is stored");
        }
        if !self.sync_failed {
            for of in &self.complete {
                assert_eq!(durable(*of), of.size, "a complete snapshot is stored");
            }
            for partial in self.incoming.values() {
                assert!(durable(partial.id) >= partial.durable, "a snapshot contains all synced chunks");
            }
        }
        self.sync_failed = false;
        self.complete = found.iter().filter(|(of, bytes)| of.size == *bytes).map(|(of, _)| *of).collect();
        self.obsolete.clear();
        let partials = found.iter().filter(|(of, bytes)| bytes < &of.size);
        let partial =
            |&(id, bytes): &(SnapshotId, u64)| IncomingSnapshot { id, written: bytes, durable: bytes };
        self.incoming = partials.map(|found| (found.0.group, partial(found))).collect();
    }

    /// Checks the records after an orderly shutdown: they are those that were synced, unless a sync failed.
    pub fn assert_synced(&self, found: &[Record]) {
        let least = if self.sync_failed { 0 } else { self.durable };
        assert!(self.matching_end(found, least).is_some(), "synced records are read back");
    }

    /// Checks the records after damage: all durable ones are there, and no others.
    pub fn assert_contains_durable(&self, found: &[Record]) {
        assert!(
            self.matching_end(found, self.durable).is_some(),
            "cut by damage: {} of {} are left",
            found.len(),
            self.durable
        );
    }

    /// Checks the records after damage: they are a prefix of the log since some checkpoint.
    pub fn assert_is_prefix(&self, found: &[Record]) {
        assert!(self.matching_end(found, 0).is_some(), "the records were not appended in this order");
    }

    /// Checks that each record was appended at some time.
    pub fn assert_ever_appended(&self, found: &[Record]) {
        assert!(
            found.iter().all(|record| self.ever_appended.contains(record)),
            "a record that was not appended"
        );
    }
}
