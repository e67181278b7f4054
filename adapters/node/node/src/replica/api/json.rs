//! A wrapper for values that need a self-describing format.

use std::ops::{Deref, DerefMut};

use serde::de::{self, DeserializeOwned};
use serde::ser;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::replica::nesting::JsonText;

/// Stores a value as JSON text, within a command, a reply, a query, an event, a row or a state.
///
/// Postcard stores no names and no types. So it cannot decode `serde_json::Value`, or a type with
/// `#[serde(skip_serializing_if)]`, `flatten`, `tag` or `untagged`. This wrapper can, and is slower.
///
/// The keys of all objects are sorted, so equal maps have equal bytes on all nodes. Arrays keep their order:
/// use a `BTreeSet` and not a `HashSet`. A map needs strings or numbers as keys, and NaN becomes `null`. In a
/// human-readable format, such as JSON itself, the wrapper is transparent.
///
/// ```
/// use quorate::codec::round_trip;
/// use quorate_node::replica::Json;
///
/// let document = serde_json::json!({ "size": 3 });
/// assert!(round_trip(&document).is_err());
/// assert_eq!(round_trip(&Json(document.clone())), Ok(Json(document)));
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Json<T = serde_json::Value>(pub T);

impl<T: Serialize> Serialize for Json<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return self.0.serialize(serializer);
        }

        let mut value = serde_json::to_value(&self.0).map_err(ser::Error::custom)?;
        // The keys are not always sorted already: another crate may have enabled the feature `preserve_order`
        // of `serde_json`.
        value.sort_all_objects();
        serializer.serialize_str(&value.to_string())
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Json<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            return T::deserialize(deserializer).map(Self);
        }

        let text = deserializer.deserialize_string(JsonText)?;
        serde_json::from_str(&text).map(Self).map_err(de::Error::custom)
    }
}

impl<T> From<T> for Json<T> {
    fn from(value: T) -> Self {
        Self(value)
    }
}

impl<T> Deref for Json<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for Json<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use quorate::codec::{encode_checked, round_trip};

    use super::*;

    #[test]
    fn equal_maps_have_equal_bytes() {
        let map = || Json(HashMap::<u32, u32>::from_iter((0..100).zip(1..)));
        assert_eq!(encode_checked(&map()), encode_checked(&map()));
        assert_eq!(
            encode_checked(&Json(serde_json::json!({ "b": 1, "a": 2 }))),
            Ok(b"\x0d{\"a\":2,\"b\":1}".into())
        );
    }

    #[test]
    fn floats_keep_all_their_bits() {
        let numbers = Json(Vec::from_iter((1..2000).map(|number| 1e-3 / f64::from(number))));
        assert_eq!(round_trip(&numbers), Ok(numbers));
    }

    #[test]
    fn wrapper_is_invisible_in_json() {
        assert_eq!(serde_json::to_string(&Json([1, 2])).ok().as_deref(), Some("[1,2]"));
        assert_eq!(serde_json::from_str("[1,2]").ok(), Some(Json([1, 2])));
    }
}
