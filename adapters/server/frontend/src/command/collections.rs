//! Commands on hashes, lists, sets, sorted sets and streams.

use super::procedure::{self, element};
use super::{AnswerFormat, Awaited, Context, ParseResult, ParsedCommand, Taking, syntax_error};
use crate::resp::{Request, Value};
use quorate::cluster::Level;
use quorate_kv::keyspace::{
    Blob, CollectionCommand, HashCommand, ListCommand, ListEnd, ListMove, Query, SortedSetCommand,
    WriteOperation,
};
use std::time::Duration;

/// Copies the request's arguments after the key, and appends the extra arguments in `added`.
fn arguments(request: &Request<'_>, added: &[&str]) -> Vec<Blob> {
    let added = added.iter().map(|text| Blob::from(*text));
    (2..request.len()).map(|at| request.blob(at)).chain(added).collect()
}

pub(super) fn write(
    request: &Request<'_>,
    command: CollectionCommand,
    format: AnswerFormat,
    added: &[&str],
) -> ParseResult {
    let key = request.blob(1);
    let arguments = arguments(request, added);
    Ok(ParsedCommand::Write(WriteOperation::Collection { key, command, arguments }, format))
}

pub(super) fn read(
    request: &Request<'_>,
    command: CollectionCommand,
    format: AnswerFormat,
    added: &[&str],
) -> ParseResult {
    let key = request.blob(1);
    let arguments = arguments(request, added);
    Ok(ParsedCommand::Query(Query::Collection { key, command, arguments }, format))
}

/// `HSTRLEN`. A transaction takes it into the log, where the first release can only read the whole value.
pub(super) fn hstrlen(request: &Request<'_>, context: &Context<'_>) -> ParseResult {
    if context.level == Level::FIRST {
        return read(request, CollectionCommand::Hash(HashCommand::Get), AnswerFormat::Length, &[]);
    }
    read(request, CollectionCommand::Hash(HashCommand::ValueLength), AnswerFormat::Plain, &[])
}

/// `ZRANGE` and its older forms. The format of the reply depends on `WITHSCORES`.
pub(super) fn range(
    request: &Request<'_>,
    command: CollectionCommand,
    format: AnswerFormat,
    added: &[&str],
) -> ParseResult {
    let with_scores = (4..request.len()).any(|at| request.is(at, "withscores"));
    read(request, command, if with_scores { AnswerFormat::Scores } else { format }, added)
}

/// `ZPOPMIN`. Without a count, the reply is one member and its score, not a list of pairs.
pub(super) fn pop(
    request: &Request<'_>,
    command: CollectionCommand,
    format: AnswerFormat,
    added: &[&str],
) -> ParseResult {
    write(request, command, if request.len() == 2 { AnswerFormat::SingleScore } else { format }, added)
}

/// Returns a random seed to append to a command's arguments. The seed is replicated with the command, so all
/// nodes choose the same members.
pub(super) fn random(context: &Context<'_>) -> String {
    // The keyspace parses the seed as an `i64`, so it has 63 bits.
    (context.random >> 1).to_string()
}

/// `LMOVE` and `RPOPLPUSH`.
pub(super) fn lmove(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(ParsedCommand::Write(WriteOperation::Move(parse_move(request)?), AnswerFormat::Plain))
}

/// Parses `source destination [LEFT|RIGHT LEFT|RIGHT]`. `RPOPLPUSH` and `BRPOPLPUSH` name no ends: they move
/// from the back to the front.
fn parse_move(request: &Request<'_>) -> Result<ListMove, Value> {
    let parse_end = |position| match (request.is(position, "left"), request.is(position, "right")) {
        (true, _) => Ok(ListEnd::Front),
        (_, true) => Ok(ListEnd::Back),
        _ => Err(syntax_error()),
    };
    let (source, target) =
        if request.len() > 4 { (parse_end(3)?, parse_end(4)?) } else { (ListEnd::Back, ListEnd::Front) };
    Ok(ListMove { from: request.blob(1), to: request.blob(2), source, target })
}

/// Parses a blocking pop or move, such as `BLPOP` or `BLMOVE`. The last argument is the timeout.
pub(super) fn wait(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let taking = parse_taking(request)?;
    let mut call = procedure::call(request, element::take);
    if let Taking::Move(_) = taking {
        // A move waits only for its source.
        call.keys.truncate(1);
    }

    let timeout = parse_timeout(request.part(request.len() - 1))?;
    Ok(ParsedCommand::Wait(Awaited::Element(taking, call), timeout))
}

/// Determines from a blocking command's name whether it pops or moves an element.
pub(super) fn parse_taking(request: &Request<'_>) -> Result<Taking, Value> {
    let pops = [
        ("blpop", CollectionCommand::List(ListCommand::PopFront)),
        ("brpop", CollectionCommand::List(ListCommand::PopBack)),
        ("bzpopmin", CollectionCommand::SortedSet(SortedSetCommand::PopMin)),
    ];
    match pops.into_iter().find(|(name, _)| request.is(0, name)) {
        Some((_, command)) => Ok(Taking::Pop(command)),
        None => parse_move(request).map(Taking::Move),
    }
}

/// Parses a timeout in seconds. Returns `None` for 0, which means no time limit.
fn parse_timeout(text: &[u8]) -> Result<Option<Duration>, Value> {
    let seconds = str::from_utf8(text).ok().and_then(|text| text.parse::<f64>().ok());
    match seconds {
        Some(0.0) => Ok(None),
        Some(..0.0) => Err(Value::error("ERR timeout is negative")),
        seconds => match seconds.map(Duration::try_from_secs_f64) {
            Some(Ok(timeout)) => Ok(Some(timeout)),
            Some(Err(_)) | None => Err(Value::error("ERR timeout is not a float or out of range")),
        },
    }
}
