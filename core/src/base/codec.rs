//! The encoding of messages and records.
//!
//! Messages and records are encoded with postcard. A *frame* carries a message to a peer:
//!
//! ```text
//! version u8 | cluster u64 | from u64 | to u64 | body ... | crc32 u32      numbers little-endian
//! ```
//!
//! The checksum is CRC-32/ISO-HDLC over all preceding bytes. A wrong version, cluster or recipient has a
//! separate error, since it indicates a configuration mistake and not a damaged frame.
//! The transport delimits frames: with a length prefix on TCP, COBS on a serial line, one packet each on a
//! radio.

mod checked;
mod digest;
#[cfg(feature = "alloc")]
mod dry_run;
mod findings;
mod format;
#[cfg(feature = "alloc")]
mod json;
mod probe;
#[cfg(feature = "alloc")]
mod schema;
pub(crate) mod since;
#[cfg(feature = "alloc")]
mod trailer;

pub use checked::{
    EncodingError, InvalidValue, check_readable, check_type, decode_checked, encoded_bytes, round_trip,
};
#[cfg(feature = "alloc")]
#[doc(hidden)]
pub use checked::{decode_guarded, encode_checked_in, trace_state};
#[cfg(feature = "alloc")]
pub use checked::{encode_checked, encode_one_way, encode_state};
pub(crate) use checked::{round_trip_as_stored, with_encoding};
pub(crate) use digest::state_digest;
pub use digest::{digest, fingerprint, stored_digest};
#[doc(hidden)]
pub use digest::{digest_in, stored_digest_in};
#[cfg(feature = "alloc")]
pub(crate) use dry_run::is_decodable;
#[doc(hidden)]
pub use findings::Findings;
pub(crate) use format::Plain;
#[cfg(feature = "alloc")]
#[doc(hidden)]
pub use json::{JsonTrace, one_way_fingerprint, serialize_as_json};
#[cfg(feature = "alloc")]
#[doc(hidden)]
pub use schema::SchemaHistory;
#[cfg(feature = "alloc")]
pub use schema::{Schema, SchemaChange, Severity};
#[cfg(feature = "alloc")]
#[doc(hidden)]
pub use schema::{StoredTypes, deserialize_as_json};
#[cfg(feature = "alloc")]
#[doc(hidden)]
pub use since::DecodingGuard;

use crate::{Batch, ClusterId, NodeId};
use core::fmt;
#[cfg(not(feature = "alloc"))]
use crc::NoTable;
#[cfg(feature = "alloc")]
use crc::Table;
use crc::{CRC_32_ISO_HDLC, CRC_64_ECMA_182, Crc};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// Version of the formats of frames and snapshots.
pub const VERSION: u8 = 1;
/// Version of the formats of the engines' records.
pub const RECORD_VERSION: u8 = 2;

/// Size of a frame without its body.
pub const FRAME_OVERHEAD: usize = HEADER_BYTES + CHECKSUM_BYTES;

const HEADER_BYTES: usize = 1 + 3 * 8;
const CHECKSUM_BYTES: usize = 4;

/// A destination for encoded bytes.
pub trait Sink {
    /// Appends all of `bytes`.
    ///
    /// # Errors
    /// There is not enough space. Earlier bytes remain.
    fn put(&mut self, bytes: &[u8]) -> Result<(), BufferFull>;

    /// The slot in which an encoder reports what it finds in its item. Only the sinks that check a state
    /// have this slot.
    #[doc(hidden)]
    fn findings(&mut self) -> Option<&mut Findings> {
        None
    }
}

/// The encoded item does not fit the sink.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BufferFull;

impl fmt::Display for BufferFull {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            "the buffer is too small for the encoded item: enlarge it or lower the limits of the machine",
        )
    }
}

impl core::error::Error for BufferFull {}

/// The reason why bytes cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Malformed {
    /// The bytes are truncated or violate the format.
    Content,
    /// Bytes remain after the end of the item.
    Trailing,
    /// The checksum does not match the contents.
    Checksum,
    /// The bytes have the given format version, which this build does not support.
    Version(u8),
    /// The frame belongs to this other cluster.
    Cluster(crate::ClusterId),
    /// The frame is addressed to this other node.
    Recipient(crate::NodeId),
    /// The default [`State::decode`](crate::State::decode) has got no bytes.
    EmptyState,
}

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Content | Self::EmptyState => f.write_str("malformed content"),
            Self::Trailing => f.write_str("bytes after the end of the content"),
            Self::Checksum => f.write_str("checksum mismatch"),
            Self::Version(version) => {
                write!(
                    f,
                    "format version {version} is not supported: use the build that has written the data"
                )
            }
            Self::Cluster(cluster) => {
                write!(f, "the frame belongs to cluster {}: check the peer addresses", cluster.get())
            }
            Self::Recipient(node) => {
                write!(f, "the frame is addressed to node {}: check the peer addresses", node.get())
            }
        }
    }
}

