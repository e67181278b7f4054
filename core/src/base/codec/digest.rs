//! Hashes that equal values share, although their encodings may differ in the order of a hash set.
//!
//! Serde shows a vector, a hash set and a heap alike, so only the name of a type tells whether its order
//! means anything. A false difference stops replicas, so any doubt is decided against the order.

use super::format::InVersion;
use super::since::{LATEST, Marker};
use crate::rng::mix;
use core::any::type_name;
use core::fmt::{self, Display, Write};
use core::mem;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde::ser::{self, Serializer};

/// Hashes everything that serde encodes of a value, for comparing replicas. The hash is the same on all
/// platforms, and for types with the same encoding, such as `Vec<u8>` and `Bytes`. It is not cryptographic.
///
/// Order counts in a `Vec`, a `VecDeque` and a slice, and in no other collection. Nor does it count within a
/// type that serde shows as another one, as with `#[serde(into)]`: such a vector may be made from a hash set.
/// All NaNs are equal. If `Serialize` fails, the hash covers only the data before the error.
///
/// ```
/// use quorate::codec::digest;
/// use std::collections::HashMap;
///
/// let [one, other] = [(); 2].map(|()| HashMap::<_, _>::from_iter((0..100).zip(1..)));
/// assert_eq!(digest(&one), digest(&other));
/// assert_ne!(digest(&vec![1, 2]), digest(&vec![2, 1]));
/// ```
pub fn digest<T: Serialize + ?Sized>(value: &T) -> u64 {
    digest_in(LATEST, value)
}

/// The [`digest`] that a value has without the fields that are later than `version`.
#[inline]
pub fn digest_in<T: Serialize + ?Sized>(version: u8, value: &T) -> u64 {
    Hasher::new(version, Order::DeclaredLists).hash(value)
}

/// A [`digest`] to store beside its value. It stays the same if a vector gets a wrapper, because round trips
/// through bytes decide whether order counts. A value with such a wrapper takes up to 48 of them.
pub fn stored_digest<T: Serialize + DeserializeOwned>(value: &T) -> u64 {
    stored_digest_in(LATEST, value)
}

/// The [`stored_digest`] that a value has without the fields that are later than `version`.
pub fn stored_digest_in<T: Serialize + DeserializeOwned>(version: u8, value: &T) -> u64 {
    // A hash set of two items keeps its order in about every second round trip, and a larger one less often.
    let round_trips = |hash, shortest_list| {
        if hash == digest_in(version, value) { 1 } else { 96_usize.div_ceil(shortest_list) }
    };
    confirmed_digest(version, value, Order::AllLists, round_trips)
}

/// The [`digest`] of a state. A small state takes a round trip, in case a handwritten `Serialize` makes a
/// field from a hash set.
pub(crate) fn state_digest<T: Serialize + DeserializeOwned>(state: &T) -> u64 {
    confirmed_digest(LATEST, state, Order::DeclaredLists, |_, _| {
        usize::from(super::encoded_bytes(state) <= 1 << 20)
    })
}

/// The hash with this order, unless it changes in one of some round trips. Then no order counts.
fn confirmed_digest<T: Serialize + DeserializeOwned>(
    version: u8,
    value: &T,
    order: Order,
    round_trips: impl FnOnce(u64, usize) -> usize,
) -> u64 {
    let mut hasher = Hasher::new(version, order);
    let hash = hasher.hash(value);

    let changes = |_| match super::round_trip_as_stored(InVersion(version), value) {
        Ok(copy) => Hasher::new(version, order).hash(&copy) != hash,
        Err(error) => error == super::EncodingError::Altered,
    };
    if hasher.part.has_order() && (0..round_trips(hash, hasher.part.shortest_list)).any(changes) {
        return Hasher::new(version, Order::None).hash(value);
    }
    hash
}

