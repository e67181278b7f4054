//! Appends records and snapshot chunks, and makes them durable in batches.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::{Batch, BatchFrame, FrameTarget};
use crate::error::Error;
use crate::files::{Directory, RealDirectory};
use crate::format::{RecordHeader, SEGMENT_HEADER_BYTES, SegmentHeader};
use crate::high_water_mark::HighWaterMark;
use crate::incoming::IncomingSnapshots;
use crate::names;
use crate::options::{Identity, Options, Retained, SnapshotId};
use crate::preallocation::{PreallocatedSegment, Preallocation, Purpose};
use crate::records::{Records, StoredRecords};
use crate::recovery::{self, Recovered};
use crate::retention::Retention;
use crate::runs::Location;
use crate::segment::{Segment, create_segment};
use crate::snapshot::{SnapshotReader, SnapshotWriter};
use crate::snapshot_index::SnapshotIndex;

/// A write checks the location of the log unless a check has succeeded within this time.
const LOCATION_INTERVAL: Duration = Duration::from_millis(10);

/// A crash-safe log for the records of many groups, with their snapshots, in one directory.
///
/// Records are buffered, and a sync makes them durable with one write. A checkpoint replaces all earlier
/// records of its group. A segment file is deleted when no group needs its records. A log with one group uses
/// group 0.
///
/// A failed write or sync poisons the log: it rejects all further writes, because the content of the disk is
/// unknown until the log is opened again. Records that were synced before can still be read.
///
/// ```
/// use quorate_disk::{Identity, RecordLog, Options};
///
/// # let directory = tempfile::tempdir()?;
/// # let mut options = Options::default();
/// # options.segment_bytes = 1 << 16;
/// # options.max_record_bytes = 1 << 10;
/// # options.reserve_bytes = 0;
/// let identity = Identity { cluster: 1, node: 1 };
/// let (mut log, recovered) = RecordLog::open(directory.path(), identity, options)?;
/// assert_eq!(recovered.records, 0);
/// log.append(0, b"record")?;
/// log.append(7, b"record of group 7")?;
/// log.checkpoint(0, b"checkpoint", None)?;
/// log.sync()?;
/// drop(log);
///
/// let (log, recovered) = RecordLog::open(directory.path(), identity, options)?;
/// assert_eq!(recovered.records, 2);
/// let records = log.records().collect::<Result<Vec<_>, _>>()?;
/// assert_eq!(records, [(7, b"record of group 7".to_vec()), (0, b"checkpoint".to_vec())]);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct RecordLog {
    pub(crate) identity: Identity,
    pub(crate) options: Options,
    pub(crate) directory: Arc<dyn Directory>,
    pub(crate) preallocated: Arc<Preallocation>,
    pub(crate) high_water_mark: HighWaterMark,
    /// Number of the oldest segment file.
    pub(crate) base: u64,
    pub(crate) retention: Retention,
    pub(crate) snapshots: Arc<SnapshotIndex>,
    /// The newest segment, which batches are written to.
    pub(crate) tail: Segment,
    /// Offset of the next batch in the tail.
    pub(crate) tail_end: u64,
    pub(crate) next_batch: u64,
    pub(crate) batch: Batch,
    pub(crate) incoming: IncomingSnapshots,
    /// Snapshots to delete after the next sync, because a checkpoint replaces them.
    pub(crate) obsolete_snapshots: BTreeSet<SnapshotId>,
    /// True if the next sync writes a checkpoint that frees space.
    pub(crate) frees_space: bool,
    pub(crate) poisoned: bool,
    /// The time of the last check of the location, if that has succeeded.
    pub(crate) located_at: Option<Duration>,
}

impl RecordLog {
    /// Opens the log in `directory`. Creates the directory and the log if they do not exist.
    ///
    /// The directory stays locked until the log and its snapshot writers are dropped. Fails with
    /// [`Error::Locked`] if it is already open, with [`Error::IdentityMismatch`] if it belongs to another
    /// node, with [`Error::ForeignFile`] if it would overwrite a file of another program, and with
    /// [`Error::Corrupt`] if durable data is damaged.
    pub fn open(directory: &Path, identity: Identity, options: Options) -> Result<(Self, Recovered), Error> {
        options.validate()?;
        recovery::open(Arc::new(RealDirectory::open(directory, options.max_bytes)?), identity, options)
    }

