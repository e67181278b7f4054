//! The interface to a radio, and bindings to the drivers of some.

#[cfg(all(feature = "esp-now", any(target_arch = "riscv32", target_arch = "xtensa")))]
mod esp_now;
#[cfg(feature = "lora")]
mod lora;
#[cfg(all(feature = "nrf", target_arch = "arm"))]
mod nrf;
#[cfg(feature = "serial")]
pub(crate) mod serial;
#[cfg(feature = "udp")]
mod udp;

#[cfg(feature = "lora")]
pub use lora::Lora;
#[cfg(all(feature = "nrf", target_arch = "arm"))]
pub use nrf::Ieee802154;
#[cfg(feature = "serial")]
pub use serial::Serial;
#[cfg(feature = "udp")]
pub use udp::Udp;

use embassy_futures::select::{Either, select};
use embassy_time::Instant;
use quorate_radio::Phy;

/// Broadcasts short frames, any of which may be lost or damaged. All voters must hear each other.
///
/// A radio needs no addresses, queue, retry or backoff of its own. With the feature `esp-now`, `EspNow` of
/// `esp-radio` implements this trait.
#[expect(async_fn_in_trait, reason = "a radio stays in its task")]
pub trait Radio {
    /// Length of the longest frame in bytes: at least 80. No more than 127 bytes are used.
    const MTU: usize;

    /// The timing of frames, from which heartbeats and timeouts follow. It must be the same in a whole
    /// cluster.
    fn phy(&self) -> Phy;

    /// Sends a frame once, if the channel is free. A board never cancels this call, and does nothing else
    /// meanwhile. A driver that can wait without end needs a timeout of its own.
    ///
    /// # Errors
    /// The frame was not sent. The board retries after a backoff.
    async fn send(&mut self, frame: &[u8]) -> Result<(), RadioError>;

    /// Listens until a frame that fits `buffer` has arrived, and returns its length. The future is often
    /// dropped before it completes, unless the radio overrides [`receive_until`](Self::receive_until).
    ///
    /// # Errors
    /// The hardware failed. The board retries after a pause.
    async fn receive(&mut self, buffer: &mut [u8]) -> Result<usize, RadioError>;

    /// Listens until a frame has arrived or `stop` completes. A board receives only through this call, and
    /// never cancels it.
    ///
    /// The default cancels [`receive`](Self::receive). If the driver forbids that, override this method, and
    /// poll `stop` only where the driver may be interrupted. A wrapper of such a radio has to forward the
    /// call.
    fn receive_until<S: Future>(
        &mut self,
        buffer: &mut [u8],
        stop: S,
    ) -> impl Future<Output = Either<Result<usize, RadioError>, S::Output>> {
        select(self.receive(buffer), stop)
    }

    /// Switches the receiver off until the next call, which comes at `until` or when a task has a command.
    /// The receiver may be off already. A board never cancels this call.
    async fn sleep(&mut self, _until: Instant) {}
}

/// The channel is busy, or the hardware failed. Both are counted, and neither stops a board.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RadioError;

/// Copies a frame to the front of a buffer, if it fits.
#[allow(dead_code, reason = "some radios use it")]
fn copy_frame(frame: &[u8], buffer: &mut [u8]) -> Option<usize> {
    buffer.get_mut(..frame.len())?.copy_from_slice(frame);
    Some(frame.len())
}