impl core::error::Error for Malformed {}

impl<const N: usize> Sink for heapless::Vec<u8, N> {
    fn put(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        self.extend_from_slice(bytes).map_err(|_| BufferFull)
    }
}

#[cfg(feature = "alloc")]
impl Sink for alloc::vec::Vec<u8> {
    fn put(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        match bytes {
            // Most tags and numbers are one byte long. Pushing that byte avoids a call of `memcpy`.
            [byte] => self.push(*byte),
            _ => self.extend_from_slice(bytes),
        }
        Ok(())
    }
}

/// A sink that counts bytes and stores none.
#[derive(Clone, Copy, Debug, Default)]
#[doc(hidden)]
pub struct ByteCounter(
    /// Number of bytes so far.
    pub usize,
);

impl Sink for ByteCounter {
    fn put(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        self.0 += bytes.len();
        Ok(())
    }
}

/// Lookup table of the checksums. Builds without `alloc` use no table, which is slower but saves flash.
#[cfg(not(feature = "alloc"))]
type CrcTable = NoTable;
#[cfg(feature = "alloc")]
type CrcTable = Table<16>;

static CRC: Crc<u32, CrcTable> = Crc::<u32, CrcTable>::new(&CRC_32_ISO_HDLC);

static DIGEST: Crc<u64, CrcTable> = Crc::<u64, CrcTable>::new(&CRC_64_ECMA_182);

#[cfg_attr(target_pointer_width = "32", inline(never))]
fn crc32(bytes: &[u8]) -> u32 {
    CRC.checksum(bytes)
}

/// Extends the digest `previous_digest` with `bytes`. The digest of no bytes is 0.
///
/// CRC-64/ECMA-182 neither reflects nor inverts its state, so a finished digest can serve as the initial
/// value.
pub(crate) fn continue_digest(previous_digest: u64, bytes: &[u8]) -> u64 {
    let mut digest = DIGEST.digest_with_initial(previous_digest);
    digest.update(bytes);
    digest.finalize()
}

/// Adapts a sink for postcard. The sink is a trait object, because the encoder would otherwise be compiled
/// once for each type of sink.
struct SinkFlavor<'k>(&'k mut dyn Sink);

impl postcard::ser_flavors::Flavor for SinkFlavor<'_> {
    type Output = ();

    #[cfg_attr(feature = "alloc", inline)]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.try_extend(&[byte])
    }

    #[cfg_attr(feature = "alloc", inline)]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.put(bytes).map_err(|BufferFull| postcard::Error::SerializeBufferFull)
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

/// Encodes an item with postcard.
///
/// # Errors
/// The sink is full, or the `Serialize` implementation of the item failed.
pub fn encode<T: Serialize + ?Sized>(item: &T, sink: &mut dyn Sink) -> Result<(), BufferFull> {
    if let Some(findings) = sink.findings() {
        findings.add(None, item);
    }
    postcard::serialize_with_flavor(item, SinkFlavor(sink)).map_err(|_| BufferFull)
}

/// Decodes an item from the front of `input`, and advances `input` past it.
///
/// # Errors
/// The bytes do not encode such an item.
pub fn decode<'a, T: Deserialize<'a>>(input: &mut &'a [u8]) -> Result<T, Malformed> {
    let (item, rest) = postcard::take_from_bytes(input).map_err(|_| Malformed::Content)?;
    *input = rest;
    Ok(item)
}

/// Decodes an item from all of `input`.
///
/// # Errors
/// The bytes do not encode such an item, or more bytes follow it.
pub fn decode_exact<'a, T: Deserialize<'a>>(mut input: &'a [u8]) -> Result<T, Malformed> {
    let item = decode(&mut input)?;
    if input.is_empty() { Ok(item) } else { Err(Malformed::Trailing) }
}

/// Encodes an item without the fields that [`Since`](crate::Since) marks as later than `version`. Store the
/// version with the bytes, because [`decode_in`] needs it.
///
/// # Errors
/// As [`encode`].
pub fn encode_in<T: Serialize + ?Sized>(
    version: u8,
    item: &T,
    sink: &mut dyn Sink,
) -> Result<(), BufferFull> {
    if let Some(findings) = sink.findings() {
        findings.add(Some(version), item);
    }
    since::encode(version, item, SinkFlavor(sink)).map(drop).map_err(|_| BufferFull)
}

