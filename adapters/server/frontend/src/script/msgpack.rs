//! `cmsgpack` for scripts.

use super::limits::{self, MAX_ENCODED_BYTES, MAX_TABLE_KEYS};
use mlua::{Error, IntoLua, Lua, Result, Table, Value as LuaValue};
use rmp::Marker;
use rmp::decode::{read_array_len, read_map_len};
use rmp::encode::{write_array_len, write_map_len, write_str_len};
use rmpv::Value;
use rmpv::decode::read_value;
use rmpv::encode::write_value;

/// Maximum depth of tables.
const MAX_DEPTH: usize = 16;

/// Encodes the first `count` values in a table, one after the other.
pub(super) fn encode(lua: &Lua, values: &Table, count: usize) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    for index in 1..=count {
        append(lua, &values.raw_get(index)?, MAX_DEPTH, &mut bytes)?;
    }
    Ok(bytes)
}

/// Decodes up to `limit` values from `offset` on. Returns a table with them, with their number as `n`, and
/// with the next offset as `offset`. That is -1 at the end of the bytes.
pub(super) fn decode(lua: &Lua, bytes: &[u8], limit: usize, offset: usize) -> Result<Table> {
    if bytes.len() > MAX_ENCODED_BYTES {
        return Err(Error::runtime(format!("Cannot unpack more than {MAX_ENCODED_BYTES} bytes")));
    }
    let mut rest =
        bytes.get(offset..).ok_or_else(|| Error::runtime("Start offset greater than input length"))?;

    let values = lua.create_table()?;
    let mut count = 0;
    while !rest.is_empty() && count < limit {
        count += 1;
        values.raw_set(count, read(lua, &mut rest, MAX_DEPTH)?)?;
    }
    values.raw_set("n", count)?;
    values.raw_set("offset", if rest.is_empty() { -1 } else { (bytes.len() - rest.len()) as i64 })?;
    Ok(values)
}

/// Appends a value as MessagePack. `depth` is the number of further levels of tables that are allowed.
fn append(lua: &Lua, value: &LuaValue, depth: usize, bytes: &mut Vec<u8>) -> Result<()> {
    limits::check(lua)?;
    if bytes.len() + value.as_string().map_or(0, |text| text.as_bytes().len()) > MAX_ENCODED_BYTES {
        return Err(Error::runtime(format!("Cannot pack more than {MAX_ENCODED_BYTES} bytes")));
    }

    let scalar = match value {
        LuaValue::Boolean(value) => Value::Boolean(*value),
        LuaValue::Integer(number) => Value::from(*number),
        // Lua 5.1 stores integers as floats, so a whole number is packed as an integer.
        LuaValue::Number(number) if *number == (*number as i64) as f64 => Value::from(*number as i64),
        LuaValue::Number(number) if *number == f64::from(*number as f32) => Value::F32(*number as f32),
        LuaValue::Number(number) => Value::F64(*number),
        LuaValue::String(text) => {
            let text = text.as_bytes();
            write_str_len(bytes, text.len() as u32).map_err(Error::runtime)?;
            bytes.extend_from_slice(&text);
            return Ok(());
        }
        LuaValue::Table(table) => {
            return append_table(lua, table, descend(depth)?, bytes);
        }
        _ => Value::Nil,
    };
    write_value(bytes, &scalar).map_err(Error::runtime)
}

/// Appends a table: as an array if its keys are exactly 1 to n, and otherwise as a map.
fn append_table(lua: &Lua, table: &Table, depth: usize, bytes: &mut Vec<u8>) -> Result<()> {
    let mut count = 0;
    let mut highest = 0;
    for pair in table.pairs::<LuaValue, LuaValue>() {
        // A key that is not a positive integer rules out an array. `i64::MAX` makes `highest` differ from
        // `count`.
        let index = if let LuaValue::Integer(index @ 1..) = pair?.0 { index } else { i64::MAX };
        highest = highest.max(index);
        limits::check(lua)?;
        count += 1;
    }

    if highest == count {
        write_array_len(bytes, count as u32).map_err(Error::runtime)?;
        for value in table.sequence_values::<LuaValue>() {
            append(lua, &value?, depth, bytes)?;
        }
        return Ok(());
    }

    write_map_len(bytes, count as u32).map_err(Error::runtime)?;
    for pair in table.pairs::<LuaValue, LuaValue>() {
        let (key, value) = pair?;
        append(lua, &key, depth, bytes)?;
        append(lua, &value, depth, bytes)?;
    }
    Ok(())
}

/// Reads a value. Tables are filled while they are read, so that they count as memory of the script.
fn read(lua: &Lua, bytes: &mut &[u8], depth: usize) -> Result<LuaValue> {
    limits::check(lua)?;
    match bytes.first().copied().map(Marker::from_u8) {
        Some(Marker::FixArray(_) | Marker::Array16 | Marker::Array32) => {
            let table = lua.create_table()?;
            let depth = descend(depth)?;
            let len = read_array_len(bytes).map_err(bad_format)?;
            for index in 1..=len {
                let value = read(lua, bytes, depth)?;
                // Lua stores the elements after a nil in the hash part of the table, so the limit on keys
                // applies.
                if value.is_nil() {
                    check_keys(len)?;
                }
                table.raw_set(index, value)?;
            }
            Ok(LuaValue::Table(table))
        }
        Some(Marker::FixMap(_) | Marker::Map16 | Marker::Map32) => {
            let table = lua.create_table()?;
            let depth = descend(depth)?;
            let len = read_map_len(bytes).map_err(bad_format)?;
            check_keys(len)?;
            for _ in 0..len {
                let key = read(lua, bytes, depth)?;
                let value = read(lua, bytes, depth)?;
                table.raw_set(key, value)?;
            }
            Ok(LuaValue::Table(table))
        }
        _ => match read_value(bytes).map_err(bad_format)? {
            Value::Boolean(value) => Ok(LuaValue::Boolean(value)),
            Value::Integer(number) => number.as_f64().into_lua(lua),
            Value::F32(number) => f64::from(number).into_lua(lua),
            Value::F64(number) => number.into_lua(lua),
            Value::String(text) => lua.create_string(text.into_bytes()).map(LuaValue::String),
            Value::Binary(bytes) => lua.create_string(bytes).map(LuaValue::String),
            _ => Ok(LuaValue::Nil),
        },
    }
}

fn check_keys(count: u32) -> Result<()> {
    if count as usize > MAX_TABLE_KEYS {
        return Err(Error::runtime(format!("Cannot unpack a table of more than {MAX_TABLE_KEYS} keys")));
    }
    Ok(())
}

/// Returns the nesting depth that remains inside a table. Fails if none remains.
fn descend(depth: usize) -> Result<usize> {
    depth.checked_sub(1).ok_or_else(|| Error::runtime("too many nested tables"))
}

fn bad_format<E>(_: E) -> Error {
    Error::runtime("Bad data format in input.")
}
