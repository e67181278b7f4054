//! Events of an application, for those who watch it.

use crate::codec::{self, Malformed};
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// A value under a key, which an entry has caused. A `Replica` passes it to the watchers of that key.
///
/// ```
/// let event = quorate::Event::new("jobs/7", &(true, 3_u8));
/// assert_eq!((event.key(), event.value()), ("jobs/7", Ok((true, 3_u8))));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    key: String,
    value: Bytes,
}

impl Event {
    /// An event with the encoding of a value. Slashes divide a key into levels, and a watch may cover all
    /// keys below a level. A value that cannot be [encoded](codec::round_trip) fails in its watchers.
    pub fn new(key: impl Into<String>, value: &impl Serialize) -> Self {
        let mut bytes = Vec::new();
        let encoded = codec::encode(value, &mut bytes);
        Self { key: key.into(), value: encoded.map(|()| bytes.into()).unwrap_or_default() }
    }

    /// The whole key, with all its levels.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Decodes the value.
    ///
    /// # Errors
    /// It has another type.
    pub fn value<T: DeserializeOwned>(&self) -> Result<T, Malformed> {
        codec::decode_exact(&self.value)
    }

    /// The size of the key and of the encoded value.
    pub const fn size_bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }
}
