//! A serial line, through embedded-io-async.

use super::{Radio, RadioError};
use embedded_io_async::{Read, Write};
use quorate_radio::{FRAME_BYTES, Phy};

const ENCODED_BYTES: usize = cobs::max_encoding_length(FRAME_BYTES);

/// Frames over a serial line: to a modem that broadcasts them, or on a shared bus.
///
/// Each frame is encoded with COBS (Cheshire and Baker, SIGCOMM 1997) and lies between two zeros. So a
/// receiver that starts in the middle of one, or hears noise, finds the next. The port must buffer what it
/// receives.
pub struct Serial<P> {
    port: P,
    phy: Phy,
    received: [u8; ENCODED_BYTES],
    /// Bytes since the last zero, including those that did not fit.
    len: usize,
}

impl<P> Serial<P> {
    /// Takes a port, with the timing of the line or of the radio behind it.
    pub const fn new(port: P, phy: Phy) -> Self {
        Self { port, phy, received: [0; ENCODED_BYTES], len: 0 }
    }
}

impl<P: Read + Write> Radio for Serial<P> {
    const MTU: usize = FRAME_BYTES;

    fn phy(&self) -> Phy {
        self.phy
    }

    async fn send(&mut self, frame: &[u8]) -> Result<(), RadioError> {
        let mut line = [0; ENCODED_BYTES + 2];
        let len = cobs::try_encode(frame, &mut line[1..=ENCODED_BYTES]).map_err(|_| RadioError)?;
        self.port.write_all(line.get(..len + 2).ok_or(RadioError)?).await.map_err(|_| RadioError)?;
        self.port.flush().await.map_err(|_| RadioError)
    }

    async fn receive(&mut self, buffer: &mut [u8]) -> Result<usize, RadioError> {
        // Endless noise must not keep other tasks from running.
        for _ in 0..8 * ENCODED_BYTES {
            let mut byte = [0];
            self.port.read_exact(&mut byte).await.map_err(|_| RadioError)?;
            if byte != [0] {
                self.received.get_mut(self.len).into_iter().for_each(|place| *place = byte[0]);
                self.len = self.len.saturating_add(1);
            } else if let Some(encoded @ [_, ..]) = self.received.get_mut(..core::mem::take(&mut self.len))
                && let Ok(len) = cobs::decode_in_place(encoded)
                && let Some(len) = encoded.get(..len).and_then(|frame| super::copy_frame(frame, buffer))
            {
                return Ok(len);
            }
        }
        Err(RadioError)
    }
}
