//! Inline commands: one line of text, as people type it in `nc` and as health checks send it.

use super::request::{MAX_PARTS, Parts, ProtocolError};
use bytes::BytesMut;
use redis_protocol::resp2::types::RangeFrame;

/// Longest line, as in Redis.
const MAX_LINE_BYTES: usize = 64 * 1024;

/// Removes the line at the start of `buffer`, and returns its words. `None` if it is incomplete.
pub(super) fn take(buffer: &mut BytesMut) -> Result<Option<Parts>, ProtocolError> {
    // An inline command begins with a letter or white space. Any other byte is reported as a malformed RESP
    // array.
    if let Some(&got) =
        buffer.first().filter(|first| !first.is_ascii_alphabetic() && !first.is_ascii_whitespace())
    {
        return Err(ProtocolError::Unexpected { expected: b'*', got });
    }

    let Some(end) = buffer.iter().take(MAX_LINE_BYTES).position(|byte| *byte == b'\n') else {
        return if buffer.len() < MAX_LINE_BYTES { Ok(None) } else { Err(ProtocolError::LineTooLong) };
    };
    let line = buffer.split_to(end + 1);
    let words = split(&line).ok_or(ProtocolError::UnbalancedQuotes)?;

    // A malicious web page can make a browser send an HTTP request whose body contains commands. An HTTP line
    // therefore closes the connection before the body is executed.
    let is_http = |name: &[u8]| name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:");
    if is_http(words.request().part(0)) {
        return Err(ProtocolError::Http);
    }
    if words.ranges.len() > MAX_PARTS { Err(ProtocolError::InvalidPartCount) } else { Ok(Some(words)) }
}

/// Splits a line at white space. Words in quotes may contain it. `None` if a quote is not closed.
fn split(line: &[u8]) -> Option<Parts> {
    let mut words = Parts::default();
    let mut input = line.iter().copied().peekable();
    loop {
        while input.next_if(u8::is_ascii_whitespace).is_some() {}
        if input.peek().is_none() {
            return Some(words);
        }

        let start = words.bytes.len();
        match input.next_if(|byte| matches!(byte, b'"' | b'\'')) {
            Some(quote) => read_quoted(&mut input, quote, &mut words.bytes)?,
            None => {
                while let Some(byte) = input.next_if(|byte| !byte.is_ascii_whitespace()) {
                    words.bytes.push(byte);
                }
            }
        }
        words.ranges.push(RangeFrame::BulkString((start, words.bytes.len())));
    }
}

/// Appends the bytes up to the closing quote to `word`, and resolves escapes. `None` if the quote is not
/// closed.
fn read_quoted(input: &mut impl Iterator<Item = u8>, quote: u8, word: &mut Vec<u8>) -> Option<()> {
    loop {
        let byte = match input.next()? {
            byte if byte == quote => return Some(()),
            b'\\' => match input.next()? {
                b'n' => b'\n',
                b'r' => b'\r',
                b't' => b'\t',
                byte => byte,
            },
            byte => byte,
        };
        word.push(byte);
    }
}
