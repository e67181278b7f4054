//! Changes to the values of the cluster's own keys, such as the list of users.

use crate::node::{Node, Unavailable};
use quorate_kv::keyspace::{
    Blob, Command, Condition, Expiry, Operation, OperationError, OperationReply, Query, Reply, Transaction,
    WriteOperation,
};

/// Attempts at a change while other nodes change the value too.
const MAX_ATTEMPTS: usize = 10;

/// Replaces the value of a key by the one that `change` returns, unless another node changes it at the same
/// time: then it tries again.
pub(crate) async fn change<T, E: From<Unavailable>>(
    node: &Node,
    key: &str,
    change: impl Fn(OperationReply) -> Result<(String, T), E>,
) -> Result<T, E> {
    let (group, key) = (node.placement.group(key.as_bytes()), Blob::from(key));
    for _ in 0..MAX_ATTEMPTS {
        let OperationReply::Revision(revision) =
            node.query(group, Query::Revision { key: key.clone() }).await?
        else {
            return Err(Unavailable::Busy.into());
        };
        let stored = node.query(group, Query::Get { key: key.clone() }).await?;
        let (value, result) = change(stored.clone())?;
        let value = Blob::from(value.as_str());
        if stored == OperationReply::Value(Some(value.clone())) {
            return Ok(result);
        }
        let set = WriteOperation::Set {
            key: key.clone(),
            value,
            condition: Condition::Always,
            expiry: Expiry::Never,
            return_previous: false,
        };
        let transaction = Transaction {
            watched: vec![(key.clone(), revision.map(|revision| revision.modified))],
            operations: vec![Operation::Write(set)],
        };
        match node.command(group, Command::Transaction(transaction)).await? {
            Reply::Transaction(replies) if replies == [OperationReply::Done] => return Ok(result),
            Reply::Operation(OperationReply::Error(OperationError::Full)) => {
                return Err(Unavailable::KeyspaceFull.into());
            }
            Reply::Transaction(_) | Reply::Operation(_) => break,
            Reply::Conflict => {}
        }
    }
    Err(Unavailable::Busy.into())
}
