//! Records that become durable together.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::Duration;

use quorate::codec::BufferFull;
use quorate::{DurableMachine, GroupId, Index, Pending, Receipt, RecordKind, Retained, SnapshotId, Write};

use crate::monitoring::Metrics;
use crate::problem::{Kind, incident};
use crate::storage::{Storage, StorageError};

/// A sync that takes this long is logged as a warning.
const SLOW_SYNC: Duration = Duration::from_secs(1);
/// Capacity that an emptied buffer keeps.
const MAX_RETAINED_BYTES: usize = 4 << 20;

/// Records that become durable together.
///
/// The batch also holds the [`Pending`] receipts of its records. Only [`commit`](Self::commit) turns them
/// into receipts, so a node cannot acknowledge a record that was not written and synced.
#[derive(Debug, Default)]
#[must_use = "messages that depend on these records are sent only after `commit`"]
pub(crate) struct WriteBatch {
    bytes: Vec<u8>,
    records: Vec<BufferedRecord>,
    /// The pending receipt of each group.
    pending: BTreeMap<GroupId, Pending>,
    /// The storage was full at the last attempt to write this batch.
    lacks_space: bool,
    /// Records were added since the last attempt.
    has_new_records: bool,
}

/// A record in the buffer. Its bytes start where the previous record ends, and reach up to `end`.
#[derive(Clone, Copy, Debug)]
struct BufferedRecord {
    group: GroupId,
    target: RecordTarget,
    end: usize,
}

#[derive(Clone, Copy, Debug)]
enum RecordTarget {
    Log,
    Entries { first: Index },
    Checkpoint { keep: Option<SnapshotId> },
    PartialCheckpoint(Retained),
    SnapshotChunk { snapshot: SnapshotId, offset: u64 },
}

impl WriteBatch {
    /// Encodes the record of a write into the batch.
    ///
    /// # Errors
    /// The record cannot be encoded.
    pub(crate) fn add<M: DurableMachine>(&mut self, write: Write<M::Record<'_>>) -> Result<(), BufferFull> {
        let (record, pending) = write.split();
        let group = M::record_group(&record);
        let target = match M::record_kind(&record) {
            RecordKind::Log => RecordTarget::Log,
            RecordKind::Entries { first } => RecordTarget::Entries { first },
            RecordKind::Checkpoint { snapshot } => RecordTarget::Checkpoint { keep: snapshot },
            RecordKind::PartialCheckpoint(retained) => RecordTarget::PartialCheckpoint(retained),
            RecordKind::SnapshotChunk { snapshot, offset, bytes } => {
                self.bytes.extend_from_slice(bytes);
                RecordTarget::SnapshotChunk { snapshot, offset }
            }
        };
        // A snapshot chunk is stored as raw bytes, which were appended above.
        if !matches!(target, RecordTarget::SnapshotChunk { .. }) {
            M::encode_record(&record, &mut self.bytes)?;
        }

        self.records.push(BufferedRecord { group, target, end: self.bytes.len() });
        self.add_pending(group, pending);
        self.has_new_records = true;
        Ok(())
    }

    /// Writes all records and syncs once. Returns a receipt for each group, which covers all its records.
    ///
    /// If a record does not fit on the disk, it stays in the batch, together with all later records of its
    /// group. That group receives no receipt, and the caller has to call `commit` again later. After an
    /// error, the records are never acknowledged.
    ///
    /// # Errors
    /// Storage failed.
    pub(crate) fn commit(
        &mut self,
        storage: &mut dyn Storage,
        metrics: &Metrics,
    ) -> Result<Vec<Receipt>, StorageError> {
        let mut pending = mem::take(&mut self.pending);
        if pending.is_empty() {
            return Ok(Vec::new());
        }

        self.has_new_records = false;
        if self.lacks_space {
            self.lacks_space = false;
            self.drop_replaced_records();
        }

        // `write_records` removes the written records from the batch, so the differences in size are what it
        // has written.
        let records_before = self.records.len();
        let bytes_before = self.bytes.len();
        let waiting_groups = self.write_records(storage)?;
        let written_records = records_before - self.records.len();

        if written_records > 0 {
            // Rule storage.sync: Writes are reported as durable only after a successful sync.
            let (synced, duration) = metrics.sync_timer.time(|| storage.sync());
            synced?;
            if duration >= SLOW_SYNC {
                incident!(
                    metrics.problems,
                    Kind::SlowDisk,
                    ?duration,
                    "the disk is slow: writes waited for it"
                );
            }
            metrics.syncs.add(1);
            metrics.records.add(written_records);
            metrics.record_bytes.add(bytes_before - self.bytes.len());
        }
        if self.lacks_space {
            metrics.storage_full.add(waiting_groups.len());
        }

        // A receipt covers all records of its group. If a group with unwritten records received a receipt,
        // the group would acknowledge a vote or an entry that a crash can still lose.
        // Rule storage.full.receipt: A group gets no receipt while one of its records waits for space.
        for group in waiting_groups {
            if let Some(waiting) = pending.remove(&group) {
                self.pending.insert(group, waiting);
            }
        }
        Ok(pending.into_values().map(Pending::assert_durable).collect())
    }

