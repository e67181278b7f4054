//! Locks beside the state of a replica. A [`LeaseHolder`] makes the decisions for each guard.

use std::fmt;
use std::future::{pending, poll_fn};
use std::num::NonZeroU32;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{BoxFuture, Either, select};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use quorate::exactly_once::sequencer::{Fence, LockCall};
use quorate::lock_service::lease_holder::{self, Action, Input, LeaseHolder, Reason, Status};
use quorate::lock_service::{Name, Reply, Ttl};
use quorate::{ClusterId, EntryMeta, State};
use serde::{Deserialize, Serialize};
use tracing::info;

use super::client::{Access, RETRY_DELAY};
use crate::error::{Error, ErrorKind};
use crate::replica::types::call::{self, Answer};
use crate::replica::{ClientHandle, StateMachine};
use crate::sync::Monitor;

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
    request: LockRequest,
    pub(super) fence: Fence,
}

/// The caller's handle to the background task that holds a lock. Dropping the handle makes the task release
/// the lock.
struct LockRequest {
    access: Arc<Access>,
    /// The status of the holder. `None` if the node has stopped before the holder has finished.
    status: Arc<Monitor<Option<Status>>>,
    origin: Arc<Origin>,
    release: Option<oneshot::Sender<Releasing>>,
}

/// What a holder has learned about its cluster.
#[derive(Default)]
struct Origin {
    /// The cluster that has opened the session of the holder.
    cluster: OnceLock<ClusterId>,
    /// The reason why the holder has had to give up.
    end: OnceLock<Error>,
}

/// Shows the status of a holder to its [`LockRequest`].
struct Publisher(Arc<Monitor<Option<Status>>>);

/// Represents one release in progress. A shutdown waits until all values of this type are dropped.
struct Releasing(Arc<Access>);

/// What a request does if another guard has the lock.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfHeld {
    Wait,
    GiveUp,
}

/// The reason why the task of a holder has woken.
enum Wakeup {
    Input(Input),
    /// The caller releases the lock.
    Release(Option<Releasing>),
    Deadline,
}

