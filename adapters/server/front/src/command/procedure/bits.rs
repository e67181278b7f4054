//! Procedures on the bits of strings. The first bit is the highest one of the first byte.

use super::string::{TOO_LONG, bytes};
use super::{Keys, Outcome, error, integer, positions};
use crate::command::syntax_error;
use crate::resp::{Request, Value};
use quorate_kv::keyspace::limits::VALUE_BYTES;
use std::ops::Range;

const INVALID_OFFSET: &str = "bit offset is not an integer or out of range";

/// The bits of a number in a string.
struct Field {
    bits: Range<usize>,
    is_signed: bool,
}

impl Field {
    /// A single bit.
    fn bit(offset: &[u8]) -> Outcome<Self> {
        let first = parse_offset(offset, 1)?;
        Ok(Self { bits: first..first + 1, is_signed: false })
    }

    /// Parses a type such as `i16`, and an offset in bits or, after `#`, in such fields.
    fn parse(kind: &[u8], offset: &[u8]) -> Outcome<Self> {
        let width =
            str::from_utf8(kind.get(1..).unwrap_or_default()).ok().and_then(|width| width.parse().ok());
        let (is_signed, width) = match (kind.first().map(u8::to_ascii_lowercase), width) {
            (Some(b'i'), Some(width @ 1..=64)) => (true, width),
            (Some(b'u'), Some(width @ 1..=63)) => (false, width),
            _ => {
                return Err(error(
                    "Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
                ));
            }
        };
        let first = offset
            .strip_prefix(b"#")
            .map_or_else(|| parse_offset(offset, 1), |number| parse_offset(number, width))?;
        Ok(Self { bits: first..first + width, is_signed })
    }

    fn values(&self) -> Range<i128> {
        let count = 1 << self.bits.len();
        if self.is_signed { -count / 2..count / 2 } else { 0..count }
    }

    fn read(&self, value: &[u8]) -> i64 {
        let number = self.bits.clone().fold(0, |number, at| number << 1 | i128::from(is_set(value, at)));
        (if number < self.values().end { number } else { number - (1 << self.bits.len()) }) as i64
    }

    /// Writes the lowest bits of a number. The value has room for them.
    fn write(&self, value: &mut [u8], number: i128) {
        for (shift, at) in self.bits.clone().rev().enumerate() {
            let mask = 0x80 >> (at % 8);
            value[at / 8] =
                if number >> shift & 1 == 1 { value[at / 8] | mask } else { value[at / 8] & !mask };
        }
    }

    fn make_room(&self, value: &mut Vec<u8>) -> Outcome<()> {
        let length = self.bits.end.div_ceil(8);
        if length > VALUE_BYTES {
            return Err(error(TOO_LONG));
        }
        value.resize(length.max(value.len()), 0);
        Ok(())
    }
}

fn parse_offset(digits: &[u8], unit_bits: usize) -> Outcome<usize> {
    let number = str::from_utf8(digits)
        .ok()
        .filter(|digits| !digits.starts_with('+'))
        .and_then(|digits| digits.parse::<u32>().ok());
    let bits = number.and_then(|number| number.checked_mul(unit_bits as u32));
    bits.map(|bits| bits as usize).ok_or_else(|| error(INVALID_OFFSET))
}

fn is_set(value: &[u8], at: usize) -> bool {
    value.get(at / 8).is_some_and(|byte| byte << (at % 8) >= 0x80)
}

pub(crate) fn getbit(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    Ok(Value::Integer(Field::bit(request.part(2))?.read(&bytes(keys, request)?)))
}

pub(crate) fn setbit(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let field = Field::bit(request.part(2))?;
    let bit = request
        .integer(3)
        .filter(|bit| (0..=1).contains(bit))
        .ok_or_else(|| error("bit is not an integer or out of range"))?;
    let mut value = bytes(keys, request)?;
    let old = field.read(&value);
    field.make_room(&mut value)?;
    field.write(&mut value, bit.into());
    keys.replace(request.blob(1), value)?;
    Ok(Value::Integer(old))
}

/// `BITCOUNT key [first last [BYTE | BIT]]`
pub(crate) fn bitcount(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let unit_bits = match request.len() {
        2 | 4 => 8,
        5 if request.is(4, "byte") => 8,
        5 if request.is(4, "bit") => 1,
        _ => return Err(syntax_error().into()),
    };
    let (first, last) =
        if request.len() == 2 { (0, -1) } else { (integer(request, 2)?, integer(request, 3)?) };
    let value = bytes(keys, request)?;
    let Range { start, end } = positions(first, last, value.len() * 8 / unit_bits);
    Ok(Value::integer((start * unit_bits..end * unit_bits).filter(|at| is_set(&value, *at)).count() as u64))
}

/// The effect of a number that does not fit into its field.
#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

enum Change {
    Get,
    Set(i64, Overflow),
    Add(i64, Overflow),
}

fn parse_changes(request: &Request<'_>) -> Outcome<Vec<(Field, Change)>> {
    let (mut changes, mut overflow, mut at) = (Vec::new(), Overflow::Wrap, 2);
    while at < request.len() {
        let is = |name, arguments| request.is(at, name) && at + arguments < request.len();
        let field = || Field::parse(request.part(at + 1), request.part(at + 2));
        at += if is("overflow", 1) {
            let kinds = [("wrap", Overflow::Wrap), ("sat", Overflow::Saturate), ("fail", Overflow::Fail)];
            let kind = kinds.into_iter().find(|(name, _)| request.is(at + 1, name));
            (_, overflow) = kind.ok_or_else(|| error("Invalid OVERFLOW type specified"))?;
            2
        } else if is("get", 2) {
            changes.push((field()?, Change::Get));
            3
        } else if is("set", 3) || is("incrby", 3) {
            let change = if is("set", 3) { Change::Set } else { Change::Add };
            changes.push((field()?, change(integer(request, at + 3)?, overflow)));
            4
        } else {
            return Err(syntax_error().into());
        };
    }
    Ok(changes)
}

/// `BITFIELD` and `BITFIELD_RO`.
pub(crate) fn bitfield(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let changes = parse_changes(request)?;
    let writes = changes.iter().any(|(_, change)| !matches!(change, Change::Get));
    if writes && request.is(0, "bitfield_ro") {
        return Err(error("BITFIELD_RO only supports the GET subcommand"));
    }
    let mut value = bytes(keys, request)?;
    let replies = changes
        .iter()
        .map(|(field, change)| change_field(&mut value, field, change))
        .collect::<Outcome<_>>()?;
    if writes {
        keys.replace(request.blob(1), value)?;
    }
    Ok(Value::Array(replies))
}

fn change_field(value: &mut Vec<u8>, field: &Field, change: &Change) -> Outcome {
    let (old, values) = (field.read(value), field.values());
    let (number, overflow) = match *change {
        Change::Get => return Ok(Value::Integer(old)),
        // Redis reads a negative number for an unsigned field as a large one.
        Change::Set(number, overflow) if !field.is_signed => (number.cast_unsigned().into(), overflow),
        Change::Set(number, overflow) => (number.into(), overflow),
        Change::Add(step, overflow) => (i128::from(old) + i128::from(step), overflow),
    };
    field.make_room(value)?;
    match overflow {
        Overflow::Fail if !values.contains(&number) => return Ok(Value::Null),
        Overflow::Saturate => field.write(value, number.clamp(values.start, values.end - 1)),
        Overflow::Wrap | Overflow::Fail => field.write(value, number),
    }
    Ok(Value::Integer(if matches!(change, Change::Set(..)) { old } else { field.read(value) }))
}
