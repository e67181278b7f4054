//! The lock of a register. [`quorate::paxos::lock`] has its rules.
//!
//! A task of the node acquires, renews and releases it. So a caller that gives up leaves no lock behind.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{BoxFuture, FutureExt, Shared};
use quorate::paxos::lock::{Lease, LockChange, Observer};
use quorate::{Instant, Rng};

use super::{Edit, Port, RegisterValue, Registers, Service};
use crate::driver::Runtime;
use crate::driver::handle::Tasks;
use crate::replica::Error;
use crate::services::refused;
use crate::sync::Monitor;

/// The longest time between two looks at a lock that is held.
const POLL_MICROS: u64 = 100_000;

/// The state that the lock holders of one node share.
pub(super) struct Locks {
    /// Draws the numbers of holders.
    rng: Rng,
    /// The observers by register. They outlast a wait, so that short waits add up.
    observers: BTreeMap<u16, Observer>,
    /// The holders that have a lock, or may have one.
    claims: BTreeSet<u64>,
}

impl Locks {
    pub(super) fn new(seed: u64) -> Self {
        Self { rng: Rng::new(seed), observers: BTreeMap::new(), claims: BTreeSet::new() }
    }

    pub(super) fn are_released(&self) -> bool {
        self.claims.is_empty()
    }
}

impl<V: RegisterValue, R: Runtime> Registers<V, R> {
    /// Waits without a limit for the lock of a register, which does not restrict changes of its value.
    /// Waiters are served in no order. If the holder fails, a waiter takes over after its node has watched
    /// the lock for `ttl`.
    ///
    /// Fails if no majority answers, or if `ttl` is shorter than a round trip or longer than 49 days.
    ///
    /// A future that is dropped holds nothing: the node releases a lock that it has taken meanwhile. A new
    /// call needs two round trips again, so keep the future in a loop whose turns are shorter.
    pub fn lock(&self, register: u16, ttl: Duration) -> BoxFuture<'static, Result<RegisterGuard, Error>> {
        Box::pin(self.clone().acquire(register, ttl))
    }

    /// As [`lock`](Self::lock), but returns `None` after `wait`.
    pub fn lock_within(
        &self,
        register: u16,
        ttl: Duration,
        wait: Duration,
    ) -> BoxFuture<'static, Result<Option<RegisterGuard>, Error>> {
        let this = self.clone();
        Box::pin(async move {
            this.node.port.within(wait, this.clone().acquire(register, ttl)).await?.transpose()
        })
    }

    async fn acquire(self, register: u16, ttl: Duration) -> Result<RegisterGuard, Error> {
        let too_long = |_| refused("`ttl` is too long: choose at most 49 days");
        let ttl_millis = ttl.as_millis().try_into().map_err(too_long)?;
        let id = self.locks.update(|locks| locks.rng.next());

        let node = &self.node.port;
        let locks = Arc::clone(&self.locks);
        let lease = Lease { holder: id, nonce: 0, ttl_millis };
        let (grant, granted) = oneshot::channel();
        let holder = Holder { node: Arc::clone(node), locks, register, lease, rng: Rng::new(id) };
        node.handle.tasks().spawn(holder.run(grant).boxed());

        let Ok(guard) = granted.await else { return Err(node.stop_error().await) };
        guard
    }
}

/// The lock of a register. Its node renews the lease, and releases the lock when this is dropped.
#[must_use = "dropping the guard releases the lock"]
pub struct RegisterGuard {
    token: u64,
    /// The time at which the lease expires.
    expires_at: Arc<Monitor<Instant>>,
    clock: Arc<dyn Tasks>,
    result: Shared<oneshot::Receiver<Result<(), Error>>>,
    /// Dropping it makes the holder release the lock.
    _keep: oneshot::Sender<()>,
}

impl RegisterGuard {
    /// The fencing token. It is greater than that of all earlier holders.
    #[must_use]
    pub const fn token(&self) -> u64 {
        self.token
    }

    /// The time for which no other guard gets the lock, even if it is not renewed again.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.expires_at.read(|expires_at| expires_at.since(self.clock.now()))
    }

    /// Waits until the lease has expired or the node has stopped, and returns the reason.
    pub fn lost(&self) -> BoxFuture<'static, Error> {
        Box::pin(
            self.result().map(|result| result.err().unwrap_or_else(|| Error::lock_lost("it was released"))),
        )
    }

    /// Releases the lock, and waits for that. Fails if it was lost before, or if no majority answers.
    /// The release continues if the future is dropped.
    pub fn release(self) -> BoxFuture<'static, Result<(), Error>> {
        let result = self.result();
        drop(self);
        Box::pin(result)
    }

    fn result(&self) -> impl Future<Output = Result<(), Error>> + use<> {
        self.result
            .clone()
            .map(|result| result.unwrap_or_else(|_| Err(Error::lock_lost("its node has stopped"))))
    }
}

struct Holder<V: RegisterValue> {
    node: Arc<Port<Service<V>>>,
    locks: Arc<Monitor<Locks>>,
    register: u16,
    lease: Lease,
    rng: Rng,
}

