//! `XREAD`.

use super::{AnswerFormat, Awaited, Context, ParseResult, ParsedCommand, not_an_integer, syntax_error};
use crate::resp::{Request, Value};
use quorate_kv::keyspace::{Blob, CollectionCommand, OperationReply, Query, StreamCommand};
use std::time::Duration;

#[derive(Debug)]
pub(crate) struct StreamRead {
    /// The stream as the client names it.
    pub(crate) name: Blob,
    /// The stream's key in the keyspace.
    pub(crate) key: Blob,
    /// The entry after which the read begins.
    pub(crate) id: Blob,
    /// Maximum number of entries. 0 stands for no limit.
    limit: Blob,
}

impl StreamRead {
    pub(crate) fn query(&self) -> Query {
        let command = CollectionCommand::Stream(StreamCommand::ReadAfter);
        let arguments = vec![self.id.clone(), self.limit.clone()];
        Query::Collection { key: self.key.clone(), command, arguments }
    }

    /// Converts the reply to the query into the reply to the client.
    pub(crate) fn value(&self, reply: OperationReply) -> Value {
        match AnswerFormat::Entries.value(reply) {
            Value::Array(entries) if entries.is_empty() => Value::NullArray,
            error @ Value::Error(_) => error,
            entries => Value::Streams(vec![(Value::Bulk(self.name.clone()), entries)]),
        }
    }
}

/// The position of the stream's key in `XREAD`, which follows the word `STREAMS`. Each option before
/// `STREAMS` has one argument, so only every second part is checked.
pub(super) fn key_position(request: &Request<'_>) -> Option<usize> {
    (2..request.len()).step_by(2).find(|at| request.is(at - 1, "streams"))
}

/// `XREAD [COUNT count] [BLOCK millis] STREAMS key id`
pub(super) fn read(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let key_at = key_position(request).ok_or_else(syntax_error)?;

    // Without `BLOCK`, the read does not wait. `BLOCK 0` waits without a time limit, which is `None`.
    let mut timeout = Some(Duration::ZERO);
    let mut limit = Blob::from("0");
    for at in (1..key_at - 1).step_by(2) {
        if request.is(at, "count") {
            limit = request.blob(at + 1);
        } else if request.is(at, "block") {
            let millis = request.integer(at + 1).ok_or_else(not_an_integer)?;
            let millis = u64::try_from(millis).map_err(|_| Value::error("ERR timeout is negative"))?;
            timeout = Some(Duration::from_millis(millis)).filter(|timeout| !timeout.is_zero());
        } else {
            return Err(syntax_error());
        }
    }

    if request.len() != key_at + 2 {
        return Err(Value::error("ERR XREAD takes one stream and one ID: send a request for each stream"));
    }
    let name = request.blob(key_at);
    let id = request.blob(key_at + 1);
    Ok(ParsedCommand::Wait(Awaited::Entries(StreamRead { key: name.clone(), name, id, limit }), timeout))
}
