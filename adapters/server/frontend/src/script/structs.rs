//! `struct` for scripts: packs numbers and strings into bytes, according to a format such as `Lc0`.

use super::limits::{self, MAX_ENCODED_BYTES};
use mlua::{Error, IntoLua, Lua, Table, Value as LuaValue};

const TOO_SHORT: &str = "data string too short";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Padding,
    Signed,
    Unsigned,
    Float,
    /// A string of `size` bytes. With size 0, the string has a variable length.
    Text,
    /// A text that ends with a zero byte.
    Terminated,
}

/// One value of a format.
struct Field {
    kind: Kind,
    size: usize,
    /// The number of bytes that are skipped before the value, to align it.
    padding: usize,
}

/// A parser for a format string. `rest` is the part that has not been parsed yet.
struct Format<'f> {
    rest: &'f [u8],
    is_big_endian: bool,
    alignment: usize,
}

impl<'f> Format<'f> {
    const fn new(rest: &'f [u8]) -> Self {
        Self { rest, is_big_endian: false, alignment: 1 }
    }

    /// Parses the next field of the format. `position` is the current offset in the data, which determines
    /// the field's padding.
    fn next(&mut self, position: usize) -> Result<Option<Field>, String> {
        while let [letter, rest @ ..] = self.rest {
            self.rest = rest;
            let integer = if letter.is_ascii_lowercase() { Kind::Signed } else { Kind::Unsigned };
            let (kind, size) = match letter {
                b' ' => continue,
                b'>' | b'<' => {
                    self.is_big_endian = *letter == b'>';
                    continue;
                }
                b'!' => {
                    self.alignment = self.number(8)?;
                    if !self.alignment.is_power_of_two() {
                        return Err("alignment is not a power of 2".into());
                    }
                    continue;
                }
                b'x' => (Kind::Padding, 1),
                b'b' | b'B' => (integer, 1),
                b'h' | b'H' => (integer, 2),
                b'l' | b'L' | b'T' => (integer, 8),
                b'i' | b'I' => match self.number(4)? {
                    size @ 1..=8 => (integer, size),
                    size => return Err(format!("integral size {size} is not from 1 to 8")),
                },
                b'f' => (Kind::Float, 4),
                b'd' => (Kind::Float, 8),
                b'c' => (Kind::Text, self.number(1)?),
                b's' => (Kind::Terminated, 0),
                _ => return Err(format!("invalid format option '{}'", letter.escape_ascii())),
            };

            let is_text = matches!(kind, Kind::Text | Kind::Terminated);
            let unit = if is_text { 1 } else { size.min(self.alignment) };
            // `padding` is the distance to the next multiple of `unit`. The formula is exact only if `unit`
            // is a power of 2, but Redis uses it for other units as well.
            let padding = (unit - (position & (unit - 1))) & (unit - 1);
            return Ok(Some(Field { kind, size, padding }));
        }
        Ok(None)
    }

    /// Parses the number that follows a format letter, as in `i4`. Returns `default` if there is none.
    fn number(&mut self, default: usize) -> Result<usize, String> {
        let digits = self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let (number, rest) = self.rest.split_at(digits);
        self.rest = rest;
        if number.is_empty() {
            return Ok(default);
        }
        let number = str::from_utf8(number).ok().and_then(|number| number.parse().ok());
        number.filter(|number| *number <= MAX_ENCODED_BYTES).ok_or_else(|| "integral size overflow".into())
    }

    /// Converts the bytes of a number between little-endian order and the order of the format.
    fn order(&self, bytes: &mut [u8]) {
        if self.is_big_endian {
            bytes.reverse();
        }
    }
}

