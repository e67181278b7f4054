//! Records since the last sync, encoded as they will be written.

use crate::direct::{align_from, aligned_offset};
use crate::format::{
    FIRST_RECORD_OFFSET, FRAME_HEADER_BYTES, FrameHeader, LENGTH_BYTES, RecordHeader, SEGMENT_HEADER_BYTES,
    padded,
};
use crate::preallocation::PreallocatedSegment;

/// Total capacity of the buffers that are reused. A full frame outgrows 1 MiB, and a batch may have several.
const MAX_RETAINED_BYTES: usize = 8 << 20;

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
    /// Start of the frame in `bytes`. Its address suits a direct write, unless `bytes` has been reallocated.
    origin: usize,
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
        let frame = &mut self.bytes[self.origin..];
        frame[FRAME_HEADER_BYTES as usize..FIRST_RECORD_OFFSET as usize].copy_from_slice(&base.to_le_bytes());

        let body = &frame[FRAME_HEADER_BYTES as usize..];
        let header = FrameHeader {
            body_checksum: crc32fast::hash(body),
            body_bytes: body.len() as u32,
            records: self.records,
            batch,
        };
        frame[..FRAME_HEADER_BYTES as usize].copy_from_slice(&header.encode(seed, position));

        align_from(&mut self.bytes, self.origin)
    }

    /// Length of the frame on the disk, if it ends at the offset `end` of its buffer.
    fn padded_bytes(&self, end: usize) -> u64 {
        padded((end - self.origin) as u64)
    }

    fn fits(&self, limit: u64) -> bool {
        self.padded_bytes(self.bytes.len()) <= limit.min(self.free_bytes)
    }
}

/// Frames for the next sync, usually one. Records are encoded in place, so the sync needs no second buffer.
pub(crate) struct Batch {
    pub(crate) frames: Vec<BatchFrame>,
    /// The buffers of earlier frames.
    buffers: Vec<Vec<u8>>,
    /// Maximum length of a frame.
    max_frame_bytes: u64,
}

impl Batch {
    pub(crate) fn new(max_frame_bytes: u64) -> Self {
        Self { frames: Vec::new(), buffers: Vec::new(), max_frame_bytes }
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
        frame.records > 1 && frame.padded_bytes(start) + self.single_frame_bytes(start) <= frame.free_bytes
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
            FrameTarget::CurrentSegment => last.free_bytes - last.padded_bytes(start),
            FrameTarget::NewSegment { preallocated } => preallocated.bytes - SEGMENT_HEADER_BYTES,
        };

        // If the record is alone in its frame, the whole frame moves to the target.
        if last.records == 1 {
            assert!(
                matches!(last.target, FrameTarget::CurrentSegment),
                "a new segment is as long as its first record needs"
            );
            last.target = target;
            last.free_bytes = free_bytes;
            return;
        }

        self.push(target, free_bytes);
        let [previous, frame] = self.frames.last_chunk_mut().expect("a frame was just added");
        frame.bytes.extend_from_slice(&previous.bytes[start..]);
        frame.end = frame.bytes.len();
        frame.records = 1;

        previous.bytes.truncate(start);
        previous.end = start;
        previous.records -= 1;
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

    /// Saves the buffer of a written frame for reuse by a later frame, unless that retains too much memory.
    pub(crate) fn recycle(&mut self, frame: BatchFrame) {
        let retained_bytes: usize = self.buffers.iter().map(Vec::capacity).sum();
        if retained_bytes + frame.bytes.capacity() <= MAX_RETAINED_BYTES {
            self.buffers.push(frame.bytes);
        }
    }

    /// Appends an empty frame, which reuses a recycled buffer. `free_bytes` is the free space at `target`.
    fn push(&mut self, target: FrameTarget, free_bytes: u64) {
        let mut bytes = self.buffers.pop().unwrap_or_default();
        // A new buffer has no address yet.
        let origin = if bytes.capacity() > 0 { aligned_offset(&bytes) } else { 0 };
        bytes.clear();
        bytes.resize(origin + FIRST_RECORD_OFFSET as usize, 0);
        self.frames.push(BatchFrame {
            target,
            end: bytes.len(),
            bytes,
            origin,
            records: 0,
            retention_starts: Vec::new(),
            free_bytes,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes a frame with one record. Returns true if the record has stayed at the address where it began.
    fn is_written_in_place(batch: &mut Batch, bytes: usize) -> bool {
        let (buffer, start) =
            batch.begin_record(u64::MAX, RecordHeader { group: 0, first: 0, retained: None });
        let address = buffer[start..].as_ptr();
        buffer.resize(start + bytes, 7);
        batch.end_record(start);

        let mut frame = batch.frames.pop().expect("the record is in it");
        let is_in_place = frame.seal(0, 0, 0, 0)[FIRST_RECORD_OFFSET as usize..].as_ptr() == address;
        batch.recycle(frame);
        is_in_place
    }

    #[test]
    fn full_frame_reuses_a_buffer_and_is_not_moved() {
        let mut batch = Batch::new(1 << 20);
        is_written_in_place(&mut batch, 1 << 20);
        assert!(is_written_in_place(&mut batch, 1 << 20));

        is_written_in_place(&mut batch, MAX_RETAINED_BYTES);
        assert!(batch.buffers.is_empty());
    }
}
