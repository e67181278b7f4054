//! Requests about sagas, and the clients that wait for steps.

use crate::acl::Caller;
use crate::command::lock::wrong_cluster;
use crate::command::saga::{SagaRequest, limit_error, reply_value, saga_value, summary_value};
use crate::node::waits::Topic;
use crate::node::{Node, Unavailable};
use crate::resp::Value;
use futures_util::FutureExt;
use quorate::lock_service::{Token, Ttl};
use quorate::saga::{Command, Query, QueryReply, Reply, SagaStatus, SagaSummary, Work};
use quorate::{Application, Index, Timestamp};
use quorate_kv::keyspace::Blob;
use quorate_kv::numbering::Issuer;
use quorate_kv::service::{SagaCommand, Service};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of sagas in the reply to `SAGA.LIST`.
const MAX_LISTED: usize = 1_000;
/// Interval at which a waiting claim looks for a step even without a notification, since notifications can be
/// lost.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn execute(node: &Node, request: SagaRequest, caller: Option<Arc<Caller>>) -> Value {
    let executed = match request {
        SagaRequest::Start(command) | SagaRequest::Change(command) => change(node, command).await,
        SagaRequest::Claim { queue, worker, ttl, wait } => claim(node, &queue, &worker, ttl, wait).await,
        SagaRequest::Get(saga) => node.saga_query(Query::Saga { saga }).await.map(|reply| match reply {
            QueryReply::Saga(Some((summary, steps))) => saga_value(summary, steps),
            QueryReply::Saga(None) | QueryReply::Sagas(_) | QueryReply::Ready(_) => Value::Null,
        }),
        SagaRequest::List(status, after) => list(node, status, after, caller).await,
    };
    executed.unwrap_or_else(Value::from)
}

/// Executes a saga command. Refuses a claim token that a different cluster has issued, except to answer a
/// claim that was restored from a backup.
async fn change(node: &Node, mut command: Box<SagaCommand>) -> Result<Value, Unavailable> {
    let issuer = if let Command::Renew { token, .. } | Command::Answer { token, .. } = &mut *command {
        *token = Token::new(node.numbering().to_table(token.get()));
        node.issuer(Index::new(token.get())).await?
    } else {
        Issuer::This
    };

    // A claim that was restored from a backup can be answered, but not renewed.
    let renews_restored_claim = issuer == Issuer::Earlier && matches!(*command, Command::Renew { .. });
    if issuer == Issuer::Other || renews_restored_claim {
        return Ok(wrong_cluster());
    }
    Ok(match node.saga_command(command).await?.await? {
        // The token predates the restore and matches no claim here, so its claim may exist only in the old
        // cluster.
        Reply::Stale if issuer == Issuer::Earlier => wrong_cluster(),
        reply => client_reply(node, reply),
    })
}

/// The reply to `SAGA.START`.
pub(crate) async fn start_value(node: &Node, reply: Reply<Blob>) -> Value {
    let account = node.account;
    if reply != Reply::Full {
        return reply_value(reply, account);
    }

    let error = node.inspect_service(move |service, _| limit_error(service, account));
    error.boxed().await.unwrap_or_else(|_| reply_value(reply, account))
}

/// Formats the reply of a saga table, and translates its token to the client's numbering.
fn client_reply(node: &Node, mut reply: Reply<Blob>) -> Value {
    if let Reply::Claimed(task) = &mut reply {
        task.token = Token::new(node.numbering().to_client(task.token.get()));
    }
    reply_value(reply, node.account)
}

/// Claims a step, and waits for one if there is none.
async fn claim(
    node: &Node,
    queue: &Blob,
    worker: &Blob,
    ttl: Ttl,
    wait: Duration,
) -> Result<Value, Unavailable> {
    let deadline = node.timers.after(wait);
    let subscription = node.waits.subscribe(Topic::Queue(queue.clone()));

    loop {
        // The query keeps the claims of idle workers out of the log.
        let readiness = node.saga_query(Query::Ready { queue: queue.clone() }).await;
        if let Ok(QueryReply::Ready(true)) = readiness {
            let claim = Command::Claim { worker: worker.clone(), ttl, work: Work::Queue(queue.clone()) };
            let reply = node.saga_command(claim.into()).await?.await?;
            if let Reply::Claimed(_) = reply {
                return Ok(client_reply(node, reply));
            }
        }

        let now = node.timers.now();
        if now >= deadline {
            return readiness.map(|_| Value::Null);
        }
        // Stop waiting if the node has ended, or has no ID.
        node.id()?;
        node.timers.timeout_at(deadline.min(now.after(RECHECK_INTERVAL)), subscription.notified()).await;
    }
}

/// Lists the first sagas by name. Includes only the sagas that the caller may use.
async fn list(
    node: &Node,
    status: Option<SagaStatus>,
    after: Option<Blob>,
    caller: Option<Arc<Caller>>,
) -> Result<Value, Unavailable> {
    let Some(caller) = caller else { return Ok(Value::Array(Vec::new())) };
    node.catch_up().await?;

    let mut sagas = Vec::new();
    // A page costs neither the sagas before it, nor those outside the caller's prefixes.
    for prefix in caller.visible_prefixes(&[]) {
        let mut after = after.clone();
        // A pattern may reject most names with its prefix, so the node continues between two batches.
        while sagas.len() < MAX_LISTED {
            let prefix = Blob::from(&prefix[..]);
            let batch = node.inspect_service(move |service, _| next_batch(service, status, &prefix, after));
            let batch = batch.await?;

            let is_last_batch = batch.len() < MAX_LISTED;
            after = batch.last().map(|last| last.saga.clone());
            sagas.extend(batch.into_iter().filter(|summary| caller.sees(&summary.saga)));
            if is_last_batch {
                break;
            }
        }
    }
    Ok(Value::Array(sagas.into_iter().take(MAX_LISTED).map(summary_value).collect()))
}

/// Up to `MAX_LISTED` sagas whose names begin with `prefix`, and sort after `after`.
fn next_batch(
    service: &Service,
    status: Option<SagaStatus>,
    prefix: &Blob,
    after: Option<Blob>,
) -> Vec<SagaSummary<Blob>> {
    let mut exact = None;
    if after.as_ref() < Some(prefix)
        && let QueryReply::Saga(Some((summary, _))) =
            service.sagas.query(Timestamp::default(), &Query::Saga { saga: prefix.clone() })
    {
        exact = Some(summary).filter(|summary| status.is_none_or(|status| status == summary.status));
    }

    let longer = service.sagas.list(status, after.as_ref().max(Some(prefix)));
    let longer = longer.take_while(|summary| summary.saga.starts_with(prefix));
    exact.into_iter().chain(longer).take(MAX_LISTED).collect()
}
