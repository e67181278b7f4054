//! Reads the dialect of lua-cjson, which a parser of JSON would refuse. A string can have any bytes, and a
//! number any form that C reads, such as `NaN` or `Infinity`.
//!
//! Lua values are created while the text is parsed, so that they count towards the script's memory.

use super::MAX_DEPTH;
use crate::script::limits::{self, MAX_ENCODED_BYTES, MAX_TABLE_KEYS};
use mlua::{Error, Lua, Result, Table, Value};

pub(in crate::script) fn decode(lua: &Lua, text: &[u8]) -> Result<Value> {
    if text.len() > MAX_ENCODED_BYTES {
        return Err(Error::runtime(format!("Cannot parse a text of more than {MAX_ENCODED_BYTES} bytes")));
    }

    let mut parser = Parser { lua, len: text.len(), rest: text, open: Vec::new() };
    let value = parser.value()?;
    while let Some(innermost) = parser.open.pop() {
        parser.next_member(innermost)?;
    }
    if parser.rest.trim_ascii_start().is_empty() { Ok(value) } else { Err(parser.expected("the end")) }
}

struct Parser<'p> {
    lua: &'p Lua,
    /// Length of the whole text.
    len: usize,
    rest: &'p [u8],
    /// The tables whose closing bracket is not read yet, with the innermost one last.
    open: Vec<OpenTable>,
}

struct OpenTable {
    table: Table,
    is_array: bool,
    len: usize,
}

impl Parser<'_> {
    /// Reads a value. Of a table, it reads only the opening bracket.
    fn value(&mut self) -> Result<Value> {
        limits::check(self.lua)?;
        let is_array = self.take(b'[');
        if !is_array && !self.take(b'{') {
            return if self.take(b'"') { self.string() } else { self.word() };
        }
        if self.open.len() == MAX_DEPTH {
            return Err(Error::runtime("Found too many nested data structures"));
        }

        let table = self.lua.create_table()?;
        self.open.push(OpenTable { table: table.clone(), is_array, len: 0 });
        Ok(Value::Table(table))
    }

    /// Reads the closing bracket of a table. If a member follows instead, reads that and keeps the table
    /// open.
    fn next_member(&mut self, OpenTable { table, is_array, len }: OpenTable) -> Result<()> {
        if self.take(if is_array { b']' } else { b'}' }) {
            return Ok(());
        }
        if len > 0 && !self.take(b',') {
            return Err(self.expected("a comma or a closing bracket"));
        }
        if len == MAX_TABLE_KEYS && !is_array {
            return Err(Error::runtime(format!("Cannot parse an object of more than {MAX_TABLE_KEYS} keys")));
        }

        self.open.push(OpenTable { table: table.clone(), is_array, len: len + 1 });
        if is_array { table.raw_push(self.value()?) } else { table.raw_set(self.key()?, self.value()?) }
    }

    /// Reads a key with its colon.
    fn key(&mut self) -> Result<Value> {
        let key = if self.take(b'"') { self.string()? } else { return Err(self.expected("a key")) };
        if self.take(b':') { Ok(key) } else { Err(self.expected("a colon")) }
    }

    /// Reads a string after its opening quote.
    fn string(&mut self) -> Result<Value> {
        let mut bytes = Vec::new();
        loop {
            match self.rest.split_off_first() {
                Some(b'"') => return self.lua.create_string(bytes).map(Value::String),
                Some(b'\\') => {
                    let character = self.escape().ok_or_else(|| self.expected("a valid escape"))?;
                    bytes.extend(character.encode_utf8(&mut [0; 4]).bytes());
                }
                Some(byte) => bytes.push(*byte),
                None => return Err(self.expected("the end of the string")),
            }
        }
    }

    /// Reads an escape after its backslash.
    fn escape(&mut self) -> Option<char> {
        match self.rest.split_off_first()? {
            byte @ (b'"' | b'\\' | b'/') => Some(char::from(*byte)),
            b'b' => Some('\x08'),
            b'f' => Some('\x0C'),
            b'n' => Some('\n'),
            b'r' => Some('\r'),
            b't' => Some('\t'),
            b'u' => {
                let first = self.code_unit()?;
                // A surrogate is no character without the escape that follows it.
                char::from_u32(first.into()).or_else(|| {
                    self.rest = self.rest.strip_prefix(b"\\u")?;
                    char::decode_utf16([first, self.code_unit()?]).next()?.ok()
                })
            }
            _ => None,
        }
    }

    fn code_unit(&mut self) -> Option<u16> {
        let digits = self.rest.split_off(..4).filter(|digits| digits.iter().all(u8::is_ascii_hexdigit))?;
        u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
    }

    /// Reads a constant or a number.
    fn word(&mut self) -> Result<Value> {
        let is_part = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
        let (word, rest) = self.rest.split_at(self.rest.iter().take_while(is_part).count());
        let value = match word {
            b"null" => Some(Value::NULL),
            b"true" => Some(Value::Boolean(true)),
            b"false" => Some(Value::Boolean(false)),
            [b'.', ..] => None,
            _ => self.lua.coerce_number(Value::String(self.lua.create_string(word)?))?.map(Value::Number),
        };

        let value = value.ok_or_else(|| self.expected("a value"))?;
        self.rest = rest;
        Ok(value)
    }

    /// Skips white space, and then takes `mark` if that follows.
    fn take(&mut self, mark: u8) -> bool {
        self.rest = self.rest.trim_ascii_start();
        let after = self.rest.strip_prefix(&[mark]);
        self.rest = after.unwrap_or(self.rest);
        after.is_some()
    }

    fn expected(&self, what: &str) -> Error {
        Error::runtime(format!("Expected {what} at character {}", self.len - self.rest.len() + 1))
    }
}
