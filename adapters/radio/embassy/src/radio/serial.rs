//! A serial line, through embedded-io-async.

use super::{Radio, RadioError};
use embedded_io_async::{Read, Write};
use quorate_radio::{FRAME_BYTES, Phy, line};

/// Frames over a serial line: to a modem that broadcasts them, or on a shared bus.
///
/// [`line`](mod@line) describes the encoding. The port must buffer received bytes, so that a cancelled
/// `read` loses none. A write is never cancelled.
pub struct Serial<P> {
    port: P,
    phy: Phy,
    decoder: line::Decoder,
}

impl<P> Serial<P> {
    /// Takes a port, with the timing of the line or of the radio behind it.
    pub const fn new(port: P, phy: Phy) -> Self {
        Self { port, phy, decoder: line::Decoder::new() }
    }
}

impl<P: Read + Write> Radio for Serial<P> {
    const MTU: usize = FRAME_BYTES;

    fn phy(&self) -> Phy {
        self.phy
    }

    async fn send(&mut self, frame: &[u8]) -> Result<(), RadioError> {
        write_frame(&mut self.port, frame).await
    }

    async fn receive(&mut self, buffer: &mut [u8]) -> Result<usize, RadioError> {
        read_frame(&mut self.port, &mut self.decoder, buffer).await
    }
}

pub(crate) async fn write_frame(port: &mut impl Write, frame: &[u8]) -> Result<(), RadioError> {
    let bytes = line::encode(frame).ok_or(RadioError)?;
    port.write_all(&bytes).await.map_err(|_| RadioError)?;
    port.flush().await.map_err(|_| RadioError)
}

/// Waits for a frame that fits `buffer`, and returns its length.
pub(crate) async fn read_frame(
    port: &mut impl Read,
    decoder: &mut line::Decoder,
    buffer: &mut [u8],
) -> Result<usize, RadioError> {
    // The loop gives up after the length of eight frames. Otherwise endless noise would keep other tasks from
    // running.
    for _ in 0..8 * line::MAX_BYTES {
        let mut byte = [0];
        let Ok(1) = port.read(&mut byte).await else { return Err(RadioError) };

        let Ok(Some(frame)) = decoder.push(byte[0]) else { continue };
        if let Some(len) = super::copy_frame(frame, buffer) {
            return Ok(len);
        }
    }
    Err(RadioError)
}
