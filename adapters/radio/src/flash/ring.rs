//! A region of flash as a ring of bytes, and the entries in it.
//!
//! ```text
//! entry: mark | [blank word] | length u24, kind u8 | body | ones | crc32
//! ```
//!
//! The mark is a word of zeros, and is written last. A *position* is an offset in the region, and may go on
//! beyond its end, which is its start again.

use super::contents::Kind;
use super::{FlashError, FlashOptions};
use crate::frame::CRC;
use embedded_storage::nor_flash::{ErrorType, NorFlash};

pub(super) type Result<T, F> = core::result::Result<T, FlashError<<F as ErrorType>::Error>>;

/// The most that one call of the driver reads or writes.
const PIECE_BYTES: usize = 64;
/// Length of the header of a segment.
pub(super) const HEADER_BYTES: usize = 44;

/// Bytes that some drivers need to be aligned.
#[repr(align(4))]
pub(super) struct Piece(pub(super) [u8; PIECE_BYTES]);

impl Piece {
    pub(super) const BLANK: Self = Self([0xFF; PIECE_BYTES]);

    /// The number in the four bytes from `4 * at` on.
    pub(super) fn word(&self, at: usize) -> u32 {
        self.0.as_chunks().0.get(at).map_or(u32::MAX, |word| u32::from_le_bytes(*word))
    }

    pub(super) fn set_word(&mut self, at: usize, word: u32) {
        if let Some(to) = self.0.as_chunks_mut().0.get_mut(at) {
            *to = word.to_le_bytes();
        }
    }

    /// The first `len` bytes, or all.
    pub(super) fn first(&mut self, len: u32) -> &mut [u8] {
        self.0.split_at_mut((len as usize).min(PIECE_BYTES)).0
    }
}

/// An entry with a valid checksum.
#[derive(Clone, Copy, Debug)]
pub(super) struct Entry {
    pub(super) kind: Kind,
    /// Length of the body.
    pub(super) len: u32,
    /// The position of its length.
    pub(super) content: u32,
    /// The position of the next entry.
    pub(super) next: u32,
}

pub(super) struct Ring<F> {
    flash: F,
    pub(super) options: FlashOptions,
}

impl<F: NorFlash> Ring<F> {
    /// The unit of reading and writing. It has at least four bytes, so that no single bit decides.
    pub(super) const WORD: u32 = {
        let word = if F::WRITE_SIZE > F::READ_SIZE { F::WRITE_SIZE } else { F::READ_SIZE };
        assert!(word.is_power_of_two() && word <= 32, "a word of flash has 1, 2, 4, 8, 16 or 32 bytes");
        if word < 4 { 4 } else { word as u32 }
    };
    pub(super) const PAGE: u32 = {
        let page = F::ERASE_SIZE;
        assert!(
            page.is_power_of_two() && page >= 256,
            "a page of flash has 256 bytes, or a higher power of two"
        );
        page as u32
    };
    /// Offsets in a segment: the mark of its header, the mark that it has a successor, and its first entry.
    pub(super) const CONFIRMATION: u32 = (HEADER_BYTES as u32).next_multiple_of(Self::WORD);
    pub(super) const SEAL: u32 = Self::CONFIRMATION + Self::WORD;
    pub(super) const FIRST_ENTRY: u32 = Self::SEAL + Self::WORD;
    /// The farthest offset from the mark of an entry at which its length is looked for.
    pub(super) const LOOKAHEAD: u32 = 2 * Self::WORD;

    pub(super) fn new(flash: F, options: FlashOptions) -> Result<Self, F> {
        let bytes = u64::from(options.pages) * u64::from(Self::PAGE);
        let end = u64::from(options.start_bytes) + bytes;
        // A position can exceed the region by its length again, and has to fit into 32 bits.
        let is_inside = end <= (flash.capacity() as u64).min(u32::MAX.into()) && bytes <= 1 << 30;
        if !options.start_bytes.is_multiple_of(Self::PAGE) || !is_inside {
            return Err(FlashError::InvalidRegion);
        }
        Ok(Self { flash, options })
    }

    /// The room that an entry with a body of `len` bytes takes.
    pub(super) const fn entry_bytes(len: u32) -> u32 {
        Self::WORD + Self::content_bytes(len)
    }

