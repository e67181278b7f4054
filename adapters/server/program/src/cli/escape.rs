//! Keeps the text of users and peers from controlling a terminal, or from passing for further lines.
//!
//! `println!` applies [`escape`] to each line, and `eprintln!` to its whole message. Code that puts a name,
//! a value or an address into text for `println!` calls it first, so that line breaks are escaped too.

use clap::error::ContextValue;
use std::error::Error;
use std::fmt::{self, Display};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};

/// Replaces the characters that control a terminal, end a line, reorder text or take no space.
///
/// The escapes are those of JSON, so a line of JSON keeps its meaning. Backslashes stay, so a second call
/// changes nothing.
pub(crate) fn escape(text: impl Display) -> String {
    let mut escaped = String::new();
    for character in text.to_string().chars() {
        match character {
            '\n' | '\r' | '\t' => escaped.extend(character.escape_default()),
            '\0'..='\x1f'
            | '\x7f'..='\u{9f}'
            | '\u{200b}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2066}'..='\u{2069}'
            | '\u{feff}' => escaped += &format!("\\u{:04x}", u32::from(character)),
            _ => escaped.push(character),
        }
    }
    escaped
}

pub(crate) fn escape_lines(text: impl Display) -> String {
    Vec::from_iter(text.to_string().split('\n').map(escape)).join("\n")
}

/// Escapes the text in `bytes`, and writes the bytes that are not UTF-8 as `\xff`.
pub(crate) fn escape_bytes(bytes: &[u8]) -> String {
    let chunks = bytes.utf8_chunks();
    chunks.map(|chunk| escape(format_args!("{}{}", chunk.valid(), chunk.invalid().escape_ascii()))).collect()
}

/// Spells a name so that a person can pass it to a command, which restores it with [`read_name`]. The bytes
/// that are not UTF-8 or need an [`escape`] become `\xff`, and so does the backslash in a literal `\x`.
pub(crate) fn spell_name(name: &[u8]) -> String {
    let spell = |bytes: &[u8]| String::from_iter(bytes.iter().map(|byte| format!(r"\x{byte:02x}")));
    let mut spelled = String::new();
    for chunk in name.utf8_chunks() {
        for character in chunk.valid().replace(r"\x", r"\x5cx").chars().map(String::from) {
            spelled += &if escape(&character) == character { character } else { spell(character.as_bytes()) };
        }
        spelled += &spell(chunk.invalid());
    }
    spelled
}

/// The inverse of [`spell_name`]. A `\x` without two hexadecimal digits stands for itself.
pub(crate) fn read_name(spelled: &str) -> Vec<u8> {
    let mut pieces = spelled.split(r"\x");
    let mut name = Vec::from(pieces.next().unwrap_or_default());
    for piece in pieces {
        let digits = piece.get(..2).filter(|digits| !digits.starts_with('+'));
        match digits.and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => name.extend([byte].into_iter().chain(piece.bytes().skip(2))),
            None => name.extend(r"\x".bytes().chain(piece.bytes())),
        }
    }
    name
}

/// Like [`clap::Error::exit`], which would quote an invalid argument as it is.
pub(crate) fn exit_escaped(error: &clap::Error) -> ! {
    let quoted = error.context().find_map(|(_, value)| match value {
        ContextValue::String(text) if escape(text) != *text => Some(text),
        _ => None,
    });
    let Some(quoted) = quoted else { error.exit() };

    let reason = error.source().map_or_else(|| error.kind().to_string(), ToString::to_string);
    eprintln!("quorate: invalid argument '{quoted}': {reason}");
    std::process::exit(error.exit_code())
}

/// Escapes the message and the fields of each line of the log.
pub(crate) struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape(text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controls_are_escaped_and_ordinary_text_stays() {
        assert_eq!(escape("a\r\nfree\x1b[2J\u{9b}\u{202e}"), r"a\r\nfree\u001b[2J\u009b\u202e");
        assert_eq!(escape_bytes(b"\xc3\xa4\xff\0"), r"ä\xff\u0000");

        let ordinary = "Zürich e\u{301} 東京 שלום می\u{200c}خواهم 👩\u{200d}💻 C:\\jobs \"it's\"";
        assert_eq!(escape(ordinary), ordinary);
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let all = String::from_iter(('\0'..='\u{ffff}').flat_map(|character| ['\\', character]));
        let line = escape(serde_json::json!(all));
        assert!(!line.contains(char::is_control));
        assert_eq!(serde_json::from_str::<String>(&line).expect("valid JSON"), all);
    }
}
