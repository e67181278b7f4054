//! Limits the nesting of the values that enter a node.
//!
//! Serde takes stack for each level of a value, and one byte can add a level to a recursive type. The same
//! holds for encoding, hashing and dropping the value. So a node refuses a deep value when it arrives.
//!
//! Entries and snapshots are decoded without the limit, because a node must not refuse what is committed.

use std::any::type_name;
use std::fmt;

use bytes::Bytes;
use postcard::de_flavors::Slice;
use serde::Serialize;
use serde::de::value::U32Deserializer;
use serde::de::{
    self, Deserialize, DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

use crate::error::{Error, ErrorKind};

/// Leaves 32 KiB for each level on the usual stack of 2 MiB, which suffices without optimization.
const MAX_LEVELS: usize = 64;
/// With the feature `raw_value` of `serde_json`, a `Value` parses the string under this key as another
/// document, whose levels nobody would count.
const RAW_VALUE_KEY: &str = "$serde_json::private::RawValue";

type Decoded<T> = postcard::Result<T>;

/// Decodes a value from all of `bytes`. Returns `None` if they encode no `T`. `role` names the value in the
/// error, as in "the query".
///
/// # Errors
/// The value has more than [`MAX_LEVELS`] levels.
pub(crate) fn decode<T: DeserializeOwned>(role: &str, bytes: &[u8]) -> Result<Option<T>, Error> {
    let mut decoder = Decoder::new(bytes);
    let value = T::deserialize(&mut decoder).ok();
    let is_valid = decoder.finish(role)?;
    Ok(value.filter(|_| is_valid))
}

/// Encodes a value of the node's own program for the log. A value that just fits on the caller's stack could
/// overflow that of each node, at each start.
///
/// # Errors
/// The value does not decode again, or has more than [`MAX_LEVELS`] levels.
pub(crate) fn encode<T: Serialize + DeserializeOwned>(role: &str, value: &T) -> Result<Bytes, Error> {
    let bytes = super::call::encode(role, value)?;
    decode::<T>(role, &bytes)?;
    Ok(bytes)
}

/// Reads the text of a [`Json`](super::Json). [`decode`] knows this visitor, and counts the levels in the
/// text before the caller parses it.
pub(crate) struct JsonText;

impl Visitor<'_> for JsonText {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON text")
    }

    fn visit_str<E>(self, text: &str) -> Result<String, E> {
        Ok(text.into())
    }
}

/// Reads the format of postcard. It decodes the values that contain others, and leaves the rest to postcard.
struct Decoder<'de> {
    input: postcard::Deserializer<'de, Slice<'de>>,
    input_bytes: usize,
    level: usize,
    /// A `Deserialize` may ignore an error. Without the limit, it would decode the part that was refused.
    flaw: Option<Flaw>,
}

#[derive(Clone, Copy)]
enum Flaw {
    TooDeep,
    InvalidJson,
}

impl<'de> Decoder<'de> {
    fn new(bytes: &'de [u8]) -> Self {
        let input = postcard::Deserializer::from_bytes(bytes);
        Self { input, input_bytes: bytes.len(), level: 0, flaw: None }
    }

    /// Returns true if all bytes were read and are valid.
    fn finish(self, role: &str) -> Result<bool, Error> {
        match self.flaw {
            None => Ok(self.input.finalize().is_ok_and(<[u8]>::is_empty)),
            Some(Flaw::InvalidJson) => Ok(false),
            Some(Flaw::TooDeep) => {
                let message = format!(
                    "{role} has more than {MAX_LEVELS} levels of nesting: send its parts in a flat list"
                );
                Err(Error::new(ErrorKind::Refused, message))
            }
        }
    }

    /// Reads the parts of a value, one level further down.
    fn nested<T, E: de::Error>(&mut self, read: impl FnOnce(&mut Self) -> Result<T, E>) -> Result<T, E> {
        if self.level == MAX_LEVELS {
            return Err(self.refuse(Flaw::TooDeep));
        }

        self.level += 1;
        let result = read(self);
        self.level -= 1;
        result
    }

    fn refuse<E: de::Error>(&mut self, flaw: Flaw) -> E {
        self.flaw.get_or_insert(flaw);
        E::custom("the value is refused")
    }

