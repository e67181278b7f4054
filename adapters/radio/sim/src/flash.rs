//! NOR flash in memory, whose power can fail at any word or page.

use crate::world::stall;
use embedded_storage::nor_flash::{self as nor, ErrorType, NorFlash, NorFlashErrorKind, ReadNorFlash};
use quorate::Rng;
use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

/// Flash with words of `WORD` bytes and pages of `PAGE` bytes, of which reads are multiples of `READ` bytes.
///
/// After an interrupted write or erase, each bit is changed, unchanged, or random at each read. With
/// [error correction](Self::has_ecc), such a word cannot be read instead, unless it happens to look old or
/// new.
///
/// # Panics
/// A call is not aligned, or writes a word that was written or torn since its page was last erased.
#[derive(Clone, Debug)]
pub struct Nor<const WORD: usize, const PAGE: usize, const READ: usize = 1> {
    /// The content. A test may damage it.
    pub cells: Vec<u8>,
    unstable_bits: Vec<u8>,
    is_used: Vec<bool>,
    /// True if a torn word is a read error.
    pub has_ecc: bool,
    /// Number of erases of each page.
    pub erases: Vec<u32>,
    /// A byte that no write changes.
    pub worn_byte: Option<usize>,
    /// Further worn bytes, each with its offset.
    pub wear: Vec<(usize, Wear)>,
    /// Number of words and pages that are still written or erased before the power fails.
    pub power_cut_after: Option<u64>,
    is_off: bool,
    rng: Rng,
}

/// The way in which a byte is worn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wear {
    /// No write changes the byte, and the driver does not notice.
    StuckAtOne,
    /// The byte is zero after an erase, and the driver does not notice.
    StuckAtZero,
    /// A write of its word fails, and tears the word.
    WriteError,
    /// An erase of its page fails, and changes nothing.
    EraseError,
}

impl Wear {
    /// All kinds of wear.
    pub const ALL: [Self; 4] = [Self::StuckAtOne, Self::StuckAtZero, Self::WriteError, Self::EraseError];
}

/// An error of simulated flash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NorError {
    /// The power has failed.
    PowerOff,
    /// Error correction has failed.
    Uncorrectable,
    /// A write or an erase has failed at a worn byte.
    Worn,
}

impl nor::NorFlashError for NorError {
    fn kind(&self) -> NorFlashErrorKind {
        NorFlashErrorKind::Other
    }
}

impl<const WORD: usize, const PAGE: usize, const READ: usize> Nor<WORD, PAGE, READ> {
    /// Blank flash.
    #[must_use]
    pub fn new(pages: usize, seed: u64) -> Self {
        Self {
            cells: vec![0xFF; pages * PAGE],
            unstable_bits: vec![0; pages * PAGE],
            is_used: vec![false; pages * PAGE / WORD],
            has_ecc: false,
            erases: vec![0; pages],
            worn_byte: None,
            wear: Vec::new(),
            power_cut_after: None,

            is_off: false,
            rng: Rng::new(seed),
        }
    }

    /// Restores the power.
    pub fn power_on(&mut self) {
        (self.power_cut_after, self.is_off) = (None, false);
    }

    /// Wears out a random byte of a page. Half of these bytes are in the header of a segment, or near it.
    pub fn wear_out(&mut self, page: usize) {
        let span = if self.rng.below(2) == 0 { 64 + 2 * WORD } else { PAGE };
        let at = page * PAGE + self.rng.below(span as u64) as usize;
        let wear = Wear::ALL[self.rng.below(Wear::ALL.len() as u64) as usize];
        self.wear.push((at, wear));
    }

    fn has_wear(&self, range: Range<usize>, kind: Wear) -> bool {
        self.wear.iter().any(|(at, wear)| *wear == kind && range.contains(at))
    }

    /// Counts a word or a page. Returns whether the power fails during it.
    fn is_cut(&mut self) -> Result<bool, NorError> {
        if self.is_off {
            return Err(NorError::PowerOff);
        }
        if let Some(left) = self.power_cut_after.as_mut() {
            (self.is_off, *left) = (*left == 0, left.saturating_sub(1));
        }
        Ok(self.is_off)
    }

    /// Interrupts the change of some bytes to `wanted`: at its very start, early, half way, late, or at its
    /// very end.
    fn tear(&mut self, range: Range<usize>, wanted: impl Fn(usize) -> u8) -> NorError {
        let progress = self.rng.below(5) as usize;
        for at in range {
            let [a, b, c, d, e, f, ..] = self.rng.next().to_le_bytes();
            let (differing, few) = (self.cells[at] ^ wanted(at), a & b & c & d & e);
            self.cells[at] ^= differing & [0, few, f, !few, 0xFF][progress];
            self.unstable_bits[at] |= differing & [0, few, a & b, few, 0][progress];
            if self.has_ecc && !progress.is_multiple_of(4) {
                self.unstable_bits[at] = 1;
            }
            self.is_used[at / WORD] = true;
        }
        NorError::PowerOff
    }
}

