//! Finds the layout of a type from the calls that its `Deserialize` makes.
//!
//! A *probe* is a deserializer that leads to one place in the type, and fails with what it finds there. It
//! reaches variants and named fields directly. Only in a tuple does it need values, for the earlier elements:
//! it tries random bytes until postcard decodes one.

use super::{CONVERTED, IS_A, MARKED_IN_JSON, SINCE, Schema, UNKNOWN};
use crate::Rng;
use crate::codec::digest::is_list;
use crate::codec::since::{Decoder, LATEST, Marker};
use crate::time::{ClusterMicros, WallMicros};
use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use alloc::{format, vec};
use core::any::type_name;
use core::cell::Cell;
use core::marker::PhantomData;
use core::{fmt, mem};
use serde::de::value::StrDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, Visitor};

/// The attempts to find a value of one type, and its greatest size. The size also limits the depth of a
/// recursive value, and so the stack.
const MAX_ATTEMPTS: u64 = 500;
const SAMPLE_BYTES: usize = 128;

/// For each place that has refused a probe: the number of attempts, and the bytes for the next one.
type Samples = BTreeMap<Vec<usize>, (u64, [u8; SAMPLE_BYTES])>;

/// The lines of the schema of a type.
pub(super) fn describe<T: DeserializeOwned>(root: &str) -> String {
    explore::<T>(root, false)
}

fn explore<T: DeserializeOwned>(root: &str, is_within_json: bool) -> String {
    let deserialize = |probe: Probe<'_>| T::deserialize(probe.expecting::<T>()).err();
    Explorer { deserialize, samples: Samples::new(), is_within_json }.describe(root)
}

/// Reads the text of a `T` that is stored as JSON. A probe learns instead whether `T` has a marker, which
/// could have no effect there.
///
/// # Errors
/// The deserializer has failed.
pub fn deserialize_as_json<'de, T: DeserializeOwned, D: Deserializer<'de>>(
    from: D,
    text: impl Visitor<'de, Value = String>,
) -> Result<String, D::Error> {
    // A deserializer may borrow, so it has no `TypeId`.
    if type_name::<D>() == type_name::<Probe<'_>>() {
        return from.deserialize_newtype_struct(JSON, MarkerSearch::<T>(PhantomData));
    }
    from.deserialize_string(text)
}

/// The name of the newtype as which a part in JSON shows itself to a probe.
const JSON: &str = "$quorate::Json";

/// Accepts a unit only if `T` has a marker.
struct MarkerSearch<T>(PhantomData<T>);

impl<T: DeserializeOwned> Visitor<'_> for MarkerSearch<T> {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a probe")
    }

    fn visit_unit<E: de::Error>(self) -> Result<String, E> {
        let has_marker = Schema(explore::<T>("it", true)).latest_version() > 1;
        if has_marker { Ok(String::new()) } else { Err(E::custom("no marker")) }
    }
}

/// Sends probes into one type.
struct Explorer {
    deserialize: fn(Probe<'_>) -> Option<Stop>,
    samples: Samples,
    /// The type is itself a part in JSON. It may contain itself, so its own such parts are not searched.
    is_within_json: bool,
}

impl Explorer {
    fn describe(&mut self, root: &str) -> String {
        // The size of the line of a place, unless it refers to another place.
        let line_bytes = |place: &str| place.len() + ": collection (converted)\n".len();

        let mut text = String::new();
        let mut notes = Vec::new();
        let mut first_places = BTreeMap::<(Found, u8), String>::new();
        let mut free_bytes = Schema::MAX_BYTES.saturating_sub(line_bytes(root));
        let mut pending = vec![(plain(root), Vec::new(), 0)];
        while let Some((place, path, outer_since)) = pending.pop() {
            let (found, end) = self.find(&path);
            let marker = end.since.get();
            if end.is_marked_in_json.get() {
                text += &format!("{place}{MARKED_IN_JSON}\n");
            }
            if let Some(since) = marker {
                let note = format!("{place}{SINCE}{since}\n");
                free_bytes = free_bytes.saturating_sub(note.len());
                text += &note;
            }

            // A place refers only to one that exists in the same versions.
            let since = marker.unwrap_or(0).max(outer_since);
            let key = (found, since);
            let (found, _) = &key;
            let (kind, parts) = match first_places.get(&key) {
                Some(first) => (format!("like {first}"), Vec::new()),
                None => (found.to_string(), self.parts(&place, &path, &found.parts)),
            };

            let needed_bytes = kind.len() + parts.iter().map(|(part, _)| line_bytes(part)).sum::<usize>();
            if needed_bytes > free_bytes {
                text += &format!("{place}: {UNKNOWN}\n");
                continue;
            }
            free_bytes -= needed_bytes;

            text += &format!("{place}: {kind}\n");
            if let TIMESTAMP | WALL_TIME = found.kind {
                notes.push(format!("{place}{IS_A}{}\n", found.kind));
            }
            if found.kind == BYTES {
                text += &format!("{place}.item: u8\n");
                continue;
            }
            if found.id.is_some() && !parts.is_empty() {
                first_places.insert(key, place);
            }
            pending.extend(parts.into_iter().rev().map(|(part, path)| (part, path, since)));
        }

        // Notes get only the space that is left, so they change no other line.
        for note in notes {
            if text.len() + note.len() <= Schema::MAX_BYTES {
                text += &note;
            }
        }
        text
    }

