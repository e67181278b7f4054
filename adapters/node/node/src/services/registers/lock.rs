//! The lock of a register. [`quorate::paxos::lock`] has its rules.
//!
//! A background task of the node acquires, renews and releases the lock. So a caller that drops its future
//! does not leave the lock held.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{BoxFuture, FutureExt, Shared};
use quorate::paxos::lock::{Grant, Holder, Lock, LockChange, Observer};
use quorate::{Instant, Rng};

use super::{Edit, Port, RegisterValue, Registers, Service};
use crate::error::Error;
use crate::event_loop::Runtime;
use crate::event_loop::handle::Tasks;
use crate::services::refused;
use crate::sync::Monitor;

/// The longest time between two reads of a lock that another client holds.
const POLL_MICROS: u64 = 100_000;

/// The state that the lock holders of one node share.
pub(super) struct Locks {
    /// Generates the IDs of holders.
    rng: Rng,
    /// For each register, the observer that measures how long the register's lock has stayed unchanged. All
    /// waiters of this node share the observer, so several short waits can add up to a whole lease.
    observers: BTreeMap<u16, Observer>,
    /// The IDs of this node's holders that hold a lock, or that may have acquired a lock without learning of
    /// it.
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
    /// Waits for the lock of a register, without a timeout. The lock does not restrict changes of the
    /// register's value. Waiters are served in no particular order. If the holder fails, a waiter takes over
    /// once its node has seen the lock unchanged for `ttl`.
    ///
    /// Fails if no majority answers, or if `ttl` is shorter than a round trip or longer than 49 days.
    ///
    /// If the future is dropped, the node releases any lock that it has acquired for the call. A new call
    /// starts over, and needs two round trips. So if a `select!` loop repeats faster than two round trips,
    /// create the future outside of the loop.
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

    /// Spawns the task that acquires, renews and releases the lock. Waits until that task sends a guard or an
    /// error.
    async fn acquire(self, register: u16, ttl: Duration) -> Result<RegisterGuard, Error> {
        let too_long = |_| refused("`ttl` is too long: choose at most 49 days");
        let ttl_millis = ttl.as_millis().try_into().map_err(too_long)?;
        let id = self.locks.update(|locks| locks.rng.next());

        let node = &self.node.port;
        let locks = Arc::clone(&self.locks);
        let holder = Arc::new(Monitor::new(Holder::new(id, ttl_millis)));
        let (guard_sender, guard_receiver) = oneshot::channel();
        let task = LockTask { node: Arc::clone(node), locks, register, ttl, id, holder, rng: Rng::new(id) };
        node.handle.tasks().spawn(task.run(guard_sender).boxed());

        let Ok(guard) = guard_receiver.await else { return Err(node.stop_error().await) };
        guard
    }
}

/// The held lock of a register. The node renews the lease. Dropping the guard only starts the release, so
/// await [`release`](Self::release) or the node's `shutdown` before the program ends.
#[derive(derive_more::Debug)]
#[debug("RegisterGuard({})", self.token)]
#[must_use = "dropping the guard releases the lock"]
pub struct RegisterGuard {
    token: u64,
    holder: Arc<Monitor<Holder>>,
    clock: Arc<dyn Tasks>,
    result: Shared<oneshot::Receiver<Result<(), Error>>>,
    /// Nothing is sent on this channel. Dropping the sender makes the background task release the lock.
    _release_on_drop: oneshot::Sender<()>,
}

impl RegisterGuard {
    /// The fencing token. It is greater than that of all earlier holders.
    #[must_use]
    pub const fn token(&self) -> u64 {
        self.token
    }

    /// The remaining time of the lease. No other guard can acquire the lock during this time, even if the
    /// lease is not renewed again.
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

    /// Releases the lock, and waits until a majority has stored the release. Fails if the lock was already
    /// lost, or if no majority answers. The release continues if the future is dropped.
    pub fn release(self) -> BoxFuture<'static, Result<(), Error>> {
        let result = self.result();
        drop(self);
        Box::pin(result)
    }

    /// Waits until the background task has released the lock (`Ok`), or has lost it or failed to release it
    /// (`Err`).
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
    ttl: Duration,
    /// The ID of the holder.
    id: u64,
    holder: Arc<Monitor<Holder>>,
    rng: Rng,
}

