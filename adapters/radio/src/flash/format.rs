//! The format of page headers, and checksums.

use crc::{CRC_32_ISO_HDLC, Crc, Digest, Table};
use quorate::{ClusterId, NodeId, Position, SnapshotId};

const MAGIC: [u8; 4] = *b"qrtf";

/// The version of the format.
pub(super) const VERSION: u32 = 1;

/// Length of a page header before padding to whole words.
pub(super) const HEADER_BYTES: usize = 56;

/// Length of an optional snapshot name.
pub(super) const SNAPSHOT_NAME_BYTES: usize = 33;

/// The owner of the flash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    pub(super) cluster: ClusterId,
    pub(super) node: NodeId,
}

/// The kind of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PageKind {
    /// A page of the log.
    Log,
    /// A page of the log that starts with a checkpoint.
    Checkpoint,
    /// A page of a snapshot that is being received.
    IncomingSnapshot,
    /// A page of a snapshot that was written here.
    LocalSnapshot,
}

/// Kinds of entries.
pub(super) mod entry {
    /// A record.
    pub(crate) const RECORD: u8 = 1;
    /// The name of the snapshot to keep, and a record that replaces all records before it.
    pub(crate) const CHECKPOINT: u8 = 2;
    /// The name of a snapshot.
    pub(crate) const SNAPSHOT_NAME: u8 = 3;
    /// A chunk of a snapshot.
    pub(crate) const SNAPSHOT_CHUNK: u8 = 4;
}

/// The header of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PageHeader {
    pub(super) kind: PageKind,
    /// The incarnation that wrote the page.
    pub(super) incarnation: u32,
    /// Number of the page in the order of writing, from 1.
    pub(super) serial: u32,
    /// Serial of the previous page in the chain; 0 for the first.
    pub(super) prev: u32,
    /// Number of valid bytes in the previous page.
    pub(super) prev_end: u32,
    /// The chain: 0 for the log, otherwise the serial of the snapshot's first page.
    pub(super) chain: u32,
}

/// The state of a page according to its header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PageState {
    Valid(PageHeader),
    WrongNode,
    UnknownVersion(u32),
    /// No header was written completely.
    Unwritten,
}

impl PageHeader {
    pub(super) fn bytes(&self, identity: Identity) -> [u8; HEADER_BYTES] {
        let mut bytes = HeaderWriter::default();
        bytes.put(&MAGIC).put(&VERSION.to_le_bytes());
        bytes.put_checksum();
        bytes.put(&identity.cluster.get().to_le_bytes()).put(&identity.node.get().to_le_bytes());
        let kind: u32 = match self.kind {
            PageKind::Log => 1,
            PageKind::Checkpoint => 2,
            PageKind::IncomingSnapshot => 3,
            PageKind::LocalSnapshot => 4,
        };
        for number in [self.incarnation, self.serial, self.prev, self.prev_end, self.chain, kind] {
            bytes.put(&number.to_le_bytes());
        }
        bytes.put_checksum();
        bytes.bytes
    }

    /// Returns true if this page continues the chain after `other`.
    pub(super) const fn follows(&self, other: &Self) -> bool {
        self.chain == other.chain && self.prev == other.serial && self.serial > other.serial
    }

    /// Checks the header of a page.
    pub(super) fn parse(bytes: &[u8; HEADER_BYTES], ours: Identity) -> PageState {
        let sum = |to: usize| bytes.get(..to).map(Crc32::checksum);
        let (Some(header), Some(version)) = (Self::parse_unchecked(bytes), read_u32(bytes, 4)) else {
            return PageState::Unwritten;
        };
        if read_u32(bytes, 8) != sum(8) {
            return PageState::Unwritten;
        }
        if version != VERSION {
            return PageState::UnknownVersion(version);
        }
        match (header, read_u32(bytes, CHECKSUMMED_BYTES) == sum(CHECKSUMMED_BYTES)) {
            ((theirs, Some(_)), true) if theirs != ours => PageState::WrongNode,
            ((_, Some(header)), true) => PageState::Valid(header),
            ((_, _), _) => PageState::Unwritten,
        }
    }

    /// Decodes a header without its second checksum. Its fields may be wrong.
    pub(super) fn parse_unchecked(bytes: &[u8; HEADER_BYTES]) -> Option<(Identity, Option<Self>)> {
        if bytes.first_chunk() != Some(&MAGIC) {
            return None;
        }
        let (cluster, node) = (ClusterId::new(read_u64(bytes, 12)?), NodeId::new(read_u64(bytes, 20)?));
        let number = |at| read_u32(bytes, at);
        let (incarnation, serial, prev, prev_end, chain) =
            (number(28)?, number(32)?, number(36)?, number(40)?, number(44)?);
        let kind = match number(48)? {
            1 => Some(PageKind::Log),
            2 => Some(PageKind::Checkpoint),
            3 => Some(PageKind::IncomingSnapshot),
            4 => Some(PageKind::LocalSnapshot),
            _ => None,
        };
        let header = kind.map(|kind| Self { kind, incarnation, serial, prev, prev_end, chain });
        Some((Identity { cluster, node }, header))
    }
}

