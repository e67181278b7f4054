//! Finds out whether bytes decode, without the memory for the decoded value.
//!
//! Each item of a collection is decoded by its own `Deserialize`, and dropped at once. The collection stays
//! empty. That gives the same result as a real decoding only if no code looks at the collection afterwards.
//! So a dry run enters only *plain* types: structs with a derived `Deserialize`, and the collections of
//! [known crates](PLAIN_CRATES). Any other value is decoded whole, for example one with `#[serde(try_from)]`.
//!
//! Serde does not say who has written a visitor, so only its type name identifies it. An unexpected name
//! costs memory, and never changes the result.

use super::since::Decoder;
use core::any::type_name;
use core::marker::PhantomData;
use postcard::{Error, Result};
use serde::de::{Deserialize, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

/// The crates whose collections accept any number of any items.
const PLAIN_CRATES: [&str; 7] = ["serde", "serde_core", "hashbrown", "indexmap", "im", "imbl", "rpds"];
/// The types of `alloc` that only wrap the value that they decode. Their modules depend on the compiler.
const POINTERS: [&str; 2] = ["Box", "Arc"];

/// Returns true if [`decode_in`](super::decode_in) would accept the bytes.
pub(crate) fn is_decodable<'de, T: Deserialize<'de>>(version: u8, bytes: &'de [u8]) -> bool {
    let mut input = Decoder::new(version, bytes);
    let is_decoded = decode(&mut input, PhantomData::<T>).is_ok();
    is_decoded && input.unread().is_ok_and(<[u8]>::is_empty)
}

fn decode<'de, S: DeserializeSeed<'de>>(input: &mut Decoder<'de>, seed: S) -> Result<S::Value> {
    seed.deserialize(DryRun { input, wanted: type_name::<S::Value>() })
}

/// The deserializer for one value.
struct DryRun<'i, 'de> {
    input: &'i mut Decoder<'de>,
    /// The name of the value's type.
    wanted: &'static str,
}

impl<'i, 'de> DryRun<'i, 'de> {
    /// Returns true if neither the visitor nor its caller looks at the parts of the value.
    fn is_plain<V: Visitor<'de>>(&self) -> bool {
        let visitor = type_name::<V>();
        let origin = visitor.trim_start_matches('<').split(':').next().unwrap_or_default();
        let is_derived = || visitor.contains("::de::Deserialize") && visitor.contains("::__Visitor");
        let pointee = pointee_of(self.wanted);

        // Rule encoding.dry.converted: A value that is converted to another type is decoded whole.
        let is_unconverted = type_name::<V::Value>() == pointee.unwrap_or(self.wanted);
        // Rule encoding.dry.visitor: A visitor that may check its value gets all of it.
        let is_known = PLAIN_CRATES.contains(&origin) || is_derived();
        is_unconverted && is_known
    }

    fn into_items(self) -> Result<Items<'i, 'de>> {
        let left = usize::deserialize(&mut *self.input)?;
        Ok(Items(Fields { input: self.input, left }))
    }
}

/// Returns `T` if `name` is that of one of the [`POINTERS`] to `T`.
fn pointee_of(name: &str) -> Option<&str> {
    let (path, parameter) = name.strip_prefix("alloc::")?.strip_suffix('>')?.split_once('<')?;
    let (_, pointer) = path.rsplit_once("::")?;
    POINTERS.contains(&pointer).then_some(parameter)
}