    /// Passes the records to the storage without a sync, and removes the written records from the batch.
    /// Returns the groups whose records have to be retried.
    fn write_records(&mut self, storage: &mut dyn Storage) -> Result<BTreeSet<GroupId>, StorageError> {
        let mut waiting_groups = BTreeSet::new();
        let mut unwritten = Vec::new();
        let mut start = 0;
        for (position, record) in self.records.iter().enumerate() {
            let bytes = &self.bytes[start..record.end];
            start = record.end;

            // A later record may be small enough to fit, but would leave a gap in the log of the group.
            // Rule storage.full.order: After a record that does not fit, its group writes no later one.
            if !waiting_groups.contains(&record.group) {
                match record.write(storage, bytes) {
                    Ok(()) => continue,
                    Err(error) if error.is_full() || error.is_transient() => {
                        waiting_groups.insert(record.group);
                        self.lacks_space |= error.is_full();
                    }
                    Err(error) => return Err(error),
                }
            }
            unwritten.push(position);
        }

        self.retain(&unwritten);
        Ok(waiting_groups)
    }

    /// Drops the records that a later checkpoint of their group replaces. On a full disk, the checkpoint may
    /// fit although the replaced records do not, and writing the checkpoint frees space. Dropping is also
    /// safe before a partial checkpoint, because the entries that such a checkpoint retains are durable
    /// already.
    fn drop_replaced_records(&mut self) {
        let mut last_checkpoints = BTreeMap::new();
        for (position, record) in self.records.iter().enumerate() {
            if let RecordTarget::Checkpoint { .. } | RecordTarget::PartialCheckpoint(_) = record.target {
                last_checkpoints.insert(record.group, (position, record.target));
            }
        }

        let mut needed = Vec::new();
        for (position, record) in self.records.iter().enumerate() {
            let is_needed = match last_checkpoints.get(&record.group) {
                Some(&(checkpoint_position, checkpoint)) => {
                    position >= checkpoint_position || record.is_kept_by(checkpoint)
                }
                None => true,
            };
            if is_needed {
                needed.push(position);
            }
        }
        self.retain(&needed);
    }

    /// Keeps only the records at `positions`, which are in ascending order, and moves their bytes to the
    /// front of the buffer.
    fn retain(&mut self, positions: &[usize]) {
        let mut records = Vec::with_capacity(positions.len());
        let mut new_end = 0;
        for &position in positions {
            // A record starts where the previous record ends.
            let start = position.checked_sub(1).map_or(0, |previous| self.records[previous].end);
            let record = self.records[position];
            self.bytes.copy_within(start..record.end, new_end);
            new_end += record.end - start;
            records.push(BufferedRecord { end: new_end, ..record });
        }

        self.bytes.truncate(new_end);
        self.bytes.shrink_to(MAX_RETAINED_BYTES);
        if records.is_empty() {
            // The next batch reuses the allocation.
            self.records.clear();
        } else {
            self.records = records;
        }
    }

