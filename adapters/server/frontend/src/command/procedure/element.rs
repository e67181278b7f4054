//! Procedures that find or take the elements of one collection.

use super::{Keys, Outcome, error, integer};
use crate::command::collections::parse_taking;
use crate::command::{AnswerFormat, Taking, syntax_error};
use crate::glob::{MAX_PATTERN_BYTES, Pattern};
use crate::resp::{Request, Value};
use quorate_kv::keyspace::CollectionCommand::{Hash, Set, SortedSet};
use quorate_kv::keyspace::{
    HashCommand, OperationReply, Query, SetCommand, SortedSetCommand, WriteOperation,
};

/// `HSCAN`, `SSCAN` and `ZSCAN`. Building a page iterates over the whole collection, which would block the
/// node's thread. These commands therefore run as procedures, in a job. `COUNT` is validated, but does not
/// affect the size of a page.
pub(crate) fn scan(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    if request.integer(2).is_none_or(i64::is_negative) {
        return Err(error("invalid cursor"));
    }
    let (command, parts_per_element) = match request.part(0).first().map(u8::to_ascii_lowercase) {
        Some(b'h') => (Hash(HashCommand::Scan), 2),
        Some(b's') => (Set(SetCommand::Scan), 1),
        _ => (SortedSet(SortedSetCommand::Scan), 2),
    };

    let mut pattern = None;
    let mut shown_parts = parts_per_element;
    let mut at = 3;
    while at < request.len() {
        if request.is(at, "novalues") && request.is(0, "hscan") {
            shown_parts = 1;
            at += 1;
        } else if request.is(at, "match") && at + 1 < request.len() {
            pattern = Some(request.part(at + 1));
            at += 2;
        } else if request.is(at, "count") && integer(request, at + 1)? > 0 {
            at += 2;
        } else {
            return Err(syntax_error().into());
        }
    }

    let query = Query::Collection { key: request.blob(1), command, arguments: vec![request.blob(2)] };
    let OperationReply::Values(page) = keys.execute(query)? else { unreachable!("a page has values") };
    let page: Vec<_> = page.into_iter().flatten().collect();
    let Some((cursor, parts)) = page.split_first() else {
        unreachable!("a page begins with the next cursor")
    };

    // A pattern that is too long matches nothing.
    let compiled = pattern.filter(|pattern| pattern.len() <= MAX_PATTERN_BYTES).map(Pattern::new);
    let matches_pattern =
        |name: &[u8]| pattern.is_none() || compiled.as_ref().is_some_and(|compiled| compiled.is_match(name));
    let matching_parts = parts
        .chunks_exact(parts_per_element)
        .filter(|element| matches_pattern(&element[0]))
        .flat_map(|element| &element[..shown_parts]);
    Ok(Value::Array(vec![
        Value::Bulk(cursor.clone()),
        Value::Array(matching_parts.cloned().map(Value::Bulk).collect()),
    ]))
}

/// Executes a blocking pop or move inside `MULTI` or a script, where it returns immediately instead of
/// waiting.
pub(crate) fn take(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let command = match parse_taking(request)? {
        Taking::Move(list_move) => {
            return Ok(AnswerFormat::Plain.value(keys.execute(WriteOperation::Move(list_move))?));
        }
        Taking::Pop(command) => command,
    };

    // The last part of the request is the timeout.
    for key in (1..request.len() - 1).map(|at| request.blob(at)) {
        let pop = WriteOperation::Collection { key: key.clone(), command, arguments: Vec::new() };
        let popped = keys.execute(pop)?;
        if let Some(reply) = Taking::reply(&key, popped) {
            return Ok(reply);
        }
    }
    Ok(Value::NullArray)
}
