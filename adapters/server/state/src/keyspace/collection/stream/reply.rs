//! Parts of nested replies.

use super::{EntryId, Parts, format_id};
use crate::keyspace::ReplyPart;
use crate::keyspace::executor::saturating_i64;
use alloc::vec::Vec;

/// Appends an entry to a reply; without fields if it was deleted.
pub(super) fn put_entry(reply: &mut Vec<ReplyPart>, id: EntryId, fields: Option<&[u8]>) {
    reply.extend([ReplyPart::List(2), self::id(id)]);
    match fields {
        Some(fields) => {
            reply.push(list(Parts(fields).count()));
            reply.extend(Parts(fields).map(text));
        }
        None => reply.push(ReplyPart::NullList),
    }
}

pub(super) fn put_field(reply: &mut Vec<ReplyPart>, name: &str, value: ReplyPart) {
    reply.extend([text(name.as_bytes()), value]);
}

pub(super) fn text(bytes: &[u8]) -> ReplyPart {
    ReplyPart::Value(bytes.into())
}

pub(super) fn id(id: EntryId) -> ReplyPart {
    text(&format_id(id))
}

pub(super) fn integer(number: usize) -> ReplyPart {
    ReplyPart::Integer(saturating_i64(number))
}

pub(super) fn list(len: usize) -> ReplyPart {
    ReplyPart::List(len as u32)
}

pub(super) fn optional_integer(number: Option<i64>) -> ReplyPart {
    number.map_or(ReplyPart::Null, ReplyPart::Integer)
}
