//! A region of flash as a ring of bytes, and the entries in it.
//!
//! ```text
//! entry: mark | [blank word] | length u24, kind u8 | body | ones | crc32
//! ```
//!
//! The mark is a word of zeros, and is written last. A *position* is an offset in the region. Positions
//! beyond the end of the region wrap around to its start.

use super::contents::Kind;
use super::{FlashError, FlashOptions};
use crate::frame::crc32;
use embedded_storage::nor_flash::{ErrorType, NorFlash};

pub(super) type Result<T, F> = core::result::Result<T, FlashError<<F as ErrorType>::Error>>;

/// The most that one call of the driver reads or writes.
const PIECE_BYTES: usize = 64;
/// Length of the header of a segment.
pub(super) const HEADER_BYTES: usize = 48;

/// The buffer for one call of the flash driver. Some drivers need it to be aligned.
#[repr(align(4))]
pub(super) struct Piece(pub(super) [u8; PIECE_BYTES]);

impl Piece {
    pub(super) const BLANK: Self = Self([0xFF; PIECE_BYTES]);

    /// The little-endian `u32` at this index, counted in units of four bytes.
    pub(super) fn word(&self, index: usize) -> u32 {
        self.0.as_chunks().0.get(index).map_or(u32::MAX, |word| u32::from_le_bytes(*word))
    }

    pub(super) fn set_word(&mut self, index: usize, word: u32) {
        if let Some(bytes) = self.0.as_chunks_mut().0.get_mut(index) {
            *bytes = word.to_le_bytes();
        }
    }

    /// The first `len` bytes, or the whole buffer if it is shorter.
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
    /// The position of the length field.
    pub(super) content: u32,
    pub(super) next: u32,
}

pub(super) struct Ring<F> {
    flash: F,
    pub(super) options: FlashOptions,
}

impl<F: NorFlash> Ring<F> {
    /// The unit of reading and writing. It has at least four bytes, so that no mark depends on a single bit.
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
    /// The offset in a segment of the mark that follows its header. Even if this mark is torn, the header is
    /// not.
    pub(super) const HEADER_END: u32 = (HEADER_BYTES as u32).next_multiple_of(Self::WORD);
    /// The offset in a segment of the mark that confirms its header.
    pub(super) const CONFIRMATION: u32 = Self::HEADER_END + Self::WORD;
    /// The offset in a segment of the mark that is set once the segment has a successor.
    pub(super) const SEAL: u32 = Self::CONFIRMATION + Self::WORD;
    /// The offset in a segment of its first entry.
    pub(super) const FIRST_ENTRY: u32 = Self::SEAL + Self::WORD;
    /// The largest distance between the mark of an entry and its length field.
    pub(super) const LOOKAHEAD: u32 = 2 * Self::WORD;

    pub(super) fn new(flash: F, options: FlashOptions) -> Result<Self, F> {
        let bytes = u64::from(options.pages) * u64::from(Self::PAGE);
        let end = u64::from(options.start_bytes) + bytes;
        // A position can exceed the region by twice its length, and has to fit into 32 bits.
        let is_inside = end <= (flash.capacity() as u64).min(u32::MAX.into()) && bytes <= 1 << 30;
        if !options.start_bytes.is_multiple_of(Self::PAGE) || !is_inside {
            return Err(FlashError::InvalidRegion);
        }
        Ok(Self { flash, options })
    }

    /// The space that an entry with a body of `len` bytes takes.
    pub(super) const fn entry_bytes(len: u32) -> u32 {
        Self::WORD + Self::content_bytes(len)
    }

    /// The space for the length field, a body of `len` bytes and the checksum, rounded up to whole words.
    pub(super) const fn content_bytes(len: u32) -> u32 {
        (len + 8 + Self::WORD - 1) & !(Self::WORD - 1)
    }

    pub(super) const fn bytes(&self) -> u32 {
        self.options.pages * Self::PAGE
    }

