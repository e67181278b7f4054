//! The checked encoder: a value decodes as it was encoded, or there is an error.
//!
//! Postcard stores neither field names nor types, but some serde attributes depend on them. With such an
//! attribute, a value can encode without an error and then fail to decode, or decode to another value. Once
//! in a log, that value would prevent the node from starting.

use super::digest::fingerprint_in;
use super::format::{Format, InVersion, Plain};
use super::probe::{self, Probe};
use super::{BufferFull, ByteCounter, Findings, Sink};
#[cfg(feature = "alloc")]
use super::{DecodingGuard, JsonTrace, since, trailer};
#[cfg(feature = "alloc")]
use alloc::vec::Vec;
use core::fmt;
use postcard::ser_flavors::{Size, Slice};
use serde::{Serialize, de::DeserializeOwned};

/// Why a value cannot be stored or sent. The type has to change; a retry fails again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum EncodingError {
    /// `#[serde(skip_serializing_if)]` left out the field with this name.
    SkippedField(&'static str),
    /// Encoding failed, as it does for `#[serde(flatten)]`.
    Unencodable,
    /// Decoding needs a self-describing format, as `#[serde(untagged)]` does.
    NeedsSelfDescription,
    /// Decoding failed, or did not consume all bytes.
    Undecodable,
    /// The decoded value has another encoding than the original.
    Altered,
    /// [`Command::size_bytes`](crate::Command::size_bytes) returned less than the size of the encoding.
    SizeUnderstated,
    /// The encoding exceeds the 64 KiB that can be checked without the feature `alloc`.
    TooLongToCheck,
    /// A part in `Json` decodes to another value with the same text, as `Some(Value::Null)` does to `None`.
    #[cfg(feature = "alloc")]
    LostInJson,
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
                 `#[serde(untagged)]`, `#[serde(tag)]`, a type like `serde_json::Value`, a field that is \
                 only written or only read, or `Since` in a type that is stored without a version"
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
            #[cfg(feature = "alloc")]
            Self::LostInJson => {
                "JSON cannot keep it: look within `Json` for a `Some` around `null`, `None` or `()`, for NaN \
                 or an infinity, for a repeated key, or for untagged variants with the same text"
            }
        })
    }
}

impl core::error::Error for EncodingError {}

/// A value that the checked encoder has refused, with the name of its type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidValue {
    /// The result of [`type_name`](core::any::type_name) for the value.
    pub type_name: &'static str,
    /// What is wrong with the type, or with one of its parts.
    pub cause: EncodingError,
}

impl InvalidValue {
    /// The error for a value of the type `T`.
    pub fn of<T: ?Sized>(cause: EncodingError) -> Self {
        Self { type_name: core::any::type_name::<T>(), cause }
    }
}

impl fmt::Display for InvalidValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { type_name, cause } = self;
        write!(f, "a `{type_name}` does not survive its encoding, because {cause}")?;
        #[cfg(feature = "alloc")]
        if *cause == EncodingError::LostInJson {
            return f.write_str("; keep that part outside of `Json`, or use an enum with tags");
        }
        f.write_str("; a type that is written for JSON works as `Json<T>`, unless it has NaN or a hash set")
    }
}

impl core::error::Error for InvalidValue {}

/// Size of the encoding of an item, or 0 if the item cannot be encoded. Stores no bytes.
pub fn encoded_bytes<T: Serialize + ?Sized>(item: &T) -> usize {
    postcard::serialize_with_flavor(item, Size::default()).unwrap_or(0)
}

/// Encodes an item and decodes it again. Returns the copy, which is what other nodes see: a field with
/// `#[serde(skip)]` has its default value in the copy. Without the feature `alloc`, the copy must encode to
/// the same bytes, so a map must keep its order, as the maps of `heapless` do.
///
/// These bytes have no version, so a field with [`Since`](crate::Since) is an error. `encode_checked` accepts
/// such a field.
///
/// # Errors
/// The item does not survive the round trip. The error names the likely cause.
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
    round_trip_with(Plain, item)
}

#[inline(always)]
fn round_trip_with<T: Serialize + DeserializeOwned>(
    format: impl Format,
    item: &T,
) -> Result<T, EncodingError> {
    let len = format.encode(item, Size::default()).unwrap_or(0);
    let mut copy = None;
    with_buffer(len, &mut |buffer| round_trip_in(format, buffer, item, &mut copy))?;
    copy.ok_or(EncodingError::Undecodable)
}

