//! Commands for keys.

use crate::node::{Node, Unavailable};
use quorate_kv::keyspace::{Command, OperationReply, Reply};

/// Executes a command that is within the limits, once no script has reserved its keys.
pub(crate) async fn commit(node: &Node, command: Command) -> Result<Reply, Unavailable> {
    if let Err(refused) = command.check_limits() {
        return Ok(Reply::Operation(OperationReply::Error(refused)));
    }

    node.await_reservations(|visit| command.written_keys(visit)).await;
    node.command(command).await
}
