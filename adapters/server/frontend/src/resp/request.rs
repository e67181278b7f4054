//! Decodes requests, which are arrays of bulk strings, or lines of text.
//!
//! The `redis_protocol` codec reparses a frame from its first byte on every call, and accepts frames of any
//! depth. So a scanner first reads the headers incrementally, and passes the codec only complete requests of
//! a bounded size.

use super::line;
use bytes::{Buf, BytesMut};
use quorate_kv::keyspace::Blob;
use redis_protocol::resp2::decode::decode_range;
use redis_protocol::resp2::types::RangeFrame;

/// Largest request; a connection buffers no more.
pub(crate) const MAX_REQUEST_BYTES: usize = 2 * 1024 * 1024;
/// Maximum number of parts of a request.
pub(crate) const MAX_PARTS: usize = 32_768;

/// Longest header: a kind, a number and a line end, such as `*1024\r\n`.
const MAX_HEADER_BYTES: usize = 16;
/// Largest capacity that an empty buffer keeps.
const MAX_IDLE_BYTES: usize = 64 * 1024;

/// A malformed request. The connection must be closed, since the start of the next request is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProtocolError {
    #[error("ERR Protocol error: expected '{}', got '{}'", char::from(*.expected), .got.escape_ascii())]
    Unexpected { expected: u8, got: u8 },
    #[error("ERR Protocol error: invalid multibulk length, at most {MAX_PARTS} parts")]
    InvalidPartCount,
    #[error("ERR Protocol error: invalid bulk length, at most {MAX_REQUEST_BYTES} bytes per request")]
    InvalidLength,
    /// The codec rejected the frame.
    #[error("ERR Protocol error: malformed request")]
    Malformed,
    /// A line of text does not end.
    #[error("ERR Protocol error: too big inline request")]
    LineTooLong,
    #[error("ERR Protocol error: unbalanced quotes in request")]
    UnbalancedQuotes,
    /// The request looks like HTTP.
    #[error("ERR Protocol error: this is not a web server")]
    Http,
}

/// Buffers received bytes and splits them into requests. Holds at most [`MAX_REQUEST_BYTES`] and one read.
#[derive(Debug, Default)]
pub(crate) struct RequestDecoder {
    buffer: BytesMut,
    scanner: Scanner,
    /// The request at the start of the buffer is being discarded.
    is_skipping: bool,
}

impl RequestDecoder {
    pub(crate) fn buffer(&mut self) -> &mut BytesMut {
        if self.buffer.is_empty() && self.buffer.capacity() > MAX_IDLE_BYTES {
            self.buffer = BytesMut::new();
        }
        &mut self.buffer
    }

    pub(crate) fn len(&self) -> usize {
        self.buffer.len()
    }

    /// The size that the incomplete request has at least, according to its headers so far.
    pub(crate) fn announced_bytes(&self) -> usize {
        let part = header(&self.buffer, self.scanner.at, b'$', ProtocolError::InvalidLength).ok().flatten();
        part.map_or(0, |(length, start)| start + length).max(self.buffer.len())
    }

    /// Discards the incomplete request, including the bytes that have yet to arrive. Returns only its name.
    pub(crate) fn skip(&mut self) -> Parts {
        let name = || {
            let (_, end) = header(&self.buffer, 0, b'*', ProtocolError::InvalidPartCount).ok()??;
            let (length, start) = header(&self.buffer, end, b'$', ProtocolError::InvalidLength).ok()??;
            self.buffer.get(start..)?.get(..length)
        };
        let name = Parts::of(name());
        self.is_skipping = true;
        name
    }

