//! Writes a segment: its entries, and then its header.

use super::contents::{Contents, Kind};
use super::ring::{HEADER_BYTES, Piece, Result, Ring};
use super::{FlashError, FlashOptions};
use crate::frame::CRC;
use embedded_storage::nor_flash::NorFlash;

const MAGIC: u32 = u32::from_le_bytes(*b"qrtf");
const VERSION: u32 = 1;

/// The body of an entry that is appended.
#[derive(Clone, Copy)]
pub(super) enum Body<'b> {
    New(&'b [u8]),
    /// That of the entry whose content is at `at`, with its first bytes.
    Stored {
        at: u32,
        name: &'b [u8],
    },
}

/// A segment. All numbers but the first two are positions.
#[derive(Clone, Copy, Debug)]
pub(super) struct Segment {
    pub(super) incarnation: u32,
    /// The number of the segment, in the order of writing.
    pub(super) serial: u32,
    pub(super) start: u32,
    /// Where the next entry goes.
    pub(super) end: u32,
    /// The end of the pages that were erased for this segment.
    pub(super) erased: u32,
    /// The end of the pages that it may take.
    pub(super) limit: u32,
    pub(super) contents: Contents,
}

impl Segment {
    pub(super) fn new<F: NorFlash>(start: u32, incarnation: u32, serial: u32) -> Self {
        let end = start + Ring::<F>::FIRST_ENTRY;
        Self {
            incarnation,
            serial,
            start,
            end,
            erased: start,
            limit: start,
            contents: Contents::starting_at(end),
        }
    }

    /// An empty segment that may take all other pages.
    pub(super) fn successor<F: NorFlash>(&self, ring: &Ring<F>) -> Self {
        let next = Self::new::<F>(ring.wrap(self.erased), self.incarnation, self.serial.saturating_add(1));
        Self { limit: next.start + ring.bytes().saturating_sub(self.erased - self.start), ..next }
    }

    pub(super) const fn has_room<F: NorFlash>(&self, len: u32) -> bool {
        self.end + Ring::<F>::entry_bytes(len) < self.limit
    }

    /// Writes an entry with a body of `len` bytes.
    pub(super) fn append<F: NorFlash>(
        &mut self,
        ring: &mut Ring<F>,
        kind: Kind,
        len: u32,
        body: Body<'_>,
    ) -> Result<(), F> {
        if !self.has_room::<F>(len) {
            return Err(FlashError::Full);
        }
        let (total, mut content) = (Ring::<F>::content_bytes(len), self.end + Ring::<F>::WORD);
        // Rule flash.page.end: No entry ends with a page. So the loss of the next page is noticed, and the
        // mark behind the last entry lies in an erased one.
        if (content + total).is_multiple_of(Ring::<F>::PAGE) {
            content += Ring::<F>::WORD;
        }
        self.erase_through(ring, content + total)?;
        let (Body::New(bytes) | Body::Stored { name: bytes, .. }) = body;
        let (head, mut sum) = ((u32::from(kind.encode()) << 24 | len).to_le_bytes(), CRC.digest());
        sum.update(&head);
        sum.update(bytes);
        let (sum, mut piece, mut done) = (sum.finalize().to_le_bytes(), Piece::BLANK, 0);
        while done < total {
            let mut count = ring.piece_len(content + done, total - done);
            if let Body::Stored { at, .. } = body {
                count = ring.piece_len(at + done, count);
                ring.read(at + done, piece.first(count))?;
            } else {
                for (at, to) in (done as usize..).zip(piece.first(count)) {
                    let of_sum = || sum.get(at.checked_sub(total as usize - 4)?);
                    *to = *head.get(at).or_else(|| bytes.get(at - 4)).or_else(of_sum).unwrap_or(&0xFF);
                }
            }
            ring.write(content + done, piece.first(count))?;
            done += count;
        }
        // The mark comes last, so that a torn entry differs from a damaged one.
        ring.write_mark(self.end)?;
        self.contents.track::<F>(kind, self.end, len, bytes);
        self.end = content + total;
        Ok(())
    }

    /// Writes the header and its mark. The segment then replaces its predecessor.
    pub(super) fn commit<F: NorFlash>(&mut self, ring: &mut Ring<F>) -> Result<(), F> {
        self.erase_through(ring, self.start)?;
        let mut header = Piece::BLANK;
        let words = self.header_words(ring);
        header.0.as_chunks_mut().0.iter_mut().zip(words).for_each(|(to, word)| *to = word.to_le_bytes());
        let (fields, rest) = header.0.split_at_mut(HEADER_BYTES - 4);
        rest.iter_mut().zip(CRC.checksum(fields).to_le_bytes()).for_each(|(to, byte)| *to = byte);
        ring.write(self.start, header.first(Ring::<F>::CONFIRMATION))?;
        ring.write_mark(self.start + Ring::<F>::CONFIRMATION)
    }

    /// The segment whose header is at `start`, without its entries.
    pub(super) fn read<F: NorFlash>(ring: &mut Ring<F>, start: u32) -> Result<Option<Self>, F> {
        let mut header = Piece::BLANK;
        // A torn header cannot be read on flash with error correction.
        let is_read = ring.read(start, header.first(Ring::<F>::CONFIRMATION)).is_ok();
        let word = |at: usize| header.0.as_chunks().0.get(at).map_or(0, |word| u32::from_le_bytes(*word));
        if !is_read || word(0) != MAGIC || word(10) != CRC.checksum(header.0.split_at(HEADER_BYTES - 4).0) {
            return Ok(None);
        }
        let segment = Self::new::<F>(start, word(8), word(9));
        // Rule flash.owner: The flash of another node, cluster, format or region is refused.
        match (0..).zip(segment.header_words(ring)).find(|(at, ours)| word(*at) != *ours) {
            None => Ok(Some(segment)),
            Some((1, _)) => Err(FlashError::UnknownVersion(word(1))),
            Some((2..=5, _)) => Err(FlashError::WrongNode),
            Some(_) => Err(FlashError::RegionChanged),
        }
    }

    fn header_words<F: NorFlash>(&self, ring: &Ring<F>) -> [u32; 10] {
        let FlashOptions { cluster, node, pages, .. } = ring.options;
        let halves = |number: u64| (number as u32, (number >> 32) as u32);
        let (cluster, node, page) = (halves(cluster.get()), halves(node.get()), ring.page_of(self.start));
        [MAGIC, VERSION, cluster.0, cluster.1, node.0, node.1, pages, page, self.incarnation, self.serial]
    }

    /// Erases pages up to the one that holds `at`. One that looks blank is no exception: its erase may have
    /// been cut.
    fn erase_through<F: NorFlash>(&mut self, ring: &mut Ring<F>, at: u32) -> Result<(), F> {
        while self.erased <= at {
            ring.erase(self.erased)?;
            self.erased += Ring::<F>::PAGE;
        }
        Ok(())
    }
}
