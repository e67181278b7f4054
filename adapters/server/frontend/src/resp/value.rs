//! Replies and their encoding in RESP2 and RESP3.

use bytes::{BufMut, BytesMut};
use quorate_kv::keyspace::Blob;
use redis_protocol::{resp2, resp3};
use std::borrow::Cow;

/// Protocol version of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// Default of a new connection.
    #[default]
    Resp2,
    /// Chosen by `HELLO 3`.
    Resp3,
}

/// The class of an error reply. RESP encodes it as the first word of the reply, and clients act on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorCode {
    /// `ERR`: the request is invalid.
    Invalid,
    /// `TRYAGAIN`: the request had no effect, and a retry may succeed.
    TryAgain,
    /// `CLUSTERDOWN`: the cluster did not confirm the request. A write may still take effect.
    ClusterDown,
    /// `OOM`: a table or a disk is full.
    Full,
    /// Any other code, such as `NOPERM`, or one that a script has chosen.
    Other,
}

/// A reply, independent of the protocol version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// Simple string, such as `OK`.
    Simple(Cow<'static, str>),
    /// Error message; its first word is its [`ErrorCode`].
    Error(Cow<'static, str>),
    /// A count, a token or a time; 0 and 1 also stand for false and true.
    Integer(i64),
    /// Bulk string; any bytes.
    Bulk(Blob),
    /// A missing value; in RESP2 a bulk string of length -1.
    Null,
    /// Null array; in RESP3 the same as null.
    NullArray,
    /// Values in an order, of any types.
    Array(Vec<Value>),
    /// Map; in RESP2 an array of alternating keys and values.
    Map(Vec<(Value, Value)>),
    /// A number in decimal notation; in RESP2 a bulk string.
    Double(Blob),
    /// Values without an order; in RESP2 an array.
    Set(Vec<Value>),
    /// Array of pairs; in RESP2 an array of alternating values.
    Pairs(Vec<(Value, Value)>),
    /// An out-of-band message, such as one of pub/sub; in RESP2 an array.
    Push(Vec<Value>),
    /// Map from streams to their entries; in RESP2 an array of pairs.
    Streams(Vec<(Value, Value)>),
}

impl Value {
    /// The reply `OK`.
    pub const OK: Self = Self::simple("OK");

    /// A simple string. `text` must not contain a line end.
    #[must_use]
    pub const fn simple(text: &'static str) -> Self {
        Self::Simple(Cow::Borrowed(text))
    }

    /// An error. `text` begins with its kind, such as `ERR`, and must not contain a line end.
    pub fn error(text: impl Into<Cow<'static, str>>) -> Self {
        Self::Error(text.into())
    }

    /// The code of an error reply. `None` for any other reply.
    #[must_use]
    pub fn error_code(&self) -> Option<ErrorCode> {
        let Self::Error(line) = self else { return None };
        Some(match line.split(' ').next()? {
            "ERR" => ErrorCode::Invalid,
            "TRYAGAIN" => ErrorCode::TryAgain,
            "CLUSTERDOWN" => ErrorCode::ClusterDown,
            "OOM" => ErrorCode::Full,
            _ => ErrorCode::Other,
        })
    }

    /// A bulk string.
    #[must_use]
    pub fn text(text: &str) -> Self {
        Self::Bulk(text.into())
    }

    /// An integer reply. Numbers above `i64::MAX` are clamped.
    pub(crate) fn integer(number: u64) -> Self {
        Self::Integer(i64::try_from(number).unwrap_or(i64::MAX))
    }

    pub(crate) fn map<'n>(fields: impl IntoIterator<Item = (&'n str, Self)>) -> Self {
        Self::Map(fields.into_iter().map(|(name, value)| (Self::text(name), value)).collect())
    }

    /// Approximate size in memory.
    pub(crate) fn weight(&self) -> usize {
        let content_bytes = match self {
            Self::Integer(_) | Self::Null | Self::NullArray => 0,
            Self::Simple(text) | Self::Error(text) => text.len(),
            Self::Bulk(bytes) | Self::Double(bytes) => bytes.len(),
            Self::Array(values) | Self::Set(values) | Self::Push(values) => {
                values.iter().map(Self::weight).sum()
            }
            Self::Map(pairs) | Self::Pairs(pairs) | Self::Streams(pairs) => {
                pairs.iter().map(|(name, value)| name.weight() + value.weight()).sum()
            }
        };
        size_of::<Self>() + content_bytes
    }

    /// Appends the value to `out`.
    pub fn encode(&self, protocol: Protocol, out: &mut BytesMut) {
        match (self, protocol) {
            (Self::Array(values), _) | (Self::Set(values) | Self::Push(values), Protocol::Resp2) => {
                encode_items(b'*', values, protocol, out);
            }
            (Self::Set(values), Protocol::Resp3) => encode_items(b'~', values, protocol, out),
            (Self::Push(values), Protocol::Resp3) => encode_items(b'>', values, protocol, out),
            (Self::Map(pairs) | Self::Streams(pairs), Protocol::Resp3) => {
                encode_length(b'%', pairs.len(), out);
                encode_flattened(pairs, protocol, out);
            }
            (Self::Map(pairs) | Self::Pairs(pairs), Protocol::Resp2) => {
                encode_length(b'*', 2 * pairs.len(), out);
                encode_flattened(pairs, protocol, out);
            }
            (Self::Pairs(pairs), Protocol::Resp3) | (Self::Streams(pairs), Protocol::Resp2) => {
                encode_length(b'*', pairs.len(), out);
                for (first, second) in pairs {
                    encode_length(b'*', 2, out);
                    first.encode(protocol, out);
                    second.encode(protocol, out);
                }
            }
            (Self::Double(text), Protocol::Resp3) => {
                out.put_u8(b',');
                out.put_slice(text);
                out.put_slice(b"\r\n");
            }
            // The codec cannot encode a null array, which some clients distinguish from null.
            (Self::NullArray, Protocol::Resp2) => out.put_slice(b"*-1\r\n"),
            (_, Protocol::Resp2) => self.encode_resp2(out),
            (_, Protocol::Resp3) => self.encode_resp3(out),
        }
    }

    fn encode_resp2(&self, out: &mut BytesMut) {
        use resp2::types::BorrowedFrame;
        let frame = match self {
            Self::Simple(text) => BorrowedFrame::SimpleString(text.as_bytes()),
            Self::Error(text) => BorrowedFrame::Error(text),
            Self::Integer(number) => BorrowedFrame::Integer(*number),
            Self::Bulk(bytes) | Self::Double(bytes) => BorrowedFrame::BulkString(bytes),
            Self::Null | Self::NullArray => BorrowedFrame::Null,
            Self::Array(_)
            | Self::Set(_)
            | Self::Push(_)
            | Self::Map(_)
            | Self::Pairs(_)
            | Self::Streams(_) => {
                unreachable!("these are encoded item by item")
            }
        };
        let integer_as_string = false;
        let end = resp2::encode::extend_encode_borrowed(out, &frame, integer_as_string);
        // For some integers, the codec grows the buffer by more bytes than it writes. The excess is cut off.
        out.truncate(end.expect("the codec grows the buffer"));
    }

    fn encode_resp3(&self, out: &mut BytesMut) {
        use resp3::types::BorrowedFrame;
        let attributes = None;
        let frame = match self {
            Self::Simple(text) => BorrowedFrame::SimpleString { data: text.as_bytes(), attributes },
            Self::Error(text) => BorrowedFrame::SimpleError { data: text, attributes },
            Self::Integer(number) => BorrowedFrame::Number { data: *number, attributes },
            Self::Bulk(bytes) => BorrowedFrame::BlobString { data: bytes, attributes },
            Self::Null | Self::NullArray => BorrowedFrame::Null,
            Self::Double(_)
            | Self::Array(_)
            | Self::Set(_)
            | Self::Push(_)
            | Self::Map(_)
            | Self::Pairs(_)
            | Self::Streams(_) => unreachable!("the codec does not encode these"),
        };
        let integer_as_string = false;
        let end = resp3::encode::complete::extend_encode_borrowed(out, &frame, integer_as_string);
        out.truncate(end.expect("the codec grows the buffer"));
    }
}

