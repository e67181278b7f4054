//! Locks beside the state of a replica. The guards of one node or client share a session for each lease.

mod guards;
mod session;
mod singleton;

pub(crate) use session::Sessions;
pub(crate) use singleton::{Singletons, shut_down};

use std::fmt;
use std::future::poll_fn;
use std::num::NonZeroU32;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate::cluster::Level;
use quorate::exactly_once::sequencer::{Fence, MAX_NAME_BYTES};
use quorate::lock_service::lease_holder::Reason;
use quorate::lock_service::{Limit, Token, Ttl};
use quorate::{EntryMeta, State};
use serde::{Deserialize, Serialize};

use super::client::Access;
use crate::admin::ClusterLimit;
use crate::error::{Error, ErrorKind};
use crate::replica::{ClientHandle, StateMachine};
use guards::{Mode, Name, Slot, Status, lock_name};
use session::{Seat, Session};
use singleton::Activity;

const DEFAULT_TTL: Duration = Duration::from_secs(10);

/// The empty state, for a cluster that only grants [locks](ClientHandle::lock).
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Locks;

impl State for Locks {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, (): &()) {}
}

/// A lock that this process holds. Its lease is renewed in the background.
///
/// Dropping the guard only starts the release, because async code cannot wait in a drop. **Before the program
/// ends, await [`release`](Self::release)**, [`finish_releases`](ClientHandle::finish_releases) or the node's
/// `shutdown`. Otherwise, or if the guard outlives its node, the lock stays held until its lease expires.
///
/// **The process may be paused until it has lost the lock.** Pass the [`token`](Self::token) with each write,
/// and let the storage reject a token that is lower than the highest that it has seen.
#[must_use = "dropping the guard releases the lock"]
pub struct LockGuard {
    request: Request,
    token: Token,
    /// This is dropped after `request`, so a shutdown that has waited for it finds the release in progress.
    _singleton: Option<Activity>,
}

/// The request for a lock. Dropping it releases the lock, or ends the wait.
struct Request {
    access: Arc<Access>,
    session: Arc<Session>,
    name: Name,
    slot: Slot,
}

impl<S: StateMachine> ClientHandle<S> {
    /// Waits for a lock. Requests are granted in the order of their arrival. If this process fails, the lock
    /// passes to the next request after 10 s.
    ///
    /// Dropping the future ends the wait and leaves nothing behind, so any timeout can wrap it. A new call
    /// joins the end of the queue. A name has up to 128 bytes. A new cluster has room for 100,000 locks, of
    /// which one client may hold half: see [`set_limits`](crate::replica::ReplicaHandle::set_limits).
    /// [`quorate::lock_service`] has the guarantees.
    ///
    /// # Errors
    /// This node has been without a majority for too long or has stopped, or the name is too long.
    /// [`ErrorKind::Overloaded`] if the cluster or this client has reached a limit. [`ErrorKind::LockLost`]
    /// if the wait has ended with its lease or its cluster.
    pub async fn lock(&self, name: &str) -> Result<LockGuard, Error> {
        self.lock_with_ttl(name, DEFAULT_TTL).await
    }

    /// As [`lock`](Self::lock), with a lease of `ttl`: the time for which the lock stays held after its
    /// process has failed. The lease should be longer than a few elections.
    ///
    /// # Errors
    /// As [`lock`](Self::lock), or `ttl` is not between a millisecond and a day.
    pub async fn lock_with_ttl(&self, name: &str, ttl: Duration) -> Result<LockGuard, Error> {
        self.access.wait_for_lock(name, ttl, NonZeroU32::MIN).await
    }

    /// As [`lock`](Self::lock), but in shared mode: any number of shared guards can hold the lock together,
    /// and they exclude all other guards.
    ///
    /// # Errors
    /// As [`lock`](Self::lock).
    pub async fn lock_shared(&self, name: &str) -> Result<LockGuard, Error> {
        self.access.wait_for_lock(name, DEFAULT_TTL, NonZeroU32::MAX).await
    }

    /// As [`lock`](Self::lock), but waits for one permit of a semaphore that has this many.
    ///
    /// # Errors
    /// As [`lock`](Self::lock), or `permits` is zero.
    pub async fn semaphore(&self, name: &str, permits: u32) -> Result<LockGuard, Error> {
        let permits =
            NonZeroU32::new(permits).ok_or_else(|| refused("a semaphore has at least one permit"))?;
        self.access.wait_for_lock(name, DEFAULT_TTL, permits).await
    }

