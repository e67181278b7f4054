//! A serializer that writes nothing, and finds a field that `#[serde(skip_serializing_if)]` leaves out.
//!
//! Decoding does not always reveal such a field: the bytes of the later fields may take its place. Serde
//! reports a skipped field only if it has a name. A skipped unnamed field is found by counting: the tuple has
//! fewer fields than its decoded copy.
//!
//! The probe also collects the traces of the parts that are stored as JSON text.

use super::EncodingError;
#[cfg(feature = "alloc")]
use super::JsonTrace;
#[cfg(feature = "alloc")]
use super::since::Marker;
use core::fmt::Display;
use serde::ser::{self, Serialize};

/// The name of the tuple variant as which a part in JSON passes its trace to the probe.
#[cfg(feature = "alloc")]
pub(super) const JSON_MARK: &str = "$quorate::JsonTrace";

type Probed = Result<Probe, EncodingError>;

/// Walks through the fields that `item` has in `version`. Fails at the first named field that is skipped.
#[inline(always)]
pub(super) fn inspect<T: Serialize + ?Sized>(_version: u8, item: &T) -> Probed {
    item.serialize(Probe {
        #[cfg(feature = "alloc")]
        version: _version,
        ..Probe::default()
    })
}

/// What the probe has found so far.
#[derive(Clone, Copy, Default)]
pub(super) struct Probe {
    /// The number of fields in all tuple structs and tuple variants.
    pub(super) unnamed_fields: usize,
    #[cfg(feature = "alloc")]
    pub(super) json: JsonTrace,
    /// Without `alloc`, no finding is compared with that of a copy in an earlier version.
    #[cfg(feature = "alloc")]
    version: u8,
}

impl Probe {
    #[inline(always)]
    fn inspect<T: Serialize + ?Sized>(&self, part: &T) -> Probed {
        #[cfg(feature = "alloc")]
        let version = self.version;
        #[cfg(not(feature = "alloc"))]
        let version = super::since::LATEST;
        inspect(version, part)
    }

    #[inline]
    const fn add(&mut self, part: Self) {
        self.unnamed_fields += part.unnamed_fields;
        #[cfg(feature = "alloc")]
        self.json.add(part.json);
    }
}

impl ser::Error for EncodingError {
    fn custom<T: Display>(_: T) -> Self {
        Self::Unencodable
    }
}

/// Methods for values without parts.
macro_rules! leaves {
    ($($method:ident($($argument:ty),*))*) => {$(
        #[inline]
        fn $method(self, $(_: $argument),*) -> Probed {
            Ok(self)
        }
    )*};
}

/// Methods for values that wrap another.
macro_rules! wrappers {
    ($($method:ident($($argument:ty),*))*) => {$(
        fn $method<T: Serialize + ?Sized>(self, $(_: $argument,)* inner: &T) -> Probed {
            self.inspect(inner)
        }
    )*};
}

/// Methods that begin a value with several parts.
macro_rules! compounds {
    ($($method:ident($($argument:ty),*))*) => {$(
        #[inline]
        fn $method(self, $(_: $argument),*) -> Result<Self, EncodingError> {
            Ok(self)
        }
    )*};
}

impl ser::Serializer for Probe {
    type Ok = Self;
    type Error = EncodingError;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    leaves! {
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_f32(f32) serialize_f64(f64) serialize_bool(bool) serialize_char(char)
        serialize_str(&str) serialize_bytes(&[u8]) serialize_none() serialize_unit()
        serialize_unit_struct(&'static str) serialize_unit_variant(&'static str, u32, &'static str)
    }

    wrappers! {
        serialize_some()
        serialize_newtype_variant(&'static str, u32, &'static str)
    }

    compounds! {
        serialize_seq(Option<usize>) serialize_map(Option<usize>) serialize_tuple(usize)
        serialize_struct(&'static str, usize)
        serialize_struct_variant(&'static str, u32, &'static str, usize)
    }

    #[inline(always)]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _name: &'static str, inner: &T) -> Probed {
        #[cfg(feature = "alloc")]
        if Marker::of(_name).is_some_and(|marker| marker.since > self.version) {
            return Ok(self);
        }
        self.inspect(inner)
    }

    #[inline]
    fn serialize_tuple_struct(mut self, _: &'static str, len: usize) -> Result<Self, EncodingError> {
        self.unnamed_fields = len;
        Ok(self)
    }

    #[inline]
    fn serialize_tuple_variant(
        self,
        name: &'static str,
        _position: u32,
        _: &'static str,
        len: usize,
    ) -> Result<Self, EncodingError> {
        #[cfg(feature = "alloc")]
        if name == JSON_MARK {
            return Ok(Self { json: JsonTrace { calls: _position, hidden_nulls: len }, ..self });
        }
        self.serialize_tuple_struct(name, len)
    }

    fn collect_str<T: Display + ?Sized>(self, _: &T) -> Probed {
        Ok(self)
    }

    /// Returns false, as postcard does, so that a type shows the probe the representation that postcard
    /// encodes.
    #[inline]
    fn is_human_readable(&self) -> bool {
        false
    }
}

/// The traits for the parts of a value.
macro_rules! parts {
    ($($kind:ident: $($method:ident($($name:ty)?))+ $(, $skip:ident)?;)*) => {$(
        impl ser::$kind for Probe {
            type Ok = Self;
            type Error = EncodingError;

            $(fn $method<T: Serialize + ?Sized>(
                &mut self,
                $(_: $name,)?
                part: &T,
            ) -> Result<(), EncodingError> {
                self.add(self.inspect(part)?);
                Ok(())
            })+

            $(fn $skip(&mut self, name: &'static str) -> Result<(), EncodingError> {
                Err(EncodingError::SkippedField(name))
            })?

            #[inline]
            fn end(self) -> Probed {
                Ok(self)
            }
        }
    )*};
}

parts! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key() serialize_value();
    SerializeStruct: serialize_field(&'static str), skip_field;
    SerializeStructVariant: serialize_field(&'static str), skip_field;
}
