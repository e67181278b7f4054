//! Values that pass through the log as bytes, and whose reader chooses their type: the writes and refusals of
//! transactions, and the payloads and results of sagas.
//!
//! ```text
//! value ... | fingerprint u64, little-endian | mark
//! ```
//!
//! The first release reads only the value, and fails if more bytes follow. So the *stamp* after the value
//! begins with level 1, and a value without one is read unchecked.

use bytes::Bytes;
use quorate::cluster::Level;
use quorate::codec;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::nesting;
use crate::error::Error;

/// Ends a stamp. The bytes are arbitrary, and are no text.
const MARK: [u8; 8] = [0xF9, 0x71, 0xC8, 0x05, 0xB3, 0xFE, 0x9A, 0x01];
const STAMP_BYTES: usize = 16;

/// The encoding of a value, and its fingerprint.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Stamped {
    pub(crate) value: Bytes,
    pub(crate) fingerprint: u64,
}

impl Stamped {
    /// Encodes a value for the log. `role` names it in the error, as in "the write".
    pub(crate) fn new<T: Serialize + DeserializeOwned>(role: &str, value: &T) -> Result<Self, Error> {
        Ok(Self { value: nesting::encode(role, value)?, fingerprint: codec::one_way_fingerprint(value) })
    }

    /// The bytes for a cluster at `level`. They lack the stamp if it would not fit into `max_bytes`.
    pub(crate) fn bytes_at(&self, level: Level, max_bytes: usize) -> Bytes {
        if level == Level::FIRST || self.value.len() + STAMP_BYTES > max_bytes {
            return self.value.clone();
        }
        [&self.value[..], &self.fingerprint.to_le_bytes(), &MARK].concat().into()
    }
}

/// Decodes a value. `None` if the bytes encode no `T`, or if their stamp is that of another value.
pub(crate) fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (value, fingerprint) = split(bytes);
    let value = codec::decode_checked(value).ok()?;
    fingerprint.is_none_or(|sent| sent == codec::one_way_fingerprint(&value)).then_some(value)
}

/// Separates the encoding of a value from its fingerprint, if it has one.
pub(crate) fn split(bytes: &[u8]) -> (&[u8], Option<u64>) {
    match bytes.strip_suffix(&MARK).and_then(<[u8]>::split_last_chunk) {
        Some((value, fingerprint)) => (value, Some(u64::from_le_bytes(*fingerprint))),
        None => (bytes, None),
    }
}

/// The level for a second attempt, after the cluster has found other bytes under the name of a request. The
/// request may have been made before, on the other side of an upgrade. `None` if there is no other form.
pub(crate) fn other_level(tried: Level, active: Level) -> Option<Level> {
    let other = if tried == Level::FIRST { active } else { Level::FIRST };
    (other != tried).then_some(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamp_begins_with_its_level_and_has_its_golden_bytes() -> Result<(), Error> {
        let stamped = Stamped::new("it", &100_u32)?;
        assert_eq!(stamped.bytes_at(Level::FIRST, usize::MAX), [100][..]);
        assert_eq!(stamped.bytes_at(Level::LATEST, STAMP_BYTES), [100][..]);

        let bytes = stamped.bytes_at(Level::LATEST, STAMP_BYTES + 1);
        let mark = [249, 113, 200, 5, 179, 254, 154, 1];
        assert_eq!(bytes, [&[100], &codec::fingerprint(&100).to_le_bytes()[..], &mark].concat());
        assert_eq!((decode(&bytes), decode::<i32>(&bytes)), (Some(100_u64), None));
        assert_eq!(decode(&[100]), Some(100_u32));
        Ok(())
    }
}