    /// Appends a record of a group. It becomes durable with the next [`sync`](Self::sync).
    ///
    /// Fails with [`Error::DiskFull`] if the record does not fit on the disk. Earlier records can still be
    /// synced.
    pub fn append(&mut self, group: u64, record: &[u8]) -> Result<(), Error> {
        self.append_with(group, |buffer| buffer.extend_from_slice(record))
    }

    /// Like [`append`](Self::append). `encode` writes the record to the end of a buffer.
    ///
    /// # Panics
    ///
    /// `encode` truncates the buffer.
    pub(crate) fn append_with(&mut self, group: u64, encode: impl FnOnce(&mut Vec<u8>)) -> Result<(), Error> {
        self.check_writable()?;
        self.append_record(RecordHeader { group, first: 0, retained: None }, Purpose::Append, encode)
    }

    /// Like [`append`](Self::append), for a record that replaces the entries of its group from the index
    /// `first` on. Indexes begin with 1.
    pub fn append_entries(&mut self, group: u64, first: u64, record: &[u8]) -> Result<(), Error> {
        self.check_writable()?;
        self.append_record(RecordHeader { group, first, retained: None }, Purpose::Append, |buffer| {
            buffer.extend(record)
        })
    }

    /// Appends a checkpoint, which replaces all earlier records of its group, and all its snapshots except
    /// `keep`. Any Raft entries in the checkpoint begin directly after the index of `keep`.
    ///
    /// The next [`sync`](Self::sync) makes the checkpoint durable. The sync then deletes the replaced
    /// snapshots, and the segments that no group needs. After a crash at any point, the group has either its
    /// old records or the checkpoint. The log keeps one preallocated segment for checkpoints, so that a
    /// checkpoint succeeds even on a full disk.
    pub fn checkpoint(&mut self, group: u64, record: &[u8], keep: Option<SnapshotId>) -> Result<(), Error> {
        self.check_not_poisoned()?;
        if let Some(id) = keep
            && (id.group != group || !self.incoming.exists(id))
        {
            return Err(Error::SnapshotNotFound(id));
        }

        let first_index = keep.map_or(0, |id| id.index).saturating_add(1);
        self.partial_checkpoint(
            group,
            record,
            Retained { entries: first_index..first_index, snapshots_from: 0 },
        )?;

        let snapshots = self.snapshots.in_group(group).into_iter().chain(self.incoming.in_group(group));
        self.obsolete_snapshots.extend(snapshots);
        if let Some(id) = keep {
            self.obsolete_snapshots.remove(&id);
        }
        Ok(())
    }

    /// Like [`checkpoint`](Self::checkpoint), but retains some entries and snapshots.
    /// [`records`](Self::records) begins with the checkpoint, so only [`read_entries`](Self::read_entries)
    /// returns the retained entries.
    ///
    /// On a full disk this call fails like [`append`](Self::append), unless it frees a segment or a snapshot
    /// of its group.
    pub fn partial_checkpoint(&mut self, group: u64, record: &[u8], retained: Retained) -> Result<(), Error> {
        self.check_writable()?;

        let header =
            RecordHeader { group, first: retained.entries.end, retained: Some(retained.entries.start) };
        let snapshots = self.snapshots.in_group(group).into_iter().chain(self.incoming.in_group(group));
        let obsolete: Vec<_> = snapshots.filter(|id| id.index < retained.snapshots_from).collect();
        let frees_space = retained.entries.is_empty()
            || !obsolete.is_empty()
            || self.retention.leaves_segment(group, retained.entries.start);

        // A checkpoint that frees nothing could use up the reserve, and leave no way to free space on a full
        // disk.
        // Rule disk.reserve.frees: Only a checkpoint that frees space gets the reserved space.
        let purpose = if frees_space { Purpose::Checkpoint } else { Purpose::Append };
        self.append_record(header, purpose, |buffer| buffer.extend(record))?;

        self.obsolete_snapshots.extend(obsolete);
        if frees_space {
            self.frees_space = true;
        }
        Ok(())
    }

