//! Writes a segment: its entries, and then its header.

use super::contents::{Contents, Kind};
use super::ring::{HEADER_BYTES, Piece, Result, Ring};
use super::{FlashError, FlashOptions};
use crate::frame::crc32;
use embedded_storage::nor_flash::NorFlash;

const MAGIC: u32 = u32::from_le_bytes(*b"qrtf");
const VERSION: u32 = 2;

/// The body of an entry that is appended.
#[derive(Clone, Copy)]
pub(super) enum Body<'b> {
    New(&'b [u8]),
    /// A copy of the entry whose content is at `at`. `name` holds the first bytes of its body.
    Stored {
        at: u32,
        name: &'b [u8],
    },
}

/// The state of one segment. `start`, `end`, `erased` and `limit` are positions in the ring.
#[derive(Debug, Default)]
#[repr(C)] // The numbers come first, where short instructions reach them.
pub(super) struct Segment {
    pub(super) incarnation: u32,
    /// The number of the segment, in the order of writing.
    pub(super) serial: u32,
    /// The serial number of the segment that this one was copied from.
    pub(super) predecessor: u32,
    /// The highest serial number in the region.
    pub(super) last_serial: u32,
    pub(super) start: u32,
    /// Where the next entry goes.
    pub(super) end: u32,
    /// The end of the pages that were erased for this segment, including one whose erase has failed.
    pub(super) erased: u32,
    /// The end of the pages that the segment may use.
    pub(super) limit: u32,
    pub(super) contents: Contents,
}

impl Segment {
    pub(super) fn clear<F: NorFlash>(&mut self, start: u32) {
        self.start = start;
        self.end = start + Ring::<F>::FIRST_ENTRY;
        self.erased = start;
        self.contents.clear(self.end);
    }

    /// Turns this value into the next segment, which is empty. The new segment starts after the old one, and
    /// may use all pages that the old one does not occupy.
    pub(super) fn advance<F: NorFlash>(&mut self, ring: &Ring<F>) {
        let free = ring.bytes().saturating_sub(self.erased - self.start);
        self.clear::<F>(ring.wrap(self.erased));
        self.predecessor = self.serial;
        self.limit = self.start + free;
    }

    const fn has_space<F: NorFlash>(&self, len: u32) -> bool {
        self.end + Ring::<F>::entry_bytes(len) + Ring::<F>::LOOKAHEAD < self.limit
    }

    /// Writes an entry with a body of `len` bytes.
    pub(super) fn append<F: NorFlash>(
        &mut self,
        ring: &mut Ring<F>,
        kind: Kind,
        len: u32,
        body: Body<'_>,
    ) -> Result<(), F> {
        if !self.has_space::<F>(len) {
            return Err(FlashError::Full);
        }

        let content_bytes = Ring::<F>::content_bytes(len);
        let mut content = self.end + Ring::<F>::WORD;
        // If an entry ended at a page boundary, the loss of the next page would look like the end of the log.
        // Rule flash.page.end: No entry ends at a page boundary.
        if (content + content_bytes).is_multiple_of(Ring::<F>::PAGE) {
            content += Ring::<F>::WORD;
        }
        // A boot reads beyond the last entry to detect a lost mark. Old data there could look like an entry.
        // Rule flash.lookahead: The words that a boot reads after the last entry are erased.
        self.erase_through(ring, content + content_bytes + Ring::<F>::LOOKAHEAD)?;

        // The head and the checksum below are used only for a new entry. A copied entry is read from flash
        // with both.
        let (Body::New(bytes) | Body::Stored { name: bytes, .. }) = body;
        let head = (u32::from(kind.encode()) << 24 | len).to_le_bytes();
        let checksum = crc32(crc32(0, &head), bytes).to_le_bytes();

        let mut piece = Piece::BLANK;
        let mut bytes_written = 0;
        while bytes_written < content_bytes {
            let mut piece_bytes = ring.piece_len(content + bytes_written, content_bytes - bytes_written);
            if let Body::Stored { at, .. } = body {
                piece_bytes = ring.piece_len(at + bytes_written, piece_bytes);
                ring.read(at + bytes_written, piece.first(piece_bytes))?;
            } else {
                // The content is the head, the body, ones as padding, and the checksum.
                for (offset, to) in (bytes_written as usize..).zip(piece.first(piece_bytes)) {
                    let checksum_byte = || checksum.get(offset.checked_sub(content_bytes as usize - 4)?);
                    let byte = head.get(offset).or_else(|| bytes.get(offset - 4)).or_else(checksum_byte);
                    *to = byte.copied().unwrap_or(0xFF);
                }
            }
            ring.write(content + bytes_written, piece.first(piece_bytes))?;
            bytes_written += piece_bytes;
        }

        // The mark comes last, so that a torn entry differs from a damaged one.
        ring.write_mark(self.end)?;
        self.contents.track::<F>(kind, self.end, len, bytes);
        self.end = content + content_bytes;
        Ok(())
    }

