//! A hash that equal values share, although their encodings may differ.

use crate::rng::mix;
use core::fmt::{self, Display, Write};
use serde::Serialize;
use serde::ser::{self, Serializer};

/// Hashes everything that serde encodes of a value, for comparing replicas. The hash is the same on all
/// platforms. It is not cryptographic.
///
/// The order of the items in a map or a sequence is ignored, because serde cannot tell a hash set from a
/// vector. The order of the bytes in a string or a `Vec<u8>` matters. All NaNs are equal. If `Serialize`
/// fails, the hash covers only the data before the error.
///
/// ```
/// use quorate::codec::digest;
/// use std::collections::HashMap;
///
/// let [one, other] = [(); 2].map(|()| HashMap::<_, _>::from_iter((0..100).zip(1..)));
/// assert_eq!(digest(&one), digest(&other));
/// assert_ne!(digest(&(1, 2)), digest(&(2, 1)));
/// ```
pub fn digest<T: Serialize + ?Sized>(value: &T) -> u64 {
    Hasher::<false>(0).hash(value)
}

/// As [`digest`], but also covers the names of fields and variants.
///
/// Postcard has no types, so bytes may decode as another type with another meaning. A reader notices that by
/// comparing the fingerprint of its value with that of the writer.
///
/// ```
/// use quorate::codec::fingerprint;
///
/// #[derive(serde::Serialize)]
/// enum First { Paid }
/// #[derive(serde::Serialize)]
/// enum Second { Refunded, Paid }
///
/// assert_ne!(fingerprint(&First::Paid), fingerprint(&Second::Refunded));
/// assert_eq!(fingerprint(&100_u32), fingerprint(&100_u64));
/// ```
pub fn fingerprint<T: Serialize + ?Sized>(value: &T) -> u64 {
    Hasher::<true>(0).hash(value)
}

/// Hashes a value, with the names of its fields and variants if `NAMES` is true. The parameter is a constant,
/// so that firmware which computes only digests contains no names.
struct Hasher<const NAMES: bool>(u64);

/// The items of a sequence or a map, whose hashes are summed.
struct Unordered<'h, const NAMES: bool> {
    outer: &'h mut Hasher<NAMES>,
    sum: u64,
    key: u64,
}

type HashResult = Result<(), fmt::Error>;

impl<const NAMES: bool> Hasher<NAMES> {
    const fn add(&mut self, number: u64) -> HashResult {
        self.0 = mix(self.0.wrapping_add(0x9E37_79B9_7F4A_7C15) ^ number);
        Ok(())
    }

    fn name(&mut self, name: &str) -> Result<&mut Self, fmt::Error> {
        if NAMES {
            self.serialize_str(name)?;
        }
        Ok(self)
    }

    fn variant(&mut self, index: u32, name: &str) -> Result<&mut Self, fmt::Error> {
        self.add(index.into())?;
        self.name(name)
    }

    fn hash<T: Serialize + ?Sized>(mut self, value: &T) -> u64 {
        let _ = value.serialize(&mut self);
        self.0
    }
}

impl<const NAMES: bool> Write for Hasher<NAMES> {
    fn write_str(&mut self, text: &str) -> HashResult {
        text.bytes().try_for_each(|byte| self.add(byte.into()))
    }
}

macro_rules! numbers {
    ($($method:ident: $type:ty),*) => {$(
        fn $method(self, number: $type) -> HashResult {
            self.add(number as u64)
        }
    )*};
}

impl<'h, const NAMES: bool> Serializer for &'h mut Hasher<NAMES> {
    type Ok = ();
    type Error = fmt::Error;
    type SerializeSeq = Unordered<'h, NAMES>;
    type SerializeMap = Unordered<'h, NAMES>;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    numbers!(serialize_bool: bool, serialize_char: char);
    numbers!(serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64);
    numbers!(serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64);

    fn serialize_i128(self, number: i128) -> HashResult {
        self.serialize_bytes(&number.to_le_bytes())
    }

    fn serialize_u128(self, number: u128) -> HashResult {
        self.serialize_bytes(&number.to_le_bytes())
    }

    fn serialize_f32(self, number: f32) -> HashResult {
        self.serialize_f64(number.into())
    }

    fn serialize_f64(self, number: f64) -> HashResult {
        // Adding 0.0 turns -0.0 into 0.0, so both zeros have the same hash.
        self.add(if number.is_nan() { u64::MAX } else { (number + 0.0).to_bits() })
    }

    fn serialize_str(self, text: &str) -> HashResult {
        self.serialize_bytes(text.as_bytes())
    }

    fn collect_str<T: Display + ?Sized>(self, value: &T) -> HashResult {
        write!(self, "{value}")
    }