    pub(super) const fn content_bytes(len: u32) -> u32 {
        (len + 8 + Self::WORD - 1) & !(Self::WORD - 1)
    }

    pub(super) const fn bytes(&self) -> u32 {
        self.options.pages * Self::PAGE
    }

    /// The offset in the region of a position.
    #[inline(never)]
    pub(super) fn wrap(&self, at: u32) -> u32 {
        at.checked_rem(self.bytes()).unwrap_or_default()
    }

    pub(super) fn page_of(&self, at: u32) -> u32 {
        self.wrap(at) / Self::PAGE
    }

    /// The length of the next piece from `at` on: at most `len`, and not beyond the end of the region.
    pub(super) fn piece_len(&self, at: u32, len: u32) -> u32 {
        len.min(PIECE_BYTES as u32).min(self.bytes() - self.wrap(at))
    }

    pub(super) fn read(&mut self, at: u32, into: &mut [u8]) -> Result<(), F> {
        self.flash.read(self.options.start_bytes + self.wrap(at), into).map_err(FlashError::Device)
    }

    /// Writes a piece, and verifies it.
    pub(super) fn write(&mut self, at: u32, bytes: &[u8]) -> Result<(), F> {
        self.flash.write(self.options.start_bytes + self.wrap(at), bytes).map_err(FlashError::Device)?;
        let mut piece = Piece::BLANK;
        let stored = piece.first(bytes.len() as u32);
        self.read(at, stored)?;
        // Rule flash.verify: A write is read back.
        if stored != bytes {
            return Err(FlashError::Worn { page: self.page_of(at) });
        }
        Ok(())
    }

    pub(super) fn erase(&mut self, at: u32) -> Result<(), F> {
        let from = self.options.start_bytes + self.wrap(at);
        self.flash.erase(from, from + Self::PAGE).map_err(FlashError::Device)
    }

    pub(super) fn write_mark(&mut self, at: u32) -> Result<(), F> {
        self.write(at, Piece([0; PIECE_BYTES]).first(Self::WORD))
    }

    /// Returns true if the write of a mark has begun. So all that precedes it is complete.
    pub(super) fn is_marked(&mut self, at: u32) -> bool {
        let mut word = Piece::BLANK;
        // With error correction, a torn word cannot be read.
        let is_torn = self.read(at, word.first(Self::WORD)).is_err();
        // A single bit can flip by itself.
        is_torn || word.0.iter().map(|byte| byte.count_zeros()).sum::<u32>() > 1
    }

    /// Reads and checks the entry at `at`, whatever its mark is. Its body from `skip` on is copied to `into`,
    /// as far as it fits.
    pub(super) fn read_entry(&mut self, at: u32, skip: u32, into: &mut [u8]) -> Result<Entry, F> {
        let (mut piece, mut content, mut head) = (Piece::BLANK, at, u32::MAX);
        while head == u32::MAX && content < at + Self::LOOKAHEAD {
            content += Self::WORD;
            self.read(content, piece.first(Self::WORD))?;
            head = piece.word(0);
        }
        let (len, page) = (head & 0xFF_FFFF, self.page_of(at));
        let kind = Kind::decode((head >> 24) as u8).filter(|_| len < self.bytes());
        let kind = kind.ok_or(FlashError::Corrupt { page })?;
        let (total, mut done, mut sum, mut stored_sum) = (Self::content_bytes(len), 0, CRC.digest(), 0_u32);
        while done < total {
            let bytes = piece.first(self.piece_len(content + done, total - done));
            self.read(content + done, bytes)?;
            for &byte in &*bytes {
                if done < 4 + len {
                    sum.update(&[byte]);
                    if let Some(to) = done.checked_sub(4 + skip).and_then(|to| into.get_mut(to as usize)) {
                        *to = byte;
                    }
                }
                (stored_sum, done) = (stored_sum >> 8 | u32::from(byte) << 24, done + 1);
            }
        }
        // Rule flash.checksum: An entry with a wrong checksum is not used.
        if sum.finalize() != stored_sum {
            return Err(FlashError::Corrupt { page });
        }
        Ok(Entry { kind, len, content, next: content + total })
    }
}
