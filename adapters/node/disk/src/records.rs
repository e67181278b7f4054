//! Reads the records of a log.

use std::fmt;

use crate::error::Error;
use crate::files::Directory;
use crate::format::{SEGMENT_HEADER_BYTES, split_base, split_record};
use crate::options::Identity;
use crate::retention::Retention;
use crate::segment::{BatchRead, Segment};

/// A read of entries stops once it has collected this many bytes. A leader has the same amount in flight to
/// one follower.
const READ_BYTES: usize = 4 << 20;
/// A read of entries scans at most this many runs of batches, because writes wait for the read. The limit on
/// bytes is not enough, since a run may consist mostly of the records of other groups.
const MAX_READ_RUNS: usize = 16;

/// The parts of a log that say where its records are.
#[derive(Clone, Copy)]
pub(crate) struct StoredRecords<'a> {
    pub(crate) directory: &'a dyn Directory,
    pub(crate) identity: Identity,
    pub(crate) retention: &'a Retention,
    /// The oldest segment.
    pub(crate) base: u64,
    /// The newest segment, and the end of its batches.
    pub(crate) tail: &'a Segment,
    pub(crate) tail_end: u64,
}

/// The durable records of a log, each with its group, in the order in which they were appended.
///
/// Each group begins with its last checkpoint. Only one batch is in memory at a time. The iterator ends after
/// an error.
pub struct Records<'a> {
    log: StoredRecords<'a>,
    segment: Option<Segment>,
    /// Number of the segment after `segment`.
    next_segment: u64,
    position: u64,
    batch: u64,
    body: Vec<u8>,
    /// Offset in `body` after the last record that was read.
    body_offset: usize,
    /// Position of the next record in its batch.
    ordinal: u32,
}

impl<'a> Records<'a> {
    pub(crate) fn new(log: StoredRecords<'a>) -> Self {
        Self {
            log,
            segment: None,
            next_segment: log.base,
            position: 0,
            batch: 0,
            body: Vec::new(),
            body_offset: 0,
            ordinal: 0,
        }
    }

    /// Reads the records with entries of `group`, beginning with the run of batches that contains the entry
    /// at `index`. Stops after `MAX_READ_RUNS` runs, or after the run in which `READ_BYTES` is reached.
    pub(crate) fn read_entries(mut self, group: u64, index: u64) -> Result<Vec<Vec<u8>>, Error> {
        let mut records: Vec<Vec<u8>> = Vec::new();
        for run in self.log.retention.runs_from(group, index).take(MAX_READ_RUNS) {
            self.segment = None;
            self.next_segment = run.start.segment;
            self.open_segment()?;
            self.position = run.start.offset;
            self.batch = run.start.batch;

            while self.batch <= run.last_batch {
                let has_batch = self.read_batch()?;
                if !has_batch {
                    return Err(self.changed_since_open());
                }

                let mut unread = &self.body[self.body_offset..];
                while let Some((record, after_record)) = split_record(unread) {
                    if record.header.group == group && record.header.first > 0 {
                        records.push(record.bytes.to_vec());
                    }
                    unread = after_record;
                }
            }

            if records.iter().map(Vec::len).sum::<usize>() >= READ_BYTES {
                break;
            }
        }
        Ok(records)
    }

    /// Returns the next record that its group still needs, with the group's number. Returns `None` at the end
    /// of the log.
    fn read_next(&mut self) -> Result<Option<(u64, Vec<u8>)>, Error> {
        // Bounded by the records of the log.
        loop {
            while self.body_offset == self.body.len() {
                let in_tail = self.next_segment > self.log.tail.header.number;
                if in_tail && self.position == self.log.tail_end {
                    return Ok(None);
                }
                let has_batch = self.read_batch()?;
                if !has_batch {
                    self.open_segment()?;
                }
            }

            let Some((record, after_record)) = split_record(&self.body[self.body_offset..]) else {
                return Err(self.changed_since_open());
            };
            let ordinal = self.ordinal;
            let group = record.header.group;
            self.ordinal += 1;
            self.body_offset = self.body.len() - after_record.len();

            // `read_batch` has already advanced `batch`.
            if self.log.retention.needs(group, self.batch - 1, ordinal) {
                return Ok(Some((group, record.bytes.to_vec())));
            }
        }
    }

    /// Opens the next segment and moves to its first batch. Fails if the segment does not continue the batch
    /// numbers of the previous segment.
    fn open_segment(&mut self) -> Result<(), Error> {
        let segment = Segment::open(self.log.directory, self.next_segment, self.log.identity)?;
        self.next_segment += 1;
        if self.segment.is_some() && segment.header.first_batch != self.batch {
            return Err(self.changed_since_open());
        }

        self.position = SEGMENT_HEADER_BYTES;
        self.batch = segment.header.first_batch;
        self.segment = Some(segment);
        Ok(())
    }

    /// Reads the next batch. Returns `false` if the next segment must be opened first.
    fn read_batch(&mut self) -> Result<bool, Error> {
        let Some(segment) = &self.segment else { return Ok(false) };
        self.body.clear();
        self.body_offset = 0;
        self.ordinal = 0;

        match segment.read_batch(self.position, self.batch, &mut self.body)? {
            BatchRead::Batch { end, .. } => {
                let Some((_, rest)) = split_base(&self.body) else {
                    return Err(self.changed_since_open());
                };
                self.body_offset = self.body.len() - rest.len();
                self.position = end;
                self.batch += 1;
                Ok(true)
            }
            // A segment other than the newest may end in a torn batch. `open_segment` checks that the next
            // segment begins with the expected batch number.
            BatchRead::Torn { .. } | BatchRead::Missing
                if segment.header.number < self.log.tail.header.number =>
            {
                self.body.clear();
                Ok(false)
            }
            BatchRead::Torn { .. } | BatchRead::Missing => Err(self.changed_since_open()),
        }
    }

    fn changed_since_open(&self) -> Error {
        let evidence = "a batch that was valid when the log was opened can no longer be read";
        self.segment.as_ref().unwrap_or(self.log.tail).corrupt(self.position, evidence)
    }
}

impl Iterator for Records<'_> {
    type Item = Result<(u64, Vec<u8>), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let next = self.read_next();
        if next.is_err() {
            // Moves to the end of the log, so that the iterator ends.
            self.next_segment = self.log.tail.header.number + 1;
            self.position = self.log.tail_end;
            self.body_offset = self.body.len();
        }
        next.transpose()
    }
}

impl fmt::Debug for Records<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Records")
            .field("batch", &self.batch)
            .field("position", &self.position)
            .finish_non_exhaustive()
    }
}
