//! The Redis serialization protocol (RESP): decodes requests and encodes replies.

mod line;
mod request;
mod value;

pub(crate) use request::{MAX_PARTS, MAX_REQUEST_BYTES, Parts, Request, RequestDecoder};
pub use value::{ErrorCode, Protocol, Value};
