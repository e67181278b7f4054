//! Fields that exist only from a version of the application on.
//!
//! Bytes are written *in a version*. They lack the fields of later versions, which decode as their defaults.
//! Everything else is postcard, byte for byte. The same bytes may decode in two versions, so the version is
//! stored beside them, and is never guessed:
//!
//! | bytes | are written in | and name that version in |
//! |--|--|--|
//! | snapshot of a state | the active version | their first byte |
//! | row of a table | the active version | their trailer |
//! | command of a `Replica` | the first version that loses nothing | their log entry |
//! | any other value that is sent | the first version that loses nothing | a [trailer](super::trailer) |
//!
//! Plain postcard refuses to decode such a field, so a path that stores no version cannot misread one.

mod decoder;
mod encoder;
#[cfg(test)]
#[cfg(feature = "alloc")]
mod tests;

pub(super) use decoder::Decoder;
#[cfg(feature = "alloc")]
pub use decoder::DecodingGuard;
#[cfg(feature = "alloc")]
pub(super) use encoder::{Markers, measure};
pub(super) use encoder::{encode, markers};

use crate::rng::mix;
use core::fmt;
use core::marker::PhantomData;
use postcard::ser_flavors::Flavor;
use serde::de::{self, Deserialize, Deserializer, Visitor};
use serde::ser::{Serialize, Serializer};

/// The version that has all fields.
pub(crate) const LATEST: u8 = u8::MAX;

/// Marks a field that exists from [`VERSION`](crate::State::VERSION) `N` on.
///
/// The field may be at any depth of a state, a command of a `Replica`, a reply, an event, or a row in redb.
/// Its type needs `Default`, which is its value in all older data.
///
/// ```
/// use quorate::{Since, codec};
///
/// #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
/// struct Job {
///     priority: u8,
///     #[serde(with = "Since::<2>")]
///     attempts: u32,
/// }
///
/// assert_eq!(codec::decode_in(1, &[7]), Ok(Job { priority: 7, attempts: 0 }));
/// assert_eq!(codec::decode_in(2, &[7, 3]), Ok(Job { priority: 7, attempts: 3 }));
/// ```
///
/// - Until version `N` is active, no snapshot and no row stores the field. The entry that finishes the
///   upgrade resets it to its default, before [`migrate`](crate::State::migrate).
/// - A command that sets the field belongs to version `N`, and is refused until that is active.
/// - The marker stays in all later releases. It does not suit the key of a map, or the item of a set.
/// - The commands and replies of boards and own loops are stored without a version, and cannot have one.
/// - A human-readable format, such as JSON, ignores the marker. Other formats refuse to decode the field.
#[derive(Clone, Copy, Debug)]
pub struct Since<const N: u8>;

impl<const N: u8> Since<N> {
    /// Serde shows a marked field as a newtype, with a name such as `$since002!`. The last character is
    /// missing if the field has its default value.
    const SET: &'static str = {
        assert!(N >= 2, "a field of version 1 needs no marker");
        name(&[b'$', b's', b'i', b'n', b'c', b'e', b'0' + N / 100, b'0' + N / 10 % 10, b'0' + N % 10, b'!'])
    };
    const UNSET: &'static str = Self::SET.split_at(Self::SET.len() - 1).0;

    /// Serde calls this to encode the field.
    ///
    /// # Errors
    /// The serializer has failed.
    pub fn serialize<T: Serialize + Default, S: Serializer>(field: &T, to: S) -> Result<S::Ok, S::Error> {
        if to.is_human_readable() {
            return field.serialize(to);
        }
        to.serialize_newtype_struct(if is_default(field) { Self::UNSET } else { Self::SET }, field)
    }

    /// Serde calls this to decode the field.
    ///
    /// # Errors
    /// The deserializer has failed, or does not know the version of its bytes.
    pub fn deserialize<'de, T: Deserialize<'de> + Default, D: Deserializer<'de>>(
        from: D,
    ) -> Result<T, D::Error> {
        if from.is_human_readable() {
            return T::deserialize(from);
        }
        from.deserialize_newtype_struct(Self::UNSET, MarkedField(PhantomData))
    }
}

const fn name(bytes: &[u8]) -> &str {
    match core::str::from_utf8(bytes) {
        Ok(name) => name,
        Err(_) => "",
    }
}

/// What the name of a newtype says about a marked field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Marker {
    pub(super) since: u8,
    /// The field has another value than its default. Known only while it is encoded.
    pub(super) is_set: bool,
}

impl Marker {
    /// `None` for any other newtype. Names are constants, so the compiler decides that.
    #[inline(always)]
    pub(super) const fn of(name: &str) -> Option<Self> {
        let [b'$', b's', b'i', b'n', b'c', b'e', hundreds, tens, ones, rest @ ..] = name.as_bytes() else {
            return None;
        };
        let since = (*hundreds & 3).wrapping_mul(100).wrapping_add((*tens & 15) * 10 + (*ones & 15));
        Some(Self { since, is_set: !rest.is_empty() })
    }
}

/// A decoder that knows markers offers the field as an option, which is empty in an earlier version.
struct MarkedField<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de> + Default> Visitor<'de> for MarkedField<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a field with `Since`, which only `quorate::codec::decode_in` and text formats decode")
    }

    fn visit_none<E: de::Error>(self) -> Result<T, E> {
        Ok(T::default())
    }

    fn visit_some<D: Deserializer<'de>>(self, field: D) -> Result<T, D::Error> {
        T::deserialize(field)
    }
}

/// Compares encodings, because a type may lack `PartialEq`, or call `-0.0` equal to `0.0`. The work is
/// bounded by the size of the default.
fn is_default<T: Serialize + Default>(field: &T) -> bool {
    let summarize = |value: &T, max_len| postcard::serialize_with_flavor(value, Summary::up_to(max_len));
    summarize(&T::default(), usize::MAX)
        .is_ok_and(|default @ (len, _)| summarize(field, len).is_ok_and(|summary| summary == default))
}

/// The length and a hash of an encoding. Fails once that is too long.
struct Summary {
    max_len: usize,
    len: usize,
    hash: u64,
}

impl Summary {
    const fn up_to(max_len: usize) -> Self {
        Self { max_len, len: 0, hash: 0 }
    }
}

impl Flavor for Summary {
    type Output = (usize, u64);

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        if self.len == self.max_len {
            return Err(postcard::Error::SerializeBufferFull);
        }
        self.len += 1;
        self.hash = mix(self.hash ^ u64::from(byte));
        Ok(())
    }

    fn finalize(self) -> postcard::Result<(usize, u64)> {
        Ok((self.len, self.hash))
    }
}
