//! Commands on channels.

use super::{AnswerFormat, Context, NodeCommand, ParseResult, ParsedCommand, unknown_subcommand};
use crate::node::pubsub::{ChannelKind, ChannelQuery, check_name};
use crate::resp::{Request, Value};
use quorate_kv::keyspace::{Message, WriteOperation};

pub(super) fn publish(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    check_name(ChannelKind::Channel, request.part(1)).map_err(Value::error)?;
    let message = Message { channel: request.blob(1), payload: request.blob(2), unix_micros: 0 };
    Ok(ParsedCommand::Write(WriteOperation::Publish(message), AnswerFormat::Receivers(0)))
}

/// `PUBSUB CHANNELS [pattern]`, `PUBSUB NUMSUB [channel ...]` and `PUBSUB NUMPAT`.
pub(super) fn pubsub(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let query = if request.is(1, "channels") {
        check_name(ChannelKind::Pattern, request.part(2)).map_err(Value::error)?;
        ChannelQuery::Names((request.len() > 2).then(|| request.blob(2)))
    } else if request.is(1, "numsub") {
        ChannelQuery::Counts(request.blobs(2))
    } else if request.is(1, "numpat") {
        ChannelQuery::PatternCount
    } else {
        return Err(unknown_subcommand(request));
    };
    Ok(ParsedCommand::Node(NodeCommand::Channels(query)))
}
