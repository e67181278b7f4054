//! The functions that `library.lua` gets from the host.
//!
//! Each function takes at most three values, and returns either a result, or nil and an error message. A
//! function raises a Lua error only to abort the script. Ordinary errors are returned instead, because a
//! raised Rust error becomes a Lua object that the memory limit does not count.

use super::limits::{self, NO_MEMORY};
use super::pattern::{self, Captured};
use super::{json, msgpack, structs};
use crate::admin::REDIS_VERSION;
use crate::command::procedure::Aborted;
use crate::command::script::{MAX_SOURCE_BYTES, digest};
use crate::resp::Value as Reply;
use mlua::chunk::ChunkMode;
use mlua::{Error, FromLuaMulti, Function, IntoLua, IntoLuaMulti, Lua, LuaString, Result, Table, Value};

/// Maximum length of the chunk name of compiled code. Lua's error messages show only a shorter prefix.
const MAX_NAME_BYTES: usize = 256;

/// The arguments of every host function. The number is fixed, because `mlua` allocates a reference for each
/// argument before the memory limit is suspended.
pub(super) type Arguments = (Value, Value, Value);

/// Wraps a Rust function for Lua. The wrapper suspends the allocator's memory limit while `body` runs, and
/// returns `(result, nil)` or `(nil, error message)`.
pub(super) fn function<A: FromLuaMulti, R: IntoLua>(
    body: impl Fn(&Lua, A) -> Result<R>,
) -> impl Fn(&Lua, Arguments) -> Result<(Value, Value)> {
    move |lua, arguments| {
        limits::suspend(lua)?;

        let arguments = arguments.into_lua_multi(lua).and_then(|values| A::from_lua_multi(values, lua));
        let result = arguments.and_then(|arguments| body(lua, arguments)?.into_lua(lua));
        let results = match result {
            Ok(value) => (value, Value::Nil),
            Err(error) => (Value::Nil, reason(lua, error)?),
        };

        limits::resume(lua)?;
        Ok(results)
    }
}

/// The text of an error as a Lua value. Aborts the script if Lua cannot store the text, which happens when
/// its stack is full.
fn reason(lua: &Lua, error: Error) -> Result<Value> {
    let text = match error {
        Error::RuntimeError(text) | Error::SyntaxError { message: text, .. } => text,
        Error::FromLuaConversionError { from, .. } => format!("bad argument (unexpected {from})"),
        other => other.to_string(),
    };
    text.into_lua(lua).or_else(|_| {
        limits::abort(lua, Aborted(Reply::error("ERR C stack overflow")))?;
        Ok(Value::Nil)
    })
}

fn define<A: FromLuaMulti + 'static, R: IntoLua + 'static>(
    lua: &Lua,
    host: &Table,
    name: &str,
    body: fn(&Lua, A) -> Result<R>,
) -> Result<()> {
    host.set(name, lua.create_function(function(body))?)
}

/// Creates the table of host functions for `library.lua`. It lacks `execute`, which the interpreter adds for
/// each script.
pub(super) fn functions(lua: &Lua) -> Result<Table> {
    let host = lua.create_table()?;
    define(lua, &host, "check", check)?;
    define(lua, &host, "trust", |lua, ()| limits::set_trusted(lua, true).map(|()| true))?;
    define(lua, &host, "abort", |lua, reason: String| {
        limits::abort(lua, Aborted(Reply::error(reason))).map(|()| true)
    })?;
    define(lua, &host, "compile", |lua, (text, name): (LuaString, LuaString)| {
        let name = name.as_bytes();
        let name = name.split(|byte| *byte == 0).next().unwrap_or_default();
        compile(lua, &text.as_bytes(), &String::from_utf8_lossy(&name[..name.len().min(MAX_NAME_BYTES)]))
    })?;
    define(lua, &host, "search", search)?;
    define(lua, &host, "sha1hex", |_, text: LuaString| Ok(digest(&text.as_bytes())))?;
    define(lua, &host, "encode_json", |lua, value| lua.create_string(json::encode(lua, &value)?))?;
    define(lua, &host, "decode_json", |lua, text: LuaString| json::decode(lua, &text.as_bytes()))?;
    define(lua, &host, "pack", |lua, (values, count)| {
        lua.create_string(msgpack::encode(lua, &values, count)?)
    })?;
    define(lua, &host, "unpack", |lua, (bytes, limit, offset): (LuaString, usize, usize)| {
        msgpack::decode(lua, &bytes.as_bytes(), limit, offset)
    })?;
    define(lua, &host, "pack_struct", |lua, (format, values): (LuaString, Table)| {
        lua.create_string(structs::pack(lua, &format.as_bytes(), &values)?)
    })?;
    define(lua, &host, "unpack_struct", |lua, (format, data, from): (LuaString, LuaString, usize)| {
        structs::unpack(lua, &format.as_bytes(), &data.as_bytes(), from)
    })?;
    define(lua, &host, "size_of_struct", |_, format: LuaString| structs::size(&format.as_bytes()))?;
    define(lua, &host, "operate_on_bits", operate_on_bits)?;
    host.set("null", Value::NULL)?;
    host.set("redis_version", REDIS_VERSION)?;
    Ok(host)
}

