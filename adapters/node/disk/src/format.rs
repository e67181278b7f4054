//! Encoding of segments and of file headers. `docs/internals/reference/storage-formats.md` describes the
//! format. All numbers are little-endian.

use crc32fast::Hasher;

use crate::options::Identity;

/// Version of the format of all files. It also rises when the nodes change the content of their records.
pub(crate) const VERSION: u32 = 5;
pub(crate) const SEGMENT_MAGIC: [u8; 8] = *b"qrt-log\0";
pub(crate) const MARK_MAGIC: [u8; 8] = *b"qrt-mark";
pub(crate) const SNAPSHOT_MAGIC: [u8; 8] = *b"qrt-snap";

/// Size of a physical sector. A segment header and each batch occupy whole sectors, so that no write touches
/// a sector of an earlier write.
pub(crate) const SECTOR_BYTES: u64 = 4096;
/// Size of a segment header with its padding.
pub(crate) const SEGMENT_HEADER_BYTES: u64 = SECTOR_BYTES;
/// Size of a batch header.
pub(crate) const FRAME_HEADER_BYTES: u64 = 24;
/// Size of the base at the start of a batch body. The base is the number of the oldest needed segment.
pub(crate) const BASE_BYTES: u64 = 8;
/// Offset of the first record in a batch.
pub(crate) const FIRST_RECORD_OFFSET: u64 = FRAME_HEADER_BYTES + BASE_BYTES;
/// Length of the longest record header.
pub(crate) const MAX_RECORD_HEADER_BYTES: u64 = 30;
/// Size of the length before each record. The length covers the record header and the record.
pub(crate) const LENGTH_BYTES: u64 = 4;

/// Rounds a length up to whole sectors.
pub(crate) fn padded(bytes: u64) -> u64 {
    bytes.next_multiple_of(SECTOR_BYTES)
}

/// An invalid file header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderError {
    Damaged,
    Version(u32),
}

/// Encodes a file header: magic, version, their checksum, identity, `fields`, and a checksum of all these
/// bytes.
pub(crate) fn encode_header<const N: usize>(magic: [u8; 8], identity: Identity, fields: [u64; N]) -> Vec<u8> {
    let mut bytes = magic.to_vec();
    bytes.extend(VERSION.to_le_bytes());
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());

    for field in [identity.cluster, identity.node].iter().chain(&fields) {
        bytes.extend(field.to_le_bytes());
    }
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

/// Length of a file header with `fields` fields.
pub(crate) const fn header_bytes(fields: usize) -> usize {
    // Magic, version, their checksum, identity, fields, and the final checksum.
    8 + 4 + 4 + 16 + 8 * fields + 4
}

/// Decodes the identity and the fields of a file header. The first 16 bytes are the same in all versions.
pub(crate) fn decode_header<const N: usize>(
    magic: [u8; 8],
    bytes: &[u8],
) -> Result<(Identity, [u64; N]), HeaderError> {
    // Bytes 0 to 7 are the magic, 8 to 11 the version, and 12 to 15 the checksum of both.
    if bytes.len() < 16 || bytes[..8] != magic || u32_at(bytes, 12) != crc32fast::hash(&bytes[..12]) {
        return Err(HeaderError::Damaged);
    }

    let version = u32_at(bytes, 8);
    if version != VERSION {
        return Err(HeaderError::Version(version));
    }

    let checksum_offset = header_bytes(N) - 4;
    if bytes.len() < checksum_offset + 4
        || u32_at(bytes, checksum_offset) != crc32fast::hash(&bytes[..checksum_offset])
    {
        return Err(HeaderError::Damaged);
    }

    let identity = Identity { cluster: u64_at(bytes, 16), node: u64_at(bytes, 24) };
    Ok((identity, std::array::from_fn(|field| u64_at(bytes, 32 + 8 * field))))
}

/// Header of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) identity: Identity,
    /// Number of the segment, also in its file name.
    pub(crate) number: u64,
    /// The oldest segment that was needed when this one was created.
    pub(crate) base: u64,
    /// Number of the first batch.
    pub(crate) first_batch: u64,
    /// A random number that enters the checksum of each batch header. The salt prevents old content of a
    /// reused file, or bytes inside a record, from being mistaken for a batch.
    pub(crate) salt: u64,
}

pub(crate) const SEGMENT_FIELDS: usize = 4;

impl SegmentHeader {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let fields = [self.number, self.base, self.first_batch, self.salt];
        encode_header(SEGMENT_MAGIC, self.identity, fields)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, HeaderError> {
        let (identity, [number, base, first_batch, salt]) =
            decode_header::<SEGMENT_FIELDS>(SEGMENT_MAGIC, bytes)?;
        Ok(Self { identity, number, base, first_batch, salt })
    }

    /// Initial value of the checksum of each batch, so that batches of other segments are invalid in this
    /// one.
    pub(crate) fn seed(&self) -> u32 {
        let mut hasher = Hasher::new();
        for field in [self.identity.cluster, self.identity.node, self.number, self.salt] {
            hasher.update(&field.to_le_bytes());
        }
        hasher.finalize()
    }
}

