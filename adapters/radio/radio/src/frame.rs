//! The format of a frame.
//!
//! ```text
//! kind u8 | cluster | from | to | incarnation | counter | [frames since first | index u8]
//!         | message or fragment | crc32 u32
//! ```
//!
//! Numbers are varints as in postcard (seven bits a byte, lowest first); the checksum is little-endian. IDs
//! are not shortened, so frames of two clusters or nodes cannot be confused. An authenticated frame has a key
//! hint before the message, and a tag of 16 bytes instead of the checksum.
//! `docs/internals/reference/radio-format.md` has the table.

use crc::{CRC_32_ISO_HDLC, Crc, Table};
use quorate::codec::{self, BufferFull, Malformed, Sink, VERSION};
use quorate::{ClusterId, NodeId};

pub(crate) const CHECKSUM_BYTES: usize = 4;

// The CRC is computed bit by bit, which saves a table of a kilobyte. Even on the slowest chip, that takes
// less time than the airtime of the frame.
static CRC: Crc<u32, Table<0>> = Crc::<u32, Table<0>>::new(&CRC_32_ISO_HDLC);

/// Extends `previous`, the checksum of the preceding bytes, by `bytes`. The checksum of no bytes is 0.
#[inline(never)] // With one caller of `CRC`, the compiler drops the code for other algorithms.
pub(crate) fn crc32(previous: u32, bytes: &[u8]) -> u32 {
    let mut digest = CRC.digest_with_initial((!previous).reverse_bits());
    digest.update(bytes);
    digest.finalize()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    /// True if the frame is authenticated.
    pub sealed: bool,
    pub kind: MessageKind,
    /// The cluster of sender and receiver.
    pub cluster: ClusterId,
    pub from: NodeId,
    pub to: Receivers,
    /// The sender's incarnation.
    pub incarnation: u32,
    /// The number of the frame within the sender's incarnation.
    pub counter: u64,
    /// The fragment's position, if the frame does not hold a whole message.
    pub fragment: Option<Fragment>,
}

/// The purpose of a message, which decides who handles it at the receiving node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind {
    /// A message between the machines of two peers.
    Peer,
    /// A heartbeat of a leader. It is sent before other messages, and without a random backoff.
    Heartbeat,
    /// A heartbeat after which its leader has nothing to send. The receiver may sleep until the next one.
    Beacon,
    /// A [`Claim`](quorate::cluster::Claim), with which two members admit each other.
    Claim,
    /// A request from a remote client.
    Request,
    /// A reply to a remote client.
    Reply,
    /// A follower's question how recent its state is, or the leader's answer.
    Contact,
}

/// The nodes that a frame is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Receivers {
    One(NodeId),
    /// A bit set of the IDs from 1 to 64, with the lowest bit for ID 1. The empty set stands for all nodes.
    Several(u64),
}

impl Receivers {
    pub const ALL: Self = Self::Several(0);

    pub fn contains(self, node: NodeId) -> bool {
        self == Self::ALL || self == Self::One(node) || self.rank(node).is_some()
    }

    /// The number of receivers in the bit set with a lower ID than `node`. `None` unless the receivers are a
    /// bit set that contains `node`.
    pub fn rank(self, node: NodeId) -> Option<u32> {
        let bit = Self::One(node).bits()?;
        let Self::Several(bits) = self else { return None };
        (bits & bit != 0).then(|| Self::Several(bits & (bit - 1)).slots())
    }

    /// The number of receivers that have a slot for their reply.
    #[inline(never)]
    pub const fn slots(self) -> u32 {
        if let Self::Several(bits) = self { bits.count_ones() } else { 0 }
    }

    /// The union of both sets. `None` if either is `ALL`, or has an ID outside 1 to 64.
    pub fn union(self, other: Self) -> Option<Self> {
        Some(Self::Several(self.bits()? | other.bits()?))
    }

    /// The receivers as a bit set. `None` for `ALL`, and for an ID outside 1 to 64.
    #[inline(never)]
    fn bits(self) -> Option<u64> {
        match self {
            Self::One(node) => (1..=64).contains(&node.get()).then(|| 1 << (node.get() - 1)),
            Self::Several(bits) => (bits != 0).then_some(bits),
        }
    }

    /// Returns the flag for the first byte of a frame, and the value of the field `to`.
    pub const fn encode(self) -> (u8, u64) {
        match self {
            Self::One(node) => (0, node.get()),
            Self::Several(bits) => (SEVERAL_FLAG, bits),
        }
    }

    pub const fn decode(flags: u8, number: u64) -> Self {
        if flags & SEVERAL_FLAG == 0 { Self::One(NodeId::new(number)) } else { Self::Several(number) }
    }
}

/// The position of a fragment in its message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fragment {
    /// Frames since the message's first fragment. The counter minus this number identifies the message.
    pub frames_since_first: u64,
    /// The number of fragments before this one.
    pub index: u8,
    /// True if this is the last fragment.
    pub is_last: bool,
}

