//! Requests about sagas, which can be in any group, and the clients that wait for steps.

use crate::command::error_reply;
use crate::command::saga::{SagaRequest, reply_value, saga_value, summary_value};
use crate::resp::Value;
use crate::server::Server;
use crate::store::{Store, Unavailable};
use crate::subscriptions::Subscriptions;
use crate::users::Caller;
use futures_util::future::{join_all, try_join_all};
use quorate::GroupId;
use quorate::lock_service::Ttl;
use quorate::saga::{Command, PAGE_LEN, Query, QueryReply, Reply, SagaStatus, SagaSummary, Work};
use quorate_kv::keyspace::Blob;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// Maximum number of sagas in the reply to `SAGA.LIST`.
const MAX_LISTED: usize = 1_000;
/// A claim ignores groups that do not say in this time if they have a step.
const GROUP_TIMEOUT: Duration = Duration::from_millis(500);
/// Pause after which a waiting claim looks for a step without a notification: one can be lost.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Clients of this node that wait for steps, by queue.
#[derive(Debug, Default)]
pub struct ReadyQueues {
    queues: Subscriptions<Blob>,
    /// Number of claims so far.
    claims: AtomicUsize,
}

impl ReadyQueues {
    /// Wakes one of the clients that wait for a step in this queue.
    pub(crate) fn notify(&self, queue: &Blob) {
        self.queues.notify_one(queue);
    }
}

/// Executes a request about sagas.
pub(crate) async fn execute<S: Store>(
    server: &Server<S>,
    request: SagaRequest,
    caller: Option<Arc<Caller>>,
) -> Value {
    let executed = match request {
        SagaRequest::Start(saga, command) | SagaRequest::Change(saga, command) => {
            match server.store.saga_command(server.store.placement().group(&saga), command).await {
                Ok(reply) => reply.await.map(reply_value),
                Err(unavailable) => Err(unavailable),
            }
        }
        SagaRequest::Claim { queue, worker, ttl, wait } => claim(server, &queue, &worker, ttl, wait).await,
        SagaRequest::Get(saga) => {
            let group = server.store.placement().group(&saga);
            server.store.saga_query(group, Query::Saga { saga }).await.map(|reply| match reply {
                QueryReply::Saga(Some((summary, steps))) => saga_value(summary, steps),
                QueryReply::Saga(None) | QueryReply::Sagas(_) | QueryReply::Ready(_) => Value::Null,
            })
        }
        SagaRequest::List(status) => list(server, status, caller).await,
    };
    executed.unwrap_or_else(error_reply)
}

/// Claims a step of any group, and waits for one if there is none.
async fn claim<S: Store>(
    server: &Server<S>,
    queue: &Blob,
    worker: &Blob,
    ttl: Ttl,
    wait: Duration,
) -> Result<Value, Unavailable> {
    let (until, ready) = (Instant::now() + wait, server.store.ready_queues());
    let subscription = ready.queues.subscribe(queue);
    let has_step = async |group| {
        let asked = server.store.saga_query(group, Query::Ready { queue: queue.clone() });
        (group, timeout(GROUP_TIMEOUT, asked).await.unwrap_or(Err(Unavailable::Unconfirmed)))
    };
    loop {
        let mut groups: Vec<(GroupId, _)> = join_all(server.store.placement().groups().map(has_step)).await;
        // Claims begin with different groups, so that each group has its turn.
        let turn = ready.claims.fetch_add(1, Ordering::Relaxed) % groups.len();
        groups.rotate_left(turn);
        let mut unavailable = None;
        for (group, has_step) in groups {
            match has_step {
                Ok(QueryReply::Ready(true)) => {
                    let (worker, work) = (worker.clone(), Work::Queue(queue.clone()));
                    let claim = Box::new(Command::Claim { worker, ttl, work });
                    let reply = server.store.saga_command(group, claim).await?.await?;
                    if let Reply::Claimed(_) = reply {
                        return Ok(reply_value(reply));
                    }
                }
                Ok(_) => {}
                Err(error) => unavailable = Some(error),
            }
        }
        let now = Instant::now();
        if now >= until {
            return unavailable.map_or(Ok(Value::Null), Err);
        }
        let _ = timeout_at(until.min(now + RECHECK_INTERVAL), subscription.notified()).await;
    }
}

/// The first sagas of all groups, by name, of those that the caller may use.
async fn list<S: Store>(
    server: &Server<S>,
    status: Option<SagaStatus>,
    caller: Option<Arc<Caller>>,
) -> Result<Value, Unavailable> {
    let groups =
        try_join_all(server.store.placement().groups().map(|group| list_group(server, group, status)))
            .await?;
    let mut sagas: Vec<_> = groups.into_iter().flatten().collect();
    sagas.retain(|summary| caller.as_ref().is_some_and(|caller| caller.sees(&summary.saga)));
    sagas.sort_by(|one, next| one.saga.cmp(&next.saga));
    Ok(Value::Array(sagas.into_iter().take(MAX_LISTED).map(summary_value).collect()))
}

async fn list_group<S: Store>(
    server: &Server<S>,
    group: GroupId,
    status: Option<SagaStatus>,
) -> Result<Vec<SagaSummary<Blob>>, Unavailable> {
    let mut sagas: Vec<SagaSummary<Blob>> = Vec::new();
    loop {
        let after = sagas.last().map(|last| last.saga.clone());
        let query = server.store.saga_query(group, Query::Sagas { status, after });
        let QueryReply::Sagas(page) = query.await? else { return Ok(sagas) };
        let is_last = page.len() < PAGE_LEN;
        sagas.extend(page);
        if is_last || sagas.len() >= MAX_LISTED {
            return Ok(sagas);
        }
    }
}
