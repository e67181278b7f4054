//! A wrapper for values that need a self-describing format.

use std::ops::{Deref, DerefMut};

use quorate::codec;
use serde::de::{self, DeserializeOwned};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::replica::types::nesting::JsonText;

/// Stores a value as JSON text, within a command, a reply, a query, an event, a row or a state.
///
/// Postcard stores no names and no types. So it cannot decode `serde_json::Value`, or a type with
/// `#[serde(skip_serializing_if)]`, `flatten`, `tag` or `untagged`. This wrapper can, and is slower.
///
/// The keys of all objects are sorted, so equal maps have equal bytes on all nodes. Arrays keep their order:
/// use a `BTreeSet` and not a `HashSet`. A map needs strings or numbers as keys. In a human-readable format,
/// such as JSON itself, the wrapper is transparent.
///
/// A value that JSON cannot keep is an [error](crate::error::ErrorKind::Encoding): a `Some` around `null`,
/// `None` or `()`, NaN, an infinity, or a repeated key. Give untagged variants different fields, because the
/// first one that fits the text is read.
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

        codec::serialize_as_json(&self.0, serializer, |value| {
            let mut value = serde_json::to_value(value)?;
            // The keys are not always sorted already: another crate may have enabled the feature
            // `preserve_order` of `serde_json`.
            value.sort_all_objects();
            serde_json::to_string(&value)
        })
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Json<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            return T::deserialize(deserializer).map(Self);
        }

        let text = codec::deserialize_as_json::<T, D>(deserializer, JsonText)?;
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

    use quorate::Event;
    use quorate::codec::{EncodingError, digest, encode_checked, fingerprint, round_trip, stored_digest};
    use serde_json::Value;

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

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Unit;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Wrapper(Option<u8>);

    fn assert_is_lost<T: Serialize + DeserializeOwned>(value: T) {
        let value = vec![(1, Json(value))];
        assert_eq!(round_trip(&value).err(), Some(EncodingError::LostInJson));
        assert!(Event::new("it", &value).value::<Vec<(i32, Json<T>)>>().is_err());
    }

    #[test]
    fn value_that_becomes_null_is_refused() {
        assert_is_lost(Some(Value::Null));
        assert_is_lost(Some(None::<u8>));
        assert_is_lost(Some(()));
        assert_is_lost(Some(Unit));
        assert_is_lost(Some(Box::new(Wrapper(None))));
        assert_is_lost(Some(Json(None::<u8>)));
        assert_is_lost(HashMap::from([(1, [Some(0.5), Some(f64::NAN)])]));
        assert_is_lost(Ok::<_, ()>(Some(f32::NEG_INFINITY)));
        assert!(round_trip(&Json(f64::INFINITY)).is_err());
    }

    #[test]
    fn variant_or_key_that_the_text_lacks_is_refused() {
        #[derive(Serialize, Deserialize)]
        struct Deposit {
            cents: u8,
        }
        #[derive(Serialize, Deserialize)]
        struct Withdrawal {
            cents: u8,
        }
        #[derive(Serialize, Deserialize)]
        #[serde(untagged)]
        enum Order {
            Deposit(Deposit),
            Withdrawal(Withdrawal),
        }
        #[derive(Serialize, Deserialize)]
        struct Extended {
            cents: u8,
            #[serde(flatten)]
            more: HashMap<String, u8>,
        }

        assert!(round_trip(&Json(Order::Deposit(Deposit { cents: 1 }))).is_ok());
        assert!(round_trip(&Json(Order::Withdrawal(Withdrawal { cents: 1 }))).is_err());
        let extended = |key: &str| Json(Extended { cents: 1, more: [(key.into(), 2)].into() });
        assert!(round_trip(&extended("fee")).is_ok());
        assert!(round_trip(&extended("cents")).is_err());
    }

    #[test]
    fn null_that_its_type_reads_back_is_kept() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Patch {
            #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
            note: Option<Value>,
        }
        fn present<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Value>, D::Error> {
            Value::deserialize(from).map(Some)
        }

        for note in [None, Some(Value::Null), Some(serde_json::json!([null, -1, 0.5]))] {
            let patch = Json((Patch { note }, Some(Some(0)), None::<()>, Some([()])));
            assert_eq!(round_trip(&patch).as_ref(), Ok(&patch));
            assert_eq!(Event::new("it", &patch).value(), Ok(patch));
        }
    }

    #[test]
    fn lost_value_has_the_hashes_of_its_text() {
        let (lost, text) = (vec![Json(Some(())), Json(None)], vec!["null".to_owned(); 2]);
        assert_eq!([digest(&lost), fingerprint(&lost)], [digest(&text), fingerprint(&text)]);
        assert_eq!(stored_digest(&lost), stored_digest(&text));
    }

    #[test]
    #[allow(dead_code, reason = "only the layouts of the types matter")]
    fn marker_within_json_is_refused() {
        #[derive(Deserialize)]
        struct Job(u8, #[serde(with = "quorate::Since::<2>")] u32);
        #[derive(Deserialize)]
        struct Tree(u8, Vec<Json<Self>>);

        let refusal = codec::Schema::of::<(u8, Json<Vec<Job>>)>("it").check_markers(2);
        assert!(refusal.is_err_and(|change| change.what.starts_with("`it.1` is stored as JSON")));
        assert_eq!(codec::Schema::of::<Json<Tree>>("it").text(), "it: string (converted)\n");
    }

    #[test]
    fn wrapper_is_invisible_in_json() {
        assert_eq!(serde_json::to_string(&Json([1, 2])).ok().as_deref(), Some("[1,2]"));
        assert_eq!(serde_json::from_str("[1,2]").ok(), Some(Json([1, 2])));
    }
}
