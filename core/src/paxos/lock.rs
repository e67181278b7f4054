//! A lock as a plain value: who holds it, for how long, and its fencing token.
//!
//! The lock can be stored in any register whose [changes](Change) a majority chooses, so it needs no lock
//! server. There is no common clock. A waiting client takes the lock over after it has seen the same
//! [`Lease`] for the whole duration of that lease, by its own clock ([`Observer`]). There is no wait queue
//! either: clients retry after random delays. [`Holder`] is the logic of a client.
//!
//! ```text
//!           Acquire: token + 1              Renew: new nonce
//!   free ------------------------> held ---------------------.
//!     ^                            |  ^ ^--------------------'
//!     |         Release            |  |
//!     '----------------------------'  '-- Acquire after the lease expired: token + 1
//! ```
//!
//! A holder that was paused cannot know that its lease has expired. So the protected resource has to compare
//! [tokens](Lock::token), and reject any token below the highest that it has seen.
//!
//! ```
//! use quorate::Instant;
//! use quorate::paxos::{Change, lock::{Lease, Lock, LockChange, Observer}};
//!
//! let lease = |holder, nonce| Lease { holder, nonce, ttl_millis: 10_000 };
//! let ann = lease(1, 0xA);
//! let bob = lease(2, 0xB);
//! let lock = LockChange::Acquire { lease: ann, expired: None }.apply(&Lock::default()).expect("it is free");
//!
//! let mut observer = Observer::default();
//! let seconds = |seconds: u64| Instant::from_micros(seconds * 1_000_000);
//! assert_eq!(observer.expired(seconds(100), &lock), None);
//! assert_eq!(observer.expired(seconds(105), &lock), None);
//! let expired = observer.expired(seconds(111), &lock);
//! let lock = LockChange::Acquire { lease: bob, expired }.apply(&lock).expect("Ann's lease is over");
//! assert_eq!((lock.token, lock.lease), (2, Some(bob)));
//! ```

mod holder;

pub use holder::{Grant, Holder};

use super::Change;
use crate::Instant;
use core::time::Duration;
use postcard::experimental::max_size::MaxSize;
use serde::{Deserialize, Serialize};

/// The state of a lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// Fencing token of the last grant, from 1. It rises with each grant.
    pub token: u64,
    /// `None` if the lock is free.
    pub lease: Option<Lease>,
}

impl MaxSize for Lock {
    const POSTCARD_MAX_SIZE: usize = <(u64, Option<(u64, u64, u32)>)>::POSTCARD_MAX_SIZE;
}

/// The right to hold a lock for some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Number of the client.
    pub holder: u64,
    /// Changes with each acquisition and renewal. Observers recognise a live holder by that change.
    pub nonce: u64,
    /// Duration of the lease.
    pub ttl_millis: u32,
}

impl Lease {
    const fn ttl(&self) -> Duration {
        Duration::from_millis(self.ttl_millis as u64)
    }

    /// The time at which the lease expires for the holder, by the holder's clock. `sent` is a time before the
    /// holder first sent the request that acquired or renewed the lock.
    pub const fn expires_at(&self, sent: Instant) -> Instant {
        sent.after(self.ttl())
    }
}

/// A change of a [`Lock`]. A repeated change has no further effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockChange {
    /// Takes the lock if it is free.
    Acquire {
        /// The lease of the new holder.
        lease: Lease,
        /// The lease that an [`Observer`] has seen expire, if any. If that lease is still current, the lock
        /// is taken over.
        expired: Option<Lease>,
    },
    /// Extends the lease. Fails if another client has taken the lock over.
    Renew {
        /// The token of the holder.
        token: u64,
        /// The lease that replaces the current one.
        lease: Lease,
    },
    /// Frees the lock if this client holds it. This change never fails. It also undoes an `Acquire` whose
    /// outcome is unknown, and for which the client therefore has no token.
    Release {
        /// The number of the client.
        holder: u64,
    },
}

impl Change for LockChange {
    type Value = Lock;

    fn apply(&self, lock: &Lock) -> Option<Lock> {
        match *self {
            // A repeated `Acquire` succeeds if the first attempt has already taken effect.
            Self::Acquire { lease, .. } if lock.lease == Some(lease) => Some(*lock),
            Self::Acquire { lease, expired } => {
                // Rule paxos.lock.held: A held lock is taken over only from a lease that has expired, and was
                // not renewed since.
                let is_available = lock.lease.is_none() || lock.lease == expired;
                // Rule paxos.lock.token: Each grant has a higher token than all before it.
                let token = lock.token + 1;
                is_available.then_some(Lock { token, lease: Some(lease) })
            }
            Self::Renew { token, lease } => {
                // Rule paxos.lock.renew: Only the latest holder renews the lock, and only until it releases
                // the lock.
                let is_holder = lock.token == token && lock.lease.is_some();
                is_holder.then_some(Lock { token, lease: Some(lease) })
            }
            Self::Release { holder } => {
                // Rule paxos.lock.release: Only the latest holder releases the lock.
                let is_holder = lock.lease.is_some_and(|lease| lease.holder == holder);
                Some(if is_holder { Lock { lease: None, ..*lock } } else { *lock })
            }
        }
    }
}

