//! Waits for a lock.
//!
//! A session has at most one entry in the wait queue of a lock, and that entry has the timeout of the
//! session's first request. Each request therefore tracks its own deadline here, and repeats its command if
//! the session's entry times out earlier.

use crate::node::waits::{RECHECK_INTERVAL, Subscription, Topic, WaitEvent};
use crate::node::{Node, Unavailable};
use futures_util::FutureExt;
use quorate::lock_service::{Attempt, LockStatus, Name, Query, QueryReply, Reply, SessionId, Ttl, Wait};
use quorate::replicated::{Outcome, Request};
use quorate::{CommandIndex, Instant};
use quorate_kv::service::{self, LockCommand};
use std::time::Duration;

/// Grace period in which the lock table is expected to report that a wait has timed out.
const REPORT_TIME: Duration = Duration::from_secs(1);
/// Interval at which an acquire polls while a key with the lock's name exists. Such a key blocks the lock,
/// and has no wait queue.
const KEY_INTERVAL: Duration = Duration::from_millis(50);

/// Executes a command of the lock table. For an acquire that may wait, returns [`Reply::Granted`],
/// [`Reply::Held`] if the wait timed out or was cancelled, or the reason for a refusal. If the future is
/// dropped, the session stays in the wait queue.
pub(super) async fn execute(node: &Node, command: LockCommand) -> Result<Reply, Unavailable> {
    let (session, name, ends_at) = match &command {
        LockCommand::Acquire { session, name, wait }
        | LockCommand::AcquireWith { session, name, wait, .. }
            if *wait != Wait::No =>
        {
            let ends_at = if let Wait::AtMost(time) = wait { Some(node.timers.after(*time)) } else { None };
            (*session, name.clone(), ends_at)
        }
        _ => return Ok(apply(node, command).await?.map_or(Reply::Held, |(reply, _)| reply)),
    };
    Acquire { node, session, name, ends_at, command }.run().await
}

/// Executes a lock command. Returns the reply of the lock table and the index of the log entry. Returns
/// `None` if a key with the lock's name blocks the command.
async fn apply(node: &Node, command: LockCommand) -> Result<Option<(Reply, CommandIndex)>, Unavailable> {
    let command = service::Command::Lock(command, node.account);
    match node.submit(Request::Command(command)).await?.await? {
        Outcome::Applied { reply: service::Reply::Lock(reply), entry } => Ok(Some((reply, entry.index))),
        _ => Ok(None),
    }
}

/// An acquire request that may wait for its lock.
struct Acquire<'n> {
    node: &'n Node,
    session: SessionId,
    name: Name,
    ends_at: Option<Instant>,
    command: LockCommand,
}

