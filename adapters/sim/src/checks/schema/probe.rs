//! Finds the layout of a type from the calls that its `Deserialize` makes.
//!
//! A *probe* is a deserializer that leads to one place in the type, and fails with what it finds there. It
//! reaches variants and named fields directly. Only in a tuple does it need values, for the earlier elements:
//! it tries random bytes until postcard decodes one.

use quorate::Rng;
use serde::de::value::StrDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, Visitor};
use std::collections::BTreeMap;
use std::{any, fmt};

/// The attempts to find a value of one type, and its greatest size.
const MAX_ATTEMPTS: u64 = 2_000;
const SAMPLE_BYTES: usize = 512;

/// For each place that has refused a probe: the number of attempts, and the bytes for the next one.
type Samples = BTreeMap<Vec<usize>, (u64, [u8; SAMPLE_BYTES])>;

/// The lines of the schema of a type.
pub(super) fn describe<T: DeserializeOwned>(root: &str) -> Result<String, String> {
    let (mut text, mut samples, mut first_places) = (String::new(), Samples::new(), BTreeMap::new());
    let mut pending = vec![(root.to_owned(), Vec::new())];
    // Bounded by the number of types, and by the attempts for each.
    while let Some((place, path)) = pending.pop() {
        let problem = match T::deserialize(Probe { path: &path, depth: 0, samples: &samples }).err() {
            Some(Stop::Found { id, kind, parts }) => {
                let id = id.filter(|_| !parts.is_empty()).map(|id| (id, kind, parts.clone()));
                if let Some(first) = id.as_ref().and_then(|id| first_places.get(id)) {
                    text += &format!("{place}: like {first}\n");
                    continue;
                }
                text += &format!("{place}: {kind}\n");
                let parts = parts.iter().enumerate().rev();
                pending
                    .extend(parts.map(|(at, name)| (format!("{place}.{name}"), [&path[..], &[at]].concat())));
                first_places.extend(id.map(|id| (id, place)));
                continue;
            }
            Some(Stop::Refused(at)) => {
                let (attempts, bytes) = samples.entry(at).or_insert((0, [0; SAMPLE_BYTES]));
                *attempts += 1;
                let mut rng = Rng::new(*attempts);
                bytes.fill_with(|| rng.below([2, 4, 33][*attempts as usize % 3]) as u8);
                if *attempts < MAX_ATTEMPTS {
                    pending.push((place, path));
                    continue;
                }
                "an earlier element of its tuple takes only special values; give the fields names".into()
            }
            Some(Stop::Failed(error) | Stop::UnexpectedMap(error)) => error,
            None => "its `Deserialize` ignores an error".into(),
        };
        return Err(format!("cannot find the layout of `{place}`: {problem}"));
    }
    Ok(text)
}

/// A name without the characters that structure a schema.
pub(super) fn plain(name: &str) -> String {
    name.replace(['.', ':', '\n'], "_")
}

#[derive(Debug)]
enum Stop {
    /// The type at the end of the path. Its ID tells the instances of a generic type apart.
    Found {
        id: Option<&'static str>,
        kind: &'static str,
        parts: Vec<String>,
    },
    /// The type at this path has refused its sample.
    Refused(Vec<usize>),
    /// A visitor takes no map.
    UnexpectedMap(String),
    Failed(String),
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

impl std::error::Error for Stop {}

impl de::Error for Stop {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::Failed(message.to_string())
    }

    fn invalid_type(found: de::Unexpected<'_>, expected: &dyn de::Expected) -> Self {
        let message = format!("invalid type: {found}, expected {expected}");
        if found == de::Unexpected::Map { Self::UnexpectedMap(message) } else { Self::Failed(message) }
    }
}

#[derive(Clone, Copy)]
struct Probe<'de> {
    /// The position of a part in each type on the way.
    path: &'de [usize],
    depth: usize,
    samples: &'de Samples,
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
    fn enter(
        self,
        id: Option<&'static str>,
        kind: &'static str,
        parts: &[impl AsRef<str>],
    ) -> Result<Part<'de>, Stop> {
        let found =
            || Stop::Found { id, kind, parts: parts.iter().map(|name| plain(name.as_ref())).collect() };
        let target = *self.path.get(self.depth).ok_or_else(found)?;
        Ok(Part { probe: Self { depth: self.depth + 1, ..self }, target, passed: 0, name: None })
    }

    fn tuple<V: Visitor<'de>>(
        self,
        id: Option<&'static str>,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        visitor.visit_seq(self.enter(id, "struct", &Vec::from_iter((0..len).map(|at| at.to_string())))?)
    }

    fn fields<V: Visitor<'de>>(
        self,
        id: Option<&'static str>,
        names: &[&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        let (part, by_name) =
            (self.enter(id, "struct", names)?, [&self.path[..self.depth], &[usize::MAX]].concat());
        // A visitor that is written by hand may take its fields only in their order.
        if self.samples.contains_key(&by_name) {
            return visitor.visit_seq(part);
        }
        let visited = visitor.visit_map(Part { name: Some(names[part.target]), ..part });
        visited.map_err(|stop| match stop {
            Stop::UnexpectedMap(_) => Stop::Refused(by_name),
            stop => stop,
        })
    }
}