    fn serialize_bytes(self, bytes: &[u8]) -> HashResult {
        // Hashes eight bytes at a time, then the remaining bytes as one number, then the length.
        let (words, remainder) = bytes.as_chunks();
        words.iter().try_for_each(|word| self.add(u64::from_le_bytes(*word)))?;
        self.add(remainder.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)))?;
        self.add(bytes.len() as u64)
    }

    fn serialize_none(self) -> HashResult {
        self.add(0)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> HashResult {
        self.add(1)?;
        value.serialize(self)
    }

    fn serialize_unit(self) -> HashResult {
        self.add(0)
    }

    fn serialize_unit_struct(self, _: &str) -> HashResult {
        self.add(0)
    }

    fn serialize_unit_variant(self, _: &str, index: u32, name: &str) -> HashResult {
        self.variant(index, name).map(drop)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> HashResult {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        index: u32,
        name: &str,
        value: &T,
    ) -> HashResult {
        value.serialize(self.variant(index, name)?)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Unordered<'h, NAMES>, fmt::Error> {
        Ok(Unordered { outer: self, sum: 0, key: 0 })
    }

    #[cfg(feature = "alloc")]
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> HashResult {
        use core::any::type_name;

        // The order of a `Vec<u8>` matters, so its bytes are hashed in order, followed by an end marker.
        // Serde passes such a vector like any other sequence, so only the type name identifies it.
        if type_name::<I>() == type_name::<&alloc::vec::Vec<u8>>() {
            items.into_iter().try_for_each(|byte| byte.serialize(&mut *self))?;
            return self.add(u64::MAX);
        }

        let mut unordered = self.serialize_seq(None)?;
        for item in items {
            ser::SerializeSeq::serialize_element(&mut unordered, &item)?;
        }
        ser::SerializeSeq::end(unordered)
    }

    fn serialize_map(self, len: Option<usize>) -> Result<Unordered<'h, NAMES>, fmt::Error> {
        self.serialize_seq(len)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, fmt::Error> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, _: &str, _: usize) -> Result<Self, fmt::Error> {
        Ok(self)
    }

    fn serialize_tuple_variant(self, _: &str, index: u32, name: &str, _: usize) -> Result<Self, fmt::Error> {
        self.variant(index, name)
    }

    fn serialize_struct(self, _: &str, _: usize) -> Result<Self, fmt::Error> {
        Ok(self)
    }

    fn serialize_struct_variant(self, _: &str, index: u32, name: &str, _: usize) -> Result<Self, fmt::Error> {
        self.variant(index, name)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

macro_rules! fields {
    ($($trait:ident::$method:ident($($name:ident)?)),*) => {$(
        impl<const NAMES: bool> ser::$trait for &mut Hasher<NAMES> {
            type Ok = ();
            type Error = fmt::Error;

            fn $method<T: Serialize + ?Sized>(&mut self, $($name: &'static str,)? value: &T) -> HashResult {
                $(self.name($name)?;)?
                value.serialize(&mut **self)
            }

            fn end(self) -> HashResult {
                Ok(())
            }
        }
    )*};
}

fields! {
    SerializeTuple::serialize_element(),
    SerializeTupleStruct::serialize_field(),
    SerializeTupleVariant::serialize_field(),
    SerializeStruct::serialize_field(name),
    SerializeStructVariant::serialize_field(name)
}

impl<const NAMES: bool> ser::SerializeSeq for Unordered<'_, NAMES> {
    type Ok = ();
    type Error = fmt::Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> HashResult {
        // In a map, the hash of the key seeds the hash of the value. In a sequence, the seed is 0.
        let mut item_hasher = Hasher::<NAMES>(self.key);
        value.serialize(&mut item_hasher)?;
        // Rule digest.unordered: Equal maps and sets have equal digests, whatever their order.
        self.sum = self.sum.wrapping_add(item_hasher.0);
        Ok(())
    }

    fn end(self) -> HashResult {
        self.outer.add(self.sum)
    }
}

impl<const NAMES: bool> ser::SerializeMap for Unordered<'_, NAMES> {
    type Ok = ();
    type Error = fmt::Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> HashResult {
        self.key = Hasher::<NAMES>(0).hash(key);
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> HashResult {
        ser::SerializeSeq::serialize_element(self, value)
    }

    fn end(self) -> HashResult {
        ser::SerializeSeq::end(self)
    }
}

#[cfg(test)]
mod tests {
    use super::digest;
    use std::collections::{BTreeMap, BTreeSet};
    use std::vec;

    #[test]
    fn order_of_items_does_not_count() {
        assert_eq!(digest(&vec![(1, "a"), (2, "b")]), digest(&vec![(2, "b"), (1, "a")]));
        assert_eq!(digest(&(f64::NAN, 0.0)), digest(&(-f64::NAN, -0.0)));
    }

    #[test]
    fn values_that_differ_a_little_have_other_digests() {
        let digests = [
            digest(&BTreeMap::from([(1, 2), (3, 4)])),
            digest(&BTreeMap::from([(1, 4), (3, 2)])),
            digest(&vec![vec![1, 2], vec![3]]),
            digest(&vec![vec![1], vec![2, 3]]),
            digest(&vec![0, 0]),
            digest(&vec![0]),
            digest(&("ab", "c")),
            digest(&("a", "bc")),
            digest(&("a", "\0bc")),
            digest(&Ok::<u8, u8>(7)),
            digest(&Err::<u8, u8>(7)),
        ];
        assert_eq!(BTreeSet::from(digests).len(), digests.len());
    }

    #[test]
    #[cfg(feature = "alloc")]
    fn order_of_bytes_counts() {
        assert_ne!(digest("pay 19"), digest("pay 91"));
        assert_ne!(digest(&b"pay 19".to_vec()), digest(&b"pay 91".to_vec()));
    }

    #[test]
    fn digest_is_stable() {
        assert_eq!(
            digest(&(1_u8, "nine bytes", vec![Some(-2_i32), None], 0.5_f32)),
            9_844_374_464_159_332_485
        );
    }
}
