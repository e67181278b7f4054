//! Reads postcard in a version. Postcard itself reads the leaves, the lengths and the tags.

use super::Marker;
use core::any::type_name;
use postcard::de_flavors::Slice;
use postcard::{Error, Result};
use serde::de::value::U32Deserializer;
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor,
};

/// Watches a value while it is decoded, and may refuse it. `()` accepts any value.
#[doc(hidden)]
pub trait DecodingGuard {
    /// The parts of a value follow. Returns false to refuse them.
    #[inline]
    fn enter(&mut self) -> bool {
        true
    }

    /// The parts that were last accepted have ended.
    #[inline]
    fn leave(&mut self) {}

    /// A visitor with this type name gets an owned string. Returns false to refuse it.
    #[inline]
    fn on_string(&mut self, _visitor: &'static str, _text: &str) -> bool {
        true
    }
}

impl DecodingGuard for () {}

pub(crate) struct Decoder<'de, G = ()> {
    leaves: postcard::Deserializer<'de, Slice<'de>>,
    input_bytes: usize,
    version: u8,
    guard: G,
}

impl<'de> Decoder<'de> {
    /// Reads bytes that were written in `version`.
    #[inline]
    pub(crate) fn new(version: u8, bytes: &'de [u8]) -> Self {
        Self::guarded(version, bytes, ())
    }
}

impl<'de, G: DecodingGuard> Decoder<'de, G> {
    #[inline]
    pub(crate) fn guarded(version: u8, bytes: &'de [u8], guard: G) -> Self {
        Self { leaves: postcard::Deserializer::from_bytes(bytes), input_bytes: bytes.len(), version, guard }
    }

    /// Decodes an item, and returns it with the bytes after it.
    #[inline]
    pub(crate) fn take<T: Deserialize<'de>>(mut self) -> Result<(T, &'de [u8])> {
        let item = T::deserialize(&mut self)?;
        Ok((item, self.unread()?))
    }

    #[inline]
    pub(crate) fn unread(self) -> Result<&'de [u8]> {
        self.leaves.finalize()
    }

    /// Reads the parts of a value, one level further down.
    #[inline]
    fn nested<T>(&mut self, read: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if !self.guard.enter() {
            return Err(Error::SerdeDeCustom);
        }
        let result = read(self);
        self.guard.leave();
        result
    }
}

/// Methods for values without parts.
macro_rules! leaves {
    ($($method:ident)*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            self.leaves.$method(visitor)
        }
    )*};
}

impl<'de, G: DecodingGuard> Deserializer<'de> for &mut Decoder<'de, G> {
    type Error = Error;

    leaves! {
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_f32 deserialize_f64 deserialize_bool deserialize_char deserialize_unit
        deserialize_str deserialize_bytes deserialize_byte_buf
        deserialize_any deserialize_ignored_any deserialize_identifier
    }

    #[inline]
    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let text = <&str>::deserialize(&mut self.leaves)?;
        // A visitor may borrow, so it has no `TypeId`.
        if !self.guard.on_string(type_name::<V>(), text) {
            return Err(Error::SerdeDeCustom);
        }
        visitor.visit_str(text)
    }

    #[inline(always)]
    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &str, visitor: V) -> Result<V::Value> {
        match Marker::of(name) {
            None => self.nested(|decoder| visitor.visit_newtype_struct(decoder)),
            Some(marker) if marker.since > self.version => visitor.visit_none(),
            Some(_) => visitor.visit_some(self),
        }
    }

    #[inline]
    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        visitor.visit_unit()
    }

    #[inline]
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let is_some = bool::deserialize(&mut self.leaves)?;
        if is_some { self.nested(|decoder| visitor.visit_some(decoder)) } else { visitor.visit_none() }
    }

    #[inline]
    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value> {
        self.nested(|decoder| visitor.visit_seq(Parts { decoder, left: len }))
    }

    #[inline]
    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, len: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_tuple(len, visitor)
    }

    #[inline]
    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, fields: &[&str], visitor: V) -> Result<V::Value> {
        self.deserialize_tuple(fields.len(), visitor)
    }

    #[inline]
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let len = usize::deserialize(&mut self.leaves)?;
        self.deserialize_tuple(len, visitor)
    }

    #[inline]
    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let len = usize::deserialize(&mut self.leaves)?;
        self.nested(|decoder| visitor.visit_map(Parts { decoder, left: len }))
    }

    #[inline]
    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value> {
        self.nested(|decoder| visitor.visit_enum(decoder))
    }

    #[inline]
    fn is_human_readable(&self) -> bool {
        false
    }
}

impl<'de, G: DecodingGuard> EnumAccess<'de> for &mut Decoder<'de, G> {
    type Error = Error;
    type Variant = Self;

    #[inline]
    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self)> {
        let position = u32::deserialize(&mut self.leaves)?;
        Ok((seed.deserialize(U32Deserializer::new(position))?, self))
    }
}

impl<'de, G: DecodingGuard> VariantAccess<'de> for &mut Decoder<'de, G> {
    type Error = Error;

    #[inline]
    fn unit_variant(self) -> Result<()> {
        Ok(())
    }

    #[inline]
    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        seed.deserialize(self)
    }

    #[inline]
    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(Parts { decoder: self, left: len })
    }

    #[inline]
    fn struct_variant<V: Visitor<'de>>(self, fields: &[&str], visitor: V) -> Result<V::Value> {
        self.tuple_variant(fields.len(), visitor)
    }
}

/// The remaining fields, items or entries of a value.
struct Parts<'d, 'de, G> {
    decoder: &'d mut Decoder<'de, G>,
    left: usize,
}

impl<'de, G: DecodingGuard> SeqAccess<'de> for Parts<'_, 'de, G> {
    type Error = Error;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        let Some(left) = self.left.checked_sub(1) else { return Ok(None) };
        self.left = left;
        seed.deserialize(&mut *self.decoder).map(Some)
    }

    /// A visitor may reserve memory for the hint, so it does not get a length that the input cannot have.
    #[inline]
    fn size_hint(&self) -> Option<usize> {
        (self.left <= self.decoder.input_bytes).then_some(self.left)
    }
}

impl<'de, G: DecodingGuard> MapAccess<'de> for Parts<'_, 'de, G> {
    type Error = Error;

    #[inline]
    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        self.next_element_seed(seed)
    }

    #[inline]
    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        seed.deserialize(&mut *self.decoder)
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        SeqAccess::size_hint(self)
    }
}