impl<const WORD: usize, const PAGE: usize, const READ: usize> ErrorType for Nor<WORD, PAGE, READ> {
    type Error = NorError;
}

impl<const WORD: usize, const PAGE: usize, const READ: usize> ReadNorFlash for Nor<WORD, PAGE, READ> {
    const READ_SIZE: usize = READ;

    fn read(&mut self, offset: u32, bytes: &mut [u8]) -> Result<(), NorError> {
        nor::check_read(self, offset, bytes.len()).expect("a valid read");
        if self.is_off {
            return Err(NorError::PowerOff);
        }
        let range = offset as usize..offset as usize + bytes.len();
        bytes.copy_from_slice(&self.cells[range.clone()]);
        for (byte, unstable) in
            bytes.iter_mut().zip(&self.unstable_bits[range]).filter(|(_, bits)| **bits != 0)
        {
            if self.has_ecc {
                return Err(NorError::Uncorrectable);
            }
            *byte ^= unstable & self.rng.next() as u8;
        }
        Ok(())
    }

    fn capacity(&self) -> usize {
        self.cells.len()
    }
}

impl<const WORD: usize, const PAGE: usize, const READ: usize> NorFlash for Nor<WORD, PAGE, READ> {
    const WRITE_SIZE: usize = WORD;
    const ERASE_SIZE: usize = PAGE;

    fn erase(&mut self, from: u32, to: u32) -> Result<(), NorError> {
        nor::check_erase(self, from, to).expect("a valid erase");

        for start in (from as usize..to as usize).step_by(PAGE) {
            if self.is_cut()? {
                return Err(self.tear(start..start + PAGE, |_| 0xFF));
            }
            self.erases[start / PAGE] += 1;
            if self.has_wear(start..start + PAGE, Wear::EraseError) {
                return Err(NorError::Worn);
            }

            self.cells[start..start + PAGE].copy_from_slice(&[0xFF; PAGE]);
            self.unstable_bits[start..start + PAGE].copy_from_slice(&[0; PAGE]);
            self.is_used[start / WORD..(start + PAGE) / WORD].fill(false);
            for &(at, wear) in &self.wear {
                if wear == Wear::StuckAtZero && at / PAGE == start / PAGE {
                    self.cells[at] = 0;
                }
            }
        }
        Ok(())
    }

    fn write(&mut self, offset: u32, bytes: &[u8]) -> Result<(), NorError> {
        nor::check_write(self, offset, bytes.len()).expect("a valid write");
        for (start, word) in (offset as usize..).step_by(WORD).zip(bytes.chunks(WORD)) {
            let is_cut = self.is_cut()?;
            assert!(
                !std::mem::replace(&mut self.is_used[start / WORD], true),
                "the word at {start} is written twice"
            );
            if is_cut {
                return Err(self.tear(start..start + WORD, |at| word[at - start]));
            }
            if self.has_wear(start..start + WORD, Wear::WriteError) {
                self.tear(start..start + WORD, |at| word[at - start]);
                return Err(NorError::Worn);
            }

            for (at, byte) in (start..).zip(word) {
                if self.worn_byte != Some(at) && !self.has_wear(at..at + 1, Wear::StuckAtOne) {
                    self.cells[at] &= byte;
                }
            }
        }
        Ok(())
    }
}

/// The flash of a board, with the geometry and the times of an nRF52840: 41 µs for a word, 85 ms for a page.
///
/// Meanwhile the board neither hears nor sends, and its other tasks wait. [`Nor::power_cut_after`] cuts the
/// power within that time. A board that is switched off within it has finished its writes.
#[derive(Clone, Debug)]
pub struct Chip(pub Rc<RefCell<Nor<4, 4096>>>);

impl ErrorType for Chip {
    type Error = NorError;
}

impl ReadNorFlash for Chip {
    const READ_SIZE: usize = 1;

    fn read(&mut self, offset: u32, bytes: &mut [u8]) -> Result<(), NorError> {
        self.0.borrow_mut().read(offset, bytes)
    }

    fn capacity(&self) -> usize {
        self.0.borrow().capacity()
    }
}

impl NorFlash for Chip {
    const WRITE_SIZE: usize = 4;
    const ERASE_SIZE: usize = 4096;

    fn erase(&mut self, from: u32, to: u32) -> Result<(), NorError> {
        if !self.0.borrow().is_off {
            stall(85_000);
        }
        self.0.borrow_mut().erase(from, to)
    }

    fn write(&mut self, offset: u32, bytes: &[u8]) -> Result<(), NorError> {
        stall(41 * bytes.len() as u64 / 4);
        self.0.borrow_mut().write(offset, bytes)
    }
}
