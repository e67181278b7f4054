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

impl<F: NorFlash> Ring<F> {
    /// Loads the segment that holds all acknowledged entries. The loaded segment's serial number is raised to
    /// the highest one in the region, so that the next segment outranks all others. Blank flash is formatted.
    #[inline(never)]
    pub(super) fn recover(&mut self, segment: &mut Segment) -> Result<(), F> {
        let mut tried_rank = Rank::MAX;
        let mut last_serial = 0;
        let mut first_error = None;

        for attempt in 0..=self.options.pages {
            // Find the segment with the highest rank that has not been tried.
            let mut best = None;
            let mut best_rank = 0;
            for start in (0..self.options.pages).map(|page| page * Self::PAGE) {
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
                last_serial = last_serial.max(segment.serial);
            }

            // Without any confirmed segment, the region may be blank, or hold foreign data.
            if attempt == 0 && best_rank < CONFIRMED {
                let Some(page) = self.first_used_page() else { return self.format(segment) };
                if best.is_none() {
                    return Err(FlashError::NotEmpty { page });
                }
            }

            let Some(start) = best else { break };
            tried_rank = best_rank;
            match self.scan(segment, start) {
                // A sealed segment had a successor, which may have acknowledged further entries.
                // Rule flash.sealed: Recovery fails rather than fall back to a sealed segment.
                Ok(()) if self.is_marked(start + Self::SEAL) => {
                    return Err(first_error.unwrap_or(FlashError::Corrupt { page: self.page_of(start) }));
                }
                Ok(()) => {
                    segment.serial = last_serial;
                    return Ok(());
                }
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

    /// The first page with data, apart from a header that an interrupted [`format`](Self::format) has left.
    fn first_used_page(&mut self) -> Option<u32> {
        let mut piece = Piece::BLANK;
        let mut position = Self::SEAL;
        while position < self.bytes() {
            let bytes = piece.first(self.piece_len(position, Self::PAGE - position % Self::PAGE));
            let is_blank = match self.read(position, bytes) {
                Ok(()) => bytes.iter().all(|byte| *byte == 0xFF),
                // An unreadable word in the first page may be a torn write of `format`, so it counts as
                // blank.
                Err(_) => position < Self::PAGE,
            };
            if !is_blank {
                return Some(self.page_of(position));
            }
            position += bytes.len() as u32;
        }
        None
    }

    /// Writes an empty segment. Only later segments hold data, so a store with data never looks blank.
    fn format(&mut self, segment: &mut Segment) -> Result<(), F> {
        segment.clear::<F>(0);
        segment.incarnation = 0;
        segment.serial = 0;
        segment.commit(self)
    }
}