/// Measures, for a waiting client, how long the lease of a lock has stayed unchanged.
#[derive(Clone, Copy, Debug, Default)]
pub struct Observer {
    lease: Option<Lease>,
    since: Instant,
}

impl Observer {
    /// Returns the lease if it has expired, which means that this observer has seen no other lease for the
    /// lease's duration plus 3 %. The margin, 1/32 of the duration, covers clocks that run within 1.5 % of
    /// real time.
    ///
    /// `now` is a time after `lock` was read.
    pub fn expired(&mut self, now: Instant, lock: &Lock) -> Option<Lease> {
        // A renewal changes the nonce. If the timer kept running, the lock could be taken from a live holder.
        // Rule paxos.lock.observed: A renewed lease counts from the time at which it was first seen.
        if self.lease != lock.lease {
            *self = Self { lease: lock.lease, since: now };
        }

        self.lease.filter(|lease| now.since(self.since) >= lease.ttl() + lease.ttl() / 32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Rng;

    const TTL_MILLIS: u32 = 1_000;

    /// A client whose clock runs up to 1.5 % too fast or too slow.
    struct Client {
        clock_ppm: u64,
        observer: Observer,
        holder: Holder,
    }

    impl Client {
        fn clock(&self, now: u64) -> Instant {
            Instant::from_micros((u128::from(now) * u128::from(self.clock_ppm) / 1_000_000) as u64)
        }

        fn believes_to_hold(&self, now: u64) -> bool {
            self.holder.grant(self.clock(now)).is_some()
        }

        /// Sends the next request. Some time passes before it takes effect, and again before the answer.
        fn act(&mut self, lock: &mut Lock, now: &mut u64, rng: &mut Rng) {
            let sent = self.clock(*now);
            let change = match self.holder.grant(sent) {
                Some(_) if rng.below(8) == 0 => self.holder.release(sent),
                Some(_) => self.holder.renew(sent),
                None => {
                    self.holder = Holder::new(rng.next(), TTL_MILLIS);
                    self.holder.acquire(sent, lock, &mut self.observer)
                }
            };
            let Some(change) = change else { return };

            *now += rng.below(20_000);
            *lock = change.apply(lock).unwrap_or(*lock);
            *now += rng.below(20_000);
            self.holder.on_answer(self.clock(*now), lock);
        }
    }

    #[test]
    fn lock_has_one_holder_although_clocks_drift() {
        let mut takeovers = 0;
        for seed in 0..300 {
            let mut rng = Rng::new(seed);
            let mut lock = Lock::default();
            let mut now = 1;
            let mut clients = [1, 2, 3].map(|id| {
                let clock_ppm = 985_000 + rng.below(30_001);
                Client { clock_ppm, observer: Observer::default(), holder: Holder::new(id, TTL_MILLIS) }
            });

            for _ in 0..300 {
                // Now and then, all clients are silent for about the duration of a lease.
                let longest = if rng.below(8) == 0 { 1_100_000 } else { 100_000 };
                now += rng.below(longest);
                let before = lock;
                clients[rng.below(3) as usize].act(&mut lock, &mut now, &mut rng);

                assert!(lock.token >= before.token && lock.token <= before.token + 1);
                let holders = clients.iter().filter(|client| client.believes_to_hold(now));
                assert!(holders.count() <= 1, "seed {seed}");
                let is_takeover = before.lease.is_some() && lock.token > before.token;
                if is_takeover {
                    takeovers += 1;
                }
            }
        }
        assert!(takeovers > 100, "only {takeovers} expired leases");
    }

    #[test]
    fn repeated_change_has_no_further_effect() {
        let lease = |nonce| Lease { holder: 1, nonce, ttl_millis: TTL_MILLIS };
        let mut lock = Lock::default();
        for change in [
            LockChange::Acquire { lease: lease(1), expired: None },
            LockChange::Renew { token: 1, lease: lease(2) },
            LockChange::Release { holder: 1 },
        ] {
            lock = change.apply(&lock).expect("the client is the holder");
            assert_eq!(change.apply(&lock), Some(lock));
        }
    }

    #[test]
    fn former_holder_neither_renews_nor_releases() {
        let lease = |holder| Lease { holder, nonce: holder, ttl_millis: TTL_MILLIS };
        let acquire = |holder, expired| LockChange::Acquire { lease: lease(holder), expired };
        let first = acquire(1, None).apply(&Lock::default()).expect("it is free");
        assert_eq!(acquire(2, None).apply(&first), None);

        let second = acquire(2, first.lease).apply(&first).expect("the lease has expired");
        assert_eq!(LockChange::Renew { token: 1, lease: lease(1) }.apply(&second), None);
        assert_eq!(LockChange::Release { holder: 1 }.apply(&second), Some(second));

        let released = Lock { token: 2, lease: None };
        assert_eq!(LockChange::Release { holder: 2 }.apply(&second), Some(released));
        assert_eq!(LockChange::Renew { token: 2, lease: lease(2) }.apply(&released), None);
    }
}
