//! Procedures on keys of any type.

use super::{Keys, Outcome, error};
use crate::command::keys::parse_restore;
use crate::resp::{Request, Value};
use quorate_kv::keyspace::limits::VALUE_BYTES;
use quorate_kv::keyspace::{Blob, Expiry, Item, Remaining, TimeOfDay, WriteOperation};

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
    let item = keys.item(&from)?.ok_or_else(|| error("no such key"))?;

    if from != to {
        keys.execute(copy_of(item, from.clone(), to))?;
        keys.write_or_abort(WriteOperation::Delete { keys: vec![from] })?;
    }
    Ok(Value::OK)
}

/// Returns the operation that copies `from` to `to`, with its expiry. The `Item` is the current state of
/// `from`.
fn copy_of(Item { value, remaining, .. }: Item, from: Blob, to: Blob) -> WriteOperation {
    // `Restore` carries the value in its log entry, so it cannot copy a value above the size limit. `Copy`
    // does not carry the value, but works only if both keys are in one group.
    if value.len() > VALUE_BYTES {
        return WriteOperation::Copy { from, to };
    }

    let expiry = match remaining {
        Remaining::Absent | Remaining::Unlimited => Expiry::Never,
        Remaining::Millis(millis) => Expiry::In { millis: millis.max(1) },
        Remaining::Until(time) => Expiry::At(TimeOfDay { millis: time.millis.max(1), ..time }),
    };
    WriteOperation::Restore { key: to, kind: value.kind(), value: value.encode(), expiry }
}