    /// As [`lock`](Self::lock), but returns `None` if another guard holds it.
    ///
    /// # Errors
    /// As [`lock`](Self::lock).
    pub async fn try_lock(&self, name: &str) -> Result<Option<LockGuard>, Error> {
        self.access.acquire(name, DEFAULT_TTL, Mode { max_holders: NonZeroU32::MIN, waits: false }).await
    }

    /// Waits up to the timeout until the locks of all dropped guards of this node or client are released. A
    /// lock whose release fails expires with its lease.
    pub async fn finish_releases(&self) {
        self.access.finish_releases(self.access.timeout).await;
    }
}

impl Access {
    async fn wait_for_lock(
        self: &Arc<Self>,
        name: &str,
        ttl: Duration,
        max_holders: NonZeroU32,
    ) -> Result<LockGuard, Error> {
        let guard = self.acquire(name, ttl, Mode { max_holders, waits: true }).await?;
        guard.ok_or_else(|| Error::lock_lost("its request was cancelled"))
    }

    /// Requests a lock, and waits for the result. Returns `None` if another guard has the lock, and the
    /// request does not wait.
    fn acquire<'a>(
        self: &'a Arc<Self>,
        name: &'a str,
        ttl: Duration,
        mode: Mode,
    ) -> BoxFuture<'a, Result<Option<LockGuard>, Error>> {
        Box::pin(async move {
            if name.len() > MAX_NAME_BYTES {
                return Err(refused("the name of a lock has at most 128 bytes"));
            }
            let ttl =
                Ttl::new(ttl).ok_or_else(|| refused("a lease lasts between a millisecond and a day"))?;

            let (request, answer) = self.ask(name.as_bytes().into(), ttl, mode).await?;
            let result = match answer {
                Status::Waiting => request.until(|status| status != Status::Waiting).await,
                _ => answer,
            };
            match result {
                Status::Held(token) if !request.remaining().is_zero() => {
                    Ok(Some(LockGuard { request, token, _singleton: None }))
                }
                Status::Denied => Ok(None),
                _ => Err(request.lost().await),
            }
        })
    }

    /// Makes a request, and waits up to the timeout for its first answer.
    async fn ask(self: &Arc<Self>, name: Name, ttl: Ttl, mode: Mode) -> Result<(Request, Status), Error> {
        let attempt = || async {
            let is_shared = self.port.level().await? >= Level::SHARED_SESSIONS;
            let Seat { session, slot, has_joined } = self.seat(&name, mode, ttl, is_shared);
            let request = Request { access: Arc::clone(self), session, name: Arc::clone(&name), slot };
            let answer = request.until(|status| status != Status::Asked).await;
            Ok::<_, Error>((request, answer, has_joined))
        };
        let answered = async {
            let (request, answer, _) = match attempt().await? {
                // The successor may have inherited a grant, which denies the request until it is released.
                (request, Status::Lost, _) if request.session.has_ended_by_restore() => {
                    if request.release() {
                        request.until(|status| status != Status::Lost).await;
                    }
                    attempt().await?
                }
                // The session may have been lost before this request, which then deserves a new one.
                (_, Status::Lost, true) => attempt().await?,
                first => first,
            };
            Ok((request, answer))
        };

        let deadline = self.tasks.now().after(self.timeout);
        self.tasks.until(deadline, answered).await.unwrap_or_else(|| Err(self.port.unavailable()))
    }
}

impl Request {
    async fn until(&self, is_awaited: impl Fn(Status) -> bool) -> Status {
        self.slot.until(|status| Some(*status).filter(|status| is_awaited(*status))).await
    }

    fn remaining(&self) -> Duration {
        self.session.read(|guards| guards.remaining(self.access.tasks.now(), &self.name, &self.slot))
    }

    /// Waits until the lock is lost or refused, and returns the reason as an error.
    async fn lost(&self) -> Error {
        match self.until(|status| !matches!(status, Status::Asked | Status::Waiting | Status::Held(_))).await
        {
            Status::Broken => Error::lock_lost("an operator has broken it"),
            Status::Full(limit) => self.full(limit),
            Status::Lost => self.session_lost().await,
            Status::Asked
            | Status::Waiting
            | Status::Held(_)
            | Status::Denied
            | Status::Released
            | Status::Abandoned => Error::lock_lost("its request has ended"),
        }
    }

