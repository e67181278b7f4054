//! Requests about sagas, and the clients that wait for steps.

use crate::acl::Caller;
use crate::command::lock::wrong_cluster;
use crate::command::saga::{SagaRequest, reply_value, saga_value, summary_value};
use crate::node::waits::Topic;
use crate::node::{Node, Unavailable};
use crate::resp::Value;
use quorate::Index;
use quorate::lock_service::{Token, Ttl};
use quorate::saga::{Command, PAGE_LEN, Query, QueryReply, Reply, SagaStatus, Work};
use quorate_kv::keyspace::Blob;
use quorate_kv::numbering::Issuer;
use quorate_kv::service::SagaCommand;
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
    mut after: Option<Blob>,
    caller: Option<Arc<Caller>>,
) -> Result<Value, Unavailable> {
    let is_visible = |saga: &Blob| caller.as_ref().is_some_and(|caller| caller.sees(saga));

    let mut sagas = Vec::new();
    while let QueryReply::Sagas(page) = node.saga_query(Query::Sagas { status, after }).await? {
        let is_last_page = page.len() < PAGE_LEN;
        after = page.last().map(|last| last.saga.clone());
        sagas.extend(page.into_iter().filter(|summary| is_visible(&summary.saga)));
        if is_last_page || sagas.len() >= MAX_LISTED {
            break;
        }
    }
    Ok(Value::Array(sagas.into_iter().take(MAX_LISTED).map(summary_value).collect()))
}