fn encode_items(kind: u8, items: &[Value], protocol: Protocol, out: &mut BytesMut) {
    encode_length(kind, items.len(), out);
    for item in items {
        item.encode(protocol, out);
    }
}

/// Encodes the values of all pairs one after the other, without a header.
fn encode_flattened(pairs: &[(Value, Value)], protocol: Protocol, out: &mut BytesMut) {
    for (first, second) in pairs {
        first.encode(protocol, out);
        second.encode(protocol, out);
    }
}

fn encode_length(kind: u8, length: usize, out: &mut BytesMut) {
    out.put_u8(kind);
    out.put_slice(length.to_string().as_bytes());
    out.put_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(value: &Value, protocol: Protocol) -> String {
        // The buffer is not empty, to check that encoding only appends.
        let mut out = BytesMut::from(&b"+before\r\n"[..]);
        value.encode(protocol, &mut out);
        let text = String::from_utf8(out.to_vec()).expect("text");
        text.strip_prefix("+before\r\n").expect("what was there").to_owned()
    }

    #[test]
    fn values_have_golden_bytes() {
        let pair = (Value::text("k"), Value::Null);
        for (value, resp2, resp3) in [
            (Value::OK, "+OK\r\n", "+OK\r\n"),
            (Value::error("ERR no"), "-ERR no\r\n", "-ERR no\r\n"),
            (Value::Integer(-7), ":-7\r\n", ":-7\r\n"),
            (Value::text(""), "$0\r\n\r\n", "$0\r\n\r\n"),
            (Value::Null, "$-1\r\n", "_\r\n"),
            (Value::NullArray, "*-1\r\n", "_\r\n"),
            (Value::Array(vec![Value::OK, Value::Null]), "*2\r\n+OK\r\n$-1\r\n", "*2\r\n+OK\r\n_\r\n"),
            (Value::Double("1.5".into()), "$3\r\n1.5\r\n", ",1.5\r\n"),
            (Value::Set(vec![Value::Integer(1)]), "*1\r\n:1\r\n", "~1\r\n:1\r\n"),
            (
                Value::Pairs(vec![(Value::OK, Value::OK)]),
                "*2\r\n+OK\r\n+OK\r\n",
                "*1\r\n*2\r\n+OK\r\n+OK\r\n",
            ),
            (Value::Push(vec![Value::Integer(1)]), "*1\r\n:1\r\n", ">1\r\n:1\r\n"),
            (
                Value::Streams(vec![(Value::OK, Value::OK)]),
                "*1\r\n*2\r\n+OK\r\n+OK\r\n",
                "%1\r\n+OK\r\n+OK\r\n",
            ),
            (Value::Map(vec![pair]), "*2\r\n$1\r\nk\r\n$-1\r\n", "%1\r\n$1\r\nk\r\n_\r\n"),
        ] {
            assert_eq!(encoded(&value, Protocol::Resp2), resp2);
            assert_eq!(encoded(&value, Protocol::Resp3), resp3);
        }
    }

    #[test]
    fn integers_of_every_length_encode_exactly() {
        let powers = (0..19).map(|power| 10_i64.pow(power));
        for number in powers.flat_map(|power| [power - 1, power, power + 1]).chain([i64::MAX, i64::MIN]) {
            for number in [number, number.saturating_neg()] {
                for protocol in [Protocol::Resp2, Protocol::Resp3] {
                    assert_eq!(encoded(&Value::Integer(number), protocol), format!(":{number}\r\n"));
                }
            }
        }
    }
}