/// Packs the values of a table, one after the other.
pub(super) fn pack(lua: &Lua, format: &[u8], values: &Table) -> mlua::Result<Vec<u8>> {
    let mut format = Format::new(format);
    let mut bytes = Vec::new();
    let mut index = 0;
    let too_large = || Error::runtime(format!("Cannot pack more than {MAX_ENCODED_BYTES} bytes"));

    while let Some(Field { kind, size, padding }) = format.next(bytes.len()).map_err(Error::runtime)? {
        limits::check(lua)?;
        bytes.resize(bytes.len() + padding, 0);
        let start = bytes.len();

        let value: LuaValue = if kind == Kind::Padding {
            LuaValue::Nil
        } else {
            index += 1;
            values.raw_get(index)?
        };
        let expected =
            |kind| Error::runtime(format!("bad argument #{} to 'pack' ({kind} expected)", index + 1));
        let number = || lua.coerce_number(value.clone()).ok().flatten().ok_or_else(|| expected("number"));

        match kind {
            Kind::Padding => bytes.push(0),
            Kind::Signed | Kind::Unsigned => {
                let number = number()?;
                let number = if number < 0.0 { number as i64 as u64 } else { number as u64 };
                bytes.extend_from_slice(&number.to_le_bytes()[..size]);
                format.order(&mut bytes[start..]);
            }
            Kind::Float => {
                match size {
                    4 => bytes.extend_from_slice(&(number()? as f32).to_le_bytes()),
                    _ => bytes.extend_from_slice(&number()?.to_le_bytes()),
                }
                format.order(&mut bytes[start..]);
            }
            Kind::Text | Kind::Terminated => {
                let text =
                    lua.coerce_string(value.clone()).ok().flatten().ok_or_else(|| expected("string"))?;
                let text = text.as_bytes();
                let text = if size == 0 {
                    &*text
                } else {
                    text.get(..size).ok_or_else(|| Error::runtime("string too short"))?
                };
                if start + text.len() > MAX_ENCODED_BYTES {
                    return Err(too_large());
                }
                bytes.extend_from_slice(text);
                if kind == Kind::Terminated {
                    bytes.push(0);
                }
            }
        }

        if bytes.len() > MAX_ENCODED_BYTES {
            return Err(too_large());
        }
    }
    Ok(bytes)
}

/// Unpacks values, starting at position `from`, which counts from 1. Returns a table with the values,
/// followed by the next position. Its field `n` is the number of these items.
pub(super) fn unpack(lua: &Lua, format: &[u8], data: &[u8], from: usize) -> mlua::Result<Table> {
    let mut format = Format::new(format);
    let mut position = from.checked_sub(1).ok_or_else(|| Error::runtime("offset must be 1 or greater"))?;
    let values = lua.create_table()?;
    let mut count = 0;

    while let Some(Field { kind, mut size, padding }) = format.next(position).map_err(Error::runtime)? {
        limits::check(lua)?;
        position += padding;
        let rest = data.get(position..).ok_or_else(|| Error::runtime(TOO_SHORT))?;
        if kind == Kind::Text && size == 0 {
            // For `c0`, the previously unpacked value is the length of the string. The string replaces that
            // value in the results.
            let length = values.raw_get::<Option<f64>>(count).ok().flatten();
            let length = length.ok_or_else(|| Error::runtime("format 'c0' needs a previous size"))?;
            size = if length < 0.0 { usize::MAX } else { length as usize };
            count -= 1;
        } else if kind == Kind::Terminated {
            size = rest
                .iter()
                .position(|byte| *byte == 0)
                .ok_or_else(|| Error::runtime("unfinished string in data"))?;
        }
        let part = rest.get(..size).ok_or_else(|| Error::runtime(TOO_SHORT))?;
        position += size;
        if kind == Kind::Terminated {
            position += 1;
        }

        let mut bytes = [0; 8];
        if !matches!(kind, Kind::Text | Kind::Terminated) {
            bytes[..size].copy_from_slice(part);
            format.order(&mut bytes[..size]);
        }
        let number = u64::from_le_bytes(bytes);
        let value = match kind {
            Kind::Padding => continue,
            Kind::Unsigned => (number as f64).into_lua(lua),
            Kind::Signed => {
                // Shifting left and back extends the sign.
                let unused = 64 - 8 * size as u32;
                (((number << unused) as i64 >> unused) as f64).into_lua(lua)
            }
            Kind::Float if size == 4 => f64::from(f32::from_bits(number as u32)).into_lua(lua),
            Kind::Float => f64::from_bits(number).into_lua(lua),
            Kind::Text | Kind::Terminated => limits::create_string(lua, part),
        };
        count += 1;
        values.raw_set(count, value?)?;
    }

    values.raw_set(count + 1, position + 1)?;
    values.raw_set("n", count + 1)?;
    Ok(values)
}

/// Returns the packed size of a format in bytes. Fails if the format contains a string of variable length.
pub(super) fn size(format: &[u8]) -> mlua::Result<usize> {
    let mut format = Format::new(format);
    let mut position = 0;
    while let Some(Field { kind, size, padding }) = format.next(position).map_err(Error::runtime)? {
        if size == 0 {
            let length = if kind == Kind::Text { "length" } else { "size" };
            return Err(Error::runtime(format!("variable-{length} format in struct.size")));
        }
        position += padding + size;
    }
    Ok(position)
}
