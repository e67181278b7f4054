//! Commands on streams whose keys are not their first arguments.

use super::Awaited;
use super::collections::now;
use super::{
    AnswerFormat, Context, ParseResult, ParsedCommand, not_an_integer, syntax_error, unknown_subcommand,
};
use crate::resp::{Request, Value};
use quorate_kv::keyspace::StreamCommand::{self, Groups};
use quorate_kv::keyspace::{
    Blob, CollectionCommand, GroupCommand, Operation, OperationReply, Query, WriteOperation,
};
use std::time::Duration;

/// A read of the next entries of one or more streams.
#[derive(Debug)]
pub(crate) struct StreamRead {
    /// The streams as the client names them.
    pub(crate) names: Vec<Blob>,
    /// The same as keys of the keyspace.
    pub(crate) keys: Vec<Blob>,
    /// The entry after which the read begins, for each stream.
    pub(crate) ids: Vec<Blob>,
    /// Maximum number of entries of each stream; 0 if there is none.
    limit: Blob,
    pub(crate) group: Option<GroupReader>,
}

/// A consumer group and the consumer that reads.
#[derive(Debug)]
pub(crate) struct GroupReader {
    pub(crate) name: Blob,
    consumer: Blob,
    /// The entries need no acknowledgement.
    no_ack: bool,
    /// The time of day of the request, and then of each further attempt.
    pub(crate) unix_millis: u64,
}

impl StreamRead {
    /// An operation for each stream. Those for groups are writes.
    pub(crate) fn operations(&self) -> Vec<Operation> {
        let command = |command| CollectionCommand::Stream(command);
        let operation = |(key, id): (&Blob, &Blob)| match &self.group {
            None => {
                let arguments = vec![id.clone(), self.limit.clone()];
                Query::Collection { key: key.clone(), command: command(StreamCommand::ReadAfter), arguments }
                    .into()
            }
            Some(GroupReader { name, consumer, no_ack, unix_millis }) => {
                let no_ack = if *no_ack { "1" } else { "0" };
                let (limit, now) = (self.limit.clone(), unix_millis.to_string());
                let arguments = vec![
                    name.clone(),
                    consumer.clone(),
                    id.clone(),
                    limit,
                    no_ack.into(),
                    now.as_str().into(),
                ];
                let command = command(Groups(GroupCommand::Read));
                WriteOperation::Collection { key: key.clone(), command, arguments }.into()
            }
        };
        self.keys.iter().zip(&self.ids).map(operation).collect()
    }

    /// The query that shows what one of the operations would return.
    pub(crate) fn query(operation: Operation) -> Query {
        match operation {
            Operation::Query(query) => query,
            Operation::Write(WriteOperation::Collection { key, command, arguments }) => {
                Query::Collection { key, command, arguments }
            }
            Operation::Write(write) => unreachable!("it reads no stream: {write:?}"),
        }
    }

    /// The reply to the client, from those to the operations.
    pub(crate) fn value(names: &[Blob], replies: Vec<OperationReply>) -> Value {
        let mut streams = Vec::new();
        for (name, reply) in names.iter().zip(replies) {
            match AnswerFormat::Plain.value(reply) {
                Value::Null => {}
                error @ Value::Error(_) => return error,
                entries => streams.push((Value::Bulk(name.clone()), entries)),
            }
        }
        if streams.is_empty() { Value::NullArray } else { Value::Streams(streams) }
    }
}

/// The position after the word `STREAMS`, which can also be the name of a group or of a consumer.
pub(super) fn first_key(request: &Request<'_>) -> usize {
    let mut at = 1;
    while at < request.len() && !request.is(at, "streams") {
        at += if request.is(at, "group") {
            3
        } else if request.is(at, "noack") {
            1
        } else {
            2
        };
    }
    at + 1
}

