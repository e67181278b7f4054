//! Events of an application, for its watchers.

use crate::codec::{self, EncodingError, InvalidValue};
use alloc::string::{String, ToString};
use bytes::Bytes;
use core::fmt;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// A key and a value that the application emits while it applies an entry. A `Replica` passes it to the
/// watchers of that key.
///
/// ```
/// let event = quorate::Event::new("jobs/7", &(true, 3_u8));
/// assert_eq!((event.key(), event.value()), ("jobs/7", Ok((true, 3_u8))));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    key: String,
    /// The encoding of the value, or the reason why it has none.
    value: Result<Bytes, String>,
    fingerprint: u64,
}

/// Why the value of an [`Event`] cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum EventError {
    /// The application has emitted a value that cannot be encoded. The text names its type and the cause.
    Unencodable(String),
    /// The value does not decode as the type that the reader has named, or decodes to another value.
    Undecodable(InvalidValue),
}

impl Event {
    /// An event with the encoding of a value. Slashes divide a key into levels, and a watch may cover all
    /// keys below a level.
    ///
    /// If the value [cannot be encoded](codec::encode_one_way), the event is still delivered, and its
    /// watchers get the reason as an error.
    pub fn new(key: impl Into<String>, value: &impl Serialize) -> Self {
        let fingerprint = codec::one_way_fingerprint(value);
        let value = codec::encode_one_way(value).map(Bytes::from).map_err(|error| error.to_string());
        Self { key: key.into(), value, fingerprint }
    }

    /// The whole key, with all its levels.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Decodes the value. `T` needs the names of the fields and variants that the emitted value has.
    ///
    /// # Errors
    /// The value could not be encoded, or has another type, or `T` needs a self-describing format. Or the
    /// value would not arrive as it was emitted.
    pub fn value<T: Serialize + DeserializeOwned>(&self) -> Result<T, EventError> {
        let bytes = self.value.as_ref().map_err(|reason| EventError::Unencodable(reason.clone()))?;
        let unreadable = |cause| EventError::Undecodable(InvalidValue::of::<T>(cause));
        let value = codec::decode_checked(bytes).map_err(unreadable)?;

        // Postcard stores no types, so the bytes of one type often decode as another.
        if codec::one_way_fingerprint(&value) != self.fingerprint {
            return Err(unreadable(EncodingError::Altered));
        }
        Ok(value)
    }

    /// The [fingerprint](codec::fingerprint) of the value, for a reader that may expect another type.
    pub const fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// The size of the key and of the encoded value.
    pub const fn size_bytes(&self) -> usize {
        let value_bytes = match &self.value {
            Ok(bytes) => bytes.len(),
            Err(reason) => reason.len(),
        };
        self.key.len() + value_bytes
    }
}

impl fmt::Display for EventError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unencodable(reason) => f.write_str(reason),
            Self::Undecodable(InvalidValue { type_name, cause: EncodingError::Undecodable }) => write!(
                f,
                "its value is no `{type_name}`: name the type that the application emits, and check that its \
                 `Deserialize` mirrors its `Serialize`"
            ),
            Self::Undecodable(InvalidValue { type_name, cause: EncodingError::Altered }) => write!(
                f,
                "as a `{type_name}` it would be another value: name the type that the application emits, \
                 with the same names of fields and variants, and emit no `Some(null)` or NaN within `Json`"
            ),
            Self::Undecodable(invalid) => invalid.fmt(f),
        }
    }
}

impl core::error::Error for EventError {}