/// Decodes all of `input`, which [`encode_in`] has written in `version`. Later fields get their defaults.
///
/// # Errors
/// As [`decode_exact`].
#[inline]
pub fn decode_in<'a, T: Deserialize<'a>>(version: u8, mut input: &'a [u8]) -> Result<T, Malformed> {
    let item = take_in(version, &mut input)?;
    if input.is_empty() { Ok(item) } else { Err(Malformed::Trailing) }
}

/// As [`decode_in`], from the front of `input`.
#[doc(hidden)]
#[inline]
pub fn take_in<'a, T: Deserialize<'a>>(version: u8, input: &mut &'a [u8]) -> Result<T, Malformed> {
    let (item, rest) = since::Decoder::new(version, input).take().map_err(|_| Malformed::Content)?;
    *input = rest;
    Ok(item)
}

/// The first version in which an item loses no field.
#[doc(hidden)]
#[inline]
pub fn lossless_version<T: Serialize + ?Sized>(item: &T) -> u8 {
    since::markers(since::LATEST, item).set.max(1)
}

/// The first version in which an item has the same bytes as in `version`.
#[doc(hidden)]
#[inline]
pub fn equivalent_version<T: Serialize + ?Sized>(version: u8, item: &T) -> u8 {
    since::markers(version, item).written.max(1)
}

/// Encodes numbers one after the other. Tags, flags and IDs are encoded as numbers too.
pub(crate) fn encode_numbers(numbers: &[u64], sink: &mut dyn Sink) -> Result<(), BufferFull> {
    numbers.iter().try_for_each(|number| encode(number, sink))
}

pub(crate) fn decode_numbers<const N: usize>(input: &mut &[u8]) -> Result<[u64; N], Malformed> {
    let mut numbers = [0; N];
    decode_into(&mut numbers, input)?;
    Ok(numbers)
}

pub(crate) fn decode_into(numbers: &mut [u64], input: &mut &[u8]) -> Result<(), Malformed> {
    for number in numbers {
        *number = decode(input)?;
    }
    Ok(())
}

/// Converts a number to a flag.
pub(crate) const fn decode_bool(number: u64) -> Result<bool, Malformed> {
    match number {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Malformed::Content),
    }
}

/// Encodes a batch: the number of items, then each item.
///
/// # Errors
/// As [`encode`].
pub fn encode_batch<T: Serialize>(batch: &Batch<'_, T>, sink: &mut dyn Sink) -> Result<(), BufferFull> {
    encode(&(batch.len() as u64), sink)?;
    batch.try_for_each(|item| encode(item, sink))
}

/// Decodes a batch from the front of `input`. Each item is checked here, so using the batch cannot fail.
///
/// # Errors
/// As [`decode`].
pub fn decode_batch<'a, T: DeserializeOwned>(input: &mut &'a [u8]) -> Result<Batch<'a, T>, Malformed> {
    let claimed_len: u64 = decode(input)?;
    // Each item takes at least one byte. A greater count is invalid, and must not cause a long loop.
    let len =
        usize::try_from(claimed_len).ok().filter(|&len| len <= input.len()).ok_or(Malformed::Content)?;

    let bytes = *input;
    for _ in 0..len {
        decode::<T>(input)?;
    }
    Ok(Batch::from_encoded(bytes, len, |input| decode(input).ok()))
}

/// Addresses of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    /// The cluster of sender and recipient.
    pub cluster: ClusterId,
    /// The sender.
    pub from: NodeId,
    /// The recipient.
    pub to: NodeId,
}

/// Appends a frame to `buffer`: the header, the output of `body`, and the checksum.
///
/// # Errors
/// The buffer is full. Its earlier contents remain, possibly followed by a part of the frame.
///
/// ```
/// use quorate::codec::{self, FrameHeader};
/// use quorate::{ClusterId, NodeId};
///
/// let header = FrameHeader { cluster: ClusterId::new(7), from: NodeId::new(1), to: NodeId::new(2) };
/// let mut frame = heapless::Vec::<u8, 64>::new();
/// codec::encode_frame(&mut frame, header, |frame| codec::encode("hello", frame))?;
/// let (from, body) = codec::decode_frame(&frame, header.cluster, header.to)?;
/// assert_eq!((from, codec::decode_exact(body)), (header.from, Ok("hello")));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn encode_frame<B: Sink + AsRef<[u8]>>(
    buffer: &mut B,
    header: FrameHeader,
    body: impl FnOnce(&mut B) -> Result<(), BufferFull>,
) -> Result<(), BufferFull> {
    encode_frame_with(crc32, buffer, header, body)
}