/// As [`round_trip`], but accepts what JSON loses. Stored hashes depend on this result, and a snapshot must
/// not fail for such a loss.
#[inline]
pub(crate) fn round_trip_as_stored<T: Serialize + DeserializeOwned>(
    format: impl Format,
    item: &T,
) -> Result<T, EncodingError> {
    let result = round_trip_with(format, item);
    #[cfg(feature = "alloc")]
    if matches!(result, Err(EncodingError::LostInJson)) {
        let mut bytes = Vec::new();
        format.encode(item, super::SinkFlavor(&mut bytes)).or(Err(EncodingError::Unencodable))?;
        return format.take(&bytes).map(|(copy, _)| copy).or(Err(EncodingError::Undecodable));
    }
    result
}

/// Encodes an item, and checks as [`round_trip`] does that the bytes decode to it. If the item sets a field
/// with [`Since`](crate::Since), the bytes end with their version, which [`decode_checked`] reads.
///
/// # Errors
/// The bytes do not decode to the item. The error names the type and the likely cause.
///
/// ```
/// use quorate::codec::encode_checked;
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// #[serde(untagged)]
/// enum Amount {
///     Cents(u8),
/// }
///
/// assert_eq!(encode_checked(&Some(5_u8)), Ok(vec![1, 5]));
/// assert!(encode_checked(&Amount::Cents(5)).is_err_and(|error| error.type_name.ends_with("Amount")));
/// ```
#[cfg(feature = "alloc")]
pub fn encode_checked<T: Serialize + DeserializeOwned>(item: &T) -> Result<Vec<u8>, InvalidValue> {
    encode_lossless(item, |format, buffer| round_trip_in(format, buffer, item, &mut None))
}

/// As [`encode_checked`], in a version that the caller stores. Later fields are left out.
///
/// # Errors
/// As [`encode_checked`].
#[cfg(feature = "alloc")]
pub fn encode_checked_in<T: Serialize + DeserializeOwned>(
    version: u8,
    item: &T,
) -> Result<Vec<u8>, InvalidValue> {
    let mut bytes = alloc::vec![0; since::measure(version, item).0];
    round_trip_in(InVersion(version), &mut bytes, item, &mut None).map_err(InvalidValue::of::<T>)?;
    Ok(bytes)
}

/// Lets `fill` encode an item in the first version that loses no field, and appends that version.
#[cfg(feature = "alloc")]
#[inline]
fn encode_lossless<T: Serialize + ?Sized>(
    item: &T,
    fill: impl FnOnce(InVersion, &mut [u8]) -> Result<(), EncodingError>,
) -> Result<Vec<u8>, InvalidValue> {
    let (whole_len, markers) = since::measure(since::LATEST, item);
    let version = markers.set.max(1);
    let len = if markers.written <= version { whole_len } else { since::measure(version, item).0 };

    let mut bytes = alloc::vec![0; len];
    fill(InVersion(version), &mut bytes).map_err(InvalidValue::of::<T>)?;
    trailer::append(&mut bytes, markers);
    Ok(bytes)
}

/// The sender's half of [`encode_checked`], for an item that only its receiver can decode, such as a `&str`.
/// The receiver calls [`decode_checked`]. This function detects a named field that serde skips, but not a
/// skipped field of a tuple struct or tuple variant.
///
/// # Errors
/// The item cannot be encoded, or lacks a field.
#[cfg(feature = "alloc")]
pub fn encode_one_way<T: Serialize + ?Sized>(item: &T) -> Result<Vec<u8>, InvalidValue> {
    encode_lossless(item, |format, buffer| encode_all_fields(format, buffer, item).map(drop))
}

/// Decodes an item from all of `bytes`.
///
/// # Errors
/// The bytes do not encode such an item, or the type needs a self-describing format.
pub fn decode_checked<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, EncodingError> {
    #[cfg(feature = "alloc")]
    return decode_guarded(None, bytes, ());
    #[cfg(not(feature = "alloc"))]
    {
        let mut item = None;
        decode_into(InVersion(1), bytes, &mut item)?;
        item.ok_or(EncodingError::Undecodable)
    }
}

/// Decodes bytes of this version, or of the version that they name themselves, unless the guard refuses.
///
/// # Errors
/// As [`decode_checked`].
#[cfg(feature = "alloc")]
#[inline]
pub fn decode_guarded<T: DeserializeOwned>(
    version: Option<u8>,
    bytes: &[u8],
    guard: impl DecodingGuard,
) -> Result<T, EncodingError> {
    let (version, trailer_bytes) = version.map_or_else(|| trailer::read(bytes), |version| (version, 0));
    match since::Decoder::guarded(version, bytes, guard).take() {
        // A value without marked fields may itself end as a trailer does.
        Ok((item, rest)) if rest.is_empty() || rest.len() == trailer_bytes => Ok(item),
        Ok(_) => Err(EncodingError::Undecodable),
        Err(error) => Err(cause_of(&error)),
    }
}

