//! Moves of elements between lists: `LMOVE`, `RPOPLPUSH`, and the commands that wait for an element to move.
//!
//! If both lists are in one group, a move is one log entry. If they are in different groups, the node first
//! reads the element to move. One transaction then removes that element from the source list and adds it to
//! the target list. The removal succeeds even if the element is no longer at the end of the list. So a move
//! is retried only if another client removes the same element, and not if clients add elements.

use super::keyspace::{commit, commit_all};
use crate::command::{AnswerFormat, ReplyFormat, refusal_error};
use crate::node::{Attempts, DISKS_FULL, Node, TransactionOutcome, Unavailable};
use crate::resp::Value;
use quorate_kv::keyspace::{
    AbortReason, Blob, CollectionCommand, Command, ListCommand, ListMove, OperationError, OperationReply,
    Query, Reply, Transaction, WriteOperation,
};
use std::slice;

/// Moves an element and returns it, or null if there is none.
pub(crate) async fn execute(node: &Node, list_move: ListMove) -> Value {
    if node.refuses_data() {
        return Value::error(DISKS_FULL);
    }

    match commit(node, Command::Write(WriteOperation::Move(list_move.clone()))).await {
        Ok(Reply::Operation(OperationReply::Error(OperationError::CrossGroup))) => {
            move_between_groups(node, &list_move).await.unwrap_or_else(Value::from)
        }
        result => ReplyFormat::Single(AnswerFormat::Plain).value(result),
    }
}

/// Moves an element between lists in different groups: reads the element, and then moves it in a transaction.
/// Retries if another client removes the element first.
async fn move_between_groups(
    node: &Node,
    ListMove { from, to, source, target }: &ListMove,
) -> Result<Value, Unavailable> {
    let list_write = |key: &Blob, command, arguments| WriteOperation::Collection {
        key: key.clone(),
        command: CollectionCommand::List(command),
        arguments,
    };

    // This node's moves from one list run one at a time, so they do not conflict.
    let mut attempts = Attempts::new(node);
    // A timeout in the queue is reported as a conflict, because a blocking command retries after a conflict
    // instead of failing.
    let _turn = attempts.queue(from).await.map_err(|_| Unavailable::Conflict)?;
    loop {
        attempts.next(slice::from_ref(from)).await?;

        let group = node.placement.group(from);
        let command = CollectionCommand::List(ListCommand::Get);
        let get = Query::Collection { key: from.clone(), command, arguments: vec![source.index().into()] };
        let reply = node.query(group, get).await?;
        let OperationReply::Value(Some(element)) = &reply else {
            return Ok(AnswerFormat::Plain.value(reply));
        };

        let take = list_write(from, source.take(), vec![element.clone()]);
        let add = list_write(to, target.push(), vec![element.clone()]);
        let operations = vec![add.into(), take.into()];
        match commit_all(node, Transaction { watched: Vec::new(), operations }).await? {
            TransactionOutcome::Committed(_) => {
                attempts.on_committed();
                return Ok(AnswerFormat::Plain.value(reply));
            }
            TransactionOutcome::Aborted(AbortReason::Error(refused)) => {
                return Ok(refusal_error(refused));
            }
            // Another client has taken the element.
            TransactionOutcome::Aborted(AbortReason::Conflict | AbortReason::ConditionFailed(_)) => {
                attempts.on_conflict([from]);
            }
        }
    }
}