/// A hash that covers the names of fields and variants, and the order of nothing but bytes.
///
/// Postcard has no types, so bytes may decode as another type with another meaning. A reader notices that by
/// comparing the fingerprint of its value with that of the writer. A field with [`Since`](crate::Since)
/// counts only if it is set, so a release without that field can read the value until then.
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
    fingerprint_in(LATEST, value)
}

#[inline]
pub(super) fn fingerprint_in<T: Serialize + ?Sized>(version: u8, value: &T) -> u64 {
    Hasher { covers_names: true, ..Hasher::new(version, Order::Bytes) }.hash(value)
}

/// Returns true for the name of a `Vec`, a `VecDeque` or a slice.
#[inline]
pub(super) fn is_list(name: &str) -> bool {
    name.starts_with("alloc::vec::Vec<")
        || name.starts_with("alloc::collections::vec_deque::VecDeque<")
        || name.starts_with('[')
}

/// The sequences whose order counts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    None,
    Bytes,
    /// [Lists](is_list) that are parts of the value, and are not made by its `Serialize`.
    DeclaredLists,
    AllLists,
}

#[derive(Clone, Copy)]
struct Hasher {
    /// Later fields are left out.
    version: u8,
    order: Order,
    covers_names: bool,
    hash: u64,
    /// Up to seven bytes that are not in the hash yet. Bytes are hashed eight at a time, whether they come
    /// from a slice or one by one.
    word: u64,
    word_len: u8,
    part: Part,
}

/// The type and the location of the part of the value that is being hashed.
#[derive(Clone, Copy)]
struct Part {
    /// A piece of the name of the type as which serde shows the part.
    shown: &'static str,
    /// The first address of the part, and the one after its end.
    memory: (usize, usize),
    /// The length of the shortest list whose order the hash depends on, or `usize::MAX`.
    shortest_list: usize,
    /// A field with such a list lies outside the memory of the part.
    has_foreign_field: bool,
    /// The part is a marked field that does not count.
    is_omitted: bool,
}

/// The items of a sequence or a map, whose hashes are summed.
struct Unordered<'h> {
    outer: &'h mut Hasher,
    item: Hasher,
    sum: u64,
}

type HashResult = Result<(), fmt::Error>;

impl Hasher {
    #[inline]
    const fn new(version: u8, order: Order) -> Self {
        Self { version, order, covers_names: false, hash: 0, word: 0, word_len: 0, part: Part::NONE }
    }

    fn hash<T: Serialize + ?Sized>(&mut self, value: &T) -> u64 {
        let _ = self.add_part(value);
        self.flush();
        self.hash
    }

    #[inline]
    fn add_part<T: Serialize + ?Sized>(&mut self, value: &T) -> HashResult {
        self.try_part(value).map(drop)
    }

    /// Returns false if the part is omitted. Stays small, so that the compiler reduces it to `serialize` for
    /// a type without lists.
    #[inline]
    fn try_part<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<bool, fmt::Error> {
        let before = *self;
        self.part = Part { memory: memory_of(value), ..Part::NONE };
        value.serialize(&mut *self)?;

        if self.part.has_order() {
            return self.end_ordered_part(value, before).map(|()| true);
        }
        Ok(!mem::replace(&mut self.part, before.part).is_omitted)
    }

    /// An omitted field takes its name with it.
    #[inline]
    fn add_field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> HashResult {
        let Self { hash, word, word_len, .. } = *self;
        self.add_name(name)?;
        if !self.try_part(value)? {
            *self = Self { hash, word, word_len, ..*self };
        }
        Ok(())
    }

    /// Hashes a field with a marker as a release without that marker would, or not at all.
    fn add_marked<T: Serialize + ?Sized>(&mut self, marker: Marker, value: &T) -> HashResult {
        // Rule since.digest: A row has the same hash, whichever release has written it.
        if marker.since > self.version || self.covers_names && !marker.is_set {
            self.part.is_omitted = true;
            return Ok(());
        }

        // Serde wraps the field in a value on the stack, which would look like a conversion.
        self.part.memory = memory_of(value);
        self.add_part(value)
    }

