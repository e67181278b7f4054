//! The check that a value can be decoded after it was encoded.
//!
//! Postcard stores no names of fields and no types. Some attributes of serde depend on them, so that a value
//! encodes without an error and never decodes. In a log, such a value would keep its node from starting.

use super::{BufferFull, ByteCounter, Sink, encode, probe};
use core::fmt;
use serde::{Serialize, de::DeserializeOwned};

/// Why a command or a state cannot be stored. The type has to change; a retry fails again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum EncodingError {
    /// `#[serde(skip_serializing_if)]` left out the field with this name.
    SkippedField(&'static str),
    /// Encoding failed, as it does for `#[serde(flatten)]`.
    Unencodable,
    /// Decoding needs a self-describing format, as `#[serde(untagged)]` does.
    NeedsSelfDescription,
    /// Decoding failed, or left bytes over.
    Undecodable,
    /// The decoded value has another encoding than the original.
    Altered,
    /// [`Command::size_bytes`](crate::Command::size_bytes) returned less than the size of the encoding.
    SizeUnderstated,
    /// The encoding exceeds the 64 KiB that can be checked without the feature `alloc`.
    TooLongToCheck,
}

impl fmt::Display for EncodingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::SkippedField(name) => {
                return write!(
                    f,
                    "its encoding lacks the field `{name}`: remove `#[serde(skip_serializing_if)]`"
                );
            }
            Self::Unencodable => {
                "it cannot be encoded: look for `#[serde(flatten)]`, a sequence of unknown length, a skipped \
                 variant, or a `Serialize` that fails"
            }
            Self::NeedsSelfDescription => {
                "it can only be decoded from a self-describing format: look for `#[serde(untagged)]`, \
                 `#[serde(tag)]`, `#[serde(flatten)]`, or a type like `serde_json::Value`"
            }
            Self::Undecodable => {
                "its encoding cannot be decoded: look for `#[serde(skip_serializing_if)]`, \
                 `#[serde(untagged)]`, `#[serde(tag)]`, or a field that is only written or only read"
            }
            Self::Altered => {
                "it decodes to another value: look for `#[serde(skip_serializing_if)]`, \
                 `#[serde(serialize_with)]`, `#[serde(from)]`, or a `Deserialize` that does not mirror its \
                 `Serialize`"
            }
            Self::SizeUnderstated => {
                "its encoding is longer than `Command::size_bytes` returns: correct that method or remove it"
            }
            Self::TooLongToCheck => {
                "its encoding is too long to check on the stack: enable the feature `alloc`, or turn \
                 `Application::CHECKS_SNAPSHOTS` off for a state"
            }
        })
    }
}

impl core::error::Error for EncodingError {}

/// Size of the encoding of an item, or 0 if it has none. Stores no bytes.
pub fn encoded_bytes<T: Serialize + ?Sized>(item: &T) -> usize {
    // An encoder of its own is faster, and takes flash.
    if cfg!(feature = "alloc") {
        return postcard::serialize_with_flavor(item, postcard::ser_flavors::Size::default()).unwrap_or(0);
    }
    let mut counter = ByteCounter::default();
    encode(item, &mut counter).map_or(0, |()| counter.0)
}

/// Encodes an item and decodes it again. Returns the copy, which is what other nodes see: a field with
/// `#[serde(skip)]` has its default in it.
///
/// # Errors
/// The item does not survive that. The error names the likely cause.
///
/// ```
/// use quorate::codec::{EncodingError, round_trip};
///
/// #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
/// struct Order {
///     #[serde(skip_serializing_if = "Option::is_none")]
///     discount: Option<u8>,
/// }
///
/// assert_eq!(round_trip(&Order { discount: Some(5) }), Ok(Order { discount: Some(5) }));
/// assert_eq!(round_trip(&Order { discount: None }), Err(EncodingError::SkippedField("discount")));
/// ```
pub fn round_trip<T: Serialize + DeserializeOwned>(item: &T) -> Result<T, EncodingError> {
    // Rule encoding.skipped: A value that lacks a field is refused, even if the later fields fill its place.
    let unnamed_fields = probe::count_unnamed_fields(item)?;
    let mut copy = None;
    with_buffer(encoded_bytes(item), &mut |buffer| {
        let original = encode_exact(item, buffer).ok_or(EncodingError::Unencodable)?;
        let decoded = match postcard::take_from_bytes(buffer) {
            Ok((decoded, [])) => decoded,
            Err(postcard::Error::WontImplement) => return Err(EncodingError::NeedsSelfDescription),
            Ok(_) | Err(_) => return Err(EncodingError::Undecodable),
        };
        // Rule encoding.unnamed: The same holds for a field without a name.
        if probe::count_unnamed_fields::<T>(&decoded) != Ok(unnamed_fields) {
            return Err(EncodingError::Altered);
        }
        // Rule encoding.altered: A value that decodes to another one is refused.
        if encode_exact::<T>(copy.insert(decoded), buffer) != Some(original) {
            return Err(EncodingError::Altered);
        }
        Ok(())
    })?;
    copy.ok_or(EncodingError::Undecodable)
}

