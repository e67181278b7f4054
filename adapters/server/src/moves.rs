//! Moves of elements between lists: `LMOVE`, `RPOPLPUSH`, and the commands that wait for an element to move.
//!
//! If both lists are in one group, a move is one entry of its log. Otherwise, the node reads an element, and then removes it
//! from the first list and adds it to the second in one transaction. This removes the element also if it is not at the end any
//! more. So clients that add elements do not make the move start again, but only those that take the same one.

use crate::command::{AnswerFormat, ReplyFormat, error_reply, refusal_error};
use crate::contention::Attempts;
use crate::execute::{commit, commit_all};
use crate::resp::Value;
use crate::server::Server;
use crate::store;
use crate::store::{Store, TransactionOutcome, Unavailable};
use quorate_kv::keyspace::{
    AbortReason, Blob, CollectionCommand, Command, ListCommand, ListMove, OperationError, OperationReply,
    Query, Reply, Transaction, WriteOperation,
};
use std::slice;

/// Moves an element and returns it, or null if there is none.
pub(crate) async fn execute<S: Store>(server: &Server<S>, list_move: ListMove) -> Value {
    if server.store.refuses_data() {
        return Value::error(store::DISKS_FULL);
    }
    match commit(server, Command::Write(WriteOperation::Move(list_move.clone()))).await {
        Ok(Reply::Operation(OperationReply::Error(OperationError::CrossGroup))) => {
            move_between_groups(server, &list_move).await.unwrap_or_else(error_reply)
        }
        result => ReplyFormat::Single(AnswerFormat::Plain).value(result),
    }
}

async fn move_between_groups<S: Store>(
    server: &Server<S>,
    ListMove { from, to, source, target }: &ListMove,
) -> Result<Value, Unavailable> {
    let change = |key: &Blob, command, arguments| WriteOperation::Collection {
        key: key.clone(),
        command: CollectionCommand::List(command),
        arguments,
    };
    // The moves of this node do not conflict.
    let mut attempts = Attempts::new(server);
    let turn = server.interpreters.queue(server.store.placement().group(from), from, attempts.ends_at).await;
    // Clients that wait for an element go on waiting then.
    let _turn = turn.map_err(|_| Unavailable::Conflict)?;
    loop {
        attempts.next(slice::from_ref(from)).await?;
        let (group, command) =
            (server.store.placement().group(from), CollectionCommand::List(ListCommand::Get));
        let get = Query::Collection { key: from.clone(), command, arguments: vec![source.index().into()] };
        let reply = server.store.query(group, get).await?;
        let OperationReply::Value(Some(element)) = &reply else {
            return Ok(AnswerFormat::Plain.value(reply));
        };
        let take = change(from, source.take(), vec![element.clone()]);
        let add = change(to, target.push(), vec![element.clone()]);
        let operations = vec![add.into(), take.into()];
        match commit_all(server, Transaction { watched: Vec::new(), operations }).await? {
            TransactionOutcome::Committed(_) => {
                attempts.on_committed();
                return Ok(AnswerFormat::Plain.value(reply));
            }
            TransactionOutcome::Aborted(AbortReason::Error(refused)) => {
                return Ok(refusal_error(refused));
            }
            // Another client has taken the element.
            TransactionOutcome::Aborted(AbortReason::Conflict | AbortReason::ConditionFailed(_)) => {
                attempts.on_overtaken([from]);
            }
        }
    }
}