    /// Hashes the part again without any order, if its lists were made by its `Serialize`.
    #[inline(never)]
    fn end_ordered_part<T: Serialize + ?Sized>(&mut self, value: &T, before: Self) -> HashResult {
        let needs_declared_lists = matches!(self.order, Order::Bytes | Order::DeclaredLists);
        if needs_declared_lists && self.part.is_converted(type_name::<T>()) {
            *self = before;
            return self.add(Self { order: Order::None, ..before.for_item() }.hash(value));
        }

        let inner = mem::replace(&mut self.part, before.part);
        self.part.add(inner);
        Ok(())
    }

    #[inline]
    const fn add(&mut self, number: u64) -> HashResult {
        self.flush();
        self.absorb(number);
        Ok(())
    }

    #[inline]
    fn add_byte(&mut self, byte: u8) {
        self.word = self.word << 8 | u64::from(byte);
        self.word_len += 1;
        if self.word_len == 8 {
            self.word = self.word.swap_bytes();
            self.flush();
        }
    }

    #[inline]
    fn add_bytes(&mut self, bytes: &[u8]) -> HashResult {
        self.flush();
        let (words, remainder) = bytes.as_chunks();
        for word in words {
            self.absorb(u64::from_le_bytes(*word));
        }
        for byte in remainder {
            self.add_byte(*byte);
        }
        self.end_list(bytes.len())
    }

    #[inline]
    const fn end_list(&mut self, len: usize) -> HashResult {
        self.absorb_word();
        self.add(len as u64)
    }

    #[inline]
    const fn flush(&mut self) {
        if self.word_len > 0 {
            self.absorb_word();
        }
    }

    #[inline]
    const fn absorb_word(&mut self) {
        self.absorb(self.word);
        self.word = 0;
        self.word_len = 0;
    }

    #[inline]
    const fn absorb(&mut self, number: u64) {
        self.hash = mix(self.hash.wrapping_add(0x9E37_79B9_7F4A_7C15) ^ number);
    }

    #[inline]
    fn add_name(&mut self, name: &str) -> HashResult {
        if self.covers_names { self.add_bytes(name.as_bytes()) } else { Ok(()) }
    }

    #[inline]
    const fn show(&mut self, name: &'static str) -> &mut Self {
        self.part.shown = name;
        self
    }

    #[inline]
    fn variant(&mut self, of: &'static str, index: u32, name: &str) -> Result<&mut Self, fmt::Error> {
        self.add(index.into())?;
        self.add_name(name)?;
        Ok(self.show(of))
    }

    #[inline]
    const fn for_item(&self) -> Self {
        Self { covers_names: self.covers_names, ..Self::new(self.version, self.order) }
    }
}

#[inline]
fn memory_of<T: ?Sized>(value: &T) -> (usize, usize) {
    let start = core::ptr::from_ref(value).addr();
    (start, start + size_of_val(value))
}

/// Stands for the name of a tuple or an array.
const TUPLE: &str = "(";

impl Part {
    const NONE: Self = Self {
        shown: "",
        memory: (0, 0),
        shortest_list: usize::MAX,
        has_foreign_field: false,
        is_omitted: false,
    };

    #[inline]
    const fn has_order(&self) -> bool {
        self.shortest_list < usize::MAX
    }

    #[inline]
    fn add(&mut self, inner: Self) {
        if inner.has_order() {
            self.shortest_list = self.shortest_list.min(inner.shortest_list);
            self.has_foreign_field |= !(self.memory.0..self.memory.1).contains(&inner.memory.0);
        }
    }

