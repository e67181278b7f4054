//! Queries about the sessions that hold locks or wait for them.

use super::client_number;
use crate::acl::Caller;
use crate::command::lock::{ListedLock, LockQuery, Participant, cycle_error, lock_value, observation_value};
use crate::node::waits::{RECHECK_INTERVAL, Topic};
use crate::node::{Node, Unavailable};
use crate::resp::Value;
use quorate::Timestamp;
use quorate::lock_service::{Name, Revision, SessionId};
use quorate_kv::Account;
use quorate_kv::numbering::Numbering;
use quorate_kv::service::{BilledOptions, LockCommand, LockTable};
use quorate_node::admin::MAX_LISTED_REQUESTS;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of locks in the reply to `LOCK.LIST`, and of holders in the reply to `LOCK.OBSERVE`.
const MAX_LISTED: usize = 1_000;

/// The number by which the client knows a session. `None` if the session has expired.
fn number_if_open(table: &LockTable, numbering: Numbering, session: SessionId) -> Option<SessionId> {
    table.client(session).map(|_| client_number(numbering, session))
}

impl ListedLock {
    /// Reads a lock from a table, with at most `max` of its holders and `max` of its waiters.
    fn new(table: &LockTable, now: Timestamp, numbering: Numbering, name: &Name, max: usize) -> Self {
        let participant = |session, token, since, options: &Option<BilledOptions>| Participant {
            session: number_if_open(table, numbering, session),
            token,
            options: options.as_deref().cloned().unwrap_or_default(),
            age: (since > Timestamp::default()).then(|| now.since(since)),
        };

        let holders = table.holders(name);
        let waiters = table.waiters(name);
        let listed_holders = holders.iter().take(max);
        let listed_waiters = waiters.iter().take(max);
        Self {
            name: name.clone(),
            holder_count: holders.len(),
            holders: listed_holders
                .map(|holder| participant(holder.session, Some(holder.token), holder.since, &holder.options))
                .collect(),
            waiter_count: waiters.len(),
            waiters: listed_waiters
                .map(|waiter| participant(waiter.session, None, waiter.since, &waiter.options))
                .collect(),
        }
    }
}

pub(crate) async fn execute(node: &Node, caller: Option<Arc<Caller>>, query: LockQuery) -> Value {
    let executed = match query {
        LockQuery::List { prefix, after } => list(node, caller, prefix, after).await,
        LockQuery::Observe { name, seen, wait } => observe(node, &name, seen, wait).await,
    };
    executed.unwrap_or_else(Value::from)
}

/// Lists the first locks by name. Includes only the locks that the caller may use.
async fn list(
    node: &Node,
    caller: Option<Arc<Caller>>,
    prefix: Name,
    after: Option<Name>,
) -> Result<Value, Unavailable> {
    let numbering = node.numbering();
    let prefixes = caller.as_ref().map(|caller| caller.visible_prefixes(&prefix)).unwrap_or_default();
    let read = move |table: &LockTable, now| {
        // A page costs neither the locks before it, nor those outside the caller's prefixes.
        let names = prefixes.iter().flat_map(|prefix| {
            let first = after.as_deref().unwrap_or_default().max(prefix);
            table.names(first).take_while(|name| name.starts_with(prefix))
        });
        let is_visible = |name: &Name| caller.as_ref().is_some_and(|caller| caller.sees(name));
        let names = names.filter(|name| Some(*name) != after.as_ref() && is_visible(name)).take(MAX_LISTED);
        names.map(|name| ListedLock::new(table, now, numbering, name, MAX_LISTED_REQUESTS)).collect()
    };

    let locks: Vec<_> = node.read_locks(read).await?;
    Ok(Value::Array(locks.into_iter().map(lock_value).collect()))
}

/// `LOCK.OBSERVE`: waits until the holders of a lock have changed since the revision `seen`, and returns
/// them. Returns null if `wait` passes first.
async fn observe(
    node: &Node,
    name: &Name,
    seen: Revision,
    wait: Option<Duration>,
) -> Result<Value, Unavailable> {
    let numbering = node.numbering();
    let deadline = wait.map(|wait| node.timers.after(wait));
    let changes = node.waits.subscribe(Topic::Holders(name.clone()));

    loop {
        let observed = name.clone();
        let read = move |table: &LockTable, now| {
            let revision = table.observe(&observed, seen)?;
            Some((revision, ListedLock::new(table, now, numbering, &observed, MAX_LISTED)))
        };
        if let Some((revision, lock)) = node.read_locks(read).await? {
            return Ok(observation_value(revision, lock));
        }

        let recheck_at = node.timers.after(RECHECK_INTERVAL);
        let wake_at = deadline.map_or(recheck_at, |deadline| deadline.min(recheck_at));
        let event = node.timers.timeout_at(wake_at, changes.notified()).await;
        let has_timed_out = event.is_none() && deadline == Some(wake_at);
        if has_timed_out {
            return Ok(Value::Null);
        }
    }
}

/// Builds the error reply for an acquire that was refused as a deadlock. The reply names the sessions in the
/// cycle.
pub(crate) async fn explain_deadlock(node: &Node, refused: LockCommand) -> Value {
    let (session, name, options) = match refused {
        LockCommand::AcquireWith { options, session, name, .. } => (session, name, options),
        LockCommand::Acquire { session, name, .. } => (session, name, Box::default()),
        _ => return cycle_error(Vec::new()),
    };

    let numbering = node.numbering();
    let read = move |table: &LockTable, _| {
        let waiters = table.cycle(session, &name, &BilledOptions(options, Account::ADMIN));
        let cycle = waiters.iter().filter_map(|waiter| {
            Some((number_if_open(table, numbering, waiter.session)?, waiter.name.clone()))
        });
        cycle.collect()
    };
    node.read_locks(read).await.map_or_else(Value::from, cycle_error)
}
