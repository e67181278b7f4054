//! Limits the nesting of the values that enter a node.
//!
//! Serde takes stack for each level of a value, and one byte can add a level to a recursive type. The same
//! holds for encoding, hashing and dropping the value. So a node refuses a deep value when it arrives.
//!
//! Entries and snapshots are decoded without the limit, because a node must not refuse what is committed.

use std::any::type_name;
use std::fmt;

use bytes::Bytes;
use quorate::codec::{self, DecodingGuard};
use serde::Serialize;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use crate::error::{Error, ErrorKind};

/// Leaves 32 KiB for each level on the usual stack of 2 MiB, which suffices without optimization.
const MAX_LEVELS: usize = 64;
/// With the feature `raw_value` of `serde_json`, a `Value` parses the string under this key as another
/// document, whose levels nobody would count.
const RAW_VALUE_KEY: &str = "$serde_json::private::RawValue";

/// Decodes a value from all of `bytes`, which are in `version` or else name their own. Returns `None` if they
/// encode no `T`. `role` names the value in the error, as in "the query".
///
/// # Errors
/// The value has more than [`MAX_LEVELS`] levels.
pub(crate) fn decode<T: DeserializeOwned>(
    role: &str,
    version: Option<u8>,
    bytes: &[u8],
) -> Result<Option<T>, Error> {
    let mut levels = Levels::default();
    let value = codec::decode_guarded(version, bytes, &mut levels).ok();
    match levels.flaw {
        None => Ok(value),
        Some(Flaw::InvalidJson) => Ok(None),
        Some(Flaw::TooDeep) => {
            let message =
                format!("{role} has more than {MAX_LEVELS} levels of nesting: send its parts in a flat list");
            Err(Error::new(ErrorKind::Refused, message))
        }
    }
}

/// Encodes a value of the node's own program for the log. A value that just fits on the caller's stack could
/// overflow that of each node, at each start.
///
/// # Errors
/// The value does not decode again, or has more than [`MAX_LEVELS`] levels.
pub(crate) fn encode<T: Serialize + DeserializeOwned>(role: &str, value: &T) -> Result<Bytes, Error> {
    let bytes = super::call::encode(role, value)?;
    decode::<T>(role, None, &bytes)?;
    Ok(bytes)
}

/// As [`encode`], in a version that the log stores.
pub(crate) fn encode_in<T: Serialize + DeserializeOwned>(
    role: &str,
    version: u8,
    value: &T,
) -> Result<Bytes, Error> {
    let bytes = codec::encode_checked_in(version, value).map_err(|invalid| Error::encoding(role, invalid))?;
    decode::<T>(role, Some(version), &bytes)?;
    Ok(bytes.into())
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

/// Counts the levels of a value while it is decoded.
#[derive(Default)]
struct Levels {
    present: usize,
    /// A `Deserialize` may ignore an error. Without the limit, it would decode the part that was refused.
    flaw: Option<Flaw>,
}

#[derive(Clone, Copy)]
enum Flaw {
    TooDeep,
    InvalidJson,
}

impl DecodingGuard for &mut Levels {
    #[inline]
    fn enter(&mut self) -> bool {
        if self.present == MAX_LEVELS {
            self.flaw.get_or_insert(Flaw::TooDeep);
            return false;
        }
        self.present += 1;
        true
    }

    #[inline]
    fn leave(&mut self) {
        self.present -= 1;
    }

    #[inline]
    fn on_string(&mut self, visitor: &'static str, text: &str) -> bool {
        visitor != type_name::<JsonText>() || self.accepts_json(text)
    }
}

impl Levels {
    fn accepts_json(&mut self, text: &str) -> bool {
        let is_valid = JsonLevels(self).deserialize(&mut serde_json::Deserializer::from_str(text)).is_ok();
        if !is_valid {
            self.flaw.get_or_insert(Flaw::InvalidJson);
        }
        is_valid
    }
}

/// Skips a JSON value, and counts its arrays and objects as levels.
struct JsonLevels<'l>(&'l mut Levels);

impl JsonLevels<'_> {
    /// Reads the parts of a value, one level further down.
    fn nested<E: de::Error>(mut self, read: impl FnOnce(&mut Levels) -> Result<(), E>) -> Result<(), E> {
        if !self.0.enter() {
            return Err(E::custom("the value is too deep"));
        }
        let result = read(self.0);
        self.0.leave();
        result
    }
}

impl<'text> DeserializeSeed<'text> for JsonLevels<'_> {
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

impl<'text> Visitor<'text> for JsonLevels<'_> {
    type Value = ();

    skip! { visit_unit() visit_bool(bool) visit_u64(u64) visit_i64(i64) visit_f64(f64) visit_str(&str) }

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_seq<A: SeqAccess<'text>>(self, mut items: A) -> Result<(), A::Error> {
        self.nested(|levels| {
            while items.next_element_seed(JsonLevels(levels))?.is_some() {}
            Ok(())
        })
    }

    fn visit_map<A: MapAccess<'text>>(self, mut entries: A) -> Result<(), A::Error> {
        self.nested(|levels| {
            while let Some(key) = entries.next_key::<String>()? {
                if key == RAW_VALUE_KEY {
                    levels.flaw.get_or_insert(Flaw::TooDeep);
                    return Err(de::Error::custom("the value may be too deep"));
                }
                entries.next_value_seed(JsonLevels(levels))?;
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorate::codec::encode_one_way;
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
            assert_eq!(decode("it", None, &bytes(&deepest)), Ok(Some(deepest.clone())));
            assert!(decode::<Tree>("it", None, &bytes(&wrap(deepest))).is_err());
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
                assert_eq!(decode("it", None, &changed), Ok(expected), "{byte} at {at}");
            }
        }
    }

    #[test]
    fn json_cannot_hide_levels_in_a_raw_value() {
        for key in [RAW_VALUE_KEY.into(), RAW_VALUE_KEY.replace('$', r"\u0024")] {
            let text = format!(r#"[{{"{key}":"[[]]"}}]"#);
            assert!(decode::<Json>("it", None, &bytes(&text)).is_err());
            // Only `Json` parses its string.
            assert_eq!(decode("it", None, &bytes(&text)), Ok(Some(text)));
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

        assert!(decode::<Lenient>("it", None, &bytes(&"[".repeat(65))).is_err());
        assert_eq!(decode::<Lenient>("it", None, &bytes(&"[?")), Ok(None));
    }
}