    /// Wraps a position around the end of the region, so that the result is below `bytes()`.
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
        let is_written = self.flash.write(self.options.start_bytes + self.wrap(at), bytes).is_ok();
        self.verify(at, bytes, is_written)
    }

    /// Erases a page, and verifies it.
    pub(super) fn erase(&mut self, at: u32) -> Result<(), F> {
        let from = self.options.start_bytes + self.wrap(at);
        let is_erased = self.flash.erase(from, from + Self::PAGE).is_ok();

        let blank = Piece::BLANK;
        // Rule flash.verify.erase: An erase is read back, so that a worn byte never looks like a mark.
        for index in 0..Self::PAGE / PIECE_BYTES as u32 {
            self.verify(at + index * PIECE_BYTES as u32, &blank.0, is_erased)?;
        }
        Ok(())
    }

    /// Checks a piece after a call of the driver. A failed call counts as wear if the device can still read.
    fn verify(&mut self, at: u32, expected: &[u8], has_succeeded: bool) -> Result<(), F> {
        let mut piece = Piece::BLANK;
        let stored = piece.first(expected.len() as u32);
        self.read(at, stored)?;
        // Rule flash.verify: A write is read back, so that data in a worn page are never acknowledged.
        if !has_succeeded || stored != expected {
            return Err(FlashError::Worn);
        }
        Ok(())
    }

    pub(super) fn write_mark(&mut self, at: u32) -> Result<(), F> {
        self.write(at, Piece([0; PIECE_BYTES]).first(Self::WORD))
    }

    /// Returns true if the write of a mark has begun. Everything before the mark is then complete.
    pub(super) fn is_marked(&mut self, at: u32) -> bool {
        let mut word = Piece::BLANK;
        // On flash with error correction, reading a torn word fails. A read error therefore means that the
        // write of the mark has begun.
        let is_torn = self.read(at, word.first(Self::WORD)).is_err();
        // A single bit of a blank word can flip by itself, so a mark needs at least two zero bits.
        is_torn || word.0.iter().map(|byte| byte.count_zeros()).sum::<u32>() > 1
    }

    /// Reads and checks the entry at `position`, with or without a mark. Copies the body from byte
    /// `bytes_to_skip` on to `into`, as far as it fits.
    pub(super) fn read_entry(
        &mut self,
        position: u32,
        bytes_to_skip: u32,
        into: &mut [u8],
    ) -> Result<Entry, F> {
        // Find the length field. A blank word may lie between it and the mark.
        let mut piece = Piece::BLANK;
        let mut content = position;
        let mut head = u32::MAX;
        while head == u32::MAX && content < position + Self::LOOKAHEAD {
            content += Self::WORD;
            self.read(content, piece.first(Self::WORD))?;
            head = piece.word(0);
        }

        // The lower three bytes of the head are the length of the body, and the top byte is the kind.
        let len = head & 0xFF_FFFF;
        let page = self.page_of(position);
        let kind = match Kind::decode((head >> 24) as u8) {
            Some(kind) if len < self.bytes() => kind,
            Some(_) | None => return Err(FlashError::Corrupt { page }),
        };

        let content_bytes = Self::content_bytes(len);
        let mut bytes_read = 0;
        let mut checksum = 0;
        let mut stored_checksum = 0_u32;
        while bytes_read < content_bytes {
            let bytes = piece.first(self.piece_len(content + bytes_read, content_bytes - bytes_read));
            self.read(content + bytes_read, bytes)?;
            for &byte in &*bytes {
                // The checksum covers the four bytes of length and kind, and the body.
                if bytes_read < 4 + len {
                    checksum = crc32(checksum, &[byte]);
                    if let Some(to) = bytes_read
                        .checked_sub(4 + bytes_to_skip)
                        .and_then(|index| into.get_mut(index as usize))
                    {
                        *to = byte;
                    }
                }
                // Every byte is shifted in, so the last four remain: the checksum.
                stored_checksum = stored_checksum >> 8 | u32::from(byte) << 24;
                bytes_read += 1;
            }
        }

        // Rule flash.checksum: An entry with a wrong checksum is not used.
        if checksum != stored_checksum {
            return Err(FlashError::Corrupt { page });
        }
        Ok(Entry { kind, len, content, next: content + content_bytes })
    }
}