    /// Returns groups whose checkpoint would free the oldest segment.
    ///
    /// Groups with very few records are returned early, because their checkpoints are cheap. Other groups are
    /// returned once the log is longer than four segments, plus twice the size of all checkpoints and needed
    /// entries, plus the largest snapshot.
    ///
    /// Returns up to 64 groups at a time. Further groups are returned only after the previous ones have
    /// written a checkpoint, or after the log has grown by a segment.
    pub fn checkpoint_candidates(&mut self) -> Vec<u64> {
        let segment_capacity = self.options.usual_segment_bytes() - SEGMENT_HEADER_BYTES;
        self.retention.checkpoint_candidates(
            self.tail.header.number,
            segment_capacity,
            self.snapshots.max_bytes(),
        )
    }

    /// Makes all appended records and snapshot chunks durable. Returns the bytes written to the log.
    ///
    /// Takes one durable write, unless the batch exceeds 1 MiB or begins a segment. The batch is padded
    /// to a multiple of 4,096 bytes. A failure poisons the log.
    pub fn sync(&mut self) -> Result<u64, Error> {
        self.check_not_poisoned()?;

        let synced = self.sync_all();
        if synced.is_err() {
            self.poisoned = true;
        }
        synced
    }

    /// Checks that the path of the directory still leads to the open log. Writes check that too, so this call
    /// is for an idle node. Fails with [`Error::Lost`].
    pub fn check_location(&mut self) -> Result<(), Error> {
        let is_lost = self.directory.is_lost() || self.tail.file.is_lost(&self.tail.path);
        self.located_at = (!is_lost).then(|| self.directory.now());
        if is_lost { Err(Error::Lost { directory: self.directory.path().into() }) } else { Ok(()) }
    }

