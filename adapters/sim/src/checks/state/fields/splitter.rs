//! The serializer that splits a value into its fields.

use super::{Field, Kind, Scalar, mix};
use quorate::codec;
use serde::ser::{self, Serialize, Serializer};
use std::any::type_name;
use std::fmt::Error;

/// A tuple of this many bytes or more is one value, such as a token or an address.
const MIN_ARRAY_BYTES: usize = 4;

/// The fields in the order in which postcard encodes them. The items of a hash table are sorted, so that a
/// seed repeats its run.
pub(in super::super) fn split<T: Serialize + ?Sized>(value: &T) -> Vec<Field> {
    let mut fields = Vec::with_capacity(8);
    // Places in a command differ from those in a reply of another type.
    let place = type_name::<T>().len() as u64;
    // A value that cannot be encoded is a failure of its own.
    let _ =
        value.serialize(Splitter { fields: &mut fields, place, name: "", start: 0, within: Within::Root });
    fields
}

struct Splitter<'f> {
    fields: &'f mut Vec<Field>,
    place: u64,
    name: &'static str,
    /// The number of fields before this part.
    start: usize,
    within: Within,
}

/// The value that encloses a part.
#[derive(Clone, Copy)]
enum Within {
    Root,
    /// The whole value, or a collection.
    Top,
    /// A struct or a tuple, which begins after this many fields.
    Value(usize),
}

type Done = Result<(), Error>;
type Name = &'static str;

impl Splitter<'_> {
    fn push(&mut self, kind: Kind, name: Name, value: Scalar) -> Done {
        let continues_value = matches!(self.within, Within::Value(start) if start < self.fields.len());
        self.fields.push(Field { place: self.place, name, kind, continues_value, value });
        Ok(())
    }

    fn leaf(mut self, kind: Kind, value: Scalar) -> Done {
        self.push(kind, self.name, value)
    }

    fn variant(mut self, kind: Kind, index: u32, name: Name) -> Result<Self, Error> {
        self.push(kind, name, Scalar::Shape(index.into()))?;
        let within = if let Within::Root = self.within { Within::Top } else { self.within };
        Ok(Self { place: mix(self.place ^ u64::from(index)), start: self.fields.len(), within, ..self })
    }

    fn compound(self) -> Result<Self, Error> {
        let within = match self.within {
            Within::Root => Within::Top,
            Within::Top => Within::Value(self.fields.len()),
            Within::Value(start) => Within::Value(start),
        };
        Ok(Self { within, ..self })
    }

    /// Splits a part, and moves on by this many places.
    fn part<T: Serialize + ?Sized>(&mut self, name: Name, part: &T, places: i64) -> Done {
        let place = mix(self.place);
        self.place = self.place.wrapping_add_signed(places);
        let start = self.fields.len();
        part.serialize(Splitter { fields: self.fields, place, name, start, within: self.within })
    }

    /// Splits the items of a collection of the type `I`.
    fn collection<I: IntoIterator<Item = T>, T>(
        self,
        items: I,
        split: impl Fn(&mut Splitter<'_>, T) -> Done,
    ) -> Result<Self, Error> {
        let mut parts = Vec::new();
        for item in items {
            let mut fields = Vec::new();
            split(&mut Splitter { fields: &mut fields, within: Within::Top, ..self }, item)?;
            parts.push(fields);
        }

        let name = type_name::<I>().split('<').next().unwrap_or_default();
        if name.ends_with("HashMap") || name.ends_with("HashSet") {
            parts.sort_by_cached_key(|fields| fields.iter().fold(0, |hash, it| mix(hash ^ it.value.hash())));
        }

        let collection = self.serialize_seq(Some(parts.len()))?;
        collection.fields.extend(parts.into_iter().flatten());
        Ok(collection)
    }

    /// Makes this tuple one field, if all its fields are bytes.
    fn merge_array(self) {
        let byte = |field: &Field| match (field.kind, &field.value) {
            (Kind::Integer { bytes: 1, is_signed: false }, Scalar::Integer(byte)) => Some(*byte as u8),
            _ => None,
        };
        let Some(bytes) = self.fields[self.start..].iter().map(byte).collect() else { return };

        self.fields.truncate(self.start + 1);
        self.fields[self.start].kind = Kind::Array;
        self.fields[self.start].value = Scalar::Text(bytes);
    }
}

macro_rules! integers {
    ($($method:ident $type:ty),*) => {$(
        fn $method(self, number: $type) -> Done {
            let kind = Kind::Integer { bytes: size_of::<$type>() as u8, is_signed: <$type>::MIN != 0 };
            self.leaf(kind, Scalar::Integer(number as i128))
        }
    )*};
}

