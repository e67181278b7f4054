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

/// The order in which segments are tried, from the greatest: whether the header has its mark, and the serial.
type Rank = (bool, u32);

impl<F: NorFlash> Ring<F> {
    /// Returns the segment with all acknowledged entries, and with the greatest serial of any segment.
    /// Formats blank flash.
    pub(super) fn recover(&mut self) -> Result<Segment, F> {
        let (mut tried, mut damage) = (None, None);
        for _ in 0..=self.options.pages {
            let (best, last_serial) = self.best_segment(tried)?;
            if tried.is_none() && best.is_none_or(|((is_confirmed, _), _)| !is_confirmed) {
                let Some(page) = self.first_used_page() else { return self.format() };
                damage = best.is_none().then_some(FlashError::NotEmpty { page });
            }
            let Some((rank, start)) = best else { break };
            tried = Some(rank);
            match self.scan(start) {
                // Rule flash.sealed: A segment whose successor is lost does not take its place.
                Ok(_) if self.is_marked(start + Self::SEAL) => {
                    return Err(damage.unwrap_or(FlashError::Corrupt { page: self.page_of(start) }));
                }
                Ok(mut segment) => {
                    segment.serial = last_serial;
                    return Ok(segment);
                }
                Err(error) => damage = damage.or(Some(error)),
            }
        }
        Err(damage.unwrap_or(FlashError::Corrupt { page: 0 }))
    }

    /// The rank and the start of the best segment below a rank, and the greatest serial.
    fn best_segment(&mut self, below: Option<Rank>) -> Result<(Option<(Rank, u32)>, u32), F> {
        let (mut best, mut last_serial) = (None, 0);
        for page in 0..self.options.pages {
            let start = page * Self::PAGE;
            let Some(Segment { serial, .. }) = Segment::read(self, start)? else { continue };
            // A header without its mark may be torn, and is the last resort.
            let rank = (self.is_marked(start + Self::CONFIRMATION), serial);
            if below.is_none_or(|below| rank < below) {
                best = best.max(Some((rank, start)));
            }
            last_serial = last_serial.max(serial);
        }
        Ok((best, last_serial))
    }

    /// Reads a segment up to its first entry without a mark.
    fn scan(&mut self, start: u32) -> Result<Segment, F> {
        let corrupt = FlashError::Corrupt { page: self.page_of(start) };
        let Some(mut segment) = Segment::read(self, start)? else { return Err(corrupt) };
        while segment.end < start + self.bytes() {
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
            segment.erased = used.next_multiple_of(Self::PAGE);
            return Ok(segment);
        }
        Err(corrupt)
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
    fn format(&mut self) -> Result<Segment, F> {
        let mut segment = Segment::new::<F>(0, 0, 0);
        segment.commit(self)?;
        Ok(segment)
    }
}
