//! Records since the last sync, encoded as they will be written.

use crate::direct::align;
use crate::format::{
    FIRST_RECORD_OFFSET, FRAME_HEADER_BYTES, FrameHeader, LENGTH_BYTES, RecordHeader, SEGMENT_HEADER_BYTES,
    padded,
};
use crate::preallocation::PreallocatedSegment;

/// Largest capacity of a buffer that is reused.
const MAX_RETAINED_BYTES: usize = 1 << 20;

/// Destination of a frame.
pub(crate) enum FrameTarget {
    /// The newest segment, directly after the previous frame.
    CurrentSegment,
    /// The start of a new segment, in this preallocated file.
    NewSegment { preallocated: PreallocatedSegment },
}

/// A record whose location in the log is reported to [`Retention`](crate::retention::Retention). This is
/// either the oldest record that a group needs, or a record that contains Raft entries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetentionStart {
    pub(crate) header: RecordHeader,
    /// Position of the record in its frame, counted from 0.
    pub(crate) ordinal: u32,
    pub(crate) bytes: u64,
}

/// An encoded batch: space for its header, then its records.
pub(crate) struct BatchFrame {
    pub(crate) target: FrameTarget,
    bytes: Vec<u8>,
    /// End of the last complete record. If an encoder panics, `bytes` may continue beyond this offset with a
    /// partial record.
    end: usize,
    records: u32,
    pub(crate) retention_starts: Vec<RetentionStart>,
    /// Free bytes at the destination.
    free_bytes: u64,
}

impl BatchFrame {
    /// Encodes the header for `position`, and pads the frame to whole sectors. `base` is the oldest segment
    /// that any group needs.
    pub(crate) fn seal(&mut self, seed: u32, position: u64, batch: u64, base: u64) -> &[u8] {
        self.bytes.truncate(self.end);
        self.bytes[FRAME_HEADER_BYTES as usize..FIRST_RECORD_OFFSET as usize]
            .copy_from_slice(&base.to_le_bytes());

        let body = &self.bytes[FRAME_HEADER_BYTES as usize..];
        let header = FrameHeader {
            body_checksum: crc32fast::hash(body),
            body_bytes: body.len() as u32,
            records: self.records,
            batch,
        };
        self.bytes[..FRAME_HEADER_BYTES as usize].copy_from_slice(&header.encode(seed, position));

        align(&mut self.bytes)
    }

    fn fits(&self, limit: u64) -> bool {
        padded(self.bytes.len() as u64) <= limit.min(self.free_bytes)
    }
}

/// Frames for the next sync, usually one. Records are encoded in place, so the sync needs no second buffer.
pub(crate) struct Batch {
    pub(crate) frames: Vec<BatchFrame>,
    buffer: Vec<u8>,
    /// Maximum length of a frame.
    max_frame_bytes: u64,
}

impl Batch {
    pub(crate) fn new(max_frame_bytes: u64) -> Self {
        Self { frames: Vec::new(), buffer: Vec::new(), max_frame_bytes }
    }

    /// Begins a record. Returns the buffer to append its bytes to, and the offset at which the record starts.
    /// `free_bytes` is the free space in the current segment.
    pub(crate) fn begin_record(&mut self, free_bytes: u64, header: RecordHeader) -> (&mut Vec<u8>, usize) {
        if self.frames.is_empty() {
            self.push(FrameTarget::CurrentSegment, free_bytes);
        }

        let frame = self.frames.last_mut().expect("a frame was just added");
        let start = frame.end;
        frame.bytes.truncate(start);
        frame.bytes.extend([0; LENGTH_BYTES as usize]);
        header.encode(&mut frame.bytes);
        (&mut frame.bytes, start)
    }

