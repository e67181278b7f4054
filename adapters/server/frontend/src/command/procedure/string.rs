//! Procedures on strings.

use super::{Keys, Outcome, integer, positions};
use crate::command::keys::{Unit, parse_set, set_expiry};
use crate::command::{AnswerFormat, bulk, syntax_error, wrong_arity};
use crate::resp::{Request, Value};
use quorate_kv::keyspace::{Blob, Condition, Expiry, OperationReply, Query, WriteOperation};
use std::collections::BTreeMap;

/// `GETEX key [EX seconds | PX millis | EXAT seconds | PXAT millis | PERSIST]`
pub(crate) fn getex(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    if request.len() == 2 {
        return Ok(bulk(keys.string(&request.blob(1))?));
    }

    // The option can be repeated, and the last one counts.
    let unit = Unit::parse_option(request.part(2));
    let (option, parts) = if unit.is_some() { (request.part(2), 2) } else { (&b"persist"[..], 1) };
    let is_option = |at| at + parts <= request.len() && request.part(at).eq_ignore_ascii_case(option);
    if !(2..request.len()).step_by(parts).all(is_option) {
        return Err(syntax_error().into());
    }

    let Some(value) = keys.string(&request.blob(1))? else { return Ok(Value::Null) };
    let number = request.integer(request.len() - 1);
    let expiry = unit.map_or(Ok(Expiry::Never), |unit| unit.positive("getex", number, keys.unix_millis))?;
    keys.execute(set_expiry(request.blob(1), expiry, None))?;
    Ok(Value::Bulk(value))
}

/// `MSETNX`: sets all keys and returns 1, or sets no key and returns 0 if any of them is taken.
pub(crate) fn msetnx(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    if request.len().is_multiple_of(2) {
        return Err(wrong_arity("msetnx").into());
    }
    // If the request repeats a key, the last value wins.
    let items: BTreeMap<_, _> =
        (1..request.len()).step_by(2).map(|at| (request.blob(at), request.blob(at + 1))).collect();
    let existing = keys.execute(Query::Exists { keys: items.keys().cloned().collect() })?;
    if existing != OperationReply::Integer(0) {
        return Ok(Value::Integer(0));
    }

    let mut created = Vec::new();
    // All keys are absent, but creating a key still fails if a lock session holds a lock of the same name. In
    // that case, the keys created so far are deleted again.
    for (key, value) in items {
        let create = WriteOperation::Set {
            key: key.clone(),
            value,
            condition: Condition::IfAbsent,
            expiry: Expiry::Never,
            return_previous: false,
        };
        let reply = keys.write_or_abort(create)?;
        if reply == OperationReply::ConditionFailed {
            keys.execute(WriteOperation::Delete { keys: created })?;
            return Ok(Value::Integer(0));
        }
        created.push(key);
    }
    Ok(Value::Integer(1))
}

/// The value of a request's first key. Empty if the key does not exist.
fn bytes(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome<Blob> {
    Ok(keys.string(&request.blob(1))?.unwrap_or_default())
}

/// `APPEND`. As a procedure, it fails alone if the string gets too long, and does not abort its transaction.
pub(crate) fn append(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let append = WriteOperation::Append { key: request.blob(1), suffix: request.blob(2) };
    Ok(AnswerFormat::Plain.value(keys.execute(append)?))
}

/// `APPEND` in a cluster that may have nodes of the first release, which need the whole string in the log.
pub(crate) fn append_by_set(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let value = [&bytes(keys, request)?, request.part(2)].concat();
    let length = value.len() as u64;

    keys.execute(WriteOperation::Set {
        key: request.blob(1),
        value: value.into(),
        condition: Condition::Always,
        expiry: Expiry::Keep,
        return_previous: false,
    })?;
    Ok(Value::integer(length))
}

pub(crate) fn getrange(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let first = integer(request, 2)?;
    let last = integer(request, 3)?;
    let value = bytes(keys, request)?;
    Ok(Value::Bulk(value[positions(first, last, value.len())].into()))
}

/// Evaluates the option `IFEQ value` or `IFNE value` at position `at` against the key's current value.
fn comparison_holds(current: Option<&Blob>, request: &Request<'_>, at: usize) -> bool {
    let is_equal = current.is_some_and(|current| **current == *request.part(at + 1));
    is_equal == request.is(at, "ifeq")
}

/// `DELEX key [IFEQ value | IFNE value]`
pub(crate) fn delex(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let should_delete = match request.len() {
        2 => true,
        4 if request.is(2, "ifeq") || request.is(2, "ifne") => {
            comparison_holds(keys.string(&request.blob(1))?.as_ref(), request, 2)
        }
        _ => return Err(syntax_error().into()),
    };

    let delete = WriteOperation::Delete { keys: vec![request.blob(1)] };
    Ok(if should_delete { AnswerFormat::Plain.value(keys.execute(delete)?) } else { Value::Integer(0) })
}

/// `SET` with `IFEQ` or `IFNE`.
pub(crate) fn set_if(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let (set, comparison) = parse_set(request, keys.unix_millis)?;
    let current = keys.string(&request.blob(1))?;
    if comparison.is_none_or(|at| comparison_holds(current.as_ref(), request, at)) {
        return Ok(AnswerFormat::Plain.value(keys.execute(set)?));
    }

    let returns_previous = matches!(set, WriteOperation::Set { return_previous: true, .. });
    Ok(if returns_previous { bulk(current) } else { Value::Null })
}