    /// Passes the next complete request to `parse`. `None` if more bytes are needed.
    pub(crate) fn next<T>(
        &mut self,
        parse: impl FnOnce(&Request<'_>) -> T,
    ) -> Result<Option<T>, ProtocolError> {
        if self.is_skipping {
            self.is_skipping = !self.scanner.discard(&mut self.buffer)?;
            if self.is_skipping {
                return Ok(None);
            }
        }

        // A request that does not begin with `*` is an inline command. Empty lines are skipped.
        while self.scanner.remaining_parts.is_none()
            && self.buffer.first().is_some_and(|first| *first != b'*')
        {
            let Some(parts) = line::take(&mut self.buffer)? else { return Ok(None) };
            if !parts.ranges.is_empty() {
                return Ok(Some(parse(&parts.request())));
            }
        }

        let Some(length) = self.scanner.scan_request(&self.buffer)? else {
            return Ok(None);
        };
        let bytes = self.buffer.get(..length).unwrap_or_default();
        let parsed = match decode_range(bytes) {
            Ok(Some((RangeFrame::Array(parts), _))) => parse(&Request { bytes, parts: &parts }),
            Ok(_) | Err(_) => return Err(ProtocolError::Malformed),
        };
        self.buffer.advance(length);
        Ok(Some(parsed))
    }
}

/// Position of the scan in an incomplete request.
#[derive(Debug, Default)]
struct Scanner {
    /// Offset of the next header.
    at: usize,
    /// Parts that were not scanned yet; `None` before the first header.
    remaining_parts: Option<usize>,
}

impl Scanner {
    /// Length of the request at the start of `buffer`, or `None` if it is incomplete.
    fn scan_request(&mut self, buffer: &[u8]) -> Result<Option<usize>, ProtocolError> {
        if self.remaining_parts.is_none() {
            let Some((parts, end)) = header(buffer, 0, b'*', ProtocolError::InvalidPartCount)? else {
                return Ok(None);
            };
            if parts == 0 || parts > MAX_PARTS {
                return Err(ProtocolError::InvalidPartCount);
            }
            *self = Self { at: end, remaining_parts: Some(parts) };
        }

        while self.remaining_parts > Some(0) {
            let Some((length, start)) = header(buffer, self.at, b'$', ProtocolError::InvalidLength)? else {
                return Ok(None);
            };
            // The content of a part is followed by `\r\n`.
            let end = start.saturating_add(length).saturating_add(2);
            if end > MAX_REQUEST_BYTES {
                return Err(ProtocolError::InvalidLength);
            }
            if end > buffer.len() {
                return Ok(None);
            }
            if buffer.get(end - 2..end) != Some(b"\r\n") {
                return Err(ProtocolError::InvalidLength);
            }
            *self = Self { at: end, remaining_parts: self.remaining_parts.map(|count| count - 1) };
        }

        let length = self.at;
        *self = Self::default();
        Ok(Some(length))
    }

    /// Removes the bytes of the request that is being scanned from `buffer`. Returns true at its end.
    fn discard(&mut self, buffer: &mut BytesMut) -> Result<bool, ProtocolError> {
        // Bounded by the number of parts.
        loop {
            let count = self.at.min(buffer.len());
            buffer.advance(count);
            self.at -= count;
            if self.at > 0 {
                return Ok(false);
            }

            let Some(remaining_parts @ 1..) = self.remaining_parts else {
                *self = Self::default();
                return Ok(true);
            };
            let Some((length, start)) = header(buffer, 0, b'$', ProtocolError::InvalidLength)? else {
                return Ok(false);
            };
            if length > MAX_REQUEST_BYTES {
                return Err(ProtocolError::InvalidLength);
            }
            *self = Self { at: start + length + 2, remaining_parts: Some(remaining_parts - 1) };
        }
    }
}

/// Parses a header such as `*3\r\n` or `$5\r\n` at offset `at`. `kind` is the expected first byte, and
/// `error` is returned for an invalid number. Returns the number and the offset after the header, or `None`
/// if the header is incomplete.
fn header(
    buffer: &[u8],
    at: usize,
    kind: u8,
    error: ProtocolError,
) -> Result<Option<(usize, usize)>, ProtocolError> {
    let Some((&got, rest)) = buffer.get(at..).and_then(<[u8]>::split_first) else {
        return Ok(None);
    };
    if got != kind {
        return Err(ProtocolError::Unexpected { expected: kind, got });
    }

    let Some(digit_count) = rest.iter().take(MAX_HEADER_BYTES).position(|byte| *byte == b'\r') else {
        return if rest.len() < MAX_HEADER_BYTES { Ok(None) } else { Err(error) };
    };
    let (digits, line_end) = rest.split_at(digit_count);
    match line_end.get(1) {
        None => return Ok(None),
        Some(b'\n') => (),
        Some(_) => return Err(error),
    }

    let text = str::from_utf8(digits).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()));
    let number = text.and_then(|text| text.parse().ok()).ok_or(error)?;
    // The header is the type byte, the digits, and `\r\n`.
    Ok(Some((number, at + 1 + digit_count + 2)))
}