/// Methods for values that are always decoded whole.
macro_rules! whole {
    ($($method:ident($($argument:ident: $type:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value> {
            self.input.$method($($argument,)* visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for DryRun<'_, 'de> {
    type Error = Error;

    whole! {
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_f32() deserialize_f64() deserialize_bool() deserialize_char()
        deserialize_str() deserialize_string() deserialize_bytes() deserialize_byte_buf()
        deserialize_unit() deserialize_unit_struct(name: &'static str) deserialize_option()
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
        deserialize_any() deserialize_ignored_any() deserialize_identifier()
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if !self.is_plain::<V>() {
            return self.input.deserialize_seq(visitor);
        }
        visitor.visit_seq(self.into_items()?)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if !self.is_plain::<V>() {
            return self.input.deserialize_map(visitor);
        }
        visitor.visit_map(self.into_items()?)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value> {
        if !self.is_plain::<V>() {
            return self.input.deserialize_tuple(len, visitor);
        }
        visitor.visit_seq(Fields { input: self.input, left: len })
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value> {
        if !self.is_plain::<V>() {
            return self.input.deserialize_newtype_struct(name, visitor);
        }
        // Unlike `visit_newtype_struct`, this reveals the type of the field.
        visitor.visit_seq(Fields { input: self.input, left: 1 })
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, len: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, fields: &[&str], visitor: V) -> Result<V::Value> {
        self.deserialize_tuple(fields.len(), visitor)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

struct Fields<'i, 'de> {
    input: &'i mut Decoder<'de>,
    left: usize,
}

impl<'de> SeqAccess<'de> for Fields<'_, 'de> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        let Some(left) = self.left.checked_sub(1) else { return Ok(None) };
        self.left = left;
        decode(self.input, seed).map(Some)
    }
}

/// The remaining items of a sequence or a map. They are decoded and dropped when the first one is requested.
/// A seed can be used only once, so a visitor with seeds gets its items.
struct Items<'i, 'de>(Fields<'i, 'de>);

impl<'de> SeqAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_element<T: Deserialize<'de>>(&mut self) -> Result<Option<T>> {
        for _ in 0..self.0.left {
            self.0.next_element::<T>()?;
        }
        Ok(None)
    }

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        self.0.next_element_seed(seed)
    }
}

impl<'de> MapAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_entry<K: Deserialize<'de>, V: Deserialize<'de>>(&mut self) -> Result<Option<(K, V)>> {
        for _ in 0..self.0.left {
            self.next_key::<K>()?;
            self.next_value::<V>()?;
        }
        Ok(None)
    }

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        self.0.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        decode(self.0.input, seed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::decode_exact;
    use alloc::{collections::BTreeMap, string::String, sync::Arc, vec::Vec};
    use serde::Deserialize;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    struct Shop {
        stock: Arc<Stock>,
        flags: (u8, Vec<bool>),
    }

    #[derive(Debug, Default, PartialEq, Deserialize)]
    struct Stock(BTreeMap<u8, Vec<String>>);

    const SHOP: [u8; 11] = [2, 7, 1, 1, b'a', 8, 0, 0, 2, 1, 0];

    #[test]
    fn plain_collections_stay_empty() {
        assert!(is_decodable::<Shop>(1, &SHOP));
        assert_eq!(decode(&mut Decoder::new(1, &SHOP), PhantomData), Ok(Shop::default()));
    }

    #[test]
    fn pointer_is_known_in_any_module_of_alloc() {
        assert_eq!(pointee_of("alloc::sync::Arc<shop::Stock<u8>>"), Some("shop::Stock<u8>"));
        assert_eq!(pointee_of("alloc::rcs::arc::Arc<u8>"), Some("u8"));
        assert_eq!(pointee_of("alloc::vec::Vec<alloc::boxed::Box<u8>>"), None);
        assert_eq!(pointee_of("shop::checked::Arc<u8>"), None);
    }

    #[test]
    fn verdict_is_that_of_a_real_decoding() {
        for at in 0..SHOP.len() {
            for byte in 0..=u8::MAX {
                let mut bytes = SHOP;
                bytes[at] = byte;
                assert_eq!(
                    is_decodable::<Shop>(1, &bytes),
                    decode_exact::<Shop>(&bytes).is_ok(),
                    "{bytes:?}"
                );
            }
        }
    }

    #[derive(Deserialize)]
    #[serde(try_from = "Vec<u8>")]
    struct Converted;

    impl TryFrom<Vec<u8>> for Converted {
        type Error = usize;

        fn try_from(items: Vec<u8>) -> core::result::Result<Self, usize> {
            if items.len() < 2 { Ok(Self) } else { Err(items.len()) }
        }
    }

    #[derive(Deserialize)]
    struct CheckedField(
        #[serde(deserialize_with = "short")]
        #[allow(dead_code, reason = "only decoded")]
        Vec<u8>,
    );

    fn short<'de, D: Deserializer<'de>>(input: D) -> core::result::Result<Vec<u8>, D::Error> {
        let items = Vec::deserialize(input)?;
        if items.len() < 2 { Ok(items) } else { Err(serde::de::Error::custom("too long")) }
    }

    #[derive(Deserialize)]
    #[serde(remote = "Self")]
    struct CheckedStruct(Vec<u8>);

    impl<'de> Deserialize<'de> for CheckedStruct {
        fn deserialize<D: Deserializer<'de>>(input: D) -> core::result::Result<Self, D::Error> {
            let value = Self::deserialize(input)?;
            if value.0.len() < 2 { Ok(value) } else { Err(serde::de::Error::custom("too long")) }
        }
    }

    #[test]
    fn code_that_checks_a_collection_sees_all_its_items() {
        for (bytes, is_short) in [(&[1, 7][..], true), (&[2, 7, 8], false)] {
            assert_eq!(is_decodable::<Converted>(1, bytes), is_short);
            assert_eq!(is_decodable::<CheckedField>(1, bytes), is_short);
            assert_eq!(is_decodable::<CheckedStruct>(1, bytes), is_short);
            assert_eq!(is_decodable::<heapless::Vec<u8, 1>>(1, bytes), is_short);
        }
    }
}