    /// Ends the record that begins at `start`, and fills in the length field in front of the record.
    pub(crate) fn end_record(&mut self, start: usize) {
        let frame = self.frames.last_mut().expect("the record began in it");
        let body_start = start + LENGTH_BYTES as usize;
        let length = frame.bytes.len() - body_start;
        // The cast may truncate the length, but only for a record that exceeds `max_record_bytes`. The caller
        // drops such a record.
        frame.bytes[start..body_start].copy_from_slice(&(length as u32).to_le_bytes());
        frame.end = frame.bytes.len();
        frame.records += 1;
    }

    /// Marks the last record as a [`RetentionStart`]. `bytes` is its size.
    pub(crate) fn mark_retention_start(&mut self, header: RecordHeader, bytes: u64) {
        let frame = self.frames.last_mut().expect("the record is in it");
        frame.retention_starts.push(RetentionStart { header, ordinal: frame.records - 1, bytes });
    }

    /// Returns `true` if the last frame fits into its destination.
    pub(crate) fn fits(&self) -> bool {
        self.frames.last().is_none_or(|frame| frame.fits(self.max_frame_bytes))
    }

    /// Returns `true` if the record at `start` fits into a new frame in the same segment.
    pub(crate) fn fits_in_next_frame(&self, start: usize) -> bool {
        let frame = self.frames.last().expect("the record began in it");
        // A new frame helps only if other records precede this record. The segment must then have space for
        // two padded frames: one with the earlier records, and one with this record.
        start > FIRST_RECORD_OFFSET as usize
            && padded(start as u64) + self.single_frame_bytes(start) <= frame.free_bytes
    }

    /// Length of a frame that contains only the record at `start`.
    pub(crate) fn single_frame_bytes(&self, start: usize) -> u64 {
        let frame = self.frames.last().expect("the record began in it");
        padded(FIRST_RECORD_OFFSET + (frame.bytes.len() - start) as u64)
    }

    /// Moves the record at `start` to a new frame.
    pub(crate) fn move_to_new_frame(&mut self, start: usize, target: FrameTarget) {
        let last = self.frames.last_mut().expect("the record began in it");
        let free_bytes = match &target {
            FrameTarget::CurrentSegment => last.free_bytes - padded(start as u64),
            FrameTarget::NewSegment { preallocated } => preallocated.bytes - SEGMENT_HEADER_BYTES,
        };

        // If the record is alone in its frame, the whole frame moves to the target.
        if start == FIRST_RECORD_OFFSET as usize {
            assert!(
                matches!(last.target, FrameTarget::CurrentSegment),
                "a new segment is as long as its first record needs"
            );
            last.target = target;
            last.free_bytes = free_bytes;
            return;
        }

        let record = last.bytes.split_off(start);
        last.end = start;
        last.records -= 1;

        self.push(target, free_bytes);
        let frame = self.frames.last_mut().expect("a frame was just added");
        frame.bytes.extend(record);
        frame.end = frame.bytes.len();
        frame.records = 1;
    }

    /// Removes the record at `start`.
    pub(crate) fn drop_record(&mut self, start: usize) {
        let frame = self.frames.last_mut().expect("the record began in it");
        frame.bytes.truncate(start);
        frame.end = start;
        frame.records -= 1;
        if frame.records == 0 {
            self.frames.pop();
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.frames.iter().all(|frame| frame.records == 0)
    }

    /// Saves the buffer of a written frame for reuse by the next frame, unless the buffer is too large.
    pub(crate) fn recycle(&mut self, frame: BatchFrame) {
        if frame.bytes.capacity() <= MAX_RETAINED_BYTES {
            self.buffer = frame.bytes;
        }
    }

    /// Appends an empty frame, which reuses the recycled buffer. `free_bytes` is the free space at `target`.
    fn push(&mut self, target: FrameTarget, free_bytes: u64) {
        let mut bytes = std::mem::take(&mut self.buffer);
        bytes.clear();
        bytes.resize(FIRST_RECORD_OFFSET as usize, 0);
        self.frames.push(BatchFrame {
            target,
            end: bytes.len(),
            bytes,
            records: 0,
            retention_starts: Vec::new(),
            free_bytes,
        });
    }
}