/// A command and its arguments, borrowed from the receive buffer.
#[derive(Debug)]
pub(crate) struct Request<'a> {
    bytes: &'a [u8],
    parts: &'a [RangeFrame],
}

impl<'a> Request<'a> {
    /// Number of parts, including the command name.
    pub(crate) fn len(&self) -> usize {
        self.parts.len()
    }

    /// A part; empty if there is none at `index`.
    pub(crate) fn part(&self, index: usize) -> &'a [u8] {
        match self.parts.get(index) {
            Some(RangeFrame::BulkString((start, end))) => self.bytes.get(*start..*end).unwrap_or_default(),
            Some(_) | None => &[],
        }
    }

    pub(crate) fn blob(&self, index: usize) -> Blob {
        self.part(index).into()
    }

    /// Copies of the parts from `index` on.
    pub(crate) fn blobs(&self, index: usize) -> Vec<Blob> {
        (index..self.len()).map(|index| self.blob(index)).collect()
    }

    pub(crate) fn to_parts(&self) -> Parts {
        Parts::of((0..self.len()).map(|index| self.part(index)))
    }

    /// Compares a part with a word, ignoring ASCII case.
    pub(crate) fn is(&self, index: usize, word: &str) -> bool {
        self.part(index).eq_ignore_ascii_case(word.as_bytes())
    }

    pub(crate) fn integer(&self, index: usize) -> Option<i64> {
        let digits = str::from_utf8(self.part(index)).ok()?;
        let is_canonical = digits == "0" || !digits.trim_start_matches('-').starts_with(['0', '+']);
        if is_canonical { digits.parse().ok() } else { None }
    }
}

/// A request that owns its bytes: a line of text, a command of a script, or a copy that is kept.
#[derive(Debug, Default)]
pub(crate) struct Parts {
    /// All parts, one after the other.
    pub(super) bytes: Vec<u8>,
    pub(super) ranges: Vec<RangeFrame>,
}