impl<V: RegisterValue> Holder<V> {
    /// Serves a caller, and then tries for one `ttl` to release a lock that may be left.
    async fn run(mut self, grant: oneshot::Sender<Result<RegisterGuard, Error>>) {
        self.serve(grant).await;

        let tasks = self.node.handle.tasks();
        let holder = self.lease.holder;
        let end = self.lease.expires_at(tasks.now());
        while self.locks.read(|locks| locks.claims.contains(&holder)) {
            let withdrawn = self.change(LockChange::Withdraw { holder }).await;
            if withdrawn.is_ok() || tasks.now() >= end {
                break;
            }
            tasks.sleep(Duration::from_micros(POLL_MICROS)).await;
        }
        self.locks.update(|locks| locks.claims.remove(&holder));
    }

    async fn serve(&mut self, grant: oneshot::Sender<Result<RegisterGuard, Error>>) {
        let (token, expires_at) = match self.acquire(|| grant.is_canceled()).await {
            Ok((token, expires_at)) => (token, Arc::new(Monitor::new(expires_at))),
            Err(error) => {
                let _ = grant.send(Err(error));
                return;
            }
        };

        let (_keep, dropped) = oneshot::channel();
        let (report, result) = oneshot::channel();
        let clock = Arc::clone(&self.node.handle.0);
        let guard =
            RegisterGuard { token, expires_at: expires_at.clone(), clock, result: result.shared(), _keep };
        // If the caller has left, this drops the guard, and `hold` releases the lock at once.
        drop(grant.send(Ok(guard)));

        let result = self.hold(token, &expires_at, dropped).await;
        let _ = report.send(result);
    }

    /// Returns the token, and the end of the lease.
    async fn acquire(&mut self, is_cancelled: impl Fn() -> bool) -> Result<(u64, Instant), Error> {
        while !is_cancelled() {
            // Unlike an attempt to acquire, a read does not delay the renewals of the holder.
            let (_, lock) = self.node.read(self.register).await?;
            let now = self.node.handle.now();
            let (lease, expires_at) = self.next_lease();
            let expired = self
                .locks
                .update(|locks| locks.observers.entry(self.register).or_default().expired(now, &lock));

            if lock.lease == expired
                && let Some(token) = self.change(LockChange::Acquire { lease, expired }).await?
            {
                if self.node.handle.now() >= expires_at {
                    return Err(Error::lock_lost(
                        "its lease expired before it was granted: choose a longer `ttl`",
                    ));
                }
                return Ok((token, expires_at));
            }
            self.node.handle.tasks().sleep(Duration::from_micros(self.rng.below(POLL_MICROS))).await;
        }
        Err(Error::lock_lost("its caller has given up"))
    }

    /// Renews the lease whenever a third of its remaining time has passed, and releases the lock when the
    /// guard is dropped.
    async fn hold(
        &mut self,
        token: u64,
        expires_at: &Monitor<Instant>,
        mut dropped: oneshot::Receiver<()>,
    ) -> Result<(), Error> {
        let node = Arc::clone(&self.node);
        let tasks = node.handle.tasks();
        let end = || expires_at.read(|end| *end);

        // Bounded by the life of the guard.
        loop {
            let renew_at = tasks.now().after(end().since(tasks.now()) / 3);
            if tasks.until(renew_at, &mut dropped).await.is_some() {
                break;
            }

            let (lease, next_end) = self.next_lease();
            let renewed = tasks.until(end(), self.change(LockChange::Renew { token, lease })).await;
            match renewed.filter(|_| tasks.now() < end()) {
                Some(Ok(Some(_))) => expires_at.update(|end| *end = next_end),
                // The renewal has failed, but the guard relies on the rest of its lease. So keep the lock,
                // and try again.
                Some(Err(_)) => {}
                Some(Ok(None)) | None => {
                    expires_at.update(|end| *end = Instant::default());
                    return Err(Error::lock_lost("no majority has renewed its lease in time"));
                }
            }
        }

        let released = self.change(LockChange::Release { token }).await?;
        released.map(drop).ok_or_else(|| Error::lock_lost("another guard has taken it over"))
    }

    /// The lease for a request that is sent after this call, and its end.
    fn next_lease(&mut self) -> (Lease, Instant) {
        // Rule services.lock.nonce: Each renewal changes the lease, so that waiters begin to count again.
        self.lease.nonce = self.rng.next();
        (self.lease, self.lease.expires_at(self.node.handle.now()))
    }

    /// Returns the token if the lock has allowed the change.
    async fn change(&self, change: LockChange) -> Result<Option<u64>, Error> {
        self.locks.update(|locks| locks.claims.insert(self.lease.holder));
        let result = self.node.run(self.register, Some(Edit::Lock(change))).await?;

        let (Ok((_, lock)) | Err((_, lock))) = result;
        if lock.lease.is_none_or(|lease| lease.holder != self.lease.holder) {
            self.locks.update(|locks| locks.claims.remove(&self.lease.holder));
        }
        Ok(result.is_ok().then_some(lock.token))
    }
}

impl fmt::Debug for RegisterGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RegisterGuard({})", self.token)
    }
}