fn id<'de, V: Visitor<'de>>() -> Option<&'static str> {
    Some(any::type_name::<(V, V::Value)>())
}

const fn leaf(kind: &'static str) -> Stop {
    Stop::Found { id: None, kind, parts: Vec::new() }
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
        deserialize_u64() => Err(leaf("u64")),
        deserialize_u128() => Err(leaf("u128")),
        deserialize_i8() => Err(leaf("i8")),
        deserialize_i16() => Err(leaf("i16")),
        deserialize_i32() => Err(leaf("i32")),
        deserialize_i64() => Err(leaf("i64")),
        deserialize_i128() => Err(leaf("i128")),
        deserialize_f32() => Err(leaf("f32")),
        deserialize_f64() => Err(leaf("f64")),
        deserialize_char() => Err(leaf("char")),
        deserialize_str() => Err(leaf("string")),
        deserialize_string() => Err(leaf("string")),
        deserialize_bytes() => Err(leaf("bytes")),
        deserialize_byte_buf() => Err(leaf("bytes")),
        deserialize_unit() => Err(leaf("struct")),
        deserialize_unit_struct(_: &'static str) => Err(leaf("struct")),
        deserialize_newtype_struct(_: &'static str) => visitor.visit_newtype_struct(probe),
        deserialize_option() => visitor.visit_some(probe.enter(id::<V>(), "option", &["some"])?.probe),
        deserialize_seq() => visitor.visit_seq(probe.enter(id::<V>(), "list", &["item"])?),
        deserialize_map() => visitor.visit_map(probe.enter(id::<V>(), "map", &["key", "value"])?),
        deserialize_tuple(len: usize) => probe.tuple(id::<V>(), len, visitor),
        deserialize_tuple_struct(_: &'static str, len: usize) => probe.tuple(id::<V>(), len, visitor),
        deserialize_struct(_: &'static str, names: Names) => probe.fields(id::<V>(), names, visitor),
        deserialize_enum(_: &'static str, names: Names) => {
            let part = probe.enter(id::<V>(), "enum", names)?;
            visitor.visit_enum(Part { name: Some(names[part.target]), ..part })
        },
        deserialize_identifier() => probe.deserialize_any(visitor),
        deserialize_ignored_any() => probe.deserialize_any(visitor),
        deserialize_any() => {
            Err(Stop::Failed("postcard cannot decode `untagged`, `tag`, `flatten` or JSON values".into()))
        },
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl<'de> de::SeqAccess<'de> for Part<'de> {
    type Error = Stop;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Stop> {
        if self.passed == self.target {
            return seed.deserialize(self.probe).map(Some);
        }
        let Probe { path, depth, samples } = self.probe;
        let element = [&path[..depth - 1], &[self.passed]].concat();
        let bytes = samples.get(&element).map_or(&[0; SAMPLE_BYTES], |(_, bytes)| bytes);
        self.passed += 1;
        seed.deserialize(&mut postcard::Deserializer::from_bytes(bytes))
            .map(Some)
            .or(Err(Stop::Refused(element)))
    }
}

impl<'de> de::MapAccess<'de> for Part<'de> {
    type Error = Stop;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Stop> {
        match self.name {
            Some(name) => seed.deserialize(StrDeserializer::new(name)).map(Some),
            None => de::SeqAccess::next_element_seed(self, seed),
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Stop> {
        seed.deserialize(self.probe)
    }

    /// Reaches the value of a map without a key.
    fn next_entry_seed<K: DeserializeSeed<'de>, V: DeserializeSeed<'de>>(
        &mut self,
        key: K,
        value: V,
    ) -> Result<Option<(K::Value, V::Value)>, Stop> {
        if self.target == 0 {
            key.deserialize(self.probe).map(|_| None)
        } else {
            value.deserialize(self.probe).map(|_| None)
        }
    }
}

impl<'de> de::EnumAccess<'de> for Part<'de> {
    type Error = Stop;
    type Variant = Probe<'de>;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Probe<'de>), Stop> {
        Ok((seed.deserialize(StrDeserializer::<Stop>::new(self.name.unwrap_or_default()))?, self.probe))
    }
}

/// The visitors of all variants of an enum have the same name, so they have no ID.
impl<'de> de::VariantAccess<'de> for Probe<'de> {
    type Error = Stop;

    fn unit_variant(self) -> Result<(), Stop> {
        Err(leaf("struct"))
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Stop> {
        seed.deserialize(self.enter(None, "struct", &["0"])?.probe)
    }

    methods! { probe, visitor;
        tuple_variant(len: usize) => probe.tuple(None, len, visitor),
        struct_variant(names: Names) => probe.fields(None, names, visitor),
    }
}
