//! Locks between the processes that are the nodes of a cluster. A [`LeaseHolder`] decides all about each.

use std::fmt;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use quorate::lock_service::lease_holder::{Action, Call, Input, LeaseHolder, Reason, Status};
use quorate::lock_service::{LockStatus, LockTable, Name, Query, QueryReply, Reply, SessionId, Ttl, Wait};
use quorate::{Application, Timestamp, space::Heap};

use super::{Error, ErrorKind, Handle};
use crate::random_seed;
use crate::sync::Monitor;

/// Guards and waiting requests of all nodes together.
const MAX_SESSIONS: usize = 4096;
const MAX_NAME_BYTES: usize = 128;
const DEFAULT_TTL: Duration = Duration::from_secs(10);

/// The state of a replica that grants [locks](Handle::lock): up to 4,096 that are held or waited for, with
/// names of up to 128 bytes. [`quorate::lock_service`] has the guarantees.
pub type Locks = LockTable<Heap, MAX_SESSIONS, MAX_SESSIONS, MAX_SESSIONS, MAX_NAME_BYTES>;

/// A lock that this process holds. It is renewed in the background, and released when the guard is dropped.
/// A shutdown waits for that release. A guard that outlives its node keeps the lock until its lease ends.
///
/// **The process may be paused until it has lost the lock.** Pass the [`token`](Self::token) with each write,
/// and let the storage reject a token that is lower than the highest that it has seen.
#[must_use = "dropping the guard releases the lock"]
pub struct LockGuard {
    request: LockRequest,
    token: u64,
}

/// The owner's end of a holder, which releases the lock when this is dropped.
struct LockRequest {
    locks: Handle<Locks>,
    /// `None` once the node has stopped before the holder has finished.
    status: Arc<Monitor<Option<Status>>>,
    release: Option<oneshot::Sender<Releasing>>,
}

/// The holder's end.
struct Publisher(Arc<Monitor<Option<Status>>>);

/// Counts among the releases that a shutdown waits for.
struct Releasing(Handle<Locks>);

impl Handle<Locks> {
    /// Waits for a lock. Requests get it in their order. If this process fails, the next one gets it after 10
    /// s.
    ///
    /// Dropping the future ends the wait and leaves nothing behind, so any timeout can wrap it.
    ///
    /// # Errors
    /// This node has been without a majority for too long or has stopped, the name is too long, or there are
    /// too many locks.
    pub async fn lock(&self, name: &str) -> Result<LockGuard, Error> {
        self.lock_with_ttl(name, DEFAULT_TTL).await
    }

    /// As [`lock`](Self::lock), with another time for which the lock outlasts a process that has failed. It
    /// should be longer than a few elections.
    ///
    /// # Errors
    /// As [`lock`](Self::lock), or `ttl` is not between a millisecond and a day.
    pub async fn lock_with_ttl(&self, name: &str, ttl: Duration) -> Result<LockGuard, Error> {
        self.acquire(name, ttl, Wait::Unlimited).await?.ok_or_else(|| lost("its request was cancelled"))
    }

    /// As [`lock`](Self::lock), but returns `None` if another guard holds it.
    ///
    /// # Errors
    /// As [`lock`](Self::lock).
    pub async fn try_lock(&self, name: &str) -> Result<Option<LockGuard>, Error> {
        self.acquire(name, DEFAULT_TTL, Wait::No).await
    }

    async fn acquire(&self, name: &str, ttl: Duration, wait: Wait) -> Result<Option<LockGuard>, Error> {
        let refused = |reason| Error::new(ErrorKind::Refused, reason);
        let name = Name::new(name).ok_or_else(|| refused("the name of a lock has at most 128 bytes"))?;
        let ttl = Ttl::new(ttl).ok_or_else(|| refused("a lease lasts between a millisecond and a day"))?;
        let holder = LeaseHolder::new(self.port.node.now(), random_seed(), ttl, self.port.shared.timeout);
        let (status, (release, released)) =
            (Arc::new(Monitor::new(Some(holder.status()))), oneshot::channel());
        self.port.node.tasks().spawn(Box::pin(self.clone().hold(
            holder,
            (name, wait),
            Publisher(Arc::clone(&status)),
            released,
        )));
        let request = LockRequest { locks: self.clone(), status, release: Some(release) };
        match request.until(|status| status != Status::Pending).await {
            Some(Status::Held { token, .. }) if !request.remaining().is_zero() => {
                Ok(Some(LockGuard { request, token: token.get() }))
            }
            Some(status) if status.reason() == Some(Reason::Denied) => Ok(None),
            Some(_) => Err(request.lost().await),
            None => Err(self.closed().await),
        }
    }