/// Header of a batch: a checksum, then these fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    pub(crate) body_checksum: u32,
    pub(crate) body_bytes: u32,
    pub(crate) records: u32,
    pub(crate) batch: u64,
}

impl FrameHeader {
    pub(crate) fn encode(&self, seed: u32, position: u64) -> [u8; FRAME_HEADER_BYTES as usize] {
        let mut bytes = [0; FRAME_HEADER_BYTES as usize];
        bytes[4..8].copy_from_slice(&self.body_checksum.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.body_bytes.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.records.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.batch.to_le_bytes());

        let checksum = frame_checksum(&bytes, seed, position);
        bytes[..4].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Decodes a header. Returns `None` if it was not written for this segment and position.
    pub(crate) fn decode(bytes: &[u8], seed: u32, position: u64) -> Option<Self> {
        let bytes = bytes.get(..FRAME_HEADER_BYTES as usize)?;
        (u32_at(bytes, 0) == frame_checksum(bytes, seed, position)).then(|| Self {
            body_checksum: u32_at(bytes, 4),
            body_bytes: u32_at(bytes, 8),
            records: u32_at(bytes, 12),
            batch: u64_at(bytes, 16),
        })
    }

    /// Length of the batch with its header and padding.
    pub(crate) fn frame_bytes(&self) -> u64 {
        padded(FRAME_HEADER_BYTES + u64::from(self.body_bytes))
    }
}

fn frame_checksum(header: &[u8], seed: u32, position: u64) -> u32 {
    let mut hasher = Hasher::new_with_initial(seed);
    hasher.update(&position.to_le_bytes());
    hasher.update(&header[4..]);
    hasher.finalize()
}

/// A record in the body of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DecodedRecord<'b> {
    pub(crate) header: RecordHeader,
    pub(crate) bytes: &'b [u8],
}

/// The metadata that the log stores with each record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordHeader {
    pub(crate) group: u64,
    /// The record replaces the entries of its group from this index on. 0 if the record affects no entries.
    pub(crate) first: u64,
    /// For a checkpoint, the first entry that its group still needs.
    pub(crate) retained: Option<u64>,
}

impl RecordHeader {
    pub(crate) const fn is_checkpoint(self) -> bool {
        self.retained.is_some()
    }

    /// Encodes the header as LEB128 integers. The first integer is the group shifted left by one bit, with
    /// the lowest bit set for a checkpoint. `first` follows, and then `retained` if present.
    pub(crate) fn encode(self, buffer: &mut Vec<u8>) {
        let group_and_flag = u128::from(self.group) << 1 | u128::from(self.is_checkpoint());
        for mut number in [group_and_flag, self.first.into()].into_iter().chain(self.retained.map(u128::from))
        {
            while number >= 0x80 {
                buffer.push(number as u8 | 0x80);
                number >>= 7;
            }
            buffer.push(number as u8);
        }
    }

    /// Decodes the header at the start of `bytes`, and returns it with the bytes that follow. The lowest bit
    /// of the first integer marks a checkpoint.
    fn decode(mut bytes: &[u8]) -> Option<(Self, &[u8])> {
        let group_and_flag = take_number(&mut bytes)?;
        let group = (group_and_flag >> 1).try_into().ok()?;
        let first = take_number(&mut bytes)?.try_into().ok()?;
        let retained =
            if group_and_flag & 1 == 1 { Some(take_number(&mut bytes)?.try_into().ok()?) } else { None };
        Some((Self { group, first, retained }, bytes))
    }
}

/// Decodes a LEB128 integer of up to ten bytes. Rejects encodings that are longer than necessary.
fn take_number(bytes: &mut &[u8]) -> Option<u128> {
    let last_index = bytes.iter().take(10).position(|byte| byte & 0x80 == 0)?;
    let digits = bytes.split_off(..=last_index)?;
    let number = digits.iter().rfold(0, |number, byte| number << 7 | u128::from(byte & 0x7F));
    (last_index == 0 || digits[last_index] != 0).then_some(number)
}

/// Splits the body of a batch into its base, which is the number of the oldest needed segment, and its
/// records.
pub(crate) fn split_base(body: &[u8]) -> Option<(u64, &[u8])> {
    let (base, rest) = body.split_first_chunk()?;
    Some((u64::from_le_bytes(*base), rest))
}

/// Splits the first record from the rest of a body. Returns `None` if the record is incomplete.
pub(crate) fn split_record(body: &[u8]) -> Option<(DecodedRecord<'_>, &[u8])> {
    let (length, rest) = body.split_first_chunk()?;
    let (bytes, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    let (header, record) = RecordHeader::decode(bytes)?;
    Some((DecodedRecord { header, bytes: record }, rest))
}

pub(crate) fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(std::array::from_fn(|i| bytes[offset + i]))
}

pub(crate) fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|i| bytes[offset + i]))
}
