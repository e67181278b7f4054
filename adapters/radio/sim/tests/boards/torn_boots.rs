//! Every sequence of four boots that lose power in their header, with torn words that change their reading.

use embedded_storage::nor_flash::{ErrorType, NorFlash, NorFlashErrorKind, ReadNorFlash};
use quorate::{ClusterId, NodeId};
use quorate_radio::{Flash, FlashOptions};

const PAGE: usize = 256;
const OPTIONS: FlashOptions = FlashOptions {
    cluster: ClusterId::new(7),
    node: NodeId::new(1),
    start_bytes: 0,
    pages: 8,
    record_bytes: 8,
    snapshot_bytes: 0,
};
/// The offsets in a page of the first word, the checksum, and the two marks that follow a header.
const CUTS: [usize; 4] = [0, 44, 48, 52];

/// Flash whose power fails at a chosen word, and whose torn words all read as written or all as blank.
#[derive(Clone, Default)]
struct Scripted {
    cells: Vec<u8>,
    torn: Vec<usize>,
    reads_torn_as_blank: bool,
    cut_at: Option<usize>,
    is_off: bool,
}

impl Scripted {
    fn booted(&self, reads_torn_as_blank: bool, cut_at: Option<usize>) -> Self {
        Self { reads_torn_as_blank, cut_at, is_off: false, ..self.clone() }
    }

    fn check_power(&self) -> Result<(), NorFlashErrorKind> {
        if self.is_off { Err(NorFlashErrorKind::Other) } else { Ok(()) }
    }
}

impl ErrorType for Scripted {
    type Error = NorFlashErrorKind;
}

impl ReadNorFlash for Scripted {
    const READ_SIZE: usize = 4;

    fn read(&mut self, offset: u32, bytes: &mut [u8]) -> Result<(), Self::Error> {
        self.check_power()?;
        let range = offset as usize..offset as usize + bytes.len();
        bytes.copy_from_slice(&self.cells[range.clone()]);

        for word in self.torn.iter().filter(|word| self.reads_torn_as_blank && range.contains(word)) {
            bytes[word - range.start..][..4].fill(0xFF);
        }
        Ok(())
    }

    fn capacity(&self) -> usize {
        self.cells.len()
    }
}

impl NorFlash for Scripted {
    const WRITE_SIZE: usize = 4;
    const ERASE_SIZE: usize = PAGE;

    fn erase(&mut self, from: u32, to: u32) -> Result<(), Self::Error> {
        self.check_power()?;
        let range = from as usize..to as usize;
        self.torn.retain(|word| !range.contains(word));
        self.cells[range].fill(0xFF);
        Ok(())
    }

    fn write(&mut self, offset: u32, bytes: &[u8]) -> Result<(), Self::Error> {
        for (at, word) in (offset as usize..).step_by(4).zip(bytes.chunks(4)) {
            self.check_power()?;
            self.cells[at..at + 4].copy_from_slice(word);
            if self.cut_at == Some(at % PAGE) {
                self.torn.push(at);
                self.is_off = true;
            }
        }
        self.check_power()
    }
}

fn search(flash: &Scripted, cuts_left: usize) {
    for reading in [false, true] {
        let mut written = flash.booted(reading, None);
        Flash::open(&mut written, OPTIONS).and_then(|mut store| store.append(b"new")).expect("it has power");
        let mut store = Flash::open(written.booted(!reading, None), OPTIONS).expect("nothing is damaged");
        assert!(store.read_log(&mut [0; 128]).expect("it fits").eq([b"old", b"new"]), "{:?}", flash.torn);

        for cut_at in CUTS.into_iter().filter(|_| cuts_left > 0) {
            let mut cut = flash.booted(reading, Some(cut_at));
            assert!(Flash::open(&mut cut, OPTIONS).is_err());
            search(&cut, cuts_left - 1);
        }
    }
}

#[test]
fn torn_header_never_overrules_a_later_segment() {
    let mut flash = Scripted { cells: vec![0xFF; OPTIONS.pages as usize * PAGE], ..Scripted::default() };
    Flash::open(&mut flash, OPTIONS).and_then(|mut store| store.append(b"old")).expect("it is blank");
    search(&flash, 4);
}
