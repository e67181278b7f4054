//! Writes postcard in a version. Postcard itself writes the leaves, the lengths and the tags.

use super::Marker;
use core::fmt::Display;
use postcard::ser_flavors::Flavor;
use postcard::{Error, Result};
use serde::ser::{self, Serialize, Serializer};

/// The latest versions among the marked fields of a value, or 0 if it has no such field.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Markers {
    /// Of the fields that were written. The bytes decode alike in all versions from this one to their own.
    pub(crate) written: u8,
    /// Of the fields that are set, whether they were written or not. An earlier version loses a field.
    pub(crate) set: u8,
}

/// Encodes an item without the fields that are later than `version`.
#[inline]
pub(crate) fn encode<T: Serialize + ?Sized, F: Flavor>(
    version: u8,
    item: &T,
    output: F,
) -> Result<(F::Output, Markers)> {
    let mut encoder =
        Encoder { leaves: postcard::Serializer { output }, version, markers: Markers::default() };
    item.serialize(&mut encoder)?;
    Ok((encoder.leaves.output.finalize()?, encoder.markers))
}

/// The size of the encoding of an item, or 0 if it cannot be encoded.
#[cfg(feature = "alloc")]
#[inline]
pub(crate) fn measure<T: Serialize + ?Sized>(version: u8, item: &T) -> (usize, Markers) {
    encode(version, item, postcard::ser_flavors::Size::default()).unwrap_or_default()
}

/// The markers of an item. For a type without any, the compiler reduces this to a constant, and so a board
/// has no code that depends on them.
#[inline]
pub(crate) fn markers<T: Serialize + ?Sized>(version: u8, item: &T) -> Markers {
    encode(version, item, Discard).unwrap_or_default().1
}

struct Discard;

impl Flavor for Discard {
    type Output = ();

    #[inline(always)]
    fn try_push(&mut self, _: u8) -> Result<()> {
        Ok(())
    }

    #[inline(always)]
    fn try_extend(&mut self, _: &[u8]) -> Result<()> {
        Ok(())
    }

    #[inline(always)]
    fn finalize(self) -> Result<()> {
        Ok(())
    }
}

struct Encoder<F: Flavor> {
    leaves: postcard::Serializer<F>,
    version: u8,
    markers: Markers,
}

type Name = &'static str;

/// Methods for values without parts.
macro_rules! leaves {
    ($($method:ident($($argument:ident: $type:ty),*))*) => {$(
        #[inline]
        fn $method(self, $($argument: $type),*) -> Result<()> {
            self.leaves.$method($($argument),*)
        }
    )*};
}

/// Methods that begin a value with several parts.
macro_rules! compounds {
    ($($method:ident($($argument:ident: $type:ty),*))*) => {$(
        #[inline]
        fn $method(self, $($argument: $type),*) -> Result<Self> {
            self.leaves.$method($($argument),*)?;
            Ok(self)
        }
    )*};
}

impl<F: Flavor> Serializer for &mut Encoder<F> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    leaves! {
        serialize_u8(it: u8) serialize_u16(it: u16) serialize_u32(it: u32) serialize_u64(it: u64)
        serialize_i8(it: i8) serialize_i16(it: i16) serialize_i32(it: i32) serialize_i64(it: i64)
        serialize_u128(it: u128) serialize_i128(it: i128) serialize_f32(it: f32) serialize_f64(it: f64)
        serialize_bool(it: bool) serialize_char(it: char) serialize_str(it: &str) serialize_bytes(it: &[u8])
        serialize_none() serialize_unit() serialize_unit_struct(name: Name)
        serialize_unit_variant(of: Name, position: u32, name: Name)
    }

    compounds! {
        serialize_seq(len: Option<usize>) serialize_map(len: Option<usize>) serialize_tuple(len: usize)
        serialize_tuple_struct(name: Name, len: usize) serialize_struct(name: Name, len: usize)
        serialize_tuple_variant(of: Name, position: u32, name: Name, len: usize)
        serialize_struct_variant(of: Name, position: u32, name: Name, len: usize)
    }

    #[inline(always)]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: Name, inner: &T) -> Result<()> {
        if let Some(Marker { since, is_set }) = Marker::of(name) {
            if is_set {
                self.markers.set = self.markers.set.max(since);
            }
            // Rule since.omitted: Bytes lack the fields of later versions, so an earlier release reads them.
            if since > self.version {
                return Ok(());
            }
            self.markers.written = self.markers.written.max(since);
        }
        inner.serialize(self)
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(self, inner: &T) -> Result<()> {
        self.leaves.serialize_bool(true)?;
        inner.serialize(self)
    }

    #[inline]
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        of: Name,
        position: u32,
        name: Name,
        inner: &T,
    ) -> Result<()> {
        self.leaves.serialize_unit_variant(of, position, name)?;
        inner.serialize(self)
    }

    fn collect_str<T: Display + ?Sized>(self, text: &T) -> Result<()> {
        self.leaves.collect_str(text)
    }

    #[inline]
    fn is_human_readable(&self) -> bool {
        false
    }
}

/// The traits for the parts of a value.
macro_rules! parts {
    ($($kind:ident: $($method:ident($($name:ty)?))+;)*) => {$(
        impl<F: Flavor> ser::$kind for &mut Encoder<F> {
            type Ok = ();
            type Error = Error;

            $(#[inline]
            fn $method<T: Serialize + ?Sized>(&mut self, $(_: $name,)? part: &T) -> Result<()> {
                part.serialize(&mut **self)
            })+

            #[inline]
            fn end(self) -> Result<()> {
                Ok(())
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
    SerializeStruct: serialize_field(Name);
    SerializeStructVariant: serialize_field(Name);
}