impl Parts {
    pub(crate) fn of<'p>(parts: impl IntoIterator<Item = &'p [u8]>) -> Self {
        let mut all = Self::default();
        for part in parts {
            all.push(part);
        }
        all
    }

    pub(crate) fn size_bytes(&self) -> usize {
        self.bytes.len() + self.ranges.len() * size_of::<RangeFrame>()
    }

    pub(crate) fn push(&mut self, part: &[u8]) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(part);
        self.ranges.push(RangeFrame::BulkString((start, self.bytes.len())));
    }

    pub(crate) fn request(&self) -> Request<'_> {
        Request { bytes: &self.bytes, parts: &self.ranges }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_support::quickcheck;

    fn decoder(bytes: &[u8]) -> RequestDecoder {
        RequestDecoder { buffer: bytes.into(), ..RequestDecoder::default() }
    }

    fn parts(request: &Request<'_>) -> Vec<Vec<u8>> {
        (0..request.len()).map(|index| request.part(index).to_vec()).collect()
    }

    #[test]
    fn split_request_is_decoded_once_complete() {
        let whole = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$0\r\n\r\n*1\r\n$4\r\nPING\r\n";
        for cut in 0..whole.len() {
            let (first, second) = whole.split_at(cut);
            let mut requests = decoder(first);
            let mut taken: Vec<_> =
                std::iter::from_fn(|| requests.next(parts).expect("well formed")).collect();
            requests.buffer().extend_from_slice(second);
            taken.extend(std::iter::from_fn(|| requests.next(parts).expect("well formed")));
            let set = vec![b"SET".to_vec(), b"k".to_vec(), vec![]];
            assert_eq!(taken, [set, vec![b"PING".to_vec()]], "cut at {cut}");
        }
    }

    #[test]
    fn skipped_request_is_discarded_wherever_it_was_cut() {
        let skipped = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$6\r\nQUIT\r\n\r\n";
        for cut in b"*3\r\n$3\r\nSET".len()..skipped.len() {
            let (first, second) = skipped.split_at(cut);
            let mut requests = decoder(first);
            assert_eq!(requests.next(parts), Ok(None));
            assert_eq!(parts(&requests.skip().request()), [b"SET"]);

            for byte in second {
                requests.buffer().extend_from_slice(&[*byte]);
                assert_eq!(requests.next(parts), Ok(None), "cut at {cut}");
            }
            requests.buffer().extend_from_slice(b"PING\r\n");
            assert_eq!(requests.next(parts), Ok(Some(vec![b"PING".to_vec()])), "cut at {cut}");
        }
    }

    #[test]
    fn line_of_text_is_a_request() {
        let lines = b"\r\n PING\r\nset k \"a b\\n\" 'c\\'d' ''\n*1\r\n$4\r\nQUIT\r\nget";
        let mut requests = decoder(lines);
        let taken: Vec<_> = std::iter::from_fn(|| requests.next(parts).expect("well formed")).collect();
        let words = |words: &[&str]| words.iter().map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>();
        assert_eq!(taken, [words(&["PING"]), words(&["set", "k", "a b\n", "c'd", ""]), words(&["QUIT"])]);
        requests.buffer().extend_from_slice(b" k\n");
        assert_eq!(requests.next(parts), Ok(Some(words(&["get", "k"]))));
    }

    #[test]
    fn malformed_request_is_a_protocol_error() {
        let unexpected = |expected, got| ProtocolError::Unexpected { expected, got };
        for (bytes, error) in [
            (&b"POST / HTTP/1.1\r\n"[..], ProtocolError::Http),
            (b"\r\nhost: node\r\n", ProtocolError::Http),
            (b"\0\r\n", unexpected(b'*', 0)),
            (b"set k 'v\r\n", ProtocolError::UnbalancedQuotes),
            (&[b'a'; 64 << 10], ProtocolError::LineTooLong),
            (b"*1\r\n*1\r\n", unexpected(b'$', b'*')),
            (b"*1\r\n:1\r\n", unexpected(b'$', b':')),
            (b"*0\r\n", ProtocolError::InvalidPartCount),
            (b"*-1\r\n", ProtocolError::InvalidPartCount),
            (b"*32769\r\n", ProtocolError::InvalidPartCount),
            (b"*1\rx", ProtocolError::InvalidPartCount),
            (b"*11111111111111111", ProtocolError::InvalidPartCount),
            (b"*1\r\n$2\r\nPING\r\n", ProtocolError::InvalidLength),
            (b"*1\r\n$-1\r\n", ProtocolError::InvalidLength),
            (b"*1\r\n$+1\r\n", ProtocolError::InvalidLength),
            (b"*1\r\n$2097153\r\n", ProtocolError::InvalidLength),
            (b"*2\r\n$1\r\nx\r\n$2097140\r\n", ProtocolError::InvalidLength),
            (b"*1\r\n$99999999999999999999\r\n", ProtocolError::InvalidLength),
        ] {
            let result = decoder(bytes).next(parts);
            assert_eq!(result, Err(error), "{}", bytes.escape_ascii());
        }
    }

    quickcheck! {
        fn any_bytes_decode_or_fail(bytes: Vec<u8>, cut: usize) -> bool {
            // Random bytes alone would hardly ever get beyond the first line.
            let request: &[u8] = b"*2\r\n$1\r\na\r\n$2\r\nbc\r\n";
            let bytes = [request, &request[..cut % request.len()], &bytes].concat();
            let mut requests = decoder(&bytes);
            assert!(matches!(requests.next(parts), Ok(Some(_))));
            while let Ok(Some(parts)) = requests.next(parts) {
                assert!(!parts.is_empty());
            }
            true
        }
    }
}