    /// Drives a holder until it has finished.
    async fn hold(
        self,
        mut holder: LeaseHolder,
        (name, wait): (Name<MAX_NAME_BYTES>, Wait),
        status: Publisher,
        released: oneshot::Receiver<Releasing>,
    ) {
        let (mut calls, mut released, mut _releasing) = (FuturesUnordered::new(), released.fuse(), None);
        let mut news = None;
        loop {
            // The clock is read under the lock, here and by the guard. So a lease that a guard has seen run
            // out is never renewed.
            status.0.update(|status| {
                let now = self.port.node.now();
                match news.take() {
                    Some(Either::Left(input)) => holder.handle(now, input),
                    Some(Either::Right(releasing)) => {
                        _releasing = releasing;
                        holder.release(now);
                    }
                    None => {}
                }
                calls
                    .extend(std::iter::from_fn(|| holder.poll(now)).map(|call| self.call(call, &name, wait)));
                *status = Some(holder.status());
            });
            let Some(deadline) = holder.deadline() else { return };
            let outcome =
                async { if let Some(input) = calls.next().await { input } else { pending().await } };
            news = self.port.node.tasks().until(deadline, select(pin!(outcome), &mut released)).await.map(
                |news| match news {
                    Either::Left((input, _)) => Either::Left(input),
                    Either::Right((releasing, _)) => Either::Right(releasing.ok()),
                },
            );
        }
    }

    async fn call(&self, call: Call, name: &Name<MAX_NAME_BYTES>, wait: Wait) -> Input {
        match (self.command(call.command(name, wait)).await, call.action) {
            (Ok(Reply::Queued { .. }), Action::Acquire(session)) => {
                match self.end_of_wait(session, name).await {
                    Ok(LockStatus::Held(token)) => Input::Replied(call, Reply::Granted { token }),
                    // The reply to the next attempt says what has happened.
                    Ok(_) | Err(_) => Input::InDoubt(call),
                }
            }
            (Ok(reply), _) => Input::Replied(call, reply),
            (Err(error), _) if error.may_have_taken_effect() => Input::InDoubt(call),
            (Err(_), _) => Input::Refused(call),
        }
    }

    async fn end_of_wait(
        &self,
        session: SessionId,
        name: &Name<MAX_NAME_BYTES>,
    ) -> Result<LockStatus, Error> {
        let query = Query::Status { session, name: name.clone() };
        let has_ended = move |locks: &Locks| match locks.query(Timestamp::default(), &query) {
            QueryReply::Status(LockStatus::Waiting { .. }) => None,
            QueryReply::Status(status) => Some(Ok(status)),
            _ => Some(Err(lost("its session has ended"))),
        };
        self.wait_for(has_ended).await?
    }
}

impl LockRequest {
    /// Returns `None` if the node stops before.
    async fn until(&self, holds: impl Fn(Status) -> bool) -> Option<Status> {
        self.status.until(|status| Some(*status).filter(|status| status.is_none_or(&holds))).await
    }

    fn remaining(&self) -> Duration {
        self.status.read(|status| {
            status.map_or(Duration::ZERO, |status| status.remaining(self.locks.port.node.now()))
        })
    }

    async fn lost(&self) -> Error {
        match self.until(|status| status.reason().is_some()).await.and_then(Status::reason) {
            None => lost(self.locks.closed().await),
            Some(Reason::Unavailable) => self.locks.port.unavailable(),
            Some(Reason::Full(_)) => {
                let message =
                    format!("{MAX_SESSIONS} locks are held or waited for: retry when some are free");
                Error::new(ErrorKind::Unavailable, message)
            }
            Some(Reason::Lapsed) => lost("no majority has renewed its lease in time"),
            Some(Reason::SessionEnded) => lost("its lease has ended"),
            Some(Reason::Released | Reason::Denied) => lost("its request has ended"),
        }
    }

    fn release(&mut self) {
        if let Some(release) = self.release.take() {
            self.locks.port.shared.releases.update(|count| *count += 1);
            // Fails if the holder has finished.
            let _ = release.send(Releasing(self.locks.clone()));
        }
    }
}

impl LockGuard {
    /// The fencing token. It is greater than that of all earlier holders.
    #[must_use]
    pub const fn token(&self) -> u64 {
        self.token
    }

    /// The time for which no other guard gets the lock, even if it is not renewed again. Zero once it is
    /// lost. The time for which this machine was suspended counts.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.request.remaining()
    }

    /// Waits until the lock may be lost, and returns why. That is before any other guard gets it, unless this
    /// process is paused.
    pub async fn lost(&self) -> Error {
        self.request.lost().await
    }

    /// Releases the lock, and waits for that.
    ///
    /// # Errors
    /// It was lost before, or no majority has answered. It then ends with its lease.
    pub async fn release(mut self) -> Result<(), Error> {
        if self.remaining().is_zero() {
            return Err(self.lost().await);
        }
        self.request.release();
        let (node, has_finished) =
            (&self.request.locks.port.node, |status| matches!(status, Status::Closed(_)));
        let limit = node.now().after(self.request.locks.port.shared.timeout.saturating_mul(2));
        match node.tasks().until(limit, self.request.until(has_finished)).await {
            Some(Some(_)) => Ok(()),
            Some(None) | None => Err(self.request.locks.port.unavailable().in_doubt()),
        }
    }
}

impl Drop for LockRequest {
    fn drop(&mut self) {
        self.release();
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        self.0.update(|status| status.take_if(|status| status.reason().is_none()));
    }
}

impl Drop for Releasing {
    fn drop(&mut self) {
        self.0.port.shared.releases.update(|count| *count -= 1);
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard").field("token", &self.token).field("remaining", &self.remaining()).finish()
    }
}

fn lost(reason: impl fmt::Display) -> Error {
    Error::new(ErrorKind::LockLost, format!("the lock is not held: {reason}"))
}
