//! The holders and waiters of locks.

use crate::clock;
use crate::error::Error;
use crate::nodes::Nodes;
use redis::{Value, cmd, from_redis_value_ref};
use std::sync::Arc;
use std::time::Duration;

/// Time for which one request waits for a change.
const OBSERVE_WAIT: Duration = Duration::from_secs(10);
/// Extra time for the reply to `LOCK.OBSERVE`, after the wait for a change has ended.
const REPLY_GRACE: Duration = Duration::from_secs(2);
/// Time after which an unreachable cluster is an error.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(60);

/// A client that holds a lock or waits for it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Participant {
    /// ID of the client's session. `None` if the session has expired, but the lock remains unavailable during
    /// its lock delay.
    pub session: Option<u64>,
    /// Fencing token; `None` while the client waits.
    pub token: Option<u64>,
    /// Largest number of concurrent holders that the client's request allows: 1 for an exclusive request, and
    /// `None` for a shared request.
    pub limit: Option<u64>,
    /// The value of the client's [request](crate::Request::value).
    pub value: String,
    /// Time since the client got the lock, or since it began to wait, if known.
    pub age: Option<Duration>,
}

/// A lock with at least one holder.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HeldLock {
    /// Up to 64 bytes. Bytes that are not UTF-8 are replaced.
    pub name: String,
    /// Number of holders.
    pub holder_count: u64,
    /// The first 16 holders, oldest grant first.
    pub holders: Vec<Participant>,
    /// Number of waiting clients.
    pub waiter_count: u64,
    /// The first 16 waiters, in the order of their requests.
    pub waiters: Vec<Participant>,
}

/// Follows the holders of a lock.
#[derive(Debug)]
pub struct Observer {
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) name: String,
    /// The revision of the holders that were returned last.
    pub(crate) revision: u64,
}

impl Observer {
    /// Waits until the holders of the lock differ from the result of the previous call. Returns the new
    /// holders, oldest grant first. The first call returns the current holders at once.
    ///
    /// # Errors
    /// No node has answered for a minute. The next call continues where this one stopped.
    pub async fn next(&mut self) -> Result<Vec<Participant>, Error> {
        let wait = u64::try_from(OBSERVE_WAIT.as_millis()).unwrap_or(u64::MAX);
        loop {
            let observe = || cmd("LOCK.OBSERVE").arg(&self.name).arg(self.revision).arg(wait).take();
            let deadline = clock::now() + OBSERVE_WAIT + QUERY_TIMEOUT;
            let change = self.nodes.request(deadline, OBSERVE_WAIT + REPLY_GRACE, observe).await?;
            if change != Value::Nil {
                let (revision, holders) = parse_change(&change).ok_or_else(|| Error::unexpected(&change))?;
                self.revision = revision;
                return Ok(holders);
            }
        }
    }
}

fn parse_change(change: &Value) -> Option<(u64, Vec<Participant>)> {
    let [revision, holders, ..] = items(change)? else { return None };
    Some((number(revision)?, participants(holders)?))
}

pub(crate) fn parse_locks(locks: &Value) -> Option<Vec<HeldLock>> {
    let lock = |lock| {
        let [name, holder_count, holders, waiter_count, waiters, ..] = items(lock)? else { return None };
        Some(HeldLock {
            name: text(name)?,
            holder_count: number(holder_count)?,
            holders: participants(holders)?,
            waiter_count: number(waiter_count)?,
            waiters: participants(waiters)?,
        })
    };
    items(locks)?.iter().map(lock).collect()
}

fn participants(participants: &Value) -> Option<Vec<Participant>> {
    let participant = |participant| {
        let [session, token, limit, value, age, ..] = items(participant)? else { return None };
        Some(Participant {
            session: number(session),
            token: number(token),
            limit: number(limit),
            value: text(value)?,
            age: number(age).map(Duration::from_millis),
        })
    };
    items(participants)?.iter().map(participant).collect()
}

fn items(value: &Value) -> Option<&[Value]> {
    match value {
        Value::Array(items) => Some(items),
        _ => None,
    }
}

/// Returns `None` for a null, and for a value that is no number.
fn number(value: &Value) -> Option<u64> {
    from_redis_value_ref::<Option<u64>>(value).ok().flatten()
}

/// Names and values can be any bytes, so invalid UTF-8 is replaced.
fn text(value: &Value) -> Option<String> {
    from_redis_value_ref::<Vec<u8>>(value).ok().map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}
