//! Flash whose driver blocks, as those for the inner flash of most chips do.

use super::ring::Result;
use super::{Flash, FlashOptions};
use embedded_storage::nor_flash::{self as blocking, ErrorType};
use embedded_storage_async::nor_flash::{NorFlash, ReadNorFlash};

/// Gives a driver of `embedded-storage` the traits of `embedded-storage-async`. Its futures are ready at
/// once.
#[derive(Debug)]
pub struct Blocking<F>(pub F);

impl<F: blocking::NorFlash> Flash<Blocking<F>> {
    /// [`open_async`](Self::open_async) for a driver that blocks. No later call waits for an executor either.
    ///
    /// # Errors
    /// As [`open_async`](Self::open_async).
    pub fn open(flash: F, options: FlashOptions) -> Result<Self, F> {
        embassy_futures::block_on(Self::open_async(Blocking(flash), options))
    }
}

impl<F: ErrorType> ErrorType for Blocking<F> {
    type Error = F::Error;
}

impl<F: blocking::ReadNorFlash> ReadNorFlash for Blocking<F> {
    const READ_SIZE: usize = F::READ_SIZE;

    async fn read(&mut self, offset: u32, bytes: &mut [u8]) -> core::result::Result<(), F::Error> {
        self.0.read(offset, bytes)
    }

    fn capacity(&self) -> usize {
        self.0.capacity()
    }
}

impl<F: blocking::NorFlash> NorFlash for Blocking<F> {
    const WRITE_SIZE: usize = F::WRITE_SIZE;
    const ERASE_SIZE: usize = F::ERASE_SIZE;

    async fn erase(&mut self, from: u32, to: u32) -> core::result::Result<(), F::Error> {
        self.0.erase(from, to)
    }

    async fn write(&mut self, offset: u32, bytes: &[u8]) -> core::result::Result<(), F::Error> {
        self.0.write(offset, bytes)
    }
}