impl Fragment {
    pub const MAX_INDEX: u8 = 0x7F;
}

/// The reason why bytes are not a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FrameError {
    /// The frame is truncated or malformed.
    Damaged,
    /// The frame has another version.
    Version,
}

const SEALED_FLAG: u8 = 0x80;
const FRAGMENT_FLAG: u8 = 0x40;
const KIND_MASK: u8 = 0x38;
const SEVERAL_FLAG: u8 = 0x04;
const VERSION_MASK: u8 = 0x03;
const LAST_FRAGMENT_FLAG: u8 = 0x80;

/// Returns true if the first byte marks the frame as authenticated. The flag is not verified yet.
pub(crate) fn claims_sealed(frame: &[u8]) -> bool {
    frame.first().is_some_and(|flags| flags & SEALED_FLAG != 0)
}

impl FrameHeader {
    /// Encodes the header: a byte of flags, five varints, and the position of the fragment if there is one.
    #[inline(never)]
    pub fn put(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        let sealed = if self.sealed { SEALED_FLAG } else { 0 };
        let fragment = if self.fragment.is_some() { FRAGMENT_FLAG } else { 0 };
        let (several, to) = self.to.encode();
        sink.put(&[sealed | fragment | self.kind.bits() | several | (VERSION & VERSION_MASK)])?;

        let numbers = [self.cluster.get(), self.from.get(), to, u64::from(self.incarnation), self.counter];
        for number in &numbers {
            codec::encode(number, sink)?;
        }

        if let Some(Fragment { frames_since_first, index, is_last }) = self.fragment {
            codec::encode(&frames_since_first, sink)?;
            let last = if is_last { LAST_FRAGMENT_FLAG } else { 0 };
            sink.put(&[last | (index & Fragment::MAX_INDEX)])?;
        }
        Ok(())
    }

    /// The encoded length in bytes.
    pub fn len(&self) -> usize {
        let mut counter = codec::ByteCounter(0);
        // Writing to a `ByteCounter` cannot fail.
        let _ = self.put(&mut counter);
        counter.0
    }

    /// Decodes the header and advances `frame` past it.
    pub fn take(frame: &mut &[u8]) -> Result<Self, FrameError> {
        let flags = take_byte(frame)?;
        if flags & VERSION_MASK != VERSION & VERSION_MASK {
            return Err(FrameError::Version);
        }
        let kind = MessageKind::from_bits(flags).ok_or(FrameError::Damaged)?;

        let mut numbers = [0; 5];
        take_numbers(&mut numbers, frame).map_err(|_| FrameError::Damaged)?;
        let [cluster, from, to, incarnation, counter] = numbers;
        let cluster = ClusterId::new(cluster);
        let from = NodeId::new(from);
        let to = Receivers::decode(flags, to);
        let incarnation = u32::try_from(incarnation).map_err(|_| FrameError::Damaged)?;

        let fragment = if flags & FRAGMENT_FLAG == 0 { None } else { Some(take_fragment(frame, counter)?) };
        Ok(Self { sealed: flags & SEALED_FLAG != 0, kind, cluster, from, to, incarnation, counter, fragment })
    }
}

/// Decodes the position of a fragment, and advances `frame` past it. `counter` is the counter of the frame.
fn take_fragment(frame: &mut &[u8], counter: u64) -> Result<Fragment, FrameError> {
    let frames_since_first = codec::decode::<u64>(frame).map_err(|_| FrameError::Damaged)?;
    let index_byte = take_byte(frame)?;
    // A fragment cannot refer to a frame before its sender's first.
    if frames_since_first > counter {
        return Err(FrameError::Damaged);
    }
    Ok(Fragment {
        frames_since_first,
        index: index_byte & Fragment::MAX_INDEX,
        is_last: index_byte & LAST_FRAGMENT_FLAG != 0,
    })
}

#[inline(never)]
pub(crate) fn take_numbers(numbers: &mut [u64], bytes: &mut &[u8]) -> Result<(), Malformed> {
    for number in numbers {
        *number = codec::decode(bytes)?;
    }
    Ok(())
}

/// Encodes each number as a varint.
pub(crate) fn put_numbers(numbers: &[u64], sink: &mut dyn Sink) -> Result<(), BufferFull> {
    numbers.iter().try_for_each(|number| codec::encode(number, sink))
}

fn take_byte(frame: &mut &[u8]) -> Result<u8, FrameError> {
    let (&byte, rest) = frame.split_first().ok_or(FrameError::Damaged)?;
    *frame = rest;
    Ok(byte)
}

impl MessageKind {
    pub(crate) const fn is_of_client(self) -> bool {
        matches!(self, Self::Request | Self::Reply)
    }

    pub(crate) const fn bits(self) -> u8 {
        match self {
            Self::Peer => 0x00,
            Self::Request => 0x10,
            Self::Reply => 0x20,
            Self::Claim => 0x30,
            Self::Heartbeat => 0x08,
            Self::Beacon => 0x18,
            Self::Contact => 0x28,
        }
    }

