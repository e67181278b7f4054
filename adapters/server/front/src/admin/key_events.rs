//! Keyspace notifications: the setting `notify-keyspace-events`.
//!
//! Each group has the setting in its log, so all nodes send the same messages to their clients.

use crate::command::refusal_error;
use crate::node::{Node, Unavailable};
use crate::resp::Value;
use quorate::GroupId;
use quorate_kv::keyspace::{
    Blob, Command, Condition, EVENTS_KEY, Expiry, OperationReply, Query, Reply, WriteOperation,
};

/// Changes the setting in all groups.
pub(crate) async fn set(node: &Node, classes: &str) -> Result<Value, Unavailable> {
    let key = Blob::from(EVENTS_KEY);
    let write = if classes.is_empty() {
        WriteOperation::Delete { keys: vec![key] }
    } else {
        let (condition, expiry) = (Condition::Always, Expiry::Never);
        WriteOperation::Set { key, value: classes.into(), condition, expiry, return_previous: false }
    };
    for group in node.placement.groups() {
        let reply = node.command(group, Command::Write(write.clone())).await?;
        if let Reply::Operation(OperationReply::Error(refused)) = reply {
            return Ok(refusal_error(refused));
        }
    }
    Ok(Value::OK)
}

/// Returns the setting, as far as this node knows it.
pub(crate) async fn get(node: &Node) -> Result<Value, Unavailable> {
    let stored = node.query_local(GroupId::default(), Query::Get { key: EVENTS_KEY.into() }).await?;
    Ok(match stored {
        OperationReply::Value(Some(classes)) => Value::Bulk(classes),
        _ => Value::text(""),
    })
}
