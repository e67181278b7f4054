//! Finds the current segment when the store is opened.
//!
//! A torn word may read differently each time, so no decision may be fatal if the next boot makes the other
//! one. A mark that is torn says that all before it is complete, and that nothing after it was acknowledged.
//! Either reading of it is right.

use super::FlashError;
use super::contents::NAME_BYTES;
use super::ring::{Piece, Result, Ring};
use super::segment::Segment;
use embedded_storage::nor_flash::NorFlash;

/// The order in which segments are tried, from the greatest: their serial, and above it [`CONFIRMED`].
type Rank = u64;
/// The header has its mark. One without may be torn, and is the last resort.
const CONFIRMED: Rank = 1 << u32::BITS;

impl<F: NorFlash> Ring<F> {
    /// Reads the segment with all acknowledged entries, and gives it the greatest serial of any segment.
    /// Formats blank flash.
    #[inline(never)]
    pub(super) fn recover(&mut self, segment: &mut Segment) -> Result<(), F> {
        let (mut tried, mut last_serial, mut damage) = (Rank::MAX, 0, None);
        for attempt in 0..=self.options.pages {
            let (mut best, mut best_rank) = (None, 0);
            for start in (0..self.options.pages).map(|page| page * Self::PAGE) {
                if !segment.read(self, start)? {
                    continue;
                }
                let rank = Rank::from(segment.serial)
                    + CONFIRMED * Rank::from(self.is_marked(start + Self::CONFIRMATION));
                if (best_rank..tried).contains(&rank) {
                    (best, best_rank) = (Some(start), rank);
                }
                last_serial = last_serial.max(segment.serial);
            }
            if attempt == 0 && best_rank < CONFIRMED {
                let Some(page) = self.first_used_page() else { return self.format(segment) };
                best.ok_or(FlashError::NotEmpty { page })?;
            }
            let Some(start) = best else { break };
            tried = best_rank;
            match self.scan(segment, start) {
                // Rule flash.sealed: A segment whose successor is lost does not take its place.
                Ok(()) if self.is_marked(start + Self::SEAL) => {
                    return Err(damage.unwrap_or(FlashError::Corrupt { page: self.page_of(start) }));
                }
                Ok(()) => {
                    segment.serial = last_serial;
                    return Ok(());
                }
                Err(error) => _ = damage.get_or_insert(error),
            }
        }
        Err(damage.unwrap_or(FlashError::Corrupt { page: 0 }))
    }

    /// Reads a segment up to its first entry without a mark.
    fn scan(&mut self, segment: &mut Segment, start: u32) -> Result<(), F> {
        let has_header = segment.read(self, start)?;
        while has_header && segment.end < start + self.bytes() {
            let mut name = [0; NAME_BYTES as usize];
            let is_marked = self.is_marked(segment.end);
            let used = match self.read_entry(segment.end, 0, &mut name) {
                Ok(entry) if is_marked => {
                    segment.contents.track::<F>(entry.kind, segment.end, entry.len, &name);
                    segment.end = entry.next;
                    continue;
                }
                // Rule flash.damaged: An entry with a mark was complete, so it is damaged and not torn.
                Err(error) if is_marked => return Err(error),
                // Rule flash.mark.lost: An entry that another follows has had a mark.
                Ok(entry) if self.is_marked(entry.next) => break,
                // Its mark may be torn, and be seen at the next boot. So the next segment must spare it.
                Ok(entry) => entry.next,
                Err(_) => segment.end,
            };
            segment.erased = ((used + Self::LOOKAHEAD) / Self::PAGE + 1) * Self::PAGE;
            return Ok(());
        }
        Err(FlashError::Corrupt { page: self.page_of(start) })
    }

    /// The first page with more than a power cut during [`format`](Self::format) leaves.
    fn first_used_page(&mut self) -> Option<u32> {
        let (mut piece, mut at) = (Piece::BLANK, Self::SEAL);
        while at < self.bytes() {
            let bytes = piece.first(self.piece_len(at, Self::PAGE - at % Self::PAGE));
            let is_blank = match self.read(at, bytes) {
                Ok(()) => bytes.iter().all(|byte| *byte == 0xFF),
                Err(_) => at < Self::PAGE,
            };
            if !is_blank {
                return Some(self.page_of(at));
            }
            at += bytes.len() as u32;
        }
        None
    }

    /// Writes an empty segment. Data only ever go to its successors, so a store with data never looks blank.
    fn format(&mut self, segment: &mut Segment) -> Result<(), F> {
        segment.clear::<F>(0);
        (segment.incarnation, segment.serial) = (0, 0);
        segment.commit(self)
    }
}
