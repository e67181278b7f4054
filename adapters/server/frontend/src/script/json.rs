//! `cjson` for scripts: JSON with the rules of lua-cjson for tables, and limits on depth and size.

use super::limits::{self, MAX_ENCODED_BYTES, MAX_TABLE_KEYS};
use mlua::{Error, Lua, Result, Table, Value};
use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use std::fmt;
use std::io::Write;

/// Maximum depth of tables.
const MAX_DEPTH: usize = 128;
/// An array whose highest index exceeds this is refused unless at least half of its elements exist.
const MAX_SPARSE_LEN: usize = 10;

pub(super) fn encode(lua: &Lua, value: &Value) -> Result<Vec<u8>> {
    let mut text = Vec::new();
    append(lua, value, MAX_DEPTH, &mut text)?;
    Ok(text)
}

pub(super) fn decode(lua: &Lua, text: &[u8]) -> Result<Value> {
    if text.len() > MAX_ENCODED_BYTES {
        return Err(Error::runtime(format!("Cannot parse a text of more than {MAX_ENCODED_BYTES} bytes")));
    }

    // The parser refuses a depth of more than 128.
    let mut parser = serde_json::Deserializer::from_slice(text);
    let value = Decoder(lua).deserialize(&mut parser).map_err(Error::runtime)?;
    parser.end().map_err(Error::runtime)?;
    Ok(value)
}

/// Appends a value as JSON to `text`. `depth` is the number of further levels of tables that are allowed.
fn append(lua: &Lua, value: &Value, depth: usize, text: &mut Vec<u8>) -> Result<()> {
    limits::check(lua)?;
    check_size(text.len())?;

    match value {
        Value::Nil | Value::LightUserData(_) => text.extend(b"null"),
        Value::Boolean(value) => text.extend(value.to_string().as_bytes()),
        Value::Integer(number) => text.extend(number.to_string().as_bytes()),
        Value::Number(number) if number.is_finite() => text.extend(number.to_string().as_bytes()),
        Value::Number(_) => return Err(Error::runtime("Cannot serialise number: must not be NaN or Inf")),
        Value::String(string) => append_string(&string.as_bytes(), text)?,
        Value::Table(table) => {
            let depth =
                depth.checked_sub(1).ok_or_else(|| Error::runtime("Cannot serialise, excessive depth"))?;
            match array_len(lua, table)? {
                Some(len) => append_array(lua, table, len, depth, text)?,
                None => append_object(lua, table, depth, text)?,
            }
        }
        other => {
            return Err(Error::runtime(format!(
                "Cannot serialise {}: type not supported",
                other.type_name()
            )));
        }
    }
    Ok(())
}

fn append_array(lua: &Lua, table: &Table, len: usize, depth: usize, text: &mut Vec<u8>) -> Result<()> {
    text.push(b'[');
    for index in 1..=len {
        if index > 1 {
            text.push(b',');
        }
        append(lua, &table.raw_get(index)?, depth, text)?;
    }
    text.push(b']');
    Ok(())
}

fn append_object(lua: &Lua, table: &Table, depth: usize, text: &mut Vec<u8>) -> Result<()> {
    text.push(b'{');
    for (count, pair) in table.pairs::<Value, Value>().enumerate() {
        let (key, value) = pair?;
        if count > 0 {
            text.push(b',');
        }
        match &key {
            Value::String(key) => append_string(&key.as_bytes(), text)?,
            Value::Integer(key) => append_string(key.to_string().as_bytes(), text)?,
            Value::Number(key) => append_string(key.to_string().as_bytes(), text)?,
            _ => return Err(Error::runtime("Cannot serialise table: table key must be a number or string")),
        }
        text.push(b':');
        append(lua, &value, depth, text)?;
    }
    text.push(b'}');
    Ok(())
}

/// Returns the highest index of a table whose keys are all positive integers. Returns `None` if the table is
/// empty or has other keys, and so becomes a JSON object. Fails for an array that is too sparse.
fn array_len(lua: &Lua, table: &Table) -> Result<Option<usize>> {
    let mut highest_index = 0;
    let mut count = 0;
    for pair in table.pairs::<Value, Value>() {
        limits::check(lua)?;
        match pair?.0 {
            Value::Integer(index) if index > 0 => highest_index = highest_index.max(index as usize),
            _ => return Ok(None),
        }
        count += 1;
    }

    if highest_index > MAX_SPARSE_LEN && highest_index > 2 * count {
        return Err(Error::runtime("Cannot serialise table: excessively sparse array"));
    }
    Ok((count > 0).then_some(highest_index))
}

fn check_size(bytes: usize) -> Result<()> {
    if bytes > MAX_ENCODED_BYTES {
        return Err(Error::runtime(format!("Cannot serialise more than {MAX_ENCODED_BYTES} bytes")));
    }
    Ok(())
}

/// Appends a string in quotes, with JSON escapes.
fn append_string(string: &[u8], text: &mut Vec<u8>) -> Result<()> {
    check_size(text.len() + string.len())?;
    text.push(b'"');
    for byte in string {
        match byte {
            b'"' | b'\\' | b'/' => text.extend([b'\\', *byte]),
            b'\n' => text.extend(b"\\n"),
            b'\r' => text.extend(b"\\r"),
            b'\t' => text.extend(b"\\t"),
            0x08 => text.extend(b"\\b"),
            0x0C => text.extend(b"\\f"),
            0..0x20 | 0x7F => _ = write!(text, "\\u{byte:04x}"),
            _ => text.push(*byte),
        }
    }
    text.push(b'"');
    Ok(())
}

/// Creates Lua values while a text is parsed, so that they count towards the script's memory.
#[derive(Clone, Copy)]
struct Decoder<'l>(&'l Lua);

type Decoded<E> = std::result::Result<Value, E>;

impl<'de> DeserializeSeed<'de> for Decoder<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Decoded<D::Error> {
        limits::check(self.0).map_err(de::Error::custom)?;
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Decoder<'_> {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a value")
    }

    fn visit_unit<E>(self) -> Decoded<E> {
        Ok(Value::NULL)
    }

    fn visit_bool<E>(self, value: bool) -> Decoded<E> {
        Ok(Value::Boolean(value))
    }

    fn visit_i64<E>(self, number: i64) -> Decoded<E> {
        Ok(Value::Number(number as f64))
    }

    fn visit_u64<E>(self, number: u64) -> Decoded<E> {
        Ok(Value::Number(number as f64))
    }

    fn visit_f64<E>(self, number: f64) -> Decoded<E> {
        Ok(Value::Number(number))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Decoded<E> {
        self.0.create_string(text).map(Value::String).map_err(E::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Decoded<A::Error> {
        let table = self.0.create_table().map_err(de::Error::custom)?;
        while let Some(element) = elements.next_element_seed(self)? {
            table.raw_push(element).map_err(de::Error::custom)?;
        }
        Ok(Value::Table(table))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Decoded<A::Error> {
        let table = self.0.create_table().map_err(de::Error::custom)?;
        // The extra iteration finds the end of an object with exactly the maximum number of keys.
        for _ in 0..=MAX_TABLE_KEYS {
            let Some((key, value)) = entries.next_entry_seed(self, self)? else {
                return Ok(Value::Table(table));
            };
            table.raw_set(key, value).map_err(de::Error::custom)?;
        }
        Err(de::Error::custom(format!("Cannot parse an object of more than {MAX_TABLE_KEYS} keys")))
    }
}