impl<S: StateMachine> ClientHandle<S> {
    /// Waits for a lock. Requests are granted in the order of their arrival. If this process fails, the lock
    /// passes to the next request after 10 s.
    ///
    /// Dropping the future ends the wait and leaves nothing behind, so any timeout can wrap it. A new call
    /// joins the end of the queue. A cluster has up to 4,096 guards and waiting requests, one client up to
    /// 1,536, and a name has up to 128 bytes. [`quorate::lock_service`] has the guarantees.
    ///
    /// # Errors
    /// This node has been without a majority for too long or has stopped, the name is too long, or there are
    /// too many locks. [`ErrorKind::LockLost`] if the wait has ended with its lease or its cluster.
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
        self.access.acquire(name, DEFAULT_TTL, NonZeroU32::MIN, IfHeld::GiveUp).await
    }

    /// Runs a task in only one process at a time, among all processes that call this method with the same
    /// name. The task is dropped when its lock may be lost, and starts again in the process that gets the
    /// lock next: 10 s after a crash. Dropping the future drops the task and its guard.
    ///
    /// Once the task has completed, the call waits for the [release](LockGuard::release) of the lock, unless
    /// the task has kept a clone of the guard. It returns the task's output even if the release fails.
    ///
    /// The task is not polled after the end of its lease. A process can still be paused within one poll, so
    /// change the state with [`command_under`](Self::command_under), and give others the
    /// [token](LockGuard::token).
    ///
    /// # Errors
    /// This node has stopped, the name is too long, or this client is [outdated](ErrorKind::Outdated).
    pub async fn singleton<T, F: Future<Output = T>>(
        &self,
        name: &str,
        mut task: impl FnMut(Arc<LockGuard>) -> F,
    ) -> Result<T, Error> {
        // Bounded by the life of the node.
        loop {
            match self.lock(name).await.map(Arc::new) {
                Ok(guard) => {
                    info!(name, token = guard.token(), "a singleton runs here");
                    let output = guard.while_held(task(Arc::clone(&guard))).await;

                    if let Some(output) = output {
                        if let Some(guard) = Arc::into_inner(guard) {
                            // A lock that is not released expires with its lease.
                            let _ = guard.release().await;
                        }
                        return Ok(output);
                    }
                    info!(
                        name,
                        token = guard.token(),
                        "a singleton was dropped, because its lease has expired"
                    );
                }
                Err(error) if error.kind().is_transient() || error.kind() == ErrorKind::LockLost => {
                    self.access.tasks.sleep(RETRY_DELAY).await;
                }
                Err(error) => return Err(error),
            }
        }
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
        let guard = self.acquire(name, ttl, max_holders, IfHeld::Wait).await?;
        guard.ok_or_else(|| Error::lock_lost("its request was cancelled"))
    }

    /// Spawns a task that acquires and renews the lock, and waits for the result of the acquisition. Returns
    /// `None` if the request is denied, as when the lock is held and `if_held` is `GiveUp`.
    fn acquire<'a>(
        self: &'a Arc<Self>,
        name: &'a str,
        ttl: Duration,
        max_holders: NonZeroU32,
        if_held: IfHeld,
    ) -> BoxFuture<'a, Result<Option<LockGuard>, Error>> {
        Box::pin(async move {
            let name = Name::new(name).ok_or_else(|| refused("the name of a lock has at most 128 bytes"))?;
            let ttl =
                Ttl::new(ttl).ok_or_else(|| refused("a lease lasts between a millisecond and a day"))?;

            let holder_id = self.new_holder();
            let open_call = LockCall {
                holder: holder_id,
                action: Action::Open(holder_id, ttl),
                name: name.clone(),
                max_holders,
                cluster: None,
                token: None,
                timeout: (if_held == IfHeld::Wait).then_some(self.timeout / 2),
                is_of_client: false,
            };

            let holder = LeaseHolder::new(self.tasks.now(), holder_id, ttl, self.timeout);
            let status = Arc::new(Monitor::new(Some(holder.status())));
            let (release, release_receiver) = oneshot::channel();
            let origin = Arc::<Origin>::default();
            let publisher = Publisher(Arc::clone(&status));
            self.tasks.spawn(Box::pin(Arc::clone(self).hold(
                holder,
                ttl,
                open_call,
                Arc::clone(&origin),
                publisher,
                release_receiver,
            )));
            let request = LockRequest { access: Arc::clone(self), status, origin, release: Some(release) };

            match request.until(|status| status != Status::Pending).await {
                Some(Status::Held { token, .. }) if !request.remaining().is_zero() => {
                    let cluster = *request.origin.cluster.get().expect("a cluster has opened the session");
                    Ok(Some(LockGuard { request, fence: Fence { cluster, holder: holder_id, name, token } }))
                }
                Some(status) if status.reason() == Some(Reason::Denied) => Ok(None),
                Some(_) => Err(request.lost().await),
                None => Err(self.port.closed().await),
            }
        })
    }

    /// Runs a lease holder until it has finished: sends its calls, passes it the answers, and publishes its
    /// status. `call_template` supplies the fields that all calls share. `release_receiver` delivers the
    /// request to release the lock.
    async fn hold(
        self: Arc<Self>,
        mut holder: LeaseHolder,
        ttl: Ttl,
        call_template: LockCall,
        origin: Arc<Origin>,
        publisher: Publisher,
        release_receiver: oneshot::Receiver<Releasing>,
    ) {
        let mut calls = FuturesUnordered::new();
        let mut release_receiver = release_receiver.fuse();
        // This variable keeps the `Releasing` alive, so that a shutdown waits until this task has ended.
        let mut _releasing = None;
        let mut wakeup = Wakeup::Deadline;
        // The pauses of this process before the present lease.
        let mut paused_before = self.tasks.paused();

        loop {
            // This task and the guard both read the clock under the lock of the status. Otherwise the task
            // could renew a lease that the guard has already seen expire.
            publisher.0.update(|status| {
                let now = self.tasks.now();
                match wakeup {
                    Wakeup::Input(input) => holder.handle(now, input),
                    Wakeup::Release(releasing) => {
                        _releasing = releasing;
                        holder.release(now);
                    }
                    Wakeup::Deadline => {}
                }

                while let Some(call) = holder.poll(now) {
                    let token =
                        if let Status::Held { token, .. } = holder.status() { Some(token) } else { None };
                    let cluster = origin.cluster.get().copied();
                    let request = LockCall { action: call.action, cluster, token, ..call_template.clone() };
                    calls.push(self.call(call, request, &origin));
                }
                if holder.status().reason() == Some(Reason::Lapsed) {
                    let paused = self.tasks.paused() - paused_before;
                    origin.end.get_or_init(|| Error::lease_lapsed(ttl.duration(), paused));
                } else if *status != Some(holder.status()) {
                    paused_before = self.tasks.paused();
                }
                *status = Some(holder.status());
            });

            let Some(deadline) = holder.deadline() else { return };
            let next_answer =
                async { if let Some(input) = calls.next().await { input } else { pending().await } };
            let next_input = async {
                select(pin!(self.until_replaced(&origin)), pin!(next_answer)).await.factor_first().0
            };
            wakeup = match self.tasks.until(deadline, select(pin!(next_input), &mut release_receiver)).await {
                Some(Either::Left((input, _))) => Wakeup::Input(input),
                Some(Either::Right((releasing, _))) => Wakeup::Release(releasing.ok()),
                None => Wakeup::Deadline,
            };
        }
    }

    /// Sends one call of a holder to the cluster, and translates the answer or the error into an input for
    /// the holder.
    async fn call(&self, call: lease_holder::Call, request: LockCall, origin: &Origin) -> Input {
        match self.port.lock(call::LockRequest::Single(Box::new(request))).await {
            // The node's wait for the grant has ended without a result. This input makes the holder ask
            // again.
            Ok(Answer::Lock(_, Reply::Queued { .. })) => Input::NotificationsMissed,
            Ok(Answer::Lock(cluster, reply)) => {
                origin.cluster.get_or_init(|| cluster);
                Input::Replied(call, reply)
            }
            Err(error) if is_final(&error, call.action) => origin.end_with(error),
            Err(error) if !error.may_have_taken_effect() => Input::Refused(call),
            Ok(_) | Err(_) => Input::InDoubt(call),
        }
    }

    /// Waits until the client follows a restored cluster, and then ends the session of the holder. Without
    /// this wait, the holder would notice the restore only at its next renewal, which may be hours away.
    /// Never returns if the session is not open yet, or has ended already.
    async fn until_replaced(&self, origin: &Origin) -> Input {
        let Some(&cluster) = origin.cluster.get() else { return pending().await };
        if origin.end.get().is_some() {
            return pending().await;
        }

        self.port.replaced(cluster).await;
        origin.end_with(Error::new(ErrorKind::Restored, "its cluster was restored: take the lock again"))
    }
}