    /// Appends the records of `later`, which is empty afterwards.
    pub(crate) fn extend_from(&mut self, later: &mut Self) {
        if self.is_empty() {
            mem::swap(self, later);
            return;
        }

        let offset = self.bytes.len();
        self.bytes.append(&mut later.bytes);
        let moved =
            later.records.drain(..).map(|record| BufferedRecord { end: record.end + offset, ..record });
        self.records.extend(moved);

        self.has_new_records |= later.has_new_records;
        later.has_new_records = false;
        for (group, pending) in mem::take(&mut later.pending) {
            self.add_pending(group, pending);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Returns false if the write may also create or delete files: for a snapshot, after a checkpoint, or to
    /// find space on a full disk. The rare append that fills a segment may also wait for the next one.
    pub(crate) fn only_appends(&self) -> bool {
        let appends = |record: &BufferedRecord| {
            matches!(record.target, RecordTarget::Log | RecordTarget::Entries { .. })
        };
        !self.lacks_space && self.records.iter().all(appends)
    }

    pub(crate) const fn lacks_space(&self) -> bool {
        self.lacks_space
    }

    pub(crate) const fn has_new_records(&self) -> bool {
        self.has_new_records
    }

    pub(crate) fn size_bytes(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn assert_invariants(&self) {
        assert!(
            self.records.is_empty() == self.pending.is_empty(),
            "records and their receipts wait together"
        );
        let end = self.records.last().map_or(0, |record| record.end);
        assert!(end == self.bytes.len(), "each byte belongs to a record");
    }

    /// Adds the pending receipt of a record. Each group has only one pending receipt, so an earlier receipt
    /// is merged with the new one.
    fn add_pending(&mut self, group: GroupId, pending: Pending) {
        let pending = match self.pending.remove(&group) {
            Some(earlier) => earlier.merge(pending),
            None => pending,
        };
        self.pending.insert(group, pending);
    }
}

impl BufferedRecord {
    /// Returns true if this record is a chunk of a snapshot that the checkpoint keeps.
    fn is_kept_by(&self, checkpoint: RecordTarget) -> bool {
        let RecordTarget::SnapshotChunk { snapshot, .. } = self.target else { return false };
        match checkpoint {
            RecordTarget::Checkpoint { keep } => keep == Some(snapshot),
            RecordTarget::PartialCheckpoint(retained) => {
                snapshot.last_included.index >= retained.snapshots_from
            }
            RecordTarget::Log | RecordTarget::Entries { .. } | RecordTarget::SnapshotChunk { .. } => false,
        }
    }

    fn write(&self, storage: &mut dyn Storage, bytes: &[u8]) -> Result<(), StorageError> {
        match self.target {
            RecordTarget::Log => storage.append(self.group, bytes),
            RecordTarget::Entries { first } => storage.append_entries(self.group, first, bytes),
            RecordTarget::PartialCheckpoint(retained) => {
                storage.partial_checkpoint(self.group, bytes, retained)
            }
            RecordTarget::Checkpoint { keep } => storage.checkpoint(self.group, bytes, keep),
            RecordTarget::SnapshotChunk { snapshot, offset } => {
                storage.write_snapshot_chunk(snapshot, offset, bytes)
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::storage::MemoryDisk;
    use quorate::codec::{Malformed, Sink};
    use quorate::machine::durable::Ledger;
    use quorate::{Input, Instant, Machine, NodeId, Output, Records, RestoreError, StoredState};

    /// A machine without outputs. The first byte of a record is its group, and a checkpoint ends with `!`.
    #[derive(Debug)]
    struct SilentMachine;

    impl Machine for SilentMachine {
        type Request = ();
        type Ticket = ();
        type Refusal = ();
        type Message<'a> = ();
        type Record<'a> = &'a [u8];
        type Event<'a> = ();

        fn request(&mut self, _: Instant, (): ()) -> Result<(), ()> {
            Err(())
        }
        fn handle(&mut self, _: Instant, _: Input<()>) {}
        fn poll(&mut self) -> Option<Output<(), &[u8], ()>> {
            None
        }
        fn deadline(&self) -> Option<Instant> {
            None
        }
    }

    impl DurableMachine for SilentMachine {
        type Settings = NodeId;

        fn unrestored(_: &NodeId, _: Instant) -> Self {
            Self
        }

        fn restore_in_place(&mut self, _: u64, _: StoredState<'_, impl Records>) -> Result<(), RestoreError> {
            Ok(())
        }

        fn encode_message((): &(), _: &mut impl Sink) -> Result<(), BufferFull> {
            Ok(())
        }

        fn decode_message(_: &[u8]) -> Result<(), Malformed> {
            Ok(())
        }

        fn encode_record(record: &&[u8], sink: &mut impl Sink) -> Result<(), BufferFull> {
            sink.put(record)
        }

        fn record_kind<'r>(record: &'r &[u8]) -> RecordKind<'r> {
            if record.ends_with(b"!") { RecordKind::Checkpoint { snapshot: None } } else { RecordKind::Log }
        }

        fn record_group(record: &&[u8]) -> GroupId {
            GroupId::new(record[0].into())
        }
    }

    pub(crate) fn add(writes: &mut WriteBatch, ledger: &mut Ledger, record: &'static [u8]) {
        ledger.stage();
        writes.add::<SilentMachine>(ledger.write(record, true)).expect("the record can be encoded");
    }

    #[test]
    fn groups_share_a_sync_and_get_their_own_receipts() {
        let mut left = Ledger::new(1);
        let mut right = Ledger::new(2);
        let mut writes = WriteBatch::default();
        let mut later = WriteBatch::default();
        add(&mut writes, &mut left, b"l1");
        add(&mut writes, &mut right, b"r1");
        add(&mut later, &mut right, b"r2");
        add(&mut later, &mut left, b"l!");
        writes.extend_from(&mut later);
        assert!(later.is_empty() && later.pending.is_empty());

        let disk = MemoryDisk::default();
        let metrics = Metrics::default();
        let receipts = writes.commit(&mut disk.open(), &metrics).expect("the disk works");
        assert_eq!((receipts.len(), metrics.read().syncs), (2, 1));
        for (ledger, receipt) in [&mut left, &mut right].into_iter().zip(receipts) {
            assert!(ledger.accept(receipt), "receipts are in the order of the groups");
            assert!(ledger.is_durable(ledger.epoch()), "the receipt covers all records of the group");
        }
        assert_eq!(
            disk.contents().records,
            [&b"r1"[..], b"r2", b"l!"],
            "a checkpoint replaces records of its own group only"
        );
        assert!(writes.commit(&mut disk.open(), &metrics).expect("the disk works").is_empty());
    }

    #[test]
    fn records_that_do_not_fit_wait_in_order_while_other_groups_continue() {
        let disk = MemoryDisk::default();
        let metrics = Metrics::default();
        let mut storage = disk.open();
        disk.set_full(true);
        let mut writes = WriteBatch::default();
        let mut groups = [Ledger::new(1), Ledger::new(2)];
        for (group, record) in [(0, &b"a1"[..]), (1, b"b!"), (0, b"a!"), (0, b"a2")] {
            add(&mut writes, &mut groups[group], record);
        }

        let receipts = writes.commit(&mut storage, &metrics).expect("a full disk is no failure");
        assert_eq!(receipts.len(), 1, "the first group waits");
        let [a, b] = &mut groups;
        assert!(receipts.into_iter().all(|receipt| b.accept(receipt)) && b.is_durable(b.epoch()));
        assert_eq!((disk.contents().records, writes.size_bytes()), (vec![b"b!".to_vec()], 6));

        // The checkpoint replaces the record that did not fit, and fits even on the full disk.
        assert!(writes.commit(&mut storage, &metrics).expect("still full").is_empty());
        assert_eq!((disk.contents().records, writes.size_bytes()), (vec![b"b!".to_vec(), b"a!".to_vec()], 2));

        disk.set_full(false);
        let receipts = writes.commit(&mut storage, &metrics).expect("the disk works");
        assert!(receipts.into_iter().all(|receipt| a.accept(receipt)) && a.is_durable(a.epoch()));
        assert_eq!(disk.contents().records, [&b"b!"[..], b"a!", b"a2"]);
        assert_eq!((writes.size_bytes(), metrics.read().storage_full), (0, 2));
    }
}
