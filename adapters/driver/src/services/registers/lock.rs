//! The lock of a register. [`quorate::paxos::lock`] has its rules.
//!
//! A task of the node acquires, renews and releases it. So a caller that gives up leaves no lock behind.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{BoxFuture, FutureExt, Shared};
use quorate::paxos::lock::{Grant, Holder, Lock, LockChange, Observer};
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
    /// For each register, the observer that measures how long its lock has stayed unchanged. An observer
    /// outlasts a wait, so that short waits add up.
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
    /// call needs two round trips again. In a `select!` loop that repeats faster than that, keep the future
    /// outside of the loop.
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
        let holder = Arc::new(Monitor::new(Holder::new(id, ttl_millis)));
        let (grant, granted) = oneshot::channel();
        let task = LockTask { node: Arc::clone(node), locks, register, id, holder, rng: Rng::new(id) };
        node.handle.tasks().spawn(task.run(grant).boxed());

        let Ok(guard) = granted.await else { return Err(node.stop_error().await) };
        guard
    }
}

/// The lock of a register. Its node renews the lease, and releases the lock when this is dropped.
#[must_use = "dropping the guard releases the lock"]
pub struct RegisterGuard {
    token: u64,
    holder: Arc<Monitor<Holder>>,
    clock: Arc<dyn Tasks>,
    result: Shared<oneshot::Receiver<Result<(), Error>>>,
    /// Dropping it makes the task release the lock.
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
        self.holder.read(|holder| {
            let now = self.clock.now();
            holder.grant(now).map_or(Duration::ZERO, |grant| grant.expires_at.since(now))
        })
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

/// Sends the changes of one [`Holder`], on behalf of one caller.
struct LockTask<V: RegisterValue> {
    node: Arc<Port<Service<V>>>,
    locks: Arc<Monitor<Locks>>,
    register: u16,
    /// The number of the holder.
    id: u64,
    holder: Arc<Monitor<Holder>>,
    rng: Rng,
}

impl<V: RegisterValue> LockTask<V> {
    /// Serves the caller, and then releases a lock that may be left.
    async fn run(mut self, grant: oneshot::Sender<Result<RegisterGuard, Error>>) {
        self.serve(grant).await;

        while let Some(release) = self.with_holder(Holder::release) {
            let answer = self.change(release).await;
            if answer.is_err() {
                self.node.handle.tasks().sleep(Duration::from_micros(POLL_MICROS)).await;
            }
        }
        self.locks.update(|locks| locks.claims.remove(&self.id));
    }

    async fn serve(&mut self, grant: oneshot::Sender<Result<RegisterGuard, Error>>) {
        let token = match self.acquire(|| grant.is_canceled()).await {
            Ok(token) => token,
            Err(error) => {
                let _ = grant.send(Err(error));
                return;
            }
        };

        let (_keep, dropped) = oneshot::channel();
        let (report, result) = oneshot::channel();
        let holder = Arc::clone(&self.holder);
        let clock = Arc::clone(&self.node.handle.0);
        let guard = RegisterGuard { token, holder, clock, result: result.shared(), _keep };
        // If the caller has left, this drops the guard, and the lock is released at once.
        drop(grant.send(Ok(guard)));

        let renewed = self.renew_until(dropped).await;
        // This ends the grant, so a guard that learns of its loss has no time remaining.
        let release = self.with_holder(Holder::release);
        let result = match (renewed, release) {
            (Some(()), Some(release)) => self.release(token, release).await,
            (None, _) | (_, None) => Err(Error::lock_lost("no majority has renewed its lease in time")),
        };
        let _ = report.send(result);
    }

    /// Polls the lock until this holder has acquired it, and returns the fencing token.
    async fn acquire(&mut self, is_cancelled: impl Fn() -> bool) -> Result<u64, Error> {
        while !is_cancelled() {
            let (_, lock) = self.node.read(self.register).await?;
            let acquisition = self.locks.update(|locks| {
                let observer = locks.observers.entry(self.register).or_default();
                self.with_holder(|holder, now| holder.acquire(now, &lock, observer))
            });

            if let Some(acquisition) = acquisition {
                self.change(acquisition).await?;
                if let Some(grant) = self.grant() {
                    return Ok(grant.token);
                }
                if self.holder.read(Holder::has_claim) {
                    let reason = "its lease expired before it was granted: choose a longer `ttl`";
                    return Err(Error::lock_lost(reason));
                }
            }
            self.node.handle.tasks().sleep(Duration::from_micros(self.rng.below(POLL_MICROS))).await;
        }
        Err(Error::lock_lost("its caller has given up"))
    }

    /// Renews the lease until the guard is dropped. Returns `None` if the lock is lost before that.
    async fn renew_until(&self, mut dropped: oneshot::Receiver<()>) -> Option<()> {
        let tasks = self.node.handle.tasks();

        // Bounded by the life of the guard.
        loop {
            let grant = self.grant()?;
            if tasks.until(grant.renew_at, &mut dropped).await.is_some() {
                return Some(());
            }

            // If the renewal fails, the guard still relies on the rest of its lease. So the loop continues.
            let renewal = self.with_holder(Holder::renew)?;
            let _ = tasks.until(grant.expires_at, self.change(renewal)).await?;
        }
    }

    async fn release(&self, token: u64, release: LockChange) -> Result<(), Error> {
        let lock = self.change(release).await?;
        if lock.token == token { Ok(()) } else { Err(Error::lock_lost("another guard has taken it over")) }
    }

    /// Sends a change, and passes the answer to the holder.
    async fn change(&self, change: LockChange) -> Result<Lock, Error> {
        self.locks.update(|locks| locks.claims.insert(self.id));
        let (Ok((_, lock)) | Err((_, lock))) = self.node.run(self.register, Some(Edit::Lock(change))).await?;

        self.with_holder(|holder, now| holder.on_answer(now, &lock));
        if !self.holder.read(Holder::has_claim) {
            self.locks.update(|locks| locks.claims.remove(&self.id));
        }
        Ok(lock)
    }

    fn grant(&self) -> Option<Grant> {
        self.with_holder(|holder, now| holder.grant(now))
    }

    /// Calls the holder with the time. The guard shares the holder, so the clock is read under its mutex.
    fn with_holder<T>(&self, call: impl FnOnce(&mut Holder, Instant) -> T) -> T {
        self.holder.update(|holder| call(holder, self.node.handle.now()))
    }
}

impl fmt::Debug for RegisterGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RegisterGuard({})", self.token)
    }
}
