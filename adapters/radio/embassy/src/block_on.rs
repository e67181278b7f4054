//! Flash whose driver is only `async`.

use embassy_futures::block_on;
use embedded_storage::nor_flash::{ErrorType, NorFlash, ReadNorFlash};
use embedded_storage_async::nor_flash as asynchronous;

/// Gives a driver of `embedded-storage-async` the traits of `embedded-storage`, by polling it in a loop.
///
/// Meanwhile the processor does not sleep, and no other task of the same executor runs. The driver must
/// therefore make progress through interrupts alone. It hangs if it waits for another task, for example to
/// get a shared bus. If the driver awaits a timer, enable one of the `generic-queue` features of
/// embassy-time.
#[derive(Debug)]
pub struct BlockOn<F>(pub F);

impl<F: ErrorType> ErrorType for BlockOn<F> {
    type Error = F::Error;
}

impl<F: asynchronous::ReadNorFlash> ReadNorFlash for BlockOn<F> {
    const READ_SIZE: usize = F::READ_SIZE;

    fn read(&mut self, offset: u32, bytes: &mut [u8]) -> Result<(), F::Error> {
        block_on(self.0.read(offset, bytes))
    }

    fn capacity(&self) -> usize {
        self.0.capacity()
    }
}

impl<F: asynchronous::NorFlash> NorFlash for BlockOn<F> {
    const WRITE_SIZE: usize = F::WRITE_SIZE;
    const ERASE_SIZE: usize = F::ERASE_SIZE;

    fn erase(&mut self, from: u32, to: u32) -> Result<(), F::Error> {
        block_on(self.0.erase(from, to))
    }

    fn write(&mut self, offset: u32, bytes: &[u8]) -> Result<(), F::Error> {
        block_on(self.0.write(offset, bytes))
    }
}