impl Acquire<'_> {
    /// Submits the acquire command, and waits until the lock is granted, the request is refused, or its time
    /// is up.
    async fn run(mut self) -> Result<Reply, Unavailable> {
        let node = self.node;
        let begun_at = node.timers.now();

        // The command is repeated if the session's entry in the wait queue ends before this request's
        // deadline, or after a key with the lock's name has blocked it.
        loop {
            // Subscribe before submitting the command, so that no notification is missed.
            let events =
                node.waits.subscribe_at(Topic::Grant(self.session, Some(self.name.clone())), begun_at);
            let reply = match apply(node, self.command.clone()).await? {
                Some((Reply::Queued { .. }, requested_at)) => {
                    self.wait_in_queue(&events, requested_at).await?
                }
                Some((reply, _)) => return Ok(reply),
                None => self.wait_for_key().await?,
            };

            match reply {
                // The wait was interrupted, so this may be a tentative grant for a different acquire attempt.
                // The command is repeated instead of returning that token.
                Some(Reply::Granted { .. }) if events.was_interrupted() => {}
                Some(reply) => return Ok(reply),
                None => {}
            }
        }
    }

    /// Waits for the end of the session's wait in the queue. Returns `None` if the request has to be
    /// repeated.
    async fn wait_in_queue(
        &self,
        events: &Subscription,
        requested_at: CommandIndex,
    ) -> Result<Option<Reply>, Unavailable> {
        let timers = &self.node.timers;
        let report_deadline = self.ends_at.map(|end| end.after(REPORT_TIME));
        let has_time_left = || self.ends_at.is_none_or(|end| timers.now() < end);

        loop {
            let recheck_at = timers.after(RECHECK_INTERVAL);
            let event = timers.timeout_at(
                report_deadline.map_or(recheck_at, |time| time.min(recheck_at)),
                events.notified(),
            );
            match event.await.unwrap_or(WaitEvent::Changed) {
                // A token is the log index of its grant. A token that is not above the index of this request
                // therefore belongs to an earlier grant.
                WaitEvent::Granted(token) if token.get() > requested_at.get() => {
                    return Ok(Some(Reply::Granted { token }));
                }
                WaitEvent::SessionEnded => return Ok(Some(Reply::SessionExpired)),
                // Another request of the session had a shorter timeout, or was abandoned.
                WaitEvent::TimedOut if has_time_left() => return Ok(None),
                WaitEvent::Granted(_) | WaitEvent::TimedOut | WaitEvent::Changed => {}
            }

            if let Some(reply) = self.result(requested_at).await? {
                // The session's entry may have timed out during the query, with the shorter timeout of
                // another request. If this request has time left, it must be repeated instead of failing.
                let has_timed_out = matches!(events.notified().now_or_never(), Some(WaitEvent::TimedOut));
                let must_repeat = reply == Reply::Held && has_timed_out && has_time_left();
                return Ok(if must_repeat { None } else { Some(reply) });
            }

            // This request has timed out, but the session is still queued on behalf of another request. That
            // request's client may have disconnected, and this client no longer expects the lock. The attempt
            // is abandoned, so that the session does not receive a lock that nobody uses. If the other
            // request is still running, it repeats its command.
            if report_deadline.is_some_and(|time| timers.now() >= time) {
                if let LockCommand::AcquireWith { options, .. } = &self.command
                    && let Some(Attempt { id: attempt, .. }) = options.attempt
                {
                    let abandon =
                        LockCommand::Abandon { session: self.session, name: self.name.clone(), attempt };
                    apply(self.node, abandon).await?;
                }
                return Ok(self.result(requested_at).await?.or(Some(Reply::Held)));
            }
        }
    }

    /// Queries the result of the session's wait for the lock. Returns `None` if the session is still queued,
    /// and `Reply::Held` if the wait has ended without a grant.
    async fn result(&self, requested_at: CommandIndex) -> Result<Option<Reply>, Unavailable> {
        let session = self.session;
        let query = |query| self.node.lock_query(query);

        match query(Query::Status { session, name: self.name.clone() }).await? {
            QueryReply::Status(LockStatus::Held(token)) if token.get() > requested_at.get() => {
                Ok(Some(Reply::Granted { token }))
            }
            QueryReply::Status(LockStatus::Waiting { .. }) => Ok(None),
            _ => match query(Query::Session { session }).await? {
                // A session that cannot be renewed has a shorter lease than any that a client can ask for.
                QueryReply::Session(Some(lease)) if lease.ttl >= Ttl::MIN.duration() => Ok(Some(Reply::Held)),
                _ => Ok(Some(Reply::SessionExpired)),
            },
        }
    }

    /// Waits while a key with the lock's name exists. Returns `Reply::Held` if the request times out, and
    /// `None` if its command has to be repeated.
    async fn wait_for_key(&mut self) -> Result<Option<Reply>, Unavailable> {
        let timers = &self.node.timers;
        let recheck_at = timers.after(RECHECK_INTERVAL);

        loop {
            timers.sleep(KEY_INTERVAL).await;

            // The repeated request may wait only for the time that is left.
            if let Some(end) = self.ends_at
                && let LockCommand::Acquire { wait, .. } | LockCommand::AcquireWith { wait, .. } =
                    &mut self.command
            {
                if end <= timers.now() {
                    return Ok(Some(Reply::Held));
                }
                *wait = Wait::AtMost(end.since(timers.now()));
            }

            let name = self.name.clone();
            if timers.now() >= recheck_at
                || !self.node.inspect_service(move |service, _| service.is_key(&name)).await?
            {
                return Ok(None);
            }
        }
    }
}