    /// The place and the path of each part of a type. Serde lists an alias like a further part.
    fn parts(&self, place: &str, path: &[usize], names: &[String]) -> Vec<(String, Vec<usize>)> {
        let mut parts = Vec::<(String, _)>::new();
        let mut previous = None;
        for (position, name) in names.iter().enumerate() {
            let path = [path, &[position]].concat();
            let identifier = self.probe(&path).1.identifier.take();
            match parts.last_mut() {
                Some((last, _)) if identifier.is_some() && identifier == previous => {
                    *last += &format!("|{name}")
                }
                Some(_) | None => parts.push((format!("{place}.{name}"), path)),
            }
            previous = identifier;
        }
        parts
    }

    /// The type at the end of a path, and what else is known of that place.
    fn find(&mut self, path: &[usize]) -> (Found, PathEnd) {
        // Bounded by the attempts for each place on the way.
        loop {
            let (stop, end) = self.probe(path);
            let refusing = match stop {
                Some(Stop::Found(found)) => return (found, end),
                Some(Stop::Refused(at)) => at,
                Some(Stop::UnexpectedMap | Stop::Failed) | None => return (Found::leaf(UNKNOWN), end),
            };

            let (attempts, bytes) = self.samples.entry(refusing).or_insert((0, [0; SAMPLE_BYTES]));
            *attempts += 1;
            if *attempts > MAX_ATTEMPTS {
                return (Found::leaf(UNKNOWN), end);
            }
            let mut rng = Rng::new(*attempts);
            let limit = 1 + (1 << (*attempts % 6));
            bytes.fill_with(|| rng.below(limit).to_le_bytes()[0]);
        }
    }

    fn probe(&self, path: &[usize]) -> (Option<Stop>, PathEnd) {
        let end = PathEnd { is_within_json: self.is_within_json, ..PathEnd::default() };
        let probe =
            Probe { path, depth: 0, samples: &self.samples, end: &end, declared: "", is_converted: false };
        ((self.deserialize)(probe), end)
    }
}

/// What a probe learns about the place at the end of its path, besides its type.
#[derive(Default)]
struct PathEnd {
    /// What the last name on the path stands for, which is the same for all aliases.
    identifier: Cell<Option<String>>,
    /// The version of its marker.
    since: Cell<Option<u8>>,
    /// It is stored as JSON, and has a marker within.
    is_marked_in_json: Cell<bool>,
    is_within_json: bool,
}

/// A name without the characters that structure a schema.
fn plain(name: &str) -> String {
    name.replace(['.', ':', '|', '\n'], "_")
}

/// The kind of a byte array, which a schema shows as a list of `u8`.
const BYTES: &str = "bytes";
/// The kinds of the clock types, which a schema shows as `u64` with a note.
const TIMESTAMP: &str = "Timestamp";
const WALL_TIME: &str = "WallTime";

/// The type at the end of a path.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Found {
    /// Tells the instances of a generic type apart.
    id: Option<&'static str>,
    kind: &'static str,
    is_converted: bool,
    parts: Vec<String>,
}

