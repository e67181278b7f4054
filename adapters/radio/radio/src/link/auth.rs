//! Authenticated encryption of frames with a key that all nodes of a cluster share.
//!
//! The scheme is XChaCha20-Poly1305, except that the last four bytes of its nonce are used instead of being
//! zero. HChaCha20 derives a key for each sender from the cluster's key, the cluster and the sender.
//! ChaCha20-Poly1305 (RFC 8439) encrypts each frame with that key; the nonce is the sender's incarnation and
//! the frame's counter. The header is authenticated.
//!
//! # Nonces are never reused
//!
//! A counter is used once per incarnation, and the incarnation is kept in flash. A node that loses its flash
//! does not know which nonces it used, and sends a few claims before it learns of the loss. The counters of a
//! member therefore start at 48 bits from the chip's generator. A client has no flash, and draws the 32 bits
//! of its incarnation too.
//!
//! # Limits
//!
//! A replayed frame has a valid tag. Members detect replayed frames by a challenge, and replayed commands by
//! their sessions. A bare [`Link`](crate::Link) that has just started accepts the first frame of each peer,
//! even a replayed one. Any holder of the key can send as any node.

use super::DropReason;
use crate::frame::FrameHeader;
use chacha20::{R20, hchacha};
use chacha20poly1305::aead::{AeadInOut, KeyInit};
use chacha20poly1305::{ChaCha20Poly1305, Nonce, Tag};
use core::fmt;
use core::ops::Range;
use quorate::codec::{BufferFull, Sink};

/// Bytes that authentication adds to a frame.
pub(crate) const OVERHEAD_BYTES: usize = KEY_HINT_BYTES + TAG_BYTES;

/// Length of the key hint, before the message.
const KEY_HINT_BYTES: usize = 1;

/// Length of the authentication tag, after the message.
const TAG_BYTES: usize = 16;

/// The secret key of a cluster. A node that has it is trusted.
///
/// ```
/// let key = quorate_radio::Key::new([7; 32]);
/// assert_eq!(format!("{key:?}"), "Key(..)");
/// ```
#[derive(Clone)]
pub struct Key([u8; 32]);

impl Key {
    /// Takes 32 bytes of a cryptographic random generator. Each cluster needs its own key.
    #[must_use]
    pub const fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// One byte that identifies the key, and differs between two keys with a probability of 255/256. The
    /// receiver uses it to tell a frame under another key from a forged frame.
    fn key_hint(&self) -> u8 {
        // No cluster and no node has an ID of all ones, so this input never derives the key of a sender.
        self.derive([0xFF; 16]).first().copied().unwrap_or_default()
    }

    fn derive(&self, context: [u8; 16]) -> chacha20poly1305::Key {
        hchacha::<R20>(&self.0.into(), &context.into())
    }

    /// The cipher for the sender of a frame. Its key is derived from the IDs of the cluster and the sender.
    fn cipher(&self, header: &FrameHeader) -> ChaCha20Poly1305 {
        let mut context = [0; 16];
        let numbers = [header.cluster.get().to_le_bytes(), header.from.get().to_le_bytes()];
        context.copy_from_slice(numbers.as_flattened());
        ChaCha20Poly1305::new(&self.derive(context))
    }

    /// Appends the key hint, the encrypted message and the tag to `frame`, which holds the header already.
    pub(crate) fn append_sealed<const FRAME: usize>(
        &self,
        header: &FrameHeader,
        message: &[u8],
        frame: &mut heapless::Vec<u8, FRAME>,
    ) -> Result<(), BufferFull> {
        frame.put(&[self.key_hint()])?;
        let start = frame.len();
        frame.put(message)?;

        let (associated_data, message) = frame.split_at_mut_checked(start).ok_or(BufferFull)?;
        let tag = self.seal(header, associated_data, message).ok_or(BufferFull)?;
        frame.put(&tag)
    }

    /// Decrypts the message of a frame whose header ends at `start`, and returns its range.
    pub(crate) fn open_frame(
        &self,
        header: &FrameHeader,
        start: usize,
        frame: &mut [u8],
    ) -> Result<Range<usize>, DropReason> {
        if frame.get(start) != Some(&self.key_hint()) {
            return Err(DropReason::OtherKey);
        }

        let start = start.saturating_add(KEY_HINT_BYTES);
        let (associated_data, rest) = frame.split_at_mut_checked(start).ok_or(DropReason::Damaged)?;
        let (message, tag) = rest.split_last_chunk_mut::<TAG_BYTES>().ok_or(DropReason::Damaged)?;
        let is_authentic = self.open(header, associated_data, message, *tag);
        if is_authentic { Ok(start..start.saturating_add(message.len())) } else { Err(DropReason::Forged) }
    }

    /// Encrypts a message in place. Returns the tag, which authenticates the message and the
    /// `associated_data`.
    fn seal(
        &self,
        header: &FrameHeader,
        associated_data: &[u8],
        message: &mut [u8],
    ) -> Option<[u8; TAG_BYTES]> {
        let cipher = self.cipher(header);
        let tag = cipher.encrypt_inout_detached(&nonce(header), associated_data, message.into()).ok()?;
        Some(tag.into())
    }

    /// Decrypts a message in place if the tag authenticates the message and the `associated_data`. Returns
    /// false otherwise.
    fn open(
        &self,
        header: &FrameHeader,
        associated_data: &[u8],
        message: &mut [u8],
        tag: [u8; TAG_BYTES],
    ) -> bool {
        let tag: Tag = tag.into();
        self.cipher(header)
            .decrypt_inout_detached(&nonce(header), associated_data, message.into(), &tag)
            .is_ok()
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(..)")
    }
}

fn nonce(header: &FrameHeader) -> Nonce {
    let mut nonce = [0; 12];
    // Each frame of each incarnation has its own nonce.
    let numbers = header.incarnation.to_le_bytes().into_iter().chain(header.counter.to_le_bytes());
    for (slot, byte) in nonce.iter_mut().zip(numbers) {
        *slot = byte;
    }
    nonce.into()
}
