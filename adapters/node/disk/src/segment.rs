//! Segment files: a header, then batches.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::error::Error;
use crate::files::{DataFile, Directory};
use crate::format::{
    FRAME_HEADER_BYTES, FrameHeader, HeaderError, SECTOR_BYTES, SEGMENT_FIELDS, SEGMENT_HEADER_BYTES,
    SegmentHeader, header_bytes, split_base, split_record,
};
use crate::names;
use crate::options::Identity;
use crate::preallocation::PreallocatedSegment;

/// No log writes this many batches, and counting on from here cannot overflow.
const MAX_FIRST_BATCH: u64 = 1 << 63;

/// A segment under its final name. Its header and its first batch are durable.
pub(crate) struct Segment {
    pub(crate) header: SegmentHeader,
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn DataFile>,
    pub(crate) length_bytes: u64,
    pub(crate) seed: u32,
}

/// Result of reading a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BatchRead {
    /// A valid batch.
    Batch {
        /// Offset of the next batch.
        end: u64,
        /// The oldest segment that any group needs once this batch is durable.
        base: u64,
    },
    /// A valid header with an invalid body.
    Torn {
        /// Length of the batch with its header.
        bytes: u64,
    },
    /// No valid header.
    Missing,
}

impl Segment {
    pub(crate) fn open(directory: &dyn Directory, number: u64, identity: Identity) -> Result<Self, Error> {
        let name = names::segment(number);
        let path = directory.path().join(&name);
        let io = |source| Error::io(&path, source);
        let file = directory.open(&name).map_err(io)?;

        let mut bytes = [0; header_bytes(SEGMENT_FIELDS)];
        let read = file.read_at(&mut bytes, 0).map_err(io)?;
        let corrupt = |evidence| Error::Corrupt { file: path.clone(), offset: 0, evidence };
        let header = match SegmentHeader::decode(&bytes[..read]) {
            Ok(header) => header,
            Err(HeaderError::Version(found)) => return Err(Error::Version { file: path, found }),
            Err(HeaderError::Damaged) => {
                return Err(corrupt("the header of the segment is invalid, but it was durable"));
            }
        };
        if header.identity != identity {
            return Err(Error::IdentityMismatch { file: path, found: header.identity, expected: identity });
        }
        if header.number != number || header.base > number {
            return Err(corrupt("the header belongs to another segment"));
        }
        if !(1..=MAX_FIRST_BATCH).contains(&header.first_batch) {
            return Err(corrupt("the header has an impossible batch number"));
        }

        let length_bytes = file.len().map_err(io)?;
        Ok(Self { seed: header.seed(), header, path, file, length_bytes })
    }

    /// Reads batch number `batch` at `position` into `body`.
    pub(crate) fn read_batch(
        &self,
        position: u64,
        batch: u64,
        body: &mut Vec<u8>,
    ) -> Result<BatchRead, Error> {
        let Some(header) = self.read_header(position)?.filter(|header| header.batch == batch) else {
            return Ok(BatchRead::Missing);
        };
        let end = position + header.frame_bytes();

        // The length of the file limits the allocation.
        if end > self.length_bytes {
            return Ok(BatchRead::Torn { bytes: header.frame_bytes() });
        }

        body.resize(header.body_bytes as usize, 0);
        let read =
            self.file.read_at(body, position + FRAME_HEADER_BYTES).map_err(|source| self.io(source))?;
        let is_valid = read == body.len() && crc32fast::hash(body) == header.body_checksum;
        if !is_valid {
            return Ok(BatchRead::Torn { bytes: header.frame_bytes() });
        }

        // Valid checksums show that the batch was written completely. A body that cannot be parsed is
        // therefore reported as corruption, and not truncated like a torn write.
        let base = check_body(body, header.records)
            .ok_or_else(|| self.corrupt(position, "a batch has valid checksums, but another format"))?;
        Ok(BatchRead::Batch { end, base })
    }

    /// Free bytes after `end`.
    pub(crate) fn free_bytes(&self, end: u64) -> u64 {
        self.length_bytes.saturating_sub(end)
    }

    /// Searches for the header of a batch newer than `batch`, from `position` to the end of the file.
    pub(crate) fn find_newer_batch(&self, position: u64, batch: u64) -> Result<Option<u64>, Error> {
        for start in (position..self.length_bytes).step_by(SECTOR_BYTES as usize) {
            if self.read_header(start)?.is_some_and(|header| header.batch > batch) {
                return Ok(Some(start));
            }
        }
        Ok(None)
    }

    pub(crate) fn corrupt(&self, offset: u64, evidence: &'static str) -> Error {
        Error::Corrupt { file: self.path.clone(), offset, evidence }
    }

    pub(crate) fn io(&self, source: io::Error) -> Error {
        Error::io(&self.path, source)
    }

    fn read_header(&self, position: u64) -> Result<Option<FrameHeader>, Error> {
        let mut bytes = [0; FRAME_HEADER_BYTES as usize];
        let read = self.file.read_at(&mut bytes, position).map_err(|source| self.io(source))?;
        Ok(FrameHeader::decode(&bytes[..read], self.seed, position))
    }
}

/// Writes a header and the first batch to a preallocated file. Renames the file after both are durable.
/// `first_batch` may be empty.
pub(crate) fn create_segment(
    directory: &dyn Directory,
    preallocated: PreallocatedSegment,
    header: SegmentHeader,
    first_batch: &[u8],
) -> Result<Segment, Error> {
    let name = names::segment(header.number);
    let path = directory.path().join(&name);
    let io = |source| Error::io(&path, source);
    let file = preallocated.file;

    let mut block = header.encode();
    block.resize(SEGMENT_HEADER_BYTES as usize, 0);
    file.write_at(&block, 0).map_err(io)?;
    file.write_at(first_batch, SEGMENT_HEADER_BYTES).map_err(io)?;
    file.sync().map_err(io)?;

    directory.rename(&preallocated.name, &name).map_err(io)?;
    directory.sync().map_err(io)?;

    let length_bytes = file.len().map_err(io)?;
    Ok(Segment { seed: header.seed(), header, path, file, length_bytes })
}

/// Checks that the body of a batch consists of exactly `records` complete records. If so, returns the number
/// of the oldest needed segment, which the body begins with.
fn check_body(body: &[u8], records: u32) -> Option<u64> {
    let (base, mut rest) = split_base(body)?;
    for _ in 0..records {
        let (_, after_record) = split_record(rest)?;
        rest = after_record;
    }
    rest.is_empty().then_some(base)
}
