//! Procedures on keys of any type.

use super::{Keys, Outcome, error};
use crate::command::keys::parse_restore;
use crate::resp::{Request, Value};
use quorate_kv::keyspace::WriteOperation;

/// `RESTORE` without `REPLACE`.
pub(crate) fn restore(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    if keys.item(&request.blob(1))?.is_some() {
        return Err(Value::error("BUSYKEY Target key name already exists.").into());
    }
    keys.execute(parse_restore(request, keys.unix_millis)?)?;
    Ok(Value::OK)
}

pub(crate) fn rename(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let from = request.blob(1);
    let to = request.blob(2);
    keys.item(&from)?.ok_or_else(|| error("no such key"))?;

    if from != to {
        keys.execute(WriteOperation::Copy { from: from.clone(), to })?;
        keys.write_or_abort(WriteOperation::Delete { keys: vec![from] })?;
    }
    Ok(Value::OK)
}
