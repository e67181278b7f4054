//! Requests about sagas, which can be in any group, and the clients that wait for steps.

use crate::acl::Caller;
use crate::command::lock::wrong_cluster;
use crate::command::saga::{SagaRequest, reply_value, saga_value, summary_value};
use crate::node::waits::Topic;
use crate::node::{Node, Unavailable};
use crate::resp::Value;
use futures_util::future::{join_all, try_join_all};
use quorate::lock_service::{Token, Ttl};
use quorate::saga::{Command, PAGE_LEN, Query, QueryReply, Reply, SagaStatus, SagaSummary, Work};
use quorate::{GroupId, Index};
use quorate_kv::keyspace::Blob;
use quorate_kv::numbering::Issuer;
use quorate_kv::service::SagaCommand;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of sagas in the reply to `SAGA.LIST`.
const MAX_LISTED: usize = 1_000;
/// Time for which a claim waits for each group to report whether it has a step. A slower group is skipped.
const GROUP_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval at which a waiting claim looks for a step even without a notification, since notifications can be
/// lost.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Executes a request about sagas.
pub(crate) async fn execute(node: &Node, request: SagaRequest, caller: Option<Arc<Caller>>) -> Value {
    let executed = match request {
        SagaRequest::Start(saga, command) | SagaRequest::Change(saga, command) => {
            change(node, node.placement.group(&saga), command).await
        }
        SagaRequest::Claim { queue, worker, ttl, wait } => claim(node, &queue, &worker, ttl, wait).await,
        SagaRequest::Get(saga) => {
            let group = node.placement.group(&saga);
            node.saga_query(group, Query::Saga { saga }).await.map(|reply| match reply {
                QueryReply::Saga(Some((summary, steps))) => saga_value(summary, steps),
                QueryReply::Saga(None) | QueryReply::Sagas(_) | QueryReply::Ready(_) => Value::Null,
            })
        }
        SagaRequest::List(status, after) => list(node, status, after, caller).await,
    };
    executed.unwrap_or_else(Value::from)
}

/// Executes a saga command. Refuses a claim token that a different cluster has issued, except to answer a
/// claim that was restored from a backup.
async fn change(node: &Node, group: GroupId, mut command: Box<SagaCommand>) -> Result<Value, Unavailable> {
    let issuer = if let Command::Renew { token, .. } | Command::Answer { token, .. } = &mut *command {
        *token = Token::new(node.numbering().to_table(token.get()));
        node.issuer(group, Index::new(token.get())).await?
    } else {
        Issuer::This
    };

    // A claim that was restored from a backup can be answered, but not renewed.
    let renews_restored_claim = issuer == Issuer::Earlier && matches!(*command, Command::Renew { .. });
    if issuer == Issuer::Other || renews_restored_claim {
        return Ok(wrong_cluster());
    }
    Ok(match node.saga_command(group, command).await?.await? {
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

/// Claims a step of any group, and waits for one if there is none.
async fn claim(
    node: &Node,
    queue: &Blob,
    worker: &Blob,
    ttl: Ttl,
    wait: Duration,
) -> Result<Value, Unavailable> {
    let deadline = node.timers.after(wait);
    let subscription = node.waits.subscribe(Topic::Queue(queue.clone()));
    let query_readiness = async |group| {
        let query = node.saga_query(group, Query::Ready { queue: queue.clone() });
        (group, node.timers.timeout(GROUP_TIMEOUT, query).await.unwrap_or(Err(Unavailable::Unconfirmed)))
    };

    loop {
        let mut groups: Vec<(GroupId, _)> = join_all(node.placement.groups().map(query_readiness)).await;
        // Each claim starts at a random group, so that the steps of no group starve.
        let first = node.random_number() as usize % groups.len();
        groups.rotate_left(first);

        let mut last_error = None;
        for (group, has_step) in groups {
            match has_step {
                Ok(QueryReply::Ready(true)) => {
                    let claim = Box::new(Command::Claim {
                        worker: worker.clone(),
                        ttl,
                        work: Work::Queue(queue.clone()),
                    });
                    let reply = node.saga_command(group, claim).await?.await?;
                    if let Reply::Claimed(_) = reply {
                        return Ok(client_reply(node, reply));
                    }
                }
                Ok(_) => {}
                Err(error) => last_error = Some(error),
            }
        }

        let now = node.timers.now();
        if now >= deadline {
            return last_error.map_or(Ok(Value::Null), Err);
        }
        // Stop waiting if the node has ended, or has no ID.
        node.id()?;
        node.timers.timeout_at(deadline.min(now.after(RECHECK_INTERVAL)), subscription.notified()).await;
    }
}

/// Lists the first sagas by name, over all groups. Includes only the sagas that the caller may use.
async fn list(
    node: &Node,
    status: Option<SagaStatus>,
    after: Option<Blob>,
    caller: Option<Arc<Caller>>,
) -> Result<Value, Unavailable> {
    let pages = node
        .placement
        .groups()
        .map(|group| list_group(node, group, status, after.clone(), caller.as_deref()));
    let groups = try_join_all(pages).await?;

    let mut sagas: Vec<_> = groups.into_iter().flatten().collect();
    sagas.sort_by(|left, right| left.saga.cmp(&right.saga));
    Ok(Value::Array(sagas.into_iter().take(MAX_LISTED).map(summary_value).collect()))
}

/// Lists the sagas of one group that the caller may see, page by page, until it has at least `MAX_LISTED`.
async fn list_group(
    node: &Node,
    group: GroupId,
    status: Option<SagaStatus>,
    mut after: Option<Blob>,
    caller: Option<&Caller>,
) -> Result<Vec<SagaSummary<Blob>>, Unavailable> {
    let mut sagas = Vec::new();
    loop {
        let QueryReply::Sagas(page) = node.saga_query(group, Query::Sagas { status, after }).await? else {
            return Ok(sagas);
        };

        let is_page_full = page.len() == PAGE_LEN;
        after = if is_page_full { page.last().map(|last| last.saga.clone()) } else { None };
        sagas.extend(
            page.into_iter().filter(|summary| caller.is_some_and(|caller| caller.sees(&summary.saga))),
        );
        if after.is_none() || sagas.len() >= MAX_LISTED {
            return Ok(sagas);
        }
    }
}