    /// Returns true if serde shows neither the `declared` type, nor one that it points to.
    fn is_converted(&self, declared: &str) -> bool {
        if self.shown == TUPLE {
            return !declared.contains(['(', '[']);
        }

        // A struct or an enum contains its fields. Any other field was made by its `Serialize`.
        let own_name = || declared.split(['<', '&']).next().and_then(|path| path.rsplit_once("::"));
        let is_imitation = self.has_foreign_field && own_name().is_some_and(|(_, name)| name == self.shown);
        is_imitation || !declared.contains(self.shown)
    }
}

/// Hashes formatted text as if it were one string.
struct Text<'h> {
    hasher: &'h mut Hasher,
    len: usize,
}

impl Write for Text<'_> {
    fn write_str(&mut self, text: &str) -> HashResult {
        for byte in text.bytes() {
            self.hasher.add_byte(byte);
        }
        self.len += text.len();
        Ok(())
    }
}

macro_rules! numbers {
    ($($method:ident: $type:ty),*) => {$(
        #[inline]
        fn $method(self, number: $type) -> HashResult {
            self.add(number as u64)
        }
    )*};
}

type Name = &'static str;

impl<'h> Serializer for &'h mut Hasher {
    type Ok = ();
    type Error = fmt::Error;
    type SerializeSeq = Unordered<'h>;
    type SerializeMap = Unordered<'h>;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    numbers!(serialize_bool: bool, serialize_char: char);
    numbers!(serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64);
    numbers!(serialize_u16: u16, serialize_u32: u32, serialize_u64: u64);

    #[inline]
    fn serialize_u8(self, byte: u8) -> HashResult {
        self.add_byte(byte);
        Ok(())
    }

    fn serialize_i128(self, number: i128) -> HashResult {
        match i64::try_from(number) {
            Ok(narrow) => self.serialize_i64(narrow),
            Err(_) => self.add_bytes(&number.to_le_bytes()),
        }
    }

    fn serialize_u128(self, number: u128) -> HashResult {
        match u64::try_from(number) {
            Ok(narrow) => self.serialize_u64(narrow),
            Err(_) => self.add_bytes(&number.to_le_bytes()),
        }
    }

    fn serialize_f32(self, number: f32) -> HashResult {
        self.serialize_f64(number.into())
    }

    fn serialize_f64(self, number: f64) -> HashResult {
        // Adding 0.0 turns -0.0 into 0.0, so both zeros have the same hash.
        self.add(if number.is_nan() { u64::MAX } else { (number + 0.0).to_bits() })
    }

    #[inline]
    fn serialize_str(self, text: &str) -> HashResult {
        self.add_bytes(text.as_bytes())
    }

    fn collect_str<T: Display + ?Sized>(self, value: &T) -> HashResult {
        self.flush();
        let mut text = Text { hasher: self, len: 0 };
        write!(text, "{value}")?;
        text.hasher.end_list(text.len)
    }

    fn serialize_bytes(self, bytes: &[u8]) -> HashResult {
        if self.order == Order::None { self.collect_seq(bytes) } else { self.add_bytes(bytes) }
    }

