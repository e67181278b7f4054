//! A value of any type as the list of its numbers and texts, which can be edited and decoded again.

mod splitter;

pub(super) use splitter::split;

use quorate::{Event, Rng, codec};
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Field {
    /// A hash of the variants and positions that lead to the field. The items of a sequence share it.
    pub(super) place: u64,
    /// The name of a variant. For any other field, that of the closest struct field or newtype, if any.
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    /// The field follows another one within a struct or a tuple, which is not the whole value.
    pub(super) continues_value: bool,
    pub(super) value: Scalar,
}

/// The primitive type of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Variant,
    Option,
    /// A length or a flag.
    Count,
    Integer {
        bytes: u8,
        is_signed: bool,
    },
    Float {
        bytes: u8,
    },
    Text,
    Char,
    Bytes,
    /// Bytes with a fixed length.
    Array,
    /// A part of an event, whose encoding has no types.
    Unknown,
}

#[derive(Clone, Debug)]
pub(super) enum Scalar {
    /// A variant, a length or a flag.
    Shape(u64),
    Integer(i128),
    Float(f64),
    Text(Arc<[u8]>),
}

impl Field {
    pub(super) const fn is_shape(&self) -> bool {
        matches!(self.value, Scalar::Shape(_))
    }

    /// Returns true if the field could have this value.
    pub(super) fn admits(&self, value: &Scalar) -> bool {
        match (self.kind, value) {
            // The upper half of `u128` is kept as negative numbers.
            (Kind::Integer { bytes: 16, .. }, Scalar::Integer(_)) => true,
            (Kind::Integer { bytes, is_signed }, Scalar::Integer(number)) => {
                let high_bits = number >> (8 * bytes - u8::from(is_signed));
                high_bits == 0 || is_signed && high_bits == -1
            }
            (Kind::Float { .. }, Scalar::Float(_)) | (Kind::Bytes, Scalar::Text(_)) => true,
            (Kind::Text, Scalar::Text(text)) => str::from_utf8(text).is_ok(),
            (Kind::Char | Kind::Array, Scalar::Text(text)) => {
                matches!(&self.value, Scalar::Text(own) if own.len() == text.len())
            }
            _ => false,
        }
    }
}

impl Kind {
    pub(super) fn may_be(self, other: Self) -> bool {
        self == other || self == Self::Unknown
    }
}

impl Scalar {
    pub(super) fn text(bytes: impl AsRef<[u8]>) -> Self {
        Self::Text(bytes.as_ref().into())
    }

    pub(super) fn hash(&self) -> u64 {
        match self {
            Self::Shape(number) => *number,
            Self::Integer(number) => *number as u64,
            Self::Float(number) => number.to_bits(),
            Self::Text(text) => text.iter().fold(u64::MAX / 3, |hash, byte| mix(hash ^ u64::from(*byte))),
        }
    }
}

/// Floats are compared by their bits, so a NaN equals itself.
impl PartialEq for Scalar {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Shape(one), Self::Shape(other)) => one == other,
            (Self::Integer(one), Self::Integer(other)) => one == other,
            (Self::Float(one), Self::Float(other)) => one.to_bits() == other.to_bits(),
            (Self::Text(one), Self::Text(other)) => one == other,
            _ => false,
        }
    }
}

/// The first enum in a command, or the `Option` that the command is.
pub(super) fn variant_of(command: &[Field]) -> Option<&Field> {
    let option = command.first().filter(|field| field.kind == Kind::Option);
    command.iter().find(|field| field.kind == Kind::Variant).or(option)
}