/// Bytes covered by the second checksum of a header.
const CHECKSUMMED_BYTES: usize = HEADER_BYTES - 4;

fn read_u32(bytes: &[u8; HEADER_BYTES], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn read_u64(bytes: &[u8; HEADER_BYTES], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// Encodes the name of the snapshot to keep.
pub(super) fn encode_snapshot_name(snapshot: Option<SnapshotId>) -> [u8; SNAPSHOT_NAME_BYTES] {
    let mut bytes = [0; SNAPSHOT_NAME_BYTES];
    let (Some(of), Some((first, rest))) = (snapshot, bytes.split_first_mut()) else { return bytes };
    *first = 1;
    for (to, number) in rest.as_chunks_mut::<8>().0.iter_mut().zip([
        of.last_included.term.get(),
        of.last_included.index.get(),
        of.size_bytes,
        of.digest,
    ]) {
        *to = number.to_le_bytes();
    }
    bytes
}

/// Decodes the name of the snapshot to keep, if there is one.
pub(super) fn decode_snapshot_name(bytes: &[u8; SNAPSHOT_NAME_BYTES]) -> Option<SnapshotId> {
    let (&first, rest) = bytes.split_first()?;
    let mut numbers = rest.as_chunks::<8>().0.iter().map(|number| u64::from_le_bytes(*number));
    let (term, index, size, digest) = (numbers.next()?, numbers.next()?, numbers.next()?, numbers.next()?);
    let at = Position { term: quorate::Term::new(term), index: quorate::Index::new(index) };
    (first == 1).then_some(SnapshotId { digest, ..SnapshotId::new(at, size) })
}

/// Writes the fields of a header one after the other.
struct HeaderWriter {
    bytes: [u8; HEADER_BYTES],
    used: usize,
}

impl Default for HeaderWriter {
    fn default() -> Self {
        Self { bytes: [0; HEADER_BYTES], used: 0 }
    }
}

impl HeaderWriter {
    fn put(&mut self, field: &[u8]) -> &mut Self {
        let room = self.bytes.iter_mut().skip(self.used);
        room.zip(field).for_each(|(to, from)| *to = *from);
        self.used += field.len();
        self
    }

    /// Appends the checksum of all fields so far.
    fn put_checksum(&mut self) {
        let sum = Crc32::checksum(self.bytes.get(..self.used).unwrap_or_default());
        self.put(&sum.to_le_bytes());
    }
}

static CRC: Crc<u32, Table<0>> = Crc::<u32, Table<0>>::new(&CRC_32_ISO_HDLC);

/// CRC-32 (IEEE, as in zlib) without a table: writing to flash is slower than this.
pub(super) struct Crc32(Digest<'static, u32, Table<0>>);

impl Crc32 {
    pub(super) const fn new() -> Self {
        Self(CRC.digest())
    }

    pub(super) const fn checksum(bytes: &[u8]) -> u32 {
        CRC.checksum(bytes)
    }

    pub(super) const fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub(super) const fn finish(self) -> u32 {
        self.0.finalize()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_matches_zlib() {
        assert_eq!(Crc32::checksum(b"123456789"), 0xCBF4_3926);
    }

    #[test]
    fn page_header_round_trips() {
        let identity = Identity { cluster: ClusterId::new(7), node: NodeId::new(3) };
        let header = PageHeader {
            kind: PageKind::LocalSnapshot,
            incarnation: 9,
            serial: 5,
            prev: 4,
            prev_end: 100,
            chain: 2,
        };
        let bytes = header.bytes(identity);
        assert_eq!(PageHeader::parse(&bytes, identity), PageState::Valid(header));
        let other = Identity { node: NodeId::new(4), ..identity };
        assert_eq!(PageHeader::parse(&bytes, other), PageState::WrongNode);
        for bit in 0..HEADER_BYTES * 8 {
            let mut bad = bytes;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(PageHeader::parse(&bad, identity), PageState::Unwritten, "bit {bit}");
        }
    }

    #[test]
    fn snapshot_name_round_trips() {
        let at = Position { term: quorate::Term::new(3), index: quorate::Index::new(70) };
        for snapshot in [None, Some(SnapshotId::of(at, b"state"))] {
            assert_eq!(decode_snapshot_name(&encode_snapshot_name(snapshot)), snapshot);
        }
    }
}