    #[inline]
    fn serialize_none(self) -> HashResult {
        self.add(0)
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> HashResult {
        self.add(1)?;
        self.show("Option<").add_part(value)
    }

    fn serialize_unit(self) -> HashResult {
        Ok(())
    }

    fn serialize_unit_struct(self, _: Name) -> HashResult {
        Ok(())
    }

    fn serialize_unit_variant(self, of: Name, index: u32, name: Name) -> HashResult {
        self.variant(of, index, name).map(drop)
    }

    #[inline]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: Name, value: &T) -> HashResult {
        match Marker::of(name) {
            Some(marker) => self.add_marked(marker, value),
            None => self.show(name).add_part(value),
        }
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        of: Name,
        index: u32,
        name: Name,
        value: &T,
    ) -> HashResult {
        self.variant(of, index, name)?.add_part(value)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Unordered<'h>, fmt::Error> {
        Ok(Unordered { item: self.for_item(), outer: self, sum: 0 })
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> HashResult {
        let name = type_name::<I>().strip_prefix('&').unwrap_or_default();
        let item_name = type_name::<I::Item>();
        let counts_order = match self.order {
            Order::None => false,
            Order::Bytes => item_name == "&u8",
            // A list of references is collected from somewhere else.
            Order::DeclaredLists => !item_name.starts_with("&&"),
            Order::AllLists => true,
        };
        self.part.shown = name;

        if !(counts_order && is_list(name)) {
            let mut unordered = self.serialize_seq(None)?;
            for item in items {
                ser::SerializeSeq::serialize_element(&mut unordered, &item)?;
            }
            return ser::SerializeSeq::end(unordered);
        }

        self.flush();
        let mut len = 0;
        for item in items {
            self.add_part(&item)?;
            len += 1;
        }
        if len > 1 {
            self.part.shortest_list = self.part.shortest_list.min(len);
        }
        self.end_list(len)
    }

    fn serialize_map(self, len: Option<usize>) -> Result<Unordered<'h>, fmt::Error> {
        self.serialize_seq(len)
    }

    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(
        self,
        entries: I,
    ) -> HashResult {
        let mut unordered = self.show(type_name::<I>().trim_start_matches('&')).serialize_map(None)?;
        for (key, value) in entries {
            ser::SerializeMap::serialize_entry(&mut unordered, &key, &value)?;
        }
        ser::SerializeMap::end(unordered)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, fmt::Error> {
        Ok(self.show(TUPLE))
    }

    fn serialize_tuple_struct(self, name: Name, _: usize) -> Result<Self, fmt::Error> {
        Ok(self.show(name))
    }

    fn serialize_tuple_variant(self, of: Name, index: u32, name: Name, _: usize) -> Result<Self, fmt::Error> {
        self.variant(of, index, name)
    }

    fn serialize_struct(self, name: Name, _: usize) -> Result<Self, fmt::Error> {
        Ok(self.show(name))
    }

    fn serialize_struct_variant(
        self,
        of: Name,
        index: u32,
        name: Name,
        _: usize,
    ) -> Result<Self, fmt::Error> {
        self.variant(of, index, name)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

macro_rules! fields {
    ($($trait:ident::$method:ident($($name:ident)?) => $add:ident),*) => {$(
        impl ser::$trait for &mut Hasher {
            type Ok = ();
            type Error = fmt::Error;

            fn $method<T: Serialize + ?Sized>(&mut self, $($name: Name,)? value: &T) -> HashResult {
                self.$add($($name,)? value)
            }

            fn end(self) -> HashResult {
                Ok(())
            }
        }
    )*};
}

fields! {
    SerializeTuple::serialize_element() => add_part,
    SerializeTupleStruct::serialize_field() => add_part,
    SerializeTupleVariant::serialize_field() => add_part,
    SerializeStruct::serialize_field(name) => add_field,
    SerializeStructVariant::serialize_field(name) => add_field
}

impl ser::SerializeSeq for Unordered<'_> {
    type Ok = ();
    type Error = fmt::Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> HashResult {
        // In a map, this hasher has the key already.
        let mut item = mem::replace(&mut self.item, self.outer.for_item());
        item.add_part(value)?;
        item.flush();

        self.outer.part.add(item.part);
        // Rule digest.unordered: Equal maps and sets have equal digests, whatever their order.
        self.sum = self.sum.wrapping_add(item.hash);
        Ok(())
    }

    fn end(self) -> HashResult {
        self.outer.add(self.sum)
    }
}

impl ser::SerializeMap for Unordered<'_> {
    type Ok = ();
    type Error = fmt::Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> HashResult {
        self.item.add_part(key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> HashResult {
        ser::SerializeSeq::serialize_element(self, value)
    }

    fn end(self) -> HashResult {
        ser::SerializeSeq::end(self)
    }
}

#[cfg(all(test, feature = "alloc"))]
mod tests;