/// Decodes an item from all of `bytes`. The item is stored in `slot` and not returned by value, because each
/// move of the item costs flash.
fn decode_into<'s, T: DeserializeOwned>(
    format: impl Format,
    bytes: &[u8],
    slot: &'s mut Option<T>,
) -> Result<&'s T, EncodingError> {
    match format.take(bytes) {
        Ok((item, [])) => Ok(slot.insert(item)),
        Ok(_) => Err(EncodingError::Undecodable),
        Err(error) => Err(cause_of(&error)),
    }
}

#[inline]
const fn cause_of(error: &postcard::Error) -> EncodingError {
    if matches!(error, postcard::Error::WontImplement) {
        EncodingError::NeedsSelfDescription
    } else {
        EncodingError::Undecodable
    }
}

/// Checks a type without a value. A type that passes may still have values that [`round_trip`] refuses.
///
/// # Errors
/// No value of the type can be decoded, because it needs a self-describing format from its first byte on.
pub fn check_type<T: DeserializeOwned>() -> Result<(), InvalidValue> {
    match decode_checked::<T>(&[]) {
        Err(cause @ EncodingError::NeedsSelfDescription) => Err(InvalidValue::of::<T>(cause)),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Encodes `item` into `buffer`, decodes the bytes into `copy`, and checks that the copy equals the item.
/// `buffer` must have exactly the size of the encoding.
fn round_trip_in<T: Serialize + DeserializeOwned>(
    format: impl Format,
    buffer: &mut [u8],
    item: &T,
    copy: &mut Option<T>,
) -> Result<(), EncodingError> {
    let version = format.version();
    let of_item = encode_all_fields(format, buffer, item)?;
    let decoded = decode_into(format, buffer, copy)?;
    let of_copy = probe::inspect(version, decoded).or(Err(EncodingError::Altered))?;

    // Rule encoding.unnamed: A value that skips a field of a tuple struct or tuple variant is refused.
    if of_copy.unnamed_fields != of_item.unnamed_fields {
        return Err(EncodingError::Altered);
    }

    // Equal hash maps may encode their entries in different orders. So if the bytes differ, the fingerprints
    // are compared, which ignore that order. Builds without `alloc` have no hash maps, and compare only the
    // bytes.
    let is_same = format.encode(decoded, Expected(buffer)).unwrap_or(false)
        || cfg!(feature = "alloc") && fingerprint_in(version, decoded) == fingerprint_in(version, item);
    // Rule encoding.altered: A value that decodes to another one is refused.
    if !is_same {
        return Err(EncodingError::Altered);
    }

    // This check comes last, so a value with this error has passed all others.
    #[cfg(feature = "alloc")]
    if of_copy.json != of_item.json {
        return Err(EncodingError::LostInJson);
    }
    Ok(())
}

/// Fills `buffer` with the encoding of an item, and returns what the probe has found in it.
fn encode_all_fields<T: Serialize + ?Sized>(
    format: impl Format,
    buffer: &mut [u8],
    item: &T,
) -> Result<Probe, EncodingError> {
    // Rule encoding.skipped: A value that skips a field is refused, even if it would decode because the bytes
    // of later fields take the place of the skipped one.
    let findings = probe::inspect(format.version(), item)?;

    let len = buffer.len();
    let is_filled = format.encode(item, Slice::new(buffer)).is_ok_and(|filled| filled.len() == len);
    if is_filled { Ok(findings) } else { Err(EncodingError::Unencodable) }
}

/// Checks that `read` accepts the bytes that `write` produces.
///
/// # Errors
/// `read` rejects the bytes, or a value skips a field. The error names the likely cause.
pub fn check_readable(
    write: &dyn Fn(&mut dyn Sink) -> Result<(), BufferFull>,
    read: &dyn Fn(&[u8]) -> bool,
) -> Result<(), EncodingError> {
    with_encoding(write, &mut |bytes| read(bytes))
}

/// As [`check_readable`], for a `read` that keeps its result.
pub(crate) fn with_encoding(
    write: &dyn Fn(&mut dyn Sink) -> Result<(), BufferFull>,
    read: &mut dyn FnMut(&[u8]) -> bool,
) -> Result<(), EncodingError> {
    let (ByteCounter(len), _) = write_all_fields(write)?;
    with_buffer(len, &mut |buffer| {
        write(&mut Unfilled(buffer)).map_err(|BufferFull| EncodingError::Unencodable)?;
        if read(buffer) { Ok(()) } else { Err(EncodingError::Undecodable) }
    })
}

/// The first half of [`check_readable`], which returns the bytes that `write` produces. Another thread can
/// then check that they decode.
///
/// # Errors
/// The state cannot be encoded, or a value skips a field.
#[cfg(feature = "alloc")]
pub fn encode_state(
    write: &dyn Fn(&mut dyn Sink) -> Result<(), BufferFull>,
) -> Result<Vec<u8>, EncodingError> {
    Ok(write_all_fields(write)?.0)
}

/// As [`encode_state`], into a new sink. Also returns the trace of the parts in JSON, to compare with that of
/// the restored state.
///
/// # Errors
/// As [`encode_state`].
#[cfg(feature = "alloc")]
pub fn trace_state<K: Sink + Default>(
    write: &dyn Fn(&mut dyn Sink) -> Result<(), BufferFull>,
) -> Result<(K, JsonTrace), EncodingError> {
    write_all_fields(write).map(|(sink, findings)| (sink, findings.json))
}

/// Calls `write` with a new sink, and returns that sink with what the encoders have found.
fn write_all_fields<K: Sink + Default>(
    write: &dyn Fn(&mut dyn Sink) -> Result<(), BufferFull>,
) -> Result<(K, Findings), EncodingError> {
    let mut sink = ProbingSink::default();
    write(&mut sink).map_err(|BufferFull| EncodingError::Unencodable)?;
    // Rule encoding.state: A state that lacks a field is refused, even if it can be loaded.
    if let Some(error) = sink.findings.error {
        return Err(error);
    }
    Ok((sink.bytes, sink.findings))
}

/// The bytes that an encoder has yet to produce. Any other byte is an error.
struct Expected<'b>(&'b [u8]);

impl postcard::ser_flavors::Flavor for Expected<'_> {
    /// True if no bytes are left.
    type Output = bool;

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.try_extend(&[byte])
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0 = self.0.strip_prefix(bytes).ok_or(postcard::Error::SerializeBufferFull)?;
        Ok(())
    }

    fn finalize(self) -> postcard::Result<bool> {
        Ok(self.0.is_empty())
    }
}