impl Found {
    const fn leaf(kind: &'static str) -> Self {
        Self { id: None, kind, is_converted: false, parts: Vec::new() }
    }
}

impl fmt::Display for Found {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.kind {
            BYTES => "list",
            TIMESTAMP | WALL_TIME => "u64",
            kind => kind,
        })?;
        f.write_str(if self.is_converted { CONVERTED } else { "" })
    }
}

#[derive(Debug)]
enum Stop {
    Found(Found),
    /// The type at this path has refused its sample.
    Refused(Vec<usize>),
    /// A visitor takes no map.
    UnexpectedMap,
    Failed,
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

impl core::error::Error for Stop {}

impl de::Error for Stop {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self::Failed
    }

    fn invalid_type(found: de::Unexpected<'_>, _: &dyn de::Expected) -> Self {
        if found == de::Unexpected::Map { Self::UnexpectedMap } else { Self::Failed }
    }
}

#[derive(Clone, Copy)]
struct Probe<'de> {
    /// The position of a part in each type on the way.
    path: &'de [usize],
    depth: usize,
    samples: &'de Samples,
    end: &'de PathEnd,
    /// The name of the type that is declared at this place, or nothing if that is not known.
    declared: &'static str,
    is_converted: bool,
}

/// Leads to the part of a type at `target`.
struct Part<'de> {
    probe: Probe<'de>,
    target: usize,
    /// The elements of a tuple that have been passed.
    passed: usize,
    /// Of a field or a variant.
    name: Option<&'static str>,
}

impl<'de> Probe<'de> {
    /// Advances to the next part on the path, or stops at its end.
    fn enter(self, id: Option<&'static str>, kind: &'static str, parts: &[&str]) -> Result<Part<'de>, Stop> {
        let Some(&target) = self.path.get(self.depth) else {
            let parts = parts.iter().map(|name| plain(name)).collect();
            return Err(Stop::Found(Found { id, kind, is_converted: self.is_converted, parts }));
        };
        let probe = Self { depth: self.depth + 1, declared: "", is_converted: false, ..self };
        Ok(Part { probe, target, passed: 0, name: None })
    }

    /// The parts of a tuple are named by their positions.
    fn enter_tuple(self, id: Option<&'static str>, len: usize) -> Result<Part<'de>, Stop> {
        let positions = Vec::from_iter((0..len).map(|at| at.to_string()));
        self.enter(id, "struct", &Vec::from_iter(positions.iter().map(String::as_str)))
    }

    /// Stops at a type whose parts need no probe.
    fn end<T>(self, kind: &'static str, parts: &[&str]) -> Result<T, Stop> {
        self.enter(None, kind, parts).and(Err(Stop::Failed))
    }

    fn expecting<T>(self) -> Self {
        Self { declared: type_name::<T>(), ..self }
    }

    /// Notes if the type that serde shows is not the declared one, nor is pointed to by it.
    fn shown_as(self, name: &str) -> Self {
        let is_declared =
            self.declared.is_empty() || self.declared.ends_with("<str>") || self.declared.contains(name);
        Self { is_converted: self.is_converted || !is_declared, declared: "", ..self }
    }

    fn visiting<V: Visitor<'de>>(self) -> Self {
        self.shown_as(type_name::<V::Value>())
    }

    fn deserialize<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Stop> {
        seed.deserialize(self.expecting::<T::Value>())
    }

    /// The path to a part of the type at `depth`.
    fn path_to(self, depth: usize, position: usize) -> Vec<usize> {
        self.path.iter().copied().take(depth).chain([position]).collect()
    }

    fn marked<V: Visitor<'de>>(self, marker: Marker, visitor: V) -> Result<V::Value, Stop> {
        if self.depth == self.path.len() {
            self.end.since.update(|outer| outer.max(Some(marker.since)));
        }
        visitor.visit_some(self.expecting::<V::Value>())
    }

    fn json<V: Visitor<'de>>(self, search: V) -> Result<V::Value, Stop> {
        let string = self.visiting::<V>();
        if !self.end.is_within_json {
            self.end.is_marked_in_json.set(search.visit_unit::<Stop>().is_ok());
        }
        string.end("string", &[])
    }

    /// A derived visitor also takes the field as a sequence, which shows its declared type.
    fn newtype<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        if is_derived(type_name::<V>()) {
            return visitor.visit_seq(Part { probe: self, target: 0, passed: 0, name: None });
        }
        visitor.visit_newtype_struct(self)
    }

    fn tuple<V: Visitor<'de>>(
        self,
        id: Option<&'static str>,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        visitor.visit_seq(self.enter_tuple(id, len)?)
    }

    fn fields<V: Visitor<'de>>(
        self,
        id: Option<&'static str>,
        names: &[&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        let part = self.enter(id, "struct", names)?;
        let by_name = self.path_to(self.depth, usize::MAX);
        // A visitor that is written by hand may take its fields only in their order.
        if self.samples.contains_key(&by_name) {
            return visitor.visit_seq(part);
        }
        let visited = visitor.visit_map(Part { name: names.get(part.target).copied(), ..part });
        visited.map_err(|stop| match stop {
            Stop::UnexpectedMap => Stop::Refused(by_name),
            stop => stop,
        })
    }
}

