//! `XREAD`, `XADD` and `XTRIM`.

use super::procedure::{self, stream::trim_within_limit};
use super::{AnswerFormat, Awaited, Context, ParseResult, ParsedCommand, not_an_integer, syntax_error};
use crate::resp::{Request, Value};
use quorate::cluster::Level;
use quorate_kv::keyspace::{Blob, CollectionCommand, OperationReply, Query, StreamCommand, WriteOperation};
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

/// `XADD` or `XTRIM`.
pub(super) struct StreamWrite {
    key: Blob,
    pub(super) command: StreamCommand,
    /// The option `NOMKSTREAM`.
    must_exist: bool,
    /// `MAXLEN` or `MINID`, and its threshold.
    pub(super) trimming: Option<(Blob, Blob)>,
    /// Maximum number of entries to delete. 0 stands for no limit.
    pub(super) limit: i64,
    /// The arguments after the options.
    rest: Vec<Blob>,
}

impl StreamWrite {
    /// Parses the options `NOMKSTREAM`, `MAXLEN|MINID [=|~] threshold` and `LIMIT count`, in any order.
    pub(super) fn parse(request: &Request<'_>, unix_millis: u64) -> Result<Self, Value> {
        let command = if request.is(0, "xadd") { StreamCommand::Add } else { StreamCommand::Trim };
        let mut must_exist = false;
        let mut trimming = None;
        let mut is_approximate = false;
        let mut limit = None;

        let mut at = 2;
        while at + 1 < request.len() {
            if request.is(at, "nomkstream") && command == StreamCommand::Add {
                must_exist = true;
                at += 1;
            } else if (request.is(at, "maxlen") || request.is(at, "minid")) && trimming.is_none() {
                is_approximate = request.is(at + 1, "~");
                let threshold_at = if is_approximate || request.is(at + 1, "=") { at + 2 } else { at + 1 };
                trimming = Some((request.blob(at), request.blob(threshold_at)));
                at = threshold_at + 1;
            } else if request.is(at, "limit") {
                limit = Some(request.integer(at + 1).filter(|count| *count >= 0).ok_or_else(not_an_integer)?);
                at += 2;
            } else {
                break;
            }
        }
        if limit.is_some() && !is_approximate {
            return Err(Value::error("ERR syntax error, LIMIT cannot be used without the special ~ option"));
        }

        let mut rest = request.blobs(at);
        if command == StreamCommand::Add {
            rest.push(unix_millis.to_string().as_str().into());
        }
        Ok(Self { key: request.blob(1), command, must_exist, trimming, limit: limit.unwrap_or(0), rest })
    }

    /// The write, with the options in the order that the keyspace expects. With a limit, it needs level 1.
    pub(super) fn operation(&self) -> WriteOperation {
        let mut arguments = Vec::new();
        let mut command = self.command;
        if self.limit > 0 {
            arguments.push(self.limit.to_string().as_str().into());
            command = if command == StreamCommand::Add {
                StreamCommand::CappedAdd
            } else {
                StreamCommand::CappedTrim
            };
        }
        arguments.extend(self.must_exist.then(|| "NOMKSTREAM".into()));
        if let Some((strategy, threshold)) = self.trimming.clone() {
            arguments.extend([strategy, "=".into(), threshold]);
        }
        arguments.extend_from_slice(&self.rest);

        let command = CollectionCommand::Stream(command);
        WriteOperation::Collection { key: self.key.clone(), command, arguments }
    }
}

/// Parses `XADD` or `XTRIM`. The first release cannot apply a `LIMIT`, so that needs a procedure at its
/// level.
pub(super) fn write(request: &Request<'_>, context: &Context<'_>) -> ParseResult {
    let write = StreamWrite::parse(request, context.unix_millis())?;
    if write.limit > 0 && context.level == Level::FIRST {
        return procedure::run(request, trim_within_limit);
    }
    Ok(ParsedCommand::Write(write.operation(), AnswerFormat::Plain))
}