    async fn session_lost(&self) -> Error {
        match self.session.read(|guards| guards.lease().status().reason()) {
            None => {
                let cause = self.access.port.closed().await;
                Error::lock_lost(&cause).with_source(cause)
            }
            Some(Reason::Unavailable) => self.access.port.unavailable(),
            Some(Reason::Full(limit)) => self.full(limit),
            Some(_) => match self.session.end.get() {
                Some(error) if error.kind() == ErrorKind::Restored => {
                    Error::lock_lost(error).with_source(error.clone())
                }
                Some(error) => error.clone(),
                None => Error::lock_lost("its lease has expired, or an operator has broken it"),
            },
        }
    }

    fn full(&self, limit: Limit) -> Error {
        let limit = ClusterLimit::from(limit);
        let message = if self.session.is_shared() {
            let advice = limit.advice();
            format!(
                "the cluster has reached its limit `{limit}`, or this client half of it: use fewer, or \
                 {advice}"
            )
        } else {
            "the lock table is full, or this client has its share of it: release some locks, or finish the \
             upgrade, which raises the limit"
                .into()
        };
        Error::new(ErrorKind::Overloaded, message)
    }

    /// Returns false if there is nothing to release.
    fn release(&self) -> bool {
        self.session.change(|guards| {
            let has_begun = guards.release(&self.name, &self.slot);
            if has_begun {
                // Nobody waits for a higher count, and no waker may run under the lock of the session.
                self.access.releases.update_quietly(|count| *count += 1);
            }
            has_begun
        })
    }
}

impl LockGuard {
    /// The fencing token. It is greater than that of all earlier holders.
    #[must_use]
    pub const fn token(&self) -> u64 {
        self.token.get()
    }

    pub(super) fn fence(&self) -> Fence {
        let Request { session, name, .. } = &self.request;
        let cluster = *session.cluster.get().expect("a cluster has opened the session");
        Fence { cluster, holder: session.holder, name: lock_name(name), token: self.token }
    }

    /// The time for which no other guard can get the lock, even if the lease is not renewed again. Zero once
    /// the lock is lost. Time during which this host was suspended counts as elapsed.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.request.remaining()
    }

    /// Waits until the lock may be lost, and returns why. The future completes before any other guard gets
    /// the lock, unless this process is paused or the cluster was restored. The future may be dropped at any
    /// time.
    pub async fn lost(&self) -> Error {
        self.request.lost().await
    }

    /// Polls a task until it ends, or the lock may be lost.
    async fn while_held<T>(&self, task: impl Future<Output = T>) -> Option<T> {
        let mut task = pin!(task);
        let mut lost = pin!(self.lost());
        poll_fn(|context| {
            // A process that was paused checks its lease before it polls the task again.
            if self.remaining().is_zero() || lost.as_mut().poll(context).is_ready() {
                return Poll::Ready(None);
            }
            task.as_mut().poll(context).map(Some)
        })
        .await
    }

    /// Releases the lock, and waits until the release is complete, for at most one lease. If the future is
    /// dropped, the release continues.
    ///
    /// # Errors
    /// The lock was lost before, or no majority has answered. The lock then expires with its lease.
    pub async fn release(self) -> Result<(), Error> {
        if self.remaining().is_zero() {
            return Err(self.lost().await);
        }
        self.request.release();

        let tasks = &self.request.access.tasks;
        let has_finished = |status| matches!(status, Status::Released | Status::Abandoned | Status::Broken);
        let deadline = tasks.now().after(self.request.access.timeout.saturating_mul(2));
        match tasks.until(deadline, self.request.until(has_finished)).await {
            Some(Status::Released) => Ok(()),
            Some(Status::Broken) => Err(self.lost().await),
            Some(_) | None => Err(self.request.access.port.unavailable().in_doubt()),
        }
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        self.release();
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard")
            .field("token", &self.token())
            .field("remaining", &self.remaining())
            .finish()
    }
}

fn refused(reason: &str) -> Error {
    Error::new(ErrorKind::Refused, reason)
}