/// The levels of the key of an event, and what looks like a number or a text in its encoded value.
pub(super) fn split_event(event: &Event) -> Vec<Field> {
    let level = |level: &str| level.parse().map_or_else(|_| Scalar::text(level), Scalar::Integer);
    let mut values = Vec::from_iter(event.key().split('/').map(level));
    let topic = values[0].hash();

    let encoded = split(event).into_iter().find(|field| field.kind == Kind::Bytes);
    if let Some(Field { value: Scalar::Text(bytes), .. }) = &encoded {
        let mut rest = &bytes[..];
        values.extend(std::iter::from_fn(|| take_text(&mut rest).or_else(|| take_number(&mut rest))));
    }

    let field = |(position, value)| Field {
        place: mix(topic ^ position),
        name: "",
        kind: Kind::Unknown,
        continues_value: true,
        value,
    };
    (0..).zip(values).map(field).collect()
}

fn take_text(bytes: &mut &[u8]) -> Option<Scalar> {
    let mut rest = *bytes;
    let text: &str = codec::decode(&mut rest).ok()?;
    if text.is_empty() || text.contains(char::is_control) {
        return None;
    }
    *bytes = rest;
    Some(Scalar::text(text))
}

fn take_number(bytes: &mut &[u8]) -> Option<Scalar> {
    codec::decode(bytes).ok().map(|number: u128| Scalar::Integer(number as i128))
}

/// The encoding of a command with these fields. Its type may refuse a value.
pub(super) fn join(fields: &[Field]) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    for Field { kind, value, .. } in fields {
        let encoded = match (value, *kind) {
            (Scalar::Shape(number), _) => codec::encode(number, &mut bytes),
            (Scalar::Integer(number), Kind::Integer { bytes: 1, .. }) => {
                codec::encode(&(*number as u8), &mut bytes)
            }
            (Scalar::Integer(number), Kind::Integer { is_signed: true, .. }) => {
                codec::encode(number, &mut bytes)
            }
            (Scalar::Integer(number), _) => codec::encode(&(*number as u128), &mut bytes),
            (Scalar::Float(number), Kind::Float { bytes: 4 }) => codec::encode(&(*number as f32), &mut bytes),
            (Scalar::Float(number), _) => codec::encode(number, &mut bytes),
            (Scalar::Text(array), Kind::Array) => codec::Sink::put(&mut bytes, array),
            (Scalar::Text(text), _) => codec::encode(&**text, &mut bytes),
        };
        encoded.ok()?;
    }
    Some(bytes)
}

const fn mix(number: u64) -> u64 {
    Rng::new(number).next()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::{BTreeMap, HashMap, HashSet};

    type Command = (
        Result<(i8, u8, i32), u128>,
        BTreeMap<char, Option<String>>,
        Vec<bool>,
        Vec<u8>,
        Option<[u8; 5]>,
        f32,
        f64,
        std::time::Duration,
    );

    #[test]
    fn equal_hash_tables_have_equal_fields() {
        let tables = || (HashSet::<_>::from_iter(0..50), HashMap::<_, _>::from_iter((0..50).zip(7..)));
        assert_eq!(split(&tables()), split(&tables()));
    }

    #[test]
    fn integer_admits_the_values_of_its_type() {
        let [byte, wide] = split(&(i8::MIN, u128::MAX)).try_into().expect("there are two");
        assert!(byte.admits(&byte.value) && wide.admits(&wide.value) && !byte.admits(&Scalar::Integer(128)));
    }

    #[test]
    fn event_yields_the_levels_of_its_key_and_the_parts_of_its_value() {
        let fields = split_event(&Event::new("lots/7", &(2_027_000_001_u64, "lot-1001", 3_u32)));

        let [topic, lot] = ["lots", "lot-1001"].map(Scalar::text);
        let [level, ticket, count] = [7, 2_027_000_001, 3].map(Scalar::Integer);
        assert_eq!(Vec::from_iter(fields.into_iter().map(|it| it.value)), [topic, level, ticket, lot, count]);
    }

    quorate_support::quickcheck! {
        fn fields_make_the_same_command(command: Command) -> bool {
            let joined = join(&split(&command)).and_then(|bytes| codec::decode_exact::<Command>(&bytes).ok());
            format!("{joined:?}") == format!("{:?}", Some(command))
        }
    }
}