    /// Reads the durable records in the order in which they were appended. Each group begins with its last
    /// checkpoint.
    pub fn records(&self) -> Records<'_> {
        Records::new(StoredRecords {
            directory: &*self.directory,
            identity: self.identity,
            retention: &self.retention,
            base: self.base,
            tail: &self.tail,
            tail_end: self.tail_end,
        })
    }

    /// Reads the durable record that contains the entry at `index`, and the group's neighbouring records with
    /// entries, in order. Returns about 4 MiB, and scans at most about 16 MiB of the log. Later records may
    /// have replaced some of the returned entries.
    pub fn read_entries(&self, group: u64, index: u64) -> Result<Vec<Vec<u8>>, Error> {
        self.records().read_entries(group, index)
    }

    /// Writes a chunk of a snapshot from another node. It becomes durable with the next [`sync`](Self::sync),
    /// before the records of that sync.
    ///
    /// Chunks must arrive in order. Repeated bytes are skipped, and a gap fails with
    /// [`Error::ChunkOutOfOrder`]. The first chunk of a snapshot deletes another incomplete snapshot of its
    /// group, even if the disk turns out to be full.
    pub fn write_snapshot_chunk(&mut self, id: SnapshotId, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        self.check_writable()?;

        if self.incoming.needs_sync(id.group) {
            // After a failed sync, earlier chunks may be lost, and the caller does not write them again. Any
            // failure of this sync therefore poisons the log, even a full disk.
            let synced = self.incoming.sync();
            if synced.is_err() {
                self.poisoned = true;
            }
            synced?;
        }

        let written = self.incoming.write(id, offset, bytes, &self.preallocated);
        if matches!(&written, Err(error @ Error::Io { .. }) if !error.is_transient()) {
            self.poisoned = true;
        }
        written
    }

    /// Reads up to `bytes` bytes of a snapshot at `offset`, and verifies their checksums. Stops at the end of
    /// its durable part.
    pub fn read_snapshot(&self, id: SnapshotId, offset: u64, bytes: usize) -> Result<Vec<u8>, Error> {
        self.snapshot_reader(id)?.read(offset, bytes)
    }

    /// Opens a snapshot for several reads.
    pub fn snapshot_reader(&self, id: SnapshotId) -> Result<SnapshotReader, Error> {
        let name = self.incoming.file_name(id);
        SnapshotReader::open(&*self.directory, &name, self.identity, id, self.durable_snapshot_bytes(id))
    }

    /// Number of durable bytes of a snapshot. Returns 0 if it does not exist.
    pub(crate) fn durable_snapshot_bytes(&self, id: SnapshotId) -> u64 {
        self.incoming.durable_bytes(id)
    }

    /// Checks that a snapshot of this size fits on the disk, and releases reserved space for it if necessary.
    /// Fails with [`Error::DiskFull`] otherwise.
    pub fn make_space(&self, snapshot_bytes: u64) -> Result<(), Error> {
        self.preallocated.make_space(snapshot_bytes)
    }

    /// Begins a new snapshot of a group. The writer can run on another thread while the log is used.
    pub fn snapshot_writer(&self, group: u64, term: u64, index: u64) -> Result<SnapshotWriter, Error> {
        self.check_not_poisoned()?;

        let directory = Arc::clone(&self.directory);
        let preallocated = Arc::clone(&self.preallocated);
        let id = SnapshotId { group, term, index, size: 0, digest: 0 };
        SnapshotWriter::create(directory, preallocated, Arc::clone(&self.snapshots), self.identity, id)
    }

    /// Encodes a record into the current batch. Removes the record again and fails if it is too long, or if
    /// no segment has space for it.
    fn append_record(
        &mut self,
        header: RecordHeader,
        purpose: Purpose,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), Error> {
        let (buffer, start) = self.batch.begin_record(self.tail.free_bytes(self.tail_end), header);
        let payload_start = buffer.len();
        encode(buffer);
        assert!(buffer.len() >= payload_start, "`encode` truncated the buffer");
        let bytes = buffer.len() - payload_start;
        self.batch.end_record(start);

        let placed = if bytes > self.options.max_record_bytes as usize {
            Err(Error::RecordTooLong { bytes, limit: self.options.max_record_bytes })
        } else {
            self.place_record(start, purpose)
        };
        if placed.is_err() {
            self.batch.drop_record(start);
            return placed;
        }

        let needs_location = self.retention.on_append(header, bytes as u64);
        if needs_location {
            self.batch.mark_retention_start(header, bytes as u64);
        }
        Ok(())
    }

    /// Moves the record at `start` to a new frame or segment if it does not fit.
    fn place_record(&mut self, start: usize, purpose: Purpose) -> Result<(), Error> {
        if self.batch.fits() {
            return Ok(());
        }

        let target = if self.batch.fits_in_next_frame(start) {
            FrameTarget::CurrentSegment
        } else {
            let min_bytes = SEGMENT_HEADER_BYTES + self.batch.single_frame_bytes(start);
            FrameTarget::NewSegment { preallocated: self.preallocated.allocate(purpose, min_bytes)? }
        };
        self.batch.move_to_new_frame(start, target);
        Ok(())
    }

    /// Makes the snapshot chunks and then the batch durable, and deletes the files that became obsolete.
    /// Returns the bytes written to the log.
    fn sync_all(&mut self) -> Result<u64, Error> {
        // Snapshots are synced first, because a record may refer to one.
        self.incoming.sync()?;
        if self.batch.is_empty() {
            return Ok(0);
        }

        let mut written = 0;
        for mut frame in std::mem::take(&mut self.batch.frames) {
            written += self.write_frame(&mut frame)?;
            self.batch.recycle(frame);
        }

        self.delete_obsolete_snapshots()?;
        if self.frees_space {
            self.frees_space = false;
            self.preallocated.on_checkpoint();
        }
        self.high_water_mark.write(self.next_batch - 1)?;
        self.preallocated.on_sync(written);
        Ok(written)
    }

    /// Writes and syncs one frame. Recovery relies on each frame being durable before the next is written.
    fn write_frame(&mut self, frame: &mut BatchFrame) -> Result<u64, Error> {
        let target = std::mem::replace(&mut frame.target, FrameTarget::CurrentSegment);
        let retention_starts = std::mem::take(&mut frame.retention_starts);
        let batch = self.next_batch;
        let tail_number = self.tail.header.number;
        let (segment_number, offset) = match target {
            FrameTarget::CurrentSegment => (tail_number, self.tail_end),
            FrameTarget::NewSegment { .. } => (tail_number + 1, SEGMENT_HEADER_BYTES),
        };

        self.retention.on_write(&retention_starts, Location { segment: segment_number, offset, batch });
        // The frame stores the number of the oldest needed segment. Once the frame is durable, recovery
        // treats all older segments as obsolete.
        let base = self.retention.oldest_segment().unwrap_or(segment_number);

        let written = match target {
            FrameTarget::CurrentSegment => {
                let bytes = frame.seal(self.tail.seed, self.tail_end, batch, base);
                self.tail.file.write_durably(bytes, self.tail_end).map_err(|source| self.tail.io(source))?;
                let written = bytes.len() as u64;
                self.tail_end += written;
                written
            }
            FrameTarget::NewSegment { preallocated } => {
                self.write_first_frame(frame, preallocated, segment_number, base)?
            }
        };

        self.next_batch += 1;
        self.retention.on_durable(&retention_starts, batch);
        self.delete_obsolete_segments(base)?;
        Ok(written)
    }

    /// Turns `preallocated` into the segment `number`, which begins with `frame` and becomes the tail.
    /// Returns the bytes written. `base` is the oldest needed segment.
    fn write_first_frame(
        &mut self,
        frame: &mut BatchFrame,
        preallocated: PreallocatedSegment,
        number: u64,
        base: u64,
    ) -> Result<u64, Error> {
        let salt = self.directory.random();
        let first_batch = self.next_batch;
        let header = SegmentHeader { identity: self.identity, number, base, first_batch, salt };
        let bytes = frame.seal(header.seed(), SEGMENT_HEADER_BYTES, first_batch, base);

        self.tail = create_segment(&*self.directory, preallocated, header, bytes)?;
        self.tail_end = SEGMENT_HEADER_BYTES + bytes.len() as u64;
        Ok(self.tail_end)
    }

    /// Deletes or recycles the segments older than `base`. Recovery deletes any that remain after a crash.
    fn delete_obsolete_segments(&mut self, base: u64) -> Result<(), Error> {
        let obsolete = self.base..base;
        // The base advances first, so that records can still be read if the deletion fails halfway.
        self.base = self.base.max(base);
        self.preallocated.recycle(obsolete).map_err(|source| Error::io(self.directory.path(), source))
    }

    /// Deletes the snapshots that durable checkpoints have replaced.
    fn delete_obsolete_snapshots(&mut self) -> Result<(), Error> {
        for id in std::mem::take(&mut self.obsolete_snapshots) {
            if self.snapshots.contains(id) {
                let removed = self.directory.remove(&names::snapshot(id));
                removed.map_err(|source| Error::io(self.directory.path(), source))?;
                self.snapshots.remove(id);
            } else {
                self.incoming.remove(id)?;
            }
        }
        Ok(())
    }

    fn check_writable(&mut self) -> Result<(), Error> {
        self.check_location_if_due()?;
        self.check_not_poisoned()
    }

    /// One check serves a whole batch.
    pub(crate) fn check_location_if_due(&mut self) -> Result<(), Error> {
        let holds = |since| !self.batch.is_empty() || self.directory.now() < since + LOCATION_INTERVAL;
        if self.located_at.is_some_and(holds) { Ok(()) } else { self.check_location() }
    }

    fn check_not_poisoned(&self) -> Result<(), Error> {
        if self.poisoned { Err(Error::Poisoned) } else { Ok(()) }
    }
}

impl fmt::Debug for RecordLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let directory = self.directory.path();
        f.debug_struct("RecordLog")
            .field("directory", &directory)
            .field("poisoned", &self.poisoned)
            .finish_non_exhaustive()
    }
}

impl Drop for RecordLog {
    fn drop(&mut self) {
        self.preallocated.close();
        if !self.poisoned {
            // Ignores an error: the mark only helps to detect damage.
            let _ = self.high_water_mark.sync();
        }
    }
}
