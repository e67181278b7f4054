//! Procedures that find or take the elements of one collection.

use super::{Keys, Outcome, error, integer};
use crate::command::collections::parse_taking;
use crate::command::{AnswerFormat, Taking, refusal_error, syntax_error};
use crate::glob::{MAX_PATTERN_BYTES, Pattern};
use crate::resp::{Request, Value};
use quorate_kv::keyspace::{Page, PageRequest, ValueKind, WriteOperation};

/// `HSCAN`, `SSCAN` and `ZSCAN`. A page may have thousands of names to compare with a pattern, which would
/// block the node's thread. These commands therefore run as procedures, in a job.
pub(crate) fn scan(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let cursor = request.integer(2).and_then(|cursor| u64::try_from(cursor).ok());
    let cursor = cursor.ok_or_else(|| error("invalid cursor"))?;
    let kind = match request.part(0).first().map(u8::to_ascii_lowercase) {
        Some(b'h') => ValueKind::Hash,
        Some(b's') => ValueKind::Set,
        _ => ValueKind::SortedSet,
    };

    let mut pattern = None;
    let mut count = usize::MAX;
    let mut shows_values = true;
    let mut at = 3;
    while at < request.len() {
        if request.is(at, "novalues") && kind == ValueKind::Hash {
            shows_values = false;
            at += 1;
        } else if request.is(at, "match") && at + 1 < request.len() {
            pattern = Some(request.part(at + 1));
            at += 2;
        } else if request.is(at, "count")
            && let number @ 1.. = integer(request, at + 1)?
        {
            count = usize::try_from(number).unwrap_or(usize::MAX);
            at += 2;
        } else {
            return Err(syntax_error().into());
        }
    }

    // A pattern that is too long matches nothing.
    let compiled = pattern.filter(|pattern| pattern.len() <= MAX_PATTERN_BYTES).map(Pattern::new);
    let is_wanted =
        &|name: &[u8]| pattern.is_none() || compiled.as_ref().is_some_and(|compiled| compiled.is_match(name));
    let Page { next_cursor, elements } = match keys.item(&request.blob(1))? {
        Some(item) => {
            item.value.scan(kind, PageRequest { cursor, count, is_wanted }).map_err(refusal_error)?
        }
        None => Page { next_cursor: 0, elements: Vec::new() },
    };

    let parts = elements.into_iter().flat_map(|(name, value)| [Some(name), value.filter(|_| shows_values)]);
    let parts = parts.flatten().map(Value::Bulk).collect();
    Ok(Value::Array(vec![Value::text(&next_cursor.to_string()), Value::Array(parts)]))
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
