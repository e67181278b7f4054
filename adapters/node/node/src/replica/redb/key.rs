//! Keys, in an encoding whose byte order is their natural order.

use std::time::Duration;

use quorate::{CommandIndex, Timestamp, WallTime};

/// The key of a [`Table`](super::Table): an integer, a `String`, a `Vec<u8>`, a `[u8; N]`, a time, an index,
/// or a tuple of up to four of them. A table with the key `()` has a single value.
///
/// To implement the trait for your own type, call the same method on each field, in the order of the fields.
pub trait Key: Sized {
    /// Appends the encoding of the key. Encodings must sort in the same order as their keys, and no encoding
    /// may be a prefix of another.
    fn write(&self, to: &mut Vec<u8>);

    /// Takes a key from the front of the bytes.
    fn read(from: &mut &[u8]) -> Option<Self>;

    /// Names the encoding, so that a table notices another one. Return the layout of a tuple of your fields.
    /// By default the encoding is unknown, and is not checked.
    fn layout() -> Option<String> {
        None
    }
}

impl<const N: usize> Key for [u8; N] {
    fn write(&self, to: &mut Vec<u8>) {
        to.extend(self);
    }

    fn read(from: &mut &[u8]) -> Option<Self> {
        from.split_off(..N)?.try_into().ok()
    }

    fn layout() -> Option<String> {
        Some(format!("[u8; {N}]"))
    }
}

impl Key for Vec<u8> {
    fn write(&self, to: &mut Vec<u8>) {
        write_terminated(self, to);
    }

    fn read(from: &mut &[u8]) -> Option<Self> {
        let mut bytes = Self::new();
        // Two zeros end the key. A zero before any other byte is an escaped zero, and the guard consumes that
        // other byte. The loop is bounded by the input.
        loop {
            match u8::read(from)? {
                0 if u8::read(from)? == 0 => return Some(bytes),
                byte => bytes.push(byte),
            }
        }
    }

    fn layout() -> Option<String> {
        Some("bytes".into())
    }
}

impl Key for String {
    fn write(&self, to: &mut Vec<u8>) {
        write_terminated(self.as_bytes(), to);
    }

    fn read(from: &mut &[u8]) -> Option<Self> {
        Self::from_utf8(Key::read(from)?).ok()
    }

    fn layout() -> Option<String> {
        Vec::<u8>::layout()
    }
}

/// Writes the bytes, and two zeros as their end. A zero among the bytes is escaped as `0, 255`.
pub(super) fn write_terminated(bytes: &[u8], to: &mut Vec<u8>) {
    for &byte in bytes {
        to.push(byte);
        if byte == 0 {
            to.push(255);
        }
    }
    to.extend([0, 0]);
}

/// Implements the trait through two conversions, to another key and back.
macro_rules! converted {
    ($($type:ty as $layout:expr => $to:expr, $from:expr;)*) => {$(
        impl Key for $type {
            fn write(&self, to: &mut Vec<u8>) {
                $to(*self).write(to);
            }

            fn read(from: &mut &[u8]) -> Option<Self> {
                Key::read(from).map($from)
            }

            fn layout() -> Option<String> {
                Some($layout.into())
            }
        }
    )*};
}

/// Encodes integers as big-endian bytes. The sign bit of a signed integer is flipped, so that negative
/// numbers sort first.
macro_rules! integers {
    ($($type:ty),*) => {converted! {$(
        $type as stringify!($type) => |number: Self| (number ^ Self::MIN).to_be_bytes(),
            |bytes| Self::from_be_bytes(bytes) ^ Self::MIN;
    )*}};
}

macro_rules! tuples {
    ($(($($type:ident $at:tt),*))*) => {$(
        #[allow(unused_variables, reason = "the empty tuple has no bytes")]
        impl<$($type: Key),*> Key for ($($type,)*) {
            fn write(&self, to: &mut Vec<u8>) {
                $(self.$at.write(to);)*
            }

            fn read(from: &mut &[u8]) -> Option<Self> {
                Some(($($type::read(from)?,)*))
            }

            fn layout() -> Option<String> {
                Some(<[String]>::join(&[$($type::layout()?),*], ", "))
            }
        }
    )*};
}

integers!(u8, u16, u32, u64, u128, i8, i16, i32, i64, i128);
tuples!(() (A 0, B 1) (A 0, B 1, C 2) (A 0, B 1, C 2, D 3));
converted! {
    CommandIndex as "u64" => Self::get, Self::new;
    Timestamp as "u64 as Timestamp" => Self::as_micros, Self::from_micros;
    WallTime as "u64 as WallTime" => |at: Self| at.as_unix().as_micros() as u64,
        |micros| Self::from_unix(Duration::from_micros(micros));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(key: &impl Key) -> Vec<u8> {
        let mut bytes = Vec::new();
        key.write(&mut bytes);
        bytes
    }

    #[test]
    fn keys_sort_as_their_bytes_and_are_read_back() {
        let texts = ["", "\0", "\0\0", "\0a", "a", "a\0", "a\0\u{ff}", "a\u{1}", "ab", "\u{10ffff}"];
        let numbers = [i64::MIN, -256, -1, 0, 1, 255, 256, i64::MAX];
        let keys: Vec<_> = texts.iter().flat_map(|&text| numbers.map(|n| (text.to_owned(), n))).collect();
        assert!(keys.is_sorted());
        assert!(keys.iter().map(bytes).is_sorted_by(|one, next| one < next));
        for key in keys {
            let bytes = bytes(&key);
            assert_eq!(Key::read(&mut &*bytes), Some(key));
            assert!((0..bytes.len()).all(|end| <(String, i64)>::read(&mut &bytes[..end]).is_none()));
        }
    }

    #[test]
    fn keys_have_their_golden_bytes() {
        assert_eq!(bytes(&(258_u16, -1_i8, vec![7, 0], [9; 2])), [1, 2, 127, 7, 0, 255, 0, 0, 9, 9]);
        let times =
            (CommandIndex::new(1), Timestamp::from_micros(2), WallTime::from_unix(Duration::from_micros(3)));
        assert_eq!(bytes(&times), bytes(&(1_u64, 2_u64, 3_u64, ())));
        assert_eq!(Key::read(&mut &*bytes(&times)), Some(times));
    }
}
