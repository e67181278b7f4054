//! `cjson` for scripts: JSON with the rules of lua-cjson for tables, and limits on depth and size.

mod decode;

pub(super) use decode::decode;

use super::limits::{self, MAX_ENCODED_BYTES};
use super::number;
use mlua::{Error, Lua, Result, Table, Value};
use std::io::Write;
use std::ops::RangeInclusive;

/// Maximum depth of tables. Both directions use a loop, because a recursion of this depth can overflow the
/// stack of a thread.
const MAX_DEPTH: usize = 1000;
/// An array whose highest index exceeds this is refused unless at least half of its elements exist.
const MAX_SPARSE_LEN: usize = 10;
/// Significant digits of a number.
const DIGITS: usize = 14;

pub(super) fn encode(lua: &Lua, value: &Value) -> Result<Vec<u8>> {
    let mut text = Vec::new();
    let mut open = Vec::new();
    let mut next = Some(value.clone());
    loop {
        limits::check(lua)?;
        check_size(text.len())?;
        match next {
            Some(Value::Table(_)) if open.len() == MAX_DEPTH => {
                return Err(Error::runtime("Cannot serialise, excessive depth"));
            }
            Some(Value::Table(table)) => open.push(OpenTable::new(lua, table, &mut text)?),
            Some(scalar) => append_scalar(&scalar, &mut text)?,
            None => drop(open.pop()),
        }

        let Some(innermost) = open.last_mut() else { return Ok(text) };
        next = innermost.next_member(&mut text)?;
    }
}

/// A table whose closing bracket is not written yet.
struct OpenTable {
    table: Table,
    /// The keys of an object, as a sequence. `None` for an array.
    keys: Option<Table>,
    positions: RangeInclusive<usize>,
}

impl OpenTable {
    /// Appends the opening bracket.
    fn new(lua: &Lua, table: Table, text: &mut Vec<u8>) -> Result<Self> {
        if let Some(len) = array_len(lua, &table)? {
            text.push(b'[');
            return Ok(Self { table, keys: None, positions: 1..=len });
        }

        let keys = lua.create_table()?;
        for pair in table.pairs::<Value, Value>() {
            limits::check(lua)?;
            keys.raw_push(pair?.0)?;
        }
        text.push(b'{');
        Ok(Self { table, positions: 1..=keys.raw_len(), keys: Some(keys) })
    }

    /// Appends the text before the next value, and returns that value. At the end, appends the closing
    /// bracket.
    fn next_member(&mut self, text: &mut Vec<u8>) -> Result<Option<Value>> {
        let Some(position) = self.positions.next() else {
            text.push(if self.keys.is_some() { b'}' } else { b']' });
            return Ok(None);
        };
        if position > 1 {
            text.push(b',');
        }

        let Some(keys) = &self.keys else { return self.table.raw_get(position).map(Some) };
        let key = keys.raw_get(position)?;
        append_key(&key, text)?;
        text.push(b':');
        self.table.raw_get(key).map(Some)
    }
}

fn append_scalar(value: &Value, text: &mut Vec<u8>) -> Result<()> {
    match value {
        Value::Nil | Value::LightUserData(_) => text.extend(b"null"),
        Value::Boolean(value) => text.extend(value.to_string().as_bytes()),
        Value::Integer(number) => text.extend(number::format(*number as f64, DIGITS).as_bytes()),
        Value::Number(number) if number.is_finite() => {
            text.extend(number::format(*number, DIGITS).as_bytes())
        }
        Value::Number(_) => return Err(Error::runtime("Cannot serialise number: must not be NaN or Inf")),
        Value::String(string) => append_string(&string.as_bytes(), text)?,
        other => {
            return Err(Error::runtime(format!(
                "Cannot serialise {}: type not supported",
                other.type_name()
            )));
        }
    }
    Ok(())
}

fn append_key(key: &Value, text: &mut Vec<u8>) -> Result<()> {
    match key {
        Value::String(key) => append_string(&key.as_bytes(), text),
        Value::Integer(key) => append_string(number::format(*key as f64, DIGITS).as_bytes(), text),
        Value::Number(key) => append_string(number::format(*key, DIGITS).as_bytes(), text),
        _ => Err(Error::runtime("Cannot serialise table: table key must be a number or string")),
    }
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
