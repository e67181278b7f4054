//! Notices what a value loses when it is stored as JSON text.
//!
//! JSON writes `None`, `Some(())` and NaN alike, and an untagged enum without its variant. Such values have
//! equal texts, and so equal bytes and hashes. They differ in the calls that their `Serialize` makes, so the
//! checked encoder compares those calls before and after a round trip.

use super::probe::{JSON_MARK, Probe};
use super::since::LATEST;
use super::{EncodingError, fingerprint, probe};
use crate::rng::mix;
use core::any::type_name;
use core::fmt::Display;
use serde::ser::{self, Serialize, SerializeTupleVariant, Serializer};

/// A summary of the parts of a value that are stored as JSON text. It does not depend on their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JsonTrace {
    /// The sum of a hash of each call, with the names that serde passes.
    pub(super) calls: u32,
    /// The number of values that become `null` although they are something else.
    pub(super) hidden_nulls: usize,
}

impl JsonTrace {
    /// Returns true if the text shows a `Some` or a number as `null`. Few types read such a value back.
    pub const fn has_hidden_nulls(self) -> bool {
        self.hidden_nulls > 0
    }

    #[inline]
    pub(super) const fn add(&mut self, other: Self) {
        self.calls = self.calls.wrapping_add(other.calls);
        self.hidden_nulls = self.hidden_nulls.wrapping_add(other.hidden_nulls);
    }
}

/// Serializes a value as the text that `to_text` returns. The checked encoder gets its trace instead.
///
/// # Errors
/// `to_text` or the serializer has failed.
pub fn serialize_as_json<T: Serialize, S: Serializer, E: Display>(
    value: &T,
    serializer: S,
    to_text: impl FnOnce(&T) -> Result<alloc::string::String, E>,
) -> Result<S::Ok, S::Error> {
    // A serializer may borrow, so it has no `TypeId`.
    if type_name::<S>() != type_name::<Probe>() {
        return serializer.serialize_str(&to_text(value).map_err(ser::Error::custom)?);
    }

    let mut tracer = Tracer::default();
    value.serialize(&mut tracer).map_err(ser::Error::custom)?;
    let JsonTrace { calls, hidden_nulls } = tracer.0;
    serializer.serialize_tuple_variant(JSON_MARK, calls, "", hidden_nulls)?.end()
}

/// The [`fingerprint`] for a value whose sender cannot decode it. It is that of the value, unless JSON hides
/// a part behind `null`. Then the receiver notices if that part does not come back.
pub fn one_way_fingerprint<T: Serialize + ?Sized>(value: &T) -> u64 {
    let hidden_nulls = probe::inspect(LATEST, value).map_or(0, |findings| findings.json.hidden_nulls);
    fingerprint(value).wrapping_add(hidden_nulls as u64)
}

#[derive(Default)]
struct Tracer(JsonTrace);

/// True if the text of the value is `null`.
type IsNull = Result<bool, EncodingError>;
type Name = &'static str;

impl Tracer {
    fn record(&mut self, names: &[&str]) -> &mut Self {
        let bytes = names.iter().flat_map(|name| name.bytes().chain([0]));
        let hash = mix(bytes.fold(0, |hash: u64, byte| hash.wrapping_mul(257).wrapping_add(byte.into())));
        let [a, b, c, d, ..] = hash.to_le_bytes();
        self.0.add(JsonTrace { calls: u32::from_le_bytes([a, b, c, d]), hidden_nulls: 0 });
        self
    }

    fn record_float(&mut self, kind: Name, number: f64) -> bool {
        if number.is_finite() {
            self.record(&[kind]);
            return false;
        }

        let sign = if number < 0.0 { "-" } else { "+" };
        self.record(&[kind, if number.is_nan() { "NaN" } else { sign }]).0.hidden_nulls += 1;
        true
    }
}

/// Methods for values without parts, each as `method(argument) => kind, is_null`.
macro_rules! leaves {
    ($($method:ident($($argument:ty)?) => $kind:literal, $is_null:literal;)*) => {$(
        fn $method(self, $(_: $argument)?) -> IsNull {
            self.record(&[$kind]);
            Ok($is_null)
        }
    )*};
}

impl Serializer for &mut Tracer {
    type Ok = bool;
    type Error = EncodingError;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    leaves! {
        serialize_u8(u8) => "u8", false;
        serialize_u16(u16) => "u16", false;
        serialize_u32(u32) => "u32", false;
        serialize_u64(u64) => "u64", false;
        serialize_u128(u128) => "u128", false;
        serialize_i8(i8) => "i8", false;
        serialize_i16(i16) => "i16", false;
        serialize_i32(i32) => "i32", false;
        serialize_i64(i64) => "i64", false;
        serialize_i128(i128) => "i128", false;
        serialize_bool(bool) => "bool", false;
        serialize_char(char) => "char", false;
        serialize_str(&str) => "str", false;
        serialize_bytes(&[u8]) => "bytes", false;
        serialize_none() => "none", true;
        serialize_unit() => "unit", true;
    }

    fn serialize_f32(self, number: f32) -> IsNull {
        Ok(self.record_float("f32", number.into()))
    }

    fn serialize_f64(self, number: f64) -> IsNull {
        Ok(self.record_float("f64", number))
    }

    fn collect_str<T: Display + ?Sized>(self, _: &T) -> IsNull {
        self.serialize_str("")
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> IsNull {
        let is_null = value.serialize(self.record(&["some"]))?;
        self.0.hidden_nulls += usize::from(is_null);
        Ok(is_null)
    }

    fn serialize_unit_struct(self, name: Name) -> IsNull {
        self.record(&[name]).serialize_unit()
    }

    fn serialize_unit_variant(self, of: Name, _: u32, name: Name) -> IsNull {
        self.record(&[of, name]);
        Ok(false)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: Name, value: &T) -> IsNull {
        value.serialize(self.record(&[name]))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        of: Name,
        _: u32,
        name: Name,
        value: &T,
    ) -> IsNull {
        value.serialize(self.record(&[of, name])).map(|_| false)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self, EncodingError> {
        Ok(self.record(&["seq"]))
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, EncodingError> {
        Ok(self.record(&["tuple"]))
    }

    fn serialize_tuple_struct(self, name: Name, _: usize) -> Result<Self, EncodingError> {
        Ok(self.record(&[name]))
    }

    fn serialize_tuple_variant(self, of: Name, _: u32, name: Name, _: usize) -> Result<Self, EncodingError> {
        Ok(self.record(&[of, name]))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self, EncodingError> {
        Ok(self.record(&["map"]))
    }

    fn serialize_struct(self, name: Name, _: usize) -> Result<Self, EncodingError> {
        Ok(self.record(&[name]))
    }

    fn serialize_struct_variant(self, of: Name, _: u32, name: Name, _: usize) -> Result<Self, EncodingError> {
        Ok(self.record(&[of, name]))
    }
}

/// The traits for the parts of a value. The text has the names of the fields, so the trace needs none.
macro_rules! parts {
    ($($kind:ident: $($method:ident($($name:ty)?))+;)*) => {$(
        impl ser::$kind for &mut Tracer {
            type Ok = bool;
            type Error = EncodingError;

            $(fn $method<T: Serialize + ?Sized>(
                &mut self,
                $(_: $name,)?
                part: &T,
            ) -> Result<(), EncodingError> {
                part.serialize(&mut **self).map(drop)
            })+

            fn end(self) -> IsNull {
                Ok(false)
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