/// Compiles the text of a script.
pub(super) fn compile(lua: &Lua, body: &[u8], name: &str) -> Result<Function> {
    if body.len() > MAX_SOURCE_BYTES {
        return Err(Error::runtime(format!(
            "a script has at most {MAX_SOURCE_BYTES} bytes; pass data as arguments"
        )));
    }

    // The garbage collector is stopped during compilation, because it could free a name that the parser of
    // Lua 5.1 still uses.
    lua.gc_stop();
    // Only text is accepted. Lua does not verify bytecode, which could read any memory.
    let compiled = lua.load(body).set_name(name).set_mode(ChunkMode::Text).into_function();
    lua.gc_restart();
    compiled
}

/// Returns from trusted library code to the limits for script code. `caught` is the error that the library
/// has caught, if any. An out-of-memory error aborts the script.
fn check(lua: &Lua, caught: Value) -> Result<bool> {
    if caught.as_string().is_some_and(|reason| *reason == NO_MEMORY) {
        limits::abort(lua, limits::out_of_memory())?;
    }
    limits::set_trusted(lua, false).map(|()| true)
}

/// Applies the LuaBitOp operation `name` to two numbers. Returns `None` for an unknown operation.
fn operate_on_bits(_: &Lua, (name, left, right): (LuaString, f64, f64)) -> Result<Option<i32>> {
    // The cast through `i64` wraps to 32 bits. A direct cast to `i32` would saturate.
    let left = left.round_ties_even() as i64 as i32;
    let right = right.round_ties_even() as i64 as i32;
    let shift = right as u32 % 32;

    Ok(match &*name.as_bytes() {
        b"band" => Some(left & right),
        b"bor" => Some(left | right),
        b"bxor" => Some(left ^ right),
        b"lshift" => Some(left << shift),
        b"rshift" => Some((left as u32 >> shift) as i32),
        b"arshift" => Some(left >> shift),
        b"rol" => Some(left.rotate_left(shift)),
        b"ror" => Some(left.rotate_right(shift)),
        b"bswap" => Some(left.swap_bytes()),
        _ => None,
    })
}

/// Returns the bounds of the first match, counted from 1, and its captures.
fn search(lua: &Lua, (text, pattern, from): (LuaString, LuaString, f64)) -> Result<Option<Table>> {
    let text = text.as_bytes();
    // Convert Lua's 1-based position to an offset. A negative position counts from the end, and the cast
    // clamps at 0.
    let from = if from < 0.0 { (text.len() as f64 + from) as usize } else { (from - 1.0) as usize };
    let found = pattern::find(&text, &pattern.as_bytes(), from.min(text.len())).map_err(Error::runtime)?;
    let Some(found) = found else { return Ok(None) };

    let mut values = vec![Value::Integer(found.start as i64 + 1), Value::Integer(found.end as i64)];
    for capture in found.captures {
        values.push(match capture {
            Captured::Text(text) => limits::create_string(lua, text)?,
            Captured::Position(position) => Value::Integer(position as i64 + 1),
        });
    }
    lua.create_sequence_from(values).map(Some)
}