/// Returns true if no repetition of a call can succeed. A `Close` is repeated until its lease has expired.
fn is_final(error: &Error, action: Action) -> bool {
    let is_permanent = matches!(error.kind(), ErrorKind::LockLost | ErrorKind::Outdated);
    is_permanent && !matches!(action, Action::Close(_))
}

impl Origin {
    /// Notes why the holder has to give up, and returns the input that ends its session.
    fn end_with(&self, error: Error) -> Input {
        self.end.get_or_init(|| error.certain());
        Input::Notified(Reply::SessionExpired)
    }
}

impl LockRequest {
    /// Waits until the status satisfies `is_awaited`, and returns that status. Returns `None` if the node
    /// stops first.
    async fn until(&self, is_awaited: impl Fn(Status) -> bool) -> Option<Status> {
        self.status.until(|status| Some(*status).filter(|status| status.is_none_or(&is_awaited))).await
    }

    fn remaining(&self) -> Duration {
        self.status
            .read(|status| status.map_or(Duration::ZERO, |status| status.remaining(self.access.tasks.now())))
    }

    /// Waits until the holder has lost or given up the lock, and returns the reason as an error.
    async fn lost(&self) -> Error {
        match self.until(|status| status.reason().is_some()).await.and_then(Status::reason) {
            None => {
                let cause = self.access.port.closed().await;
                Error::lock_lost(&cause).with_source(cause)
            }
            Some(Reason::Unavailable) => self.access.port.unavailable(),
            Some(Reason::Full(_)) => {
                let message =
                    "the lock table is full, or this client has its share of it: release some locks";
                Error::new(ErrorKind::Overloaded, message)
            }
            Some(Reason::Lapsed | Reason::SessionEnded) => match self.origin.end.get() {
                Some(error) if error.kind() == ErrorKind::Restored => {
                    Error::lock_lost(error).with_source(error.clone())
                }
                Some(error) => error.clone(),
                None => Error::lock_lost("its lease has expired, or an operator has broken it"),
            },
            Some(_) => Error::lock_lost("its request has ended"),
        }
    }

    fn release(&mut self) {
        if let Some(release) = self.release.take() {
            self.access.releases.update(|count| *count += 1);
            // The send fails if the holder has finished already, and then there is nothing to release.
            let _ = release.send(Releasing(Arc::clone(&self.access)));
        }
    }
}

impl LockGuard {
    /// The fencing token. It is greater than that of all earlier holders.
    #[must_use]
    pub const fn token(&self) -> u64 {
        self.fence.token.get()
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
    pub async fn release(mut self) -> Result<(), Error> {
        if self.remaining().is_zero() {
            return Err(self.lost().await);
        }
        self.request.release();

        let tasks = &self.request.access.tasks;
        let has_finished = |status| matches!(status, Status::Closed(_) | Status::Abandoned(_));
        let deadline = tasks.now().after(self.request.access.timeout.saturating_mul(2));
        match tasks.until(deadline, self.request.until(has_finished)).await {
            Some(Some(Status::Closed(_))) => Ok(()),
            Some(_) | None => Err(self.request.access.port.unavailable().in_doubt()),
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
        // If the task is dropped before its holder has finished, the status becomes `None`. Waiters then know
        // that the node has stopped.
        self.0.update(|status| status.take_if(|status| status.reason().is_none()));
    }
}

impl Drop for Releasing {
    fn drop(&mut self) {
        self.0.releases.update(|count| *count -= 1);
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
