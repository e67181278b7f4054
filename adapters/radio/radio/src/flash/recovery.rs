//! Finds the current segment when the store is opened.
//!
//! A torn word may read differently at each boot, so recovery must be correct for both readings. A torn mark
//! means that everything before the mark is complete, and that nothing after it was acknowledged. It is
//! therefore safe to treat the mark as set, and also as blank.

use super::FlashError;
use super::contents::NAME_BYTES;
use super::ring::{Piece, Result, Ring};
use super::segment::Segment;
use embedded_storage::nor_flash::NorFlash;

/// The priority of a segment in recovery: its serial number, plus [`CONFIRMED`] if its header has a mark. The
/// highest rank is tried first.
type Rank = u64;
/// Added to the rank of a segment whose header has its confirmation mark. A header without the mark may be
/// torn, so its segment is tried last.
const CONFIRMED: Rank = 1 << u32::BITS;
/// The most bytes of an erased page that may have stayed programmed. A mark has more.
const MAX_WORN_BYTES: u32 = 3;

impl<F: NorFlash> Ring<F> {
    /// Loads the segment that holds all acknowledged entries. Blank flash is formatted.
    #[inline(never)]
    pub(super) fn recover(&mut self, segment: &mut Segment) -> Result<(), F> {
        let mut tried_rank = Rank::MAX;
        let mut last_predecessor = 0;
        let mut first_error = None;

        for attempt in 0..self.options.pages {
            // Find the segment with the highest rank that has not been tried.
            let mut best = None;
            let mut best_rank = 0;
            for page in 0..self.options.pages {
                let start = page * Self::PAGE;
                let has_header = segment.read(self, start)?;
                if !has_header {
                    continue;
                }
                let is_confirmed = self.is_marked(start + Self::CONFIRMATION);
                let rank = Rank::from(segment.serial) + if is_confirmed { CONFIRMED } else { 0 };
                if (best_rank..tried_rank).contains(&rank) {
                    best = Some(start);
                    best_rank = rank;
                }
                segment.last_serial = segment.last_serial.max(segment.serial);
                // A torn header may have been invisible when a later segment chose its serial number.
                // Rule flash.obsolete.torn: Only a header that was written completely makes a segment
                // obsolete.
                if self.is_marked(start + Self::HEADER_END) {
                    last_predecessor = last_predecessor.max(segment.predecessor);
                }
            }

            // Without any confirmed segment, the region may be blank, or hold foreign data.
            if attempt == 0 && best_rank < CONFIRMED {
                segment.incarnation = 0;
                segment.serial = 0;
                segment.predecessor = 0;
                let Some(page) = self.first_used_page(segment) else { return self.format(segment) };
                if best.is_none() {
                    return Err(FlashError::NotEmpty { page });
                }
            }

            let Some(start) = best else { break };
            tried_rank = best_rank;
            let serial = (best_rank % CONFIRMED) as u32;
            // A page that no longer erases keeps its segment, which would outrank one with a torn mark.
            // Rule flash.obsolete: A segment is ignored if a newer one has had a successor.
            if serial < last_predecessor {
                continue;
            }

            match self.scan(segment, start) {
                // A sealed segment had a successor, which may have acknowledged further entries.
                // Rule flash.sealed: Recovery fails rather than fall back to a sealed segment.
                Ok(()) if self.is_marked(start + Self::SEAL) => {
                    return Err(first_error.unwrap_or(FlashError::Corrupt { page: self.page_of(start) }));
                }
                Ok(()) => return Ok(()),
                Err(error) => {
                    first_error.get_or_insert(error);
                }
            }
        }

        Err(first_error.unwrap_or(FlashError::Corrupt { page: 0 }))
    }

    /// Loads the segment at `start`, and indexes its entries up to the first entry without a mark. The mark
    /// is written last, so a last entry without one was never acknowledged. Fails if the segment is damaged,
    /// or if an earlier entry has lost its mark.
    fn scan(&mut self, segment: &mut Segment, start: u32) -> Result<(), F> {
        let has_header = segment.read(self, start)?;
        while has_header && segment.end < start + self.bytes() {
            let mut name = [0; NAME_BYTES as usize];
            let is_marked = self.is_marked(segment.end);
            let used_until = match self.read_entry(segment.end, 0, &mut name) {
                Ok(entry) if is_marked => {
                    segment.contents.track::<F>(entry.kind, segment.end, entry.len, &name);
                    segment.end = entry.next;
                    continue;
                }
                // Treating this entry as the torn end of the log would drop acknowledged data.
                // Rule flash.damaged: An entry with a mark was complete, so it is damaged and not torn.
                Err(error) if is_marked => return Err(error),
                // Rule flash.mark.lost: An entry before a marked one has lost its mark, which is damage.
                Ok(entry) if self.is_marked(entry.next) => break,
                // The mark of this entry may be torn, and read as set at the next boot. So the next segment
                // must not erase the entry.
                Ok(entry) => entry.next,
                Err(_) => segment.end,
            };

            // The segment's pages end with the page that holds the words after its last entry.
            segment.erased = ((used_until + Self::LOOKAHEAD) / Self::PAGE + 1) * Self::PAGE;
            return Ok(());
        }

        Err(FlashError::Corrupt { page: self.page_of(start) })
    }

    /// The first page with data, apart from worn bytes, and from parts of the header of `empty` that an
    /// interrupted [`format`](Self::format) has left.
    fn first_used_page(&mut self, empty: &mut Segment) -> Option<u32> {
        for page in 0..self.options.pages {
            empty.start = page * Self::PAGE;
            let header = empty.header(self);
            let mut programmed_bytes = 0;
            let mut is_foreign = false;

            let mut piece = Piece::BLANK;
            for offset in 0..Self::PAGE {
                let index = offset as usize % piece.0.len();
                if index == 0 && self.read(empty.start + offset, &mut piece.0).is_err() {
                    // An unreadable page counts as blank only where `format` may have torn it.
                    if page >= self.options.pages / 2 {
                        return Some(page);
                    }
                    piece = Piece::BLANK;
                }

                let byte = *piece.0.get(index)?;
                let is_mark = (Self::HEADER_END..Self::SEAL).contains(&offset);
                let formatted =
                    if is_mark { 0 } else { header.0.get(offset as usize).copied().unwrap_or(0xFF) };
                programmed_bytes += u32::from(byte != 0xFF);
                is_foreign |= byte & formatted != formatted;
            }

            if is_foreign && programmed_bytes > MAX_WORN_BYTES {
                return Some(page);
            }
        }
        None
    }

    /// Writes the `empty` segment to the first page that is not worn, in the first half of the region. Only
    /// later segments hold data, so a store with data never looks blank.
    fn format(&mut self, empty: &mut Segment) -> Result<(), F> {
        let mut page = 0;
        loop {
            empty.clear::<F>(page * Self::PAGE);
            let result = empty.commit(self);
            page += 1;
            if result.is_ok() || page >= self.options.pages / 2 {
                return result;
            }
        }
    }
}