impl Serializer for Splitter<'_> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeMap = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    integers!(serialize_i8 i8, serialize_i16 i16, serialize_i32 i32, serialize_i64 i64, serialize_i128 i128);
    integers!(serialize_u8 u8, serialize_u16 u16, serialize_u32 u32, serialize_u64 u64, serialize_u128 u128);

    fn is_human_readable(&self) -> bool {
        false
    }
    fn serialize_bool(self, flag: bool) -> Done {
        self.leaf(Kind::Count, Scalar::Shape(flag.into()))
    }
    fn serialize_f32(self, number: f32) -> Done {
        self.leaf(Kind::Float { bytes: 4 }, Scalar::Float(number.into()))
    }
    fn serialize_f64(self, number: f64) -> Done {
        self.leaf(Kind::Float { bytes: 8 }, Scalar::Float(number))
    }
    fn serialize_char(self, letter: char) -> Done {
        self.leaf(Kind::Char, Scalar::text(letter.to_string()))
    }
    fn serialize_str(self, text: &str) -> Done {
        self.leaf(Kind::Text, Scalar::text(text))
    }
    fn serialize_bytes(self, bytes: &[u8]) -> Done {
        self.leaf(Kind::Bytes, Scalar::text(bytes))
    }
    fn serialize_none(self) -> Done {
        self.variant(Kind::Option, 0, "None").map(drop)
    }
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Done {
        value.serialize(self.variant(Kind::Option, 1, "Some")?)
    }
    fn serialize_unit(self) -> Done {
        Ok(())
    }
    fn serialize_unit_struct(self, _: Name) -> Done {
        Ok(())
    }
    fn serialize_unit_variant(self, _: Name, at: u32, name: Name) -> Done {
        self.variant(Kind::Variant, at, name).map(drop)
    }
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: Name, value: &T) -> Done {
        value.serialize(Self { name, ..self })
    }
    fn serialize_newtype_variant<T: Serialize + ?Sized>(self, _: Name, at: u32, name: Name, it: &T) -> Done {
        it.serialize(self.variant(Kind::Variant, at, name)?)
    }
    fn serialize_seq(mut self, len: Option<usize>) -> Result<Self, Error> {
        self.push(Kind::Count, self.name, Scalar::Shape(len.ok_or(Error)? as u64))?;
        Ok(Self { within: Within::Top, ..self })
    }
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Done {
        if !["&alloc::vec::Vec<u8>", "&[u8]"].contains(&type_name::<I>()) {
            return self.collection(items, |sequence, item| sequence.part(sequence.name, &item, 0)).map(drop);
        }

        // Postcard encodes a byte as itself.
        let mut bytes = Vec::new();
        items.into_iter().try_for_each(|byte| codec::encode(&byte, &mut bytes)).map_err(|_| Error)?;
        self.serialize_bytes(&bytes)
    }
    fn serialize_map(self, len: Option<usize>) -> Result<Self, Error> {
        self.serialize_seq(len)
    }
    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(self, entries: I) -> Done {
        let split =
            |map: &mut Splitter<'_>, (key, value)| ser::SerializeMap::serialize_entry(map, &key, &value);
        self.collection(entries, split).map(drop)
    }
    fn serialize_tuple(self, _: usize) -> Result<Self, Error> {
        self.compound()
    }
    fn serialize_tuple_struct(self, _: Name, _: usize) -> Result<Self, Error> {
        self.compound()
    }
    fn serialize_tuple_variant(self, _: Name, at: u32, name: Name, _: usize) -> Result<Self, Error> {
        self.variant(Kind::Variant, at, name)
    }
    fn serialize_struct(self, _: Name, _: usize) -> Result<Self, Error> {
        self.compound()
    }
    fn serialize_struct_variant(self, _: Name, at: u32, name: Name, _: usize) -> Result<Self, Error> {
        self.variant(Kind::Variant, at, name)
    }
}

impl ser::SerializeTuple for Splitter<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, part: &T) -> Done {
        self.part(self.name, part, 1)
    }
    fn end(self) -> Done {
        // The elements of a tuple that is the whole command have their own meanings.
        let is_array =
            matches!(self.within, Within::Value(_)) && self.fields.len() - self.start >= MIN_ARRAY_BYTES;
        if is_array {
            self.merge_array();
        }
        Ok(())
    }
}

macro_rules! compounds {
    ($($trait:ident: $($method:ident($($key:ident)?) $places:literal),*;)*) => {$(
        impl ser::$trait for Splitter<'_> {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($key: Name,)? part: &T) -> Done {
                self.part([$($key,)? self.name][0], part, $places)
            })*
            fn end(self) -> Done {
                Ok(())
            }
        }
    )*};
}

compounds! {
    SerializeSeq: serialize_element() 0;
    SerializeMap: serialize_key() 1, serialize_value() -1;
    SerializeTupleStruct: serialize_field() 1;
    SerializeTupleVariant: serialize_field() 1;
    SerializeStruct: serialize_field(key) 1;
    SerializeStructVariant: serialize_field(key) 1;
}