/// Passes on the bytes of a state, and lets [`encode`](super::encode) search its parts for skipped fields.
#[derive(Default)]
struct ProbingSink<K> {
    bytes: K,
    findings: Findings,
}

#[deny(clippy::missing_trait_methods)]
impl<K: Sink> Sink for ProbingSink<K> {
    fn put(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        self.bytes.put(bytes)
    }

    fn findings(&mut self) -> Option<&mut Findings> {
        Some(&mut self.findings)
    }
}

/// A sink that fills a buffer from the front.
struct Unfilled<'b>(&'b mut [u8]);

impl Sink for Unfilled<'_> {
    fn put(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        self.0.split_off_mut(..bytes.len()).ok_or(BufferFull)?.copy_from_slice(bytes);
        Ok(())
    }
}

type UseBuffer<'u> = &'u mut dyn FnMut(&mut [u8]) -> Result<(), EncodingError>;

/// Calls `use_buffer` with a buffer of `len` bytes. A small buffer is on the stack, as is every buffer
/// without `alloc`. The stack space of the buffer is rounded up to a power of two, of at least 128 bytes.
fn with_buffer(len: usize, use_buffer: UseBuffer<'_>) -> Result<(), EncodingError> {
    #[inline(never)]
    fn on_stack<const N: usize>(len: usize, use_buffer: UseBuffer<'_>) -> Result<(), EncodingError> {
        use_buffer([0; N].get_mut(..len).ok_or(EncodingError::TooLongToCheck)?)
    }

    let with_stack_buffer = match len {
        0..=128 => on_stack::<128>,
        129..=256 => on_stack::<256>,
        257..=512 => on_stack::<512>,
        513..=1024 => on_stack::<1024>,
        1025..=2048 => on_stack::<2048>,
        2049..=4096 => on_stack::<4096>,
        #[cfg(feature = "alloc")]
        _ => return use_buffer(&mut alloc::vec![0; len]),
        #[cfg(not(feature = "alloc"))]
        4097..=8192 => on_stack::<8192>,
        #[cfg(not(feature = "alloc"))]
        8193..=16_384 => on_stack::<16_384>,
        #[cfg(not(feature = "alloc"))]
        16_385..=32_768 => on_stack::<32_768>,
        #[cfg(not(feature = "alloc"))]
        _ => on_stack::<65_536>,
    };
    with_stack_buffer(len, use_buffer)
}