    /// Writes the header and its mark. The segment then replaces its predecessor.
    pub(super) fn commit<F: NorFlash>(&mut self, ring: &mut Ring<F>) -> Result<(), F> {
        self.erase_through(ring, self.start)?;
        ring.write(self.start, self.header(ring).first(Ring::<F>::HEADER_END))?;
        ring.write_mark(self.start + Ring::<F>::HEADER_END)?;
        ring.write_mark(self.start + Ring::<F>::CONFIRMATION)
    }

    /// Loads the header of the segment at `start`, but not its entries. Returns false if there is no header.
    pub(super) fn read<F: NorFlash>(&mut self, ring: &mut Ring<F>, start: u32) -> Result<bool, F> {
        let mut header = Piece::BLANK;
        // A torn header cannot be read on flash with error correction.
        let is_read = ring.read(start, header.first(Ring::<F>::HEADER_END)).is_ok();
        if !is_read || header.word(0) != MAGIC || header.word(11) != checksum(&header) {
            return Ok(false);
        }

        self.clear::<F>(start);
        self.incarnation = header.word(8);
        self.serial = header.word(9);
        self.predecessor = header.word(10);

        // The first eight words depend only on the format, the options and the page, so they must match the
        // header that this store would write. Word 1 is the version, words 2 to 5 are the cluster and the
        // node, and words 6 and 7 describe the region.
        let expected = self.header(ring);
        // Rule flash.owner: The flash of another node, cluster, format or region is refused.
        match (0..8).find(|&index| header.word(index) != expected.word(index)) {
            None => Ok(true),
            Some(1) => Err(FlashError::UnknownVersion(header.word(1))),
            Some(2..=5) => Err(FlashError::WrongNode),
            Some(_) => Err(FlashError::RegionChanged),
        }
    }

    /// Encodes the header of this segment: eleven words, and their checksum.
    pub(super) fn header<F: NorFlash>(&self, ring: &Ring<F>) -> Piece {
        let FlashOptions { cluster, node, pages, .. } = ring.options;
        let halves = |number: u64| (number as u32, (number >> 32) as u32);
        let (cluster_low, cluster_high) = halves(cluster.get());
        let (node_low, node_high) = halves(node.get());
        let page = ring.page_of(self.start);
        let words = [
            MAGIC,
            VERSION,
            cluster_low,
            cluster_high,
            node_low,
            node_high,
            pages,
            page,
            self.incarnation,
            self.serial,
            self.predecessor,
        ];

        let mut header = Piece::BLANK;
        for (index, &word) in words.iter().enumerate() {
            header.set_word(index, word);
        }
        header.set_word(11, checksum(&header));
        header
    }

    /// Erases pages up to the one that holds `at`. A page that looks blank is erased too, because a power cut
    /// may have interrupted its last erase.
    fn erase_through<F: NorFlash>(&mut self, ring: &mut Ring<F>, at: u32) -> Result<(), F> {
        while self.erased <= at {
            let page_start = self.erased;
            self.erased += Ring::<F>::PAGE;
            ring.erase(page_start)?;
        }
        Ok(())
    }
}

fn checksum(header: &Piece) -> u32 {
    crc32(0, header.0.split_at(HEADER_BYTES - 4).0)
}