impl<'de> Part<'de> {
    /// Moves past an element that precedes the target. Returns its path, and the sample to decode it from.
    fn pass_element(&mut self) -> (Vec<usize>, &'de [u8]) {
        let element = self.probe.path_to(self.probe.depth - 1, self.passed);
        let bytes = self.probe.samples.get(&element).map_or(&[0; SAMPLE_BYTES], |(_, bytes)| bytes);
        self.passed += 1;
        (element, bytes)
    }

    /// Selects a field or a variant by its name.
    fn select<T: DeserializeSeed<'de>>(&self, seed: T) -> Result<T::Value, Stop> {
        let identifier = seed.deserialize(StrDeserializer::<Stop>::new(self.name.unwrap_or_default()))?;

        // The derive turns each name into a variant of this enum.
        if self.probe.depth == self.probe.path.len() && type_name::<T::Value>().ends_with("::__Field") {
            self.probe.end.identifier.set(Some(format!("{:?}", mem::discriminant(&identifier))));
        }
        Ok(identifier)
    }
}

fn id<'de, V: Visitor<'de>>() -> Option<&'static str> {
    Some(type_name::<(V, V::Value)>())
}

fn is_derived(visitor: &str) -> bool {
    visitor.contains("::__Visitor")
}

const fn leaf(kind: &'static str) -> Stop {
    Stop::Found(Found::leaf(kind))
}

fn kind_of_u64(visitor: &str) -> &'static str {
    if visitor == type_name::<ClusterMicros>() {
        TIMESTAMP
    } else if visitor == type_name::<WallMicros>() {
        WALL_TIME
    } else {
        "u64"
    }
}

/// A set drops repeated items, and a heap reorders them. Of any other collection, nothing is known.
fn kind_of_sequence(name: &str) -> &'static str {
    let path = name.split('<').next().unwrap_or_default();
    if is_list(name) {
        "list"
    } else if path.ends_with("Set") {
        "set"
    } else if path.ends_with("Heap") {
        "heap"
    } else {
        "collection"
    }
}

/// Defines methods of a deserializer, each as `name(arguments) => body`.
macro_rules! methods {
    ($probe:ident, $visitor:ident; $($name:ident($($argument:tt: $type:ty),*) => $body:expr,)*) => {$(
        #[allow(unused_variables, reason = "a type without parts needs neither")]
        fn $name<V: Visitor<'de>>(self, $($argument: $type,)* $visitor: V) -> Result<V::Value, Stop> {
            let $probe = self;
            $body
        }
    )*};
}

type Names = &'static [&'static str];

