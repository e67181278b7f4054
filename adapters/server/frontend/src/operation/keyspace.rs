//! Commands and queries for keys of any groups.

use crate::node::{Node, REQUEST_TIMEOUT, TransactionOutcome, Unavailable};
use quorate::transaction::Transactional;
use quorate::{GroupId, TxId};
use quorate_kv::keyspace::{
    AbortReason, Command, Keyspace, OperationError, OperationReply, Query, Reply, ReplyMerge, Split,
    Transaction, WriteSet,
};
use std::collections::BTreeSet;
use std::time::Duration;

/// Number of retries of a transaction that aborts because a key is expiring, and the pause before each.
const MAX_RETRIES: usize = 10;
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// Interval at which a request for all keys checks whether transactions have ended.
const DECISION_INTERVAL: Duration = Duration::from_millis(1);

/// Executes a query as one atomic read, even if its keys are in several groups.
pub(crate) async fn read(node: &Node, query: Query) -> Result<OperationReply, Unavailable> {
    match query.split(|key| node.placement.group(key)) {
        Split::SingleGroup(group, query) => node.query(group, query).await,
        Split::MultiGroup(parts, merge) => match transact_merged(node, parts, merge).await? {
            Reply::Operation(reply) => Ok(reply),
            Reply::Transaction(_) | Reply::Conflict => unreachable!("a query has one reply"),
        },
    }
}

/// Executes a command over several groups.
pub(crate) async fn transaction(
    node: &Node,
    parts: Vec<(GroupId, WriteSet)>,
    merge: ReplyMerge,
) -> Result<Reply, Unavailable> {
    node.await_reservations(|visit| {
        for (_, part) in &parts {
            <Keyspace>::keys(part, visit);
        }
    })
    .await;
    transact_merged(node, parts, merge).await
}

/// Executes a command on the groups of its keys.
pub(crate) async fn commit(node: &Node, command: Command) -> Result<Reply, Unavailable> {
    if let Err(refused) = command.check_limits() {
        return Ok(Reply::Operation(OperationReply::Error(refused)));
    }

    node.await_reservations(|visit| <Keyspace>::command_keys(&command, visit)).await;
    match command.split(|key| node.placement.group(key)) {
        Ok(Split::SingleGroup(group, command)) => node.command(group, command).await,
        Ok(Split::MultiGroup(parts, merge)) => transact_merged(node, parts, merge).await,
        Err(refused) => Ok(Reply::Operation(OperationReply::Error(refused))),
    }
}

/// Executes all operations of a transaction, or none if one of them fails.
pub(crate) async fn commit_all(
    node: &Node,
    transaction: Transaction,
) -> Result<TransactionOutcome, Unavailable> {
    let mut parts = match Command::Transaction(transaction).split(|key| node.placement.group(key)) {
        Ok(Split::SingleGroup(group, Command::Transaction(transaction))) => {
            let requires_all = true;
            vec![(group, WriteSet::new(transaction, requires_all))]
        }
        Ok(Split::SingleGroup(_, Command::Write(_))) => {
            unreachable!("a transaction does not split into a write")
        }
        Ok(Split::MultiGroup(parts, _)) => parts,
        Err(refused) => return Ok(TransactionOutcome::Aborted(AbortReason::Error(refused))),
    };
    for (_, part) in &mut parts {
        part.requires_all = true;
    }

    transact_with_retry(node, parts).await
}

/// Executes a transaction over several groups, and merges the groups' results into one reply.
async fn transact_merged(
    node: &Node,
    parts: Vec<(GroupId, WriteSet)>,
    merge: ReplyMerge,
) -> Result<Reply, Unavailable> {
    Ok(match transact_with_retry(node, parts).await? {
        TransactionOutcome::Committed(results) => {
            merge.committed(results).expect("each write set has the results of its operations")
        }
        TransactionOutcome::Aborted(reason) => merge.aborted(reason),
    })
}

/// Executes a transaction in one or more groups. Retries a limited number of times if it aborts because a key
/// is expiring.
async fn transact_with_retry(
    node: &Node,
    parts: Vec<(GroupId, WriteSet)>,
) -> Result<TransactionOutcome, Unavailable> {
    for _ in 0..MAX_RETRIES {
        match node.transact(parts.clone()).await? {
            // An expired key cannot be removed while another transaction has locked it. The retry waits for
            // that transaction to be decided.
            TransactionOutcome::Aborted(AbortReason::Error(OperationError::Expiring)) => {
                node.timers.sleep(RETRY_DELAY).await
            }
            outcome => return Ok(outcome),
        }
    }
    node.transact(parts).await
}

/// Waits until this node has applied the transactions that ended before the call.
///
/// A query that names its keys waits for the transactions that have locked them. A query without keys, such
/// as `SCAN`, cannot wait for locks, and so calls this function first. It would otherwise miss a committed
/// transaction in a group that has not received the decision yet.
pub(crate) async fn await_decisions(node: &Node) -> Result<(), Unavailable> {
    // Catch up first, so that this node knows every transaction that the groups had prepared.
    node.catch_up_all().await?;
    let mut awaited = in_doubt(node).await?;

    let decisions = async {
        while !awaited.is_empty() {
            node.timers.sleep(DECISION_INTERVAL).await;
            // The intersection ignores transactions that were prepared after the call.
            awaited = &awaited & &in_doubt(node).await?;
        }
        Ok(())
    };
    node.timers.timeout(REQUEST_TIMEOUT, decisions).await.unwrap_or(Err(Unavailable::Aborted))
}

/// Waits until the requests of this node whose outcome is unknown have taken effect, or never will.
pub(crate) async fn settle(node: &Node) -> Result<(), Unavailable> {
    let settled = async {
        node.settle().await?;
        await_decisions(node).await
    };
    node.timers.timeout(REQUEST_TIMEOUT, settled).await.unwrap_or(Err(Unavailable::Unconfirmed))
}

async fn in_doubt(node: &Node) -> Result<BTreeSet<(GroupId, TxId)>, Unavailable> {
    node.inspect(|machine| machine.in_doubt().map(|prepared| (prepared.group, prepared.tx)).collect()).await
}