/// Checks that `read` accepts the bytes that `write` produces.
///
/// # Errors
/// It does not, or a value lacks a field. The error names the likely cause.
pub fn check_readable(
    write: &dyn Fn(&mut dyn Sink) -> Result<(), BufferFull>,
    read: &dyn Fn(&[u8]) -> bool,
) -> Result<(), EncodingError> {
    let mut counter = ProbingCounter::default();
    write(&mut counter).map_err(|BufferFull| EncodingError::Unencodable)?;
    // Rule encoding.state: A state that lacks a field is refused, even if it can be loaded.
    if let Some(error) = counter.error {
        return Err(error);
    }
    with_buffer(counter.bytes.0, &mut |buffer| {
        write(&mut Unfilled(buffer)).map_err(|BufferFull| EncodingError::Unencodable)?;
        if read(buffer) { Ok(()) } else { Err(EncodingError::Undecodable) }
    })
}

/// Encodes an item that fills `buffer`, and returns the sum of its bytes. The sum ignores their order, which
/// differs between equal hash maps.
fn encode_exact<T: Serialize>(item: &T, buffer: &mut [u8]) -> Option<u32> {
    // As in `encoded_bytes`.
    let is_filled = if cfg!(feature = "alloc") {
        postcard::to_slice(item, buffer).ok()?.len() == buffer.len()
    } else {
        let mut unfilled = Unfilled(buffer);
        encode(item, &mut unfilled).is_ok() && unfilled.0.is_empty()
    };
    is_filled.then(|| buffer.iter().fold(0_u32, |sum, &byte| sum.wrapping_add(byte.into())))
}

/// Counts the bytes of a state, and lets [`encode`] search its parts for skipped fields.
#[derive(Default)]
struct ProbingCounter {
    bytes: ByteCounter,
    error: Option<EncodingError>,
}

impl Sink for ProbingCounter {
    fn put(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        self.bytes.put(bytes)
    }

    fn first_error(&mut self) -> Option<&mut Option<EncodingError>> {
        Some(&mut self.error)
    }
}

/// The rest of a buffer.
struct Unfilled<'b>(&'b mut [u8]);

impl Sink for Unfilled<'_> {
    fn put(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        let filled = self.0.split_off_mut(..bytes.len()).ok_or(BufferFull)?;
        filled.iter_mut().zip(bytes).for_each(|(to, from)| *to = *from);
        Ok(())
    }
}

type UseBuffer<'u> = &'u mut dyn FnMut(&mut [u8]) -> Result<(), EncodingError>;

/// Lends a buffer of `len` bytes. Without an allocator it is on the stack, and takes at most twice as many.
fn with_buffer(len: usize, borrow: UseBuffer<'_>) -> Result<(), EncodingError> {
    #[inline(never)]
    fn on_stack<const N: usize>(len: usize, borrow: UseBuffer<'_>) -> Result<(), EncodingError> {
        borrow([0; N].get_mut(..len).ok_or(EncodingError::TooLongToCheck)?)
    }
    let lend = match len {
        0..=128 => on_stack::<128>,
        129..=256 => on_stack::<256>,
        257..=512 => on_stack::<512>,
        513..=1024 => on_stack::<1024>,
        1025..=2048 => on_stack::<2048>,
        2049..=4096 => on_stack::<4096>,
        #[cfg(feature = "alloc")]
        _ => return borrow(&mut alloc::vec![0; len]),
        #[cfg(not(feature = "alloc"))]
        4097..=8192 => on_stack::<8192>,
        #[cfg(not(feature = "alloc"))]
        8193..=16_384 => on_stack::<16_384>,
        #[cfg(not(feature = "alloc"))]
        16_385..=32_768 => on_stack::<32_768>,
        #[cfg(not(feature = "alloc"))]
        _ => on_stack::<65_536>,
    };
    lend(len, borrow)
}