impl<V: RegisterValue> LockTask<V> {
    /// Acquires, renews and releases the lock for the caller. Afterwards the lock may still be held, for
    /// example if a request got no answer. The release is then repeated until it is answered, or until the
    /// lease has expired.
    async fn run(mut self, guard_sender: oneshot::Sender<Result<RegisterGuard, Error>>) {
        self.serve(guard_sender).await;

        while let Some(release) = self.with_holder(Holder::release) {
            let answer = self.change(release).await;
            if answer.is_err() {
                self.node.handle.tasks().sleep(Duration::from_micros(POLL_MICROS)).await;
            }
        }
        self.locks.update(|locks| locks.claims.remove(&self.id));
    }

    /// Acquires the lock, and sends a guard to the caller. Renews the lease until the guard is dropped or the
    /// lock is lost. If the lock is not lost, then tries once to release it. Reports the result to the guard.
    async fn serve(&mut self, guard_sender: oneshot::Sender<Result<RegisterGuard, Error>>) {
        let token = match self.acquire(|| guard_sender.is_canceled()).await {
            Ok(token) => token,
            Err(error) => {
                let _ = guard_sender.send(Err(error));
                return;
            }
        };

        let (_release_on_drop, guard_dropped) = oneshot::channel();
        let (result_sender, result) = oneshot::channel();
        let holder = Arc::clone(&self.holder);
        let clock = Arc::clone(&self.node.handle.0);
        let guard = RegisterGuard { token, holder, clock, result: result.shared(), _release_on_drop };
        // If the caller has left, this drops the guard, and the lock is released at once.
        drop(guard_sender.send(Ok(guard)));

        let mut paused_before = self.node.handle.tasks().paused();
        let renewed = self.renew_until(guard_dropped, &mut paused_before).await;
        // `Holder::release` ends the lease locally before the result is reported. So once a guard learns that
        // its lock is lost, its `remaining` time is zero.
        let release = self.with_holder(Holder::release);
        let result = match (renewed, release) {
            (Some(()), Some(release)) => self.release(token, release).await,
            (None, _) | (_, None) => {
                Err(Error::lease_lapsed(self.ttl, self.node.handle.tasks().paused() - paused_before))
            }
        };
        let _ = result_sender.send(result);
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
                // The register has this holder's lease, but the answer came too late to rely on it.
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
    /// `paused_before` follows the pauses of this process up to the last renewal.
    async fn renew_until(
        &self,
        mut guard_dropped: oneshot::Receiver<()>,
        paused_before: &mut Duration,
    ) -> Option<()> {
        let tasks = self.node.handle.tasks();

        // Bounded by the life of the guard.
        loop {
            let grant = self.grant()?;
            if tasks.until(grant.renew_at, &mut guard_dropped).await.is_some() {
                return Some(());
            }

            // A failed renewal is ignored and retried, because the lease stays valid until `expires_at`. The
            // lock is lost only if no renewal succeeds before that time.
            let renewal = self.with_holder(Holder::renew)?;
            if tasks.until(grant.expires_at, self.change(renewal)).await?.is_err() {
                tasks.until(grant.expires_at, tasks.sleep(Duration::from_micros(POLL_MICROS))).await?;
            } else if self.grant().is_some() {
                *paused_before = tasks.paused();
            }
        }
    }

    /// Sends the release of the lock. Fails if the lock has a newer fencing token than `token`, which means
    /// that another holder has taken it over.
    async fn release(&self, token: u64, release: LockChange) -> Result<(), Error> {
        let lock = self.change(release).await?;
        if lock.token == token { Ok(()) } else { Err(Error::lock_lost("another guard has taken it over")) }
    }

    /// Applies a change to the lock, passes the resulting lock to the holder, and returns that lock. `claims`
    /// lists the holder from before the request until the holder is known not to have the lock, so that a
    /// shutdown waits for the release.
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

    /// Calls a function with the holder and the current time. The clock is read under the holder's mutex,
    /// which the guard shares. With an earlier time, a renewal could extend a lease that the guard has just
    /// seen expire.
    fn with_holder<T>(&self, call: impl FnOnce(&mut Holder, Instant) -> T) -> T {
        self.holder.update(|holder| call(holder, self.node.handle.now()))
    }
}
