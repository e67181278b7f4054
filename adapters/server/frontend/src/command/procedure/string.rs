//! Procedures on strings.

use super::{Keys, Outcome, bulk, integer, positions};
use crate::command::keys::{Unit, parse_set, set_expiry};
use crate::command::{AnswerFormat, syntax_error, wrong_arity};
use crate::resp::{Request, Value};
use quorate_kv::keyspace::{Blob, Condition, Expiry, OperationReply, Query, WriteOperation};
use std::collections::BTreeMap;

/// `GETEX key [EX seconds | PX millis | EXAT seconds | PXAT millis | PERSIST]`
pub(crate) fn getex(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let unit = match (request.len(), Unit::parse_option(request.part(2))) {
        (4, Some(unit)) => Some(unit),
        (3, _) if request.is(2, "persist") => None,
        (2, _) => return Ok(bulk(keys.string(&request.blob(1))?)),
        _ => return Err(syntax_error().into()),
    };
    let Some(value) = keys.string(&request.blob(1))? else { return Ok(Value::Null) };
    let expiry =
        unit.map_or(Ok(Expiry::Never), |unit| unit.positive("getex", request.integer(3), keys.unix_millis))?;
    keys.execute(set_expiry(request.blob(1), expiry, None))?;
    Ok(Value::Bulk(value))
}

pub(crate) fn msetnx(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    if request.len().is_multiple_of(2) {
        return Err(wrong_arity("msetnx").into());
    }
    // The last value of a key counts.
    let items: BTreeMap<_, _> =
        (1..request.len()).step_by(2).map(|at| (request.blob(at), request.blob(at + 1))).collect();
    if keys.execute(Query::Exists { keys: items.keys().cloned().collect() })? != OperationReply::Integer(0) {
        return Ok(Value::Integer(0));
    }
    let mut created = Vec::new();
    // The keys are absent, but a session may hold one of the names.
    for (key, value) in items {
        let (condition, expiry) = (Condition::IfAbsent, Expiry::Never);
        let create =
            WriteOperation::Set { key: key.clone(), value, condition, expiry, return_previous: false };
        if keys.write_or_abort(create)? == OperationReply::ConditionFailed {
            keys.execute(WriteOperation::Delete { keys: created })?;
            return Ok(Value::Integer(0));
        }
        created.push(key);
    }
    Ok(Value::Integer(1))
}

/// The bytes of the first key of a request. A key that does not exist has none.
fn bytes(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome<Vec<u8>> {
    Ok(keys.string(&request.blob(1))?.map(|value| value.to_vec()).unwrap_or_default())
}

pub(crate) fn append(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let value = [&bytes(keys, request)?, request.part(2)].concat();
    let (key, length) = (request.blob(1), value.len() as u64);
    let (value, condition, expiry) = (value.into(), Condition::Always, Expiry::Keep);
    keys.execute(WriteOperation::Set { key, value, condition, expiry, return_previous: false })?;
    Ok(Value::integer(length))
}

pub(crate) fn getrange(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let (first, last, value) = (integer(request, 2)?, integer(request, 3)?, bytes(keys, request)?);
    Ok(Value::Bulk(value[positions(first, last, value.len())].into()))
}

/// Returns whether the option `IFEQ value` or `IFNE value` at this position holds.
fn holds(present: Option<&Blob>, request: &Request<'_>, at: usize) -> bool {
    present.is_some_and(|present| **present == *request.part(at + 1)) == request.is(at, "ifeq")
}

/// `DELEX key [IFEQ value | IFNE value]`
pub(crate) fn delex(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let is_met = match request.len() {
        2 => true,
        4 if request.is(2, "ifeq") || request.is(2, "ifne") => {
            holds(keys.string(&request.blob(1))?.as_ref(), request, 2)
        }
        _ => return Err(syntax_error().into()),
    };
    let delete = WriteOperation::Delete { keys: vec![request.blob(1)] };
    Ok(if is_met { AnswerFormat::Plain.value(keys.execute(delete)?) } else { Value::Integer(0) })
}

/// `SET` with `IFEQ` or `IFNE`.
pub(crate) fn set_if(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let ((set, comparison), present) =
        (parse_set(request, keys.unix_millis)?, keys.string(&request.blob(1))?);
    if comparison.is_none_or(|at| holds(present.as_ref(), request, at)) {
        return Ok(AnswerFormat::Plain.value(keys.execute(set)?));
    }
    Ok(bulk(present.filter(|_| matches!(set, WriteOperation::Set { return_previous: true, .. }))))
}