    pub(crate) const fn from_bits(bits: u8) -> Option<Self> {
        match bits & KIND_MASK {
            0x00 => Some(Self::Peer),
            0x10 => Some(Self::Request),
            0x20 => Some(Self::Reply),
            0x30 => Some(Self::Claim),
            0x08 => Some(Self::Heartbeat),
            0x18 => Some(Self::Beacon),
            0x28 => Some(Self::Contact),
            _ => None,
        }
    }
}

pub(crate) fn append_checksum<F: Sink + AsRef<[u8]>>(frame: &mut F) -> Result<(), BufferFull> {
    let sum = crc32(0, frame.as_ref());
    frame.put(&sum.to_le_bytes())
}

/// Returns the bytes before the checksum, if it matches them.
pub(crate) fn verify_checksum(frame: &[u8]) -> Option<&[u8]> {
    let (content, sum) = frame.split_last_chunk::<CHECKSUM_BYTES>()?;
    (crc32(0, content) == u32::from_le_bytes(*sum)).then_some(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: FrameHeader = FrameHeader {
        sealed: false,
        kind: MessageKind::Peer,
        cluster: ClusterId::new(7),
        from: NodeId::new(1),
        to: Receivers::One(NodeId::new(2)),
        incarnation: 300,
        counter: 5,
        fragment: None,
    };

    fn frame(header: FrameHeader, message: &[u8]) -> heapless::Vec<u8, 127> {
        let mut frame = heapless::Vec::new();
        header.put(&mut frame).expect("the header fits");
        frame.put(message).expect("the message fits");
        append_checksum(&mut frame).expect("the checksum fits");
        frame
    }

    #[test]
    fn frame_has_golden_bytes() {
        let golden = [0x01, 7, 1, 2, 0xAC, 2, 5, b'h', b'i', 0xEF, 0xE3, 0x57, 0x90];
        assert_eq!(frame(HEADER, b"hi"), golden);
    }

    #[test]
    fn fragment_has_golden_bytes() {
        let fragment = Some(Fragment { frames_since_first: 3, index: 2, is_last: true });
        let golden = [0x61, 7, 1, 2, 0xAC, 2, 5, 3, 0x82, b'h', b'i', 0x61, 0x3F, 0x32, 0x21];
        assert_eq!(frame(FrameHeader { kind: MessageKind::Reply, fragment, ..HEADER }, b"hi"), golden);
    }

    #[test]
    fn frame_for_several_nodes_has_golden_bytes() {
        let to = HEADER.to.union(Receivers::One(NodeId::new(7))).expect("the IDs are small");
        let beacon = frame(FrameHeader { kind: MessageKind::Beacon, to, ..HEADER }, b"hi");
        assert_eq!(beacon[..9], [0x1D, 7, 1, 0x42, 0xAC, 2, 5, b'h', b'i']);
        assert_eq!([1, 2, 7].map(|id| to.rank(NodeId::new(id))), [None, Some(0), Some(1)]);
    }

    #[test]
    fn frame_header_round_trips() {
        let fragment = Some(Fragment { frames_since_first: 200, index: 127, is_last: false });
        let header =
            FrameHeader { kind: MessageKind::Request, fragment, sealed: true, counter: u64::MAX, ..HEADER };
        for header in [HEADER, header] {
            let frame = frame(header, b"rest");
            let mut content = verify_checksum(&frame).expect("it is whole");
            assert_eq!(FrameHeader::take(&mut content), Ok(header));
            assert_eq!(content, b"rest");
        }
    }

    #[test]
    fn damaged_or_truncated_frame_is_rejected() {
        let good = frame(HEADER, b"hi");
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(verify_checksum(&bad), None, "bit {bit}");
        }
        for cut in 0..good.len() {
            assert_eq!(verify_checksum(&good[..cut]), None, "cut at {cut}");
        }
    }

    #[test]
    fn truncated_header_is_rejected() {
        let mut whole = heapless::Vec::<u8, 64>::new();
        let fragment = Some(Fragment { frames_since_first: 3, index: 2, is_last: true });
        FrameHeader { fragment, ..HEADER }.put(&mut whole).expect("it fits");
        for cut in 0..whole.len() {
            assert_eq!(FrameHeader::take(&mut &whole[..cut]), Err(FrameError::Damaged), "cut at {cut}");
        }
    }

    #[test]
    fn fragment_from_before_the_first_frame_is_rejected() {
        let mut header = heapless::Vec::<u8, 64>::new();
        let fragment = Some(Fragment { frames_since_first: 6, index: 2, is_last: true });
        FrameHeader { fragment, ..HEADER }.put(&mut header).expect("it fits");
        assert_eq!(FrameHeader::take(&mut &header[..]), Err(FrameError::Damaged));
    }

    #[test]
    fn unknown_version_is_reported() {
        let mut frame = frame(HEADER, b"hi");
        frame[0] ^= 0x02;
        assert_eq!(FrameHeader::take(&mut &frame[..]), Err(FrameError::Version));
    }
}