impl<'de> Deserializer<'de> for Probe<'de> {
    type Error = Stop;

    methods! { probe, visitor;
        deserialize_bool() => Err(leaf("bool")),
        deserialize_u8() => Err(leaf("u8")),
        deserialize_u16() => Err(leaf("u16")),
        deserialize_u32() => Err(leaf("u32")),
        deserialize_u64() => Err(leaf(kind_of_u64(type_name::<V>()))),
        deserialize_u128() => Err(leaf("u128")),
        deserialize_i8() => Err(leaf("i8")),
        deserialize_i16() => Err(leaf("i16")),
        deserialize_i32() => Err(leaf("i32")),
        deserialize_i64() => Err(leaf("i64")),
        deserialize_i128() => Err(leaf("i128")),
        deserialize_f32() => Err(leaf("f32")),
        deserialize_f64() => Err(leaf("f64")),
        deserialize_char() => Err(leaf("char")),
        deserialize_str() => probe.visiting::<V>().end("string", &[]),
        deserialize_string() => probe.deserialize_str(visitor),
        deserialize_bytes() => probe.end(BYTES, &["item"]),
        deserialize_byte_buf() => probe.deserialize_bytes(visitor),
        deserialize_unit() => Err(leaf("struct")),
        deserialize_unit_struct(_: &'static str) => Err(leaf("struct")),
        deserialize_newtype_struct(name: &'static str) => match Marker::of(name) {
            Some(marker) => probe.marked(marker, visitor),
            None if name == JSON => probe.json(visitor),
            None => probe.shown_as(name).newtype(visitor),
        },
        deserialize_option() => {
            let part = probe.visiting::<V>().enter(id::<V>(), "option", &["some"])?;
            visitor.visit_some(part.probe.expecting::<V::Value>())
        },
        deserialize_seq() => {
            let kind = kind_of_sequence(type_name::<V::Value>());
            visitor.visit_seq(probe.visiting::<V>().enter(id::<V>(), kind, &["item"])?)
        },
        deserialize_map() => {
            visitor.visit_map(probe.visiting::<V>().enter(id::<V>(), "map", &["key", "value"])?)
        },
        deserialize_tuple(len: usize) => probe.visiting::<V>().tuple(id::<V>(), len, visitor),
        deserialize_tuple_struct(name: &'static str, len: usize) => {
            probe.shown_as(name).tuple(id::<V>(), len, visitor)
        },
        deserialize_struct(name: &'static str, names: Names) => {
            probe.shown_as(name).fields(id::<V>(), names, visitor)
        },
        deserialize_enum(name: &'static str, names: Names) => {
            let part = probe.shown_as(name).enter(id::<V>(), "enum", names)?;
            visitor.visit_enum(Part { name: names.get(part.target).copied(), ..part })
        },
        deserialize_identifier() => probe.deserialize_any(visitor),
        deserialize_ignored_any() => probe.deserialize_any(visitor),
        deserialize_any() => Err(Stop::Failed),
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl<'de> de::SeqAccess<'de> for Part<'de> {
    type Error = Stop;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Stop> {
        if self.passed == self.target {
            return self.probe.deserialize(seed).map(Some);
        }
        let (element, bytes) = self.pass_element();
        seed.deserialize(&mut Decoder::new(LATEST, bytes)).map(Some).or(Err(Stop::Refused(element)))
    }
}

impl<'de> de::MapAccess<'de> for Part<'de> {
    type Error = Stop;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Stop> {
        match self.name {
            Some(_) => self.select(seed).map(Some),
            None => de::SeqAccess::next_element_seed(self, seed),
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Stop> {
        self.probe.deserialize(seed)
    }

    /// Reaches the value of a map without a key.
    fn next_entry_seed<K: DeserializeSeed<'de>, V: DeserializeSeed<'de>>(
        &mut self,
        key: K,
        value: V,
    ) -> Result<Option<(K::Value, V::Value)>, Stop> {
        if self.target == 0 {
            self.probe.deserialize(key).map(|_| None)
        } else {
            self.probe.deserialize(value).map(|_| None)
        }
    }
}

impl<'de> de::EnumAccess<'de> for Part<'de> {
    type Error = Stop;
    type Variant = Probe<'de>;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Probe<'de>), Stop> {
        Ok((self.select(seed)?, self.probe))
    }
}

/// The visitors of all variants of an enum have the same name, so they have no ID.
impl<'de> de::VariantAccess<'de> for Probe<'de> {
    type Error = Stop;

    fn unit_variant(self) -> Result<(), Stop> {
        Err(leaf("struct"))
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Stop> {
        self.enter(None, "struct", &["0"])?.probe.deserialize(seed)
    }

    methods! { probe, visitor;
        tuple_variant(len: usize) => probe.tuple(None, len, visitor),
        struct_variant(names: Names) => probe.fields(None, names, visitor),
    }
}