/// `[COUNT count] [BLOCK millis] STREAMS key [key ...] id [id ...]`, for `XREADGROUP` also `GROUP group
/// consumer` and `NOACK`.
pub(super) fn read(request: &Request<'_>, context: &Context<'_>) -> ParseResult {
    let (needs_group, unix_millis) = (request.is(0, "xreadgroup"), context.unix_millis());
    let (mut group, mut no_ack, mut limit) = (None, false, Blob::from("0"));
    let (mut timeout, mut at) = (Some(Duration::ZERO), 1);
    while !request.is(at, "streams") {
        let following = request.len().saturating_sub(at + 1);
        at += if request.is(at, "count") && following > 0 {
            limit = request.blob(at + 1);
            2
        } else if request.is(at, "block") && following > 0 {
            let millis = request.integer(at + 1).ok_or_else(not_an_integer)?;
            let millis = u64::try_from(millis).map_err(|_| Value::error("ERR timeout is negative"))?;
            timeout = Some(Duration::from_millis(millis)).filter(|timeout| !timeout.is_zero());
            2
        } else if request.is(at, "group") && following > 1 && needs_group {
            group = Some((request.blob(at + 1), request.blob(at + 2)));
            3
        } else if request.is(at, "noack") && needs_group {
            no_ack = true;
            1
        } else {
            return Err(syntax_error());
        };
    }
    let mut names = request.blobs(at + 1);
    if names.is_empty() || !names.len().is_multiple_of(2) {
        return Err(Value::error(
            "ERR Unbalanced list of streams: for each stream key an ID must be specified",
        ));
    }
    if needs_group && group.is_none() {
        return Err(Value::error("ERR Missing GROUP option for XREADGROUP"));
    }
    let ids = names.split_off(names.len() / 2);
    if needs_group && ids.iter().any(|id| **id == *b"$") {
        return Err(Value::error("ERR XREADGROUP does not accept the ID $: use > for new entries"));
    }
    let group = group.map(|(name, consumer)| GroupReader { name, consumer, no_ack, unix_millis });
    let read = StreamRead { keys: names.clone(), names, ids, limit, group };
    Ok(ParsedCommand::Wait(Awaited::Entries(read), timeout))
}

/// `XGROUP subcommand key group ...`
pub(super) fn change_groups(request: &Request<'_>, context: &Context<'_>) -> ParseResult {
    let (command, arguments) = subcommand(
        request,
        context,
        &[
            ("create", Groups(GroupCommand::Create)),
            ("destroy", Groups(GroupCommand::Destroy)),
            ("setid", Groups(GroupCommand::SetPosition)),
            ("createconsumer", Groups(GroupCommand::CreateConsumer)),
            ("delconsumer", Groups(GroupCommand::DeleteConsumer)),
        ],
    )?;
    Ok(ParsedCommand::Write(
        WriteOperation::Collection { key: request.blob(2), command, arguments },
        AnswerFormat::Plain,
    ))
}

/// `XINFO subcommand key ...`
pub(super) fn describe(request: &Request<'_>, context: &Context<'_>) -> ParseResult {
    let (command, arguments) = subcommand(
        request,
        context,
        &[
            ("stream", StreamCommand::Describe),
            ("groups", Groups(GroupCommand::List)),
            ("consumers", Groups(GroupCommand::ListConsumers)),
        ],
    )?;
    Ok(ParsedCommand::Query(
        Query::Collection { key: request.blob(2), command, arguments },
        AnswerFormat::Plain,
    ))
}

fn subcommand(
    request: &Request<'_>,
    context: &Context<'_>,
    commands: &[(&str, StreamCommand)],
) -> Result<(CollectionCommand, Vec<Blob>), Value> {
    let found = commands.iter().find(|(name, _)| request.is(1, name));
    let (_, command) = found.ok_or_else(|| unknown_subcommand(request))?;
    let mut arguments = request.blobs(3);
    if let Groups(GroupCommand::CreateConsumer | GroupCommand::ListConsumers) = command {
        arguments.push(now(context).as_str().into());
    }
    Ok((CollectionCommand::Stream(*command), arguments))
}