    fn read_json(&mut self) -> Decoded<&'de str> {
        let text = <&str>::deserialize(&mut self.input)?;
        match JsonLevels(self).deserialize(&mut serde_json::Deserializer::from_str(text)) {
            Ok(()) => Ok(text),
            Err(_) => Err(self.refuse(Flaw::InvalidJson)),
        }
    }
}

/// Methods for values without parts.
macro_rules! flat {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
            self.input.$method(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Decoder<'de> {
    type Error = postcard::Error;

    flat! {
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_f32 deserialize_f64 deserialize_bool deserialize_char deserialize_unit
        deserialize_str deserialize_bytes deserialize_byte_buf
        deserialize_any deserialize_ignored_any deserialize_identifier
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        // A visitor may borrow, so it has no `TypeId`.
        if type_name::<V>() == type_name::<JsonText>() {
            return visitor.visit_str(self.read_json()?);
        }
        self.input.deserialize_string(visitor)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Decoded<V::Value> {
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        let is_some = bool::deserialize(&mut self.input)?;
        if is_some { self.nested(|decoder| visitor.visit_some(decoder)) } else { visitor.visit_none() }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Decoded<V::Value> {
        self.nested(|decoder| visitor.visit_newtype_struct(decoder))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Decoded<V::Value> {
        self.nested(|decoder| visitor.visit_seq(Parts { decoder, left: len }))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, len: usize, visitor: V) -> Decoded<V::Value> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, fields: &[&str], visitor: V) -> Decoded<V::Value> {
        self.deserialize_tuple(fields.len(), visitor)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        let len = usize::deserialize(&mut self.input)?;
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        let len = usize::deserialize(&mut self.input)?;
        self.nested(|decoder| visitor.visit_map(Parts { decoder, left: len }))
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Decoded<V::Value> {
        self.nested(|decoder| visitor.visit_enum(decoder))
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl<'de> EnumAccess<'de> for &mut Decoder<'de> {
    type Error = postcard::Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Decoded<(S::Value, Self)> {
        let position = u32::deserialize(&mut self.input)?;
        Ok((seed.deserialize(U32Deserializer::new(position))?, self))
    }
}

impl<'de> VariantAccess<'de> for &mut Decoder<'de> {
    type Error = postcard::Error;

    fn unit_variant(self) -> Decoded<()> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Decoded<S::Value> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Decoded<V::Value> {
        visitor.visit_seq(Parts { decoder: self, left: len })
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: &[&str], visitor: V) -> Decoded<V::Value> {
        self.tuple_variant(fields.len(), visitor)
    }
}

/// The remaining fields, items or entries of a value.
struct Parts<'d, 'de> {
    decoder: &'d mut Decoder<'de>,
    left: usize,
}

impl<'de> SeqAccess<'de> for Parts<'_, 'de> {
    type Error = postcard::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Decoded<Option<S::Value>> {
        let Some(left) = self.left.checked_sub(1) else { return Ok(None) };
        self.left = left;
        seed.deserialize(&mut *self.decoder).map(Some)
    }

    /// A visitor may reserve memory for the hint, so it does not get a length that the input cannot have.
    fn size_hint(&self) -> Option<usize> {
        (self.left <= self.decoder.input_bytes).then_some(self.left)
    }
}

impl<'de> MapAccess<'de> for Parts<'_, 'de> {
    type Error = postcard::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Decoded<Option<S::Value>> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Decoded<S::Value> {
        seed.deserialize(&mut *self.decoder)
    }

    fn size_hint(&self) -> Option<usize> {
        SeqAccess::size_hint(self)
    }
}

/// Skips a JSON value, and counts its arrays and objects as levels of the decoder.
struct JsonLevels<'d, 'de>(&'d mut Decoder<'de>);

impl<'text> DeserializeSeed<'text> for JsonLevels<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'text>>(self, parser: D) -> Result<(), D::Error> {
        parser.deserialize_any(self)
    }
}

/// Methods for JSON values without parts.
macro_rules! skip {
    ($($method:ident($($type:ty)?))*) => {$(
        fn $method<E>(self $(, _: $type)?) -> Result<(), E> {
            Ok(())
        }
    )*};
}

impl<'text> Visitor<'text> for JsonLevels<'_, '_> {
    type Value = ();

    skip! { visit_unit() visit_bool(bool) visit_u64(u64) visit_i64(i64) visit_f64(f64) visit_str(&str) }

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_seq<A: SeqAccess<'text>>(self, mut items: A) -> Result<(), A::Error> {
        self.0.nested(|decoder| {
            while items.next_element_seed(JsonLevels(decoder))?.is_some() {}
            Ok(())
        })
    }

    fn visit_map<A: MapAccess<'text>>(self, mut entries: A) -> Result<(), A::Error> {
        self.0.nested(|decoder| {
            while let Some(key) = entries.next_key::<String>()? {
                if key == RAW_VALUE_KEY {
                    return Err(decoder.refuse(Flaw::TooDeep));
                }
                entries.next_value_seed(JsonLevels(decoder))?;
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorate::codec::{self, encode_one_way};
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::replica::Json;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum Tree {
        Leaf,
        Flat(u8, i64, u128, f32, bool, char, String, bytes::Bytes, Option<()>, Unit),
        Boxed(Box<Self>),
        Pair(u8, Box<Self>),
        Named { tree: Box<Self> },
        Optional(Option<Box<Self>>),
        List(Vec<Self>),
        Map(BTreeMap<u8, Self>),
        Tuple(Box<(Self, u8)>),
        Newtype(Box<Newtype>),
        Struct(Box<Struct>),
        Json(Box<Json<Self>>),
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Unit;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Newtype(Tree);

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Struct {
        tree: Tree,
    }

    type Wrap = fn(Tree) -> Tree;

    /// Each way to nest a tree, and how often it fits around a leaf.
    const WRAPS: [(Wrap, usize); 10] = [
        (|tree| Tree::Boxed(tree.into()), 63),
        (|tree| Tree::Pair(1, tree.into()), 63),
        (|tree| Tree::Named { tree: tree.into() }, 63),
        (|tree| Tree::Optional(Some(tree.into())), 31),
        (|tree| Tree::List(vec![Tree::Leaf, tree]), 31),
        (|tree| Tree::Map([(1, tree), (2, Tree::Leaf)].into()), 31),
        (|tree| Tree::Tuple((tree, 1).into()), 31),
        (|tree| Tree::Newtype(Newtype(tree).into()), 31),
        (|tree| Tree::Struct(Struct { tree }.into()), 31),
        // In JSON, a leaf is a string.
        (|tree| Tree::Json(Json(tree).into()), 64),
    ];

    fn bytes(value: &impl Serialize) -> Vec<u8> {
        encode_one_way(value).expect("it is valid")
    }

    #[test]
    fn each_kind_of_nesting_is_counted() {
        for (wrap, count) in WRAPS {
            let deepest = (0..count).fold(Tree::Leaf, |tree, _| wrap(tree));
            assert_eq!(decode("it", &bytes(&deepest)), Ok(Some(deepest.clone())));
            assert!(decode::<Tree>("it", &bytes(&wrap(deepest))).is_err());
        }
    }

    #[test]
    fn shallow_bytes_decode_as_without_the_limit() {
        let flat = Tree::Flat(200, -300, 1 << 70, 0.5, true, 'ä', "a".into(), vec![1].into(), None, Unit);
        let trees = WRAPS.map(|(wrap, _)| wrap(Tree::Leaf));
        let valid = bytes(&(flat, trees.to_vec()));

        for at in 0..valid.len() {
            for byte in [valid[at], 0, 1, 2, 0x80] {
                let mut changed = valid.clone();
                changed[at] = byte;
                let expected = codec::decode_exact::<(Tree, Vec<Tree>)>(&changed).ok();
                assert_eq!(decode("it", &changed), Ok(expected), "{byte} at {at}");
            }
        }
    }

    #[test]
    fn json_cannot_hide_levels_in_a_raw_value() {
        for key in [RAW_VALUE_KEY.into(), RAW_VALUE_KEY.replace('$', r"\u0024")] {
            let text = format!(r#"[{{"{key}":"[[]]"}}]"#);
            assert!(decode::<Json>("it", &bytes(&text)).is_err());
            // Only `Json` parses its string.
            assert_eq!(decode("it", &bytes(&text)), Ok(Some(text)));
        }
    }

    #[test]
    fn type_that_ignores_errors_is_refused_too() {
        #[derive(Debug, PartialEq)]
        struct Lenient;

        impl<'de> Deserialize<'de> for Lenient {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                drop(<Json>::deserialize(from));
                Ok(Self)
            }
        }

        assert!(decode::<Lenient>("it", &bytes(&"[".repeat(65))).is_err());
        assert_eq!(decode::<Lenient>("it", &bytes(&"[?")), Ok(None));
    }
}