/// [`encode_frame`] with a faster implementation of CRC-32 (IEEE).
///
/// # Errors
/// As [`encode_frame`].
pub fn encode_frame_with<B: Sink + AsRef<[u8]>>(
    crc32: impl FnOnce(&[u8]) -> u32,
    buffer: &mut B,
    header: FrameHeader,
    body: impl FnOnce(&mut B) -> Result<(), BufferFull>,
) -> Result<(), BufferFull> {
    let start = buffer.as_ref().len();
    buffer.put(&[VERSION])?;
    for number in [header.cluster.get(), header.from.get(), header.to.get()] {
        buffer.put(&number.to_le_bytes())?;
    }

    body(buffer)?;

    let checksum = crc32(buffer.as_ref().get(start..).unwrap_or_default());
    buffer.put(&checksum.to_le_bytes())
}

/// Checks a frame and returns its sender and its body.
///
/// # Errors
/// The frame is damaged, or it belongs to another version, cluster or recipient.
pub fn decode_frame(frame: &[u8], cluster: ClusterId, to: NodeId) -> Result<(NodeId, &[u8]), Malformed> {
    decode_frame_with(crc32, frame, cluster, to)
}

/// [`decode_frame`] with a faster implementation of CRC-32 (IEEE).
///
/// # Errors
/// As [`decode_frame`].
pub fn decode_frame_with(
    crc32: impl FnOnce(&[u8]) -> u32,
    frame: &[u8],
    cluster: ClusterId,
    to: NodeId,
) -> Result<(NodeId, &[u8]), Malformed> {
    let (header_and_body, checksum) = frame.split_last_chunk::<CHECKSUM_BYTES>().ok_or(Malformed::Content)?;
    // Rule frame.checksum: A frame with a wrong checksum is rejected.
    if crc32(header_and_body) != u32::from_le_bytes(*checksum) {
        return Err(Malformed::Checksum);
    }

    let (header, body) = header_and_body.split_at_checked(HEADER_BYTES).ok_or(Malformed::Content)?;
    let (&version, numbers) = header.split_first().ok_or(Malformed::Content)?;
    if version != VERSION {
        return Err(Malformed::Version(version));
    }

    let mut numbers = numbers.as_chunks::<8>().0.iter().map(|number| u64::from_le_bytes(*number));
    let mut next_number = || numbers.next().ok_or(Malformed::Content);
    let frame_cluster = ClusterId::new(next_number()?);
    let from = NodeId::new(next_number()?);
    let frame_to = NodeId::new(next_number()?);

    // Rule frame.cluster: A frame of another cluster is rejected.
    if frame_cluster != cluster {
        return Err(Malformed::Cluster(frame_cluster));
    }
    if frame_to != to {
        return Err(Malformed::Recipient(frame_to));
    }

    Ok((from, body))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterId, NodeId};

    const HEADER: FrameHeader =
        FrameHeader { cluster: ClusterId::new(7), from: NodeId::new(1), to: NodeId::new(2) };

    fn frame() -> heapless::Vec<u8, 64> {
        let mut frame = heapless::Vec::new();
        encode_frame(&mut frame, HEADER, |frame| encode(&300_u32, frame)).expect("it fits");
        frame
    }

    #[test]
    fn frame_bytes_are_stable() {
        let golden = [
            1, 7, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0xAC, 2, //
        ];
        let frame = frame();
        assert_eq!(frame.split_last_chunk::<4>().map(|(sealed, _)| sealed), Some(&golden[..]));
        assert_eq!(decode_frame(&frame, HEADER.cluster, HEADER.to), Ok((HEADER.from, &[0xAC, 2][..])));
    }

    #[test]
    fn flipped_bits_and_truncated_frames_are_rejected() {
        let good = frame();
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode_frame(&bad, HEADER.cluster, HEADER.to), Err(Malformed::Checksum), "bit {bit}");
        }

        for cut in 0..good.len() {
            assert!(decode_frame(&good[..cut], HEADER.cluster, HEADER.to).is_err(), "cut at {cut}");
        }
    }

    #[test]
    fn foreign_cluster_and_wrong_recipient_are_distinguished() {
        let frame = frame();
        let other_cluster = ClusterId::new(8);
        let other_node = NodeId::new(3);

        assert_eq!(decode_frame(&frame, other_cluster, HEADER.to), Err(Malformed::Cluster(HEADER.cluster)));
        assert_eq!(decode_frame(&frame, HEADER.cluster, other_node), Err(Malformed::Recipient(HEADER.to)));
    }

    #[test]
    fn batch_length_beyond_its_bytes_is_malformed() {
        let mut input: &[u8] = &[0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 1, 5];
        assert!(matches!(decode_batch::<u8>(&mut input), Err(Malformed::Content)));
    }
}
