//! Frames on a serial line.
//!
//! Each frame is encoded with COBS (Cheshire and Baker, SIGCOMM 1997) and lies between two zeros. A receiver
//! that starts in the middle of a frame, or hears noise, therefore finds the next frame. The line adds no
//! checksum, because each frame has one.

use crate::FRAME_BYTES;

const ENCODED_BYTES: usize = cobs::max_encoding_length(FRAME_BYTES);

/// The most bytes that a frame takes on the line.
pub const MAX_BYTES: usize = ENCODED_BYTES + 2;

/// Encodes a frame with its two delimiters. Returns `None` if it is empty or exceeds [`FRAME_BYTES`].
#[must_use]
pub fn encode(frame: &[u8]) -> Option<heapless::Vec<u8, MAX_BYTES>> {
    if frame.is_empty() || frame.len() > FRAME_BYTES {
        return None;
    }

    let mut line = [0; MAX_BYTES];
    let len = cobs::try_encode(frame, &mut line[1..=ENCODED_BYTES]).ok()?;
    heapless::Vec::from_slice(line.get(..len + 2)?).ok()
}

/// Finds the frames in the bytes of a line.
#[derive(Debug)]
pub struct Decoder {
    received: [u8; ENCODED_BYTES],
    /// Bytes since the last zero, including those that did not fit.
    len: usize,
}

/// The bytes between two zeros are too many, or are not valid COBS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Noise;

impl Decoder {
    /// A decoder that has received nothing.
    #[must_use]
    pub const fn new() -> Self {
        Self { received: [0; ENCODED_BYTES], len: 0 }
    }

    /// Handles the next byte, and returns the frame that it completes.
    ///
    /// # Errors
    /// The byte ends something that is no frame. The decoder is ready for the next frame.
    pub fn push(&mut self, byte: u8) -> Result<Option<&[u8]>, Noise> {
        if byte != 0 {
            if let Some(stored) = self.received.get_mut(self.len) {
                *stored = byte;
            }
            self.len = self.len.saturating_add(1);
            return Ok(None);
        }

        let encoded_len = core::mem::take(&mut self.len);
        if encoded_len == 0 {
            return Ok(None);
        }

        let encoded = self.received.get_mut(..encoded_len).ok_or(Noise)?;
        let len = cobs::decode_in_place(encoded).map_err(|_| Noise)?;
        Ok(encoded.get(..len))
    }
}

impl Default for Decoder {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_has_golden_bytes() {
        assert_eq!(encode(&[7, 0, 8, 9]).as_deref(), Some(&[0, 2, 7, 3, 8, 9, 0][..]));
    }
}
