//! The client of a lock, from its first attempt to its release.

use super::{Lease, Lock, LockChange, Observer};
use crate::Instant;

/// A client that acquires a [`Lock`] once, renews its lease, and releases it. The holder does no I/O.
///
/// [`acquire`](Self::acquire), [`renew`](Self::renew) and [`release`](Self::release) return the change to
/// send. The caller sends one change at a time, and passes the answer to [`on_answer`](Self::on_answer). A
/// change that gets no answer needs no call, because the holder assumes that it may have taken effect. The
/// caller chooses the pauses between attempts.
///
/// ```text
///            acquire              accepted in time
///   waiting --------> acquiring ------------------> holding --- taken over ---.
///      ^                |   |                          |                      v
///      '--- refused ----'   '------- release ----------'--> releasing -----> done
/// ```
///
/// If several tasks share a holder, each reads `now` under the mutex that protects the holder. Otherwise a
/// renewal with an earlier time could extend a lease that another task has just seen expire.
///
/// ```
/// use quorate::Instant;
/// use quorate::paxos::{Change, lock::{Holder, Lock, Observer}};
///
/// let seconds = |seconds: u64| Instant::from_micros(seconds * 1_000_000);
/// let mut holder = Holder::new(0xA11CE, 9_000);
/// let mut lock = Lock::default();
///
/// let acquisition = holder.acquire(seconds(100), &lock, &mut Observer::default()).expect("it is free");
/// lock = acquisition.apply(&lock).unwrap_or(lock);
/// holder.on_answer(seconds(101), &lock);
///
/// let grant = holder.grant(seconds(101)).expect("the answer came in time");
/// assert_eq!((grant.token, grant.renew_at, grant.expires_at), (1, seconds(103), seconds(109)));
/// assert_eq!(holder.grant(seconds(109)), None);
/// ```
#[derive(Debug)]
pub struct Holder {
    /// The lease of the latest acquisition or renewal.
    lease: Lease,
    /// A time before the latest acquisition or renewal was sent.
    requested_at: Instant,
    state: State,
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// The lock has no lease of this holder.
    Waiting,
    /// The lock may have a lease of this holder, but the holder must not rely on it.
    Acquiring,
    /// The lock was granted. The holder may rely on it before `expires_at`.
    Holding { token: u64, expires_at: Instant },
    /// The holder has given the lock up, and repeats its release before `until`.
    Releasing { until: Instant },
    /// The lock has no lease of this holder, and will get none.
    Done,
}

/// A lease that has not expired. Its times are those of the holder's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The fencing token.
    pub token: u64,
    /// The time for the next renewal: a third of the way from the latest request to `expires_at`. So failed
    /// renewals are repeated more often as the lease runs out.
    pub renew_at: Instant,
    /// No other client gets the lock before this time.
    pub expires_at: Instant,
}

impl Holder {
    /// A holder whose leases last for `ttl_millis`. No other holder of the lock may ever have the same `id`,
    /// so draw 64 random bits for each.
    pub const fn new(id: u64, ttl_millis: u32) -> Self {
        Self {
            lease: Lease { holder: id, nonce: 0, ttl_millis },
            requested_at: Instant::from_micros(0),
            state: State::Waiting,
        }
    }

    /// Returns the change that takes the lock, unless another client holds it, or this holder has already
    /// held or released it. `now` is a time after `lock` was read. A waiting client only reads, so that it
    /// does not delay the renewals of the present holder.
    ///
    /// The `observer` may outlive this holder, so that several short waits add up to a lease.
    pub fn acquire(&mut self, now: Instant, lock: &Lock, observer: &mut Observer) -> Option<LockChange> {
        // A `Release` identifies only the holder, not the lease. A delayed `Release` would therefore also
        // remove a lease that this holder acquired later.
        // Rule paxos.holder.once: A holder does not acquire the lock again after a grant or a release.
        let may_acquire = matches!(self.state, State::Waiting | State::Acquiring);
        if !may_acquire {
            return None;
        }

        // The lock may contain this holder's lease from an attempt that was answered late, or not at all. The
        // holder never relied on that lease, and may replace it at once.
        // Rule paxos.holder.abandoned: A holder does not wait for its own abandoned lease to expire.
        let abandoned = lock.lease.filter(|lease| lease.holder == self.lease.holder);
        let expired = observer.expired(now, lock).or(abandoned);
        // `lock.lease` equals `expired` if the lock is free, or if its lease has expired or is abandoned. In
        // any other case another client holds the lock.
        if lock.lease != expired {
            return None;
        }

        // Rule paxos.holder.claim: An acquisition without an answer may have taken effect, and is released.
        self.state = State::Acquiring;
        Some(LockChange::Acquire { lease: self.next_lease(now), expired })
    }

    /// Returns the change that extends the lease, or `None` without a [grant](Self::grant).
    pub fn renew(&mut self, now: Instant) -> Option<LockChange> {
        let token = self.grant(now)?.token;
        Some(LockChange::Renew { token, lease: self.next_lease(now) })
    }

    /// Gives the lock up, and returns the change that frees it. Call this again while no answer comes.
    /// Returns `None` if there is nothing to release, or if the first call was a whole lease ago. By then a
    /// waiting client can take the lock over.
    pub fn release(&mut self, now: Instant) -> Option<LockChange> {
        let until = match self.state {
            State::Waiting | State::Done => return None,
            State::Acquiring | State::Holding { .. } => self.lease.expires_at(now),
            State::Releasing { until } if now >= until => return None,
            State::Releasing { until } => until,
        };

        // Another client may get the lock before the answer arrives here.
        // Rule paxos.holder.release: The grant ends before the release is sent.
        self.state = State::Releasing { until };
        Some(LockChange::Release { holder: self.lease.holder })
    }

    /// Handles the answer to the latest change. `lock` is the value that a majority has chosen, whether the
    /// change was applied or rejected. Do not pass the result of a plain read, because the change may still
    /// take effect after the read.
    pub fn on_answer(&mut self, now: Instant, lock: &Lock) {
        let is_leased_to_self = lock.lease.is_some_and(|lease| lease.holder == self.lease.holder);
        if !is_leased_to_self {
            // Rule paxos.holder.overtaken: A holder loses its grant when it learns of a takeover.
            self.state = match self.state {
                State::Waiting | State::Acquiring => State::Waiting,
                State::Holding { .. } | State::Releasing { .. } | State::Done => State::Done,
            };
            return;
        }

        // Other clients may have started timing the lease as soon as the request arrived, long before the
        // answer.
        // Rule paxos.holder.request: A lease counts from its request.
        let expires_at = self.lease.expires_at(self.requested_at);
        let is_in_time = match self.state {
            State::Acquiring => now < expires_at,
            // The application may already have been told that the lock is lost.
            // Rule paxos.holder.expired: No renewal revives a lease that has expired.
            State::Holding { expires_at, .. } => now < expires_at,
            State::Waiting | State::Releasing { .. } | State::Done => false,
        };
        // The lock may still contain the lease of an earlier attempt of this holder. That lease expires
        // before `expires_at`, so the holder must not rely on it.
        // Rule paxos.holder.latest: Only the lease of the latest request grants the lock.
        let is_accepted = lock.lease == Some(self.lease);
        if is_accepted && is_in_time {
            self.state = State::Holding { token: lock.token, expires_at };
        }
    }

    /// The grant, while this holder has the lock. Once a grant has ended, the result stays `None`.
    pub fn grant(&self, now: Instant) -> Option<Grant> {
        let State::Holding { token, expires_at } = self.state else { return None };
        // Rule paxos.holder.ends: A grant ends with its lease, even if no answer says so.
        if now >= expires_at {
            return None;
        }

        let span_micros = expires_at.as_micros().saturating_sub(self.requested_at.as_micros());
        let renew_at = self.requested_at.after_micros(span_micros.div_ceil(3));
        Some(Grant { token, renew_at, expires_at })
    }

    /// Returns true if the lock may have a lease of this holder. If this returns true after an answer but
    /// there is no [grant](Self::grant), the answer came too late.
    pub const fn has_claim(&self) -> bool {
        match self.state {
            State::Acquiring | State::Holding { .. } | State::Releasing { .. } => true,
            State::Waiting | State::Done => false,
        }
    }

    /// The lease for a request that is sent after `now`.
    fn next_lease(&mut self, now: Instant) -> Lease {
        // A waiting client that sees the same lease for its whole duration takes the lock over.
        // Rule paxos.holder.nonce: Each renewal changes the lease, so that observers restart their timers.
        self.lease.nonce += 1;
        self.requested_at = now;
        self.lease
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::paxos::Change;

    const TTL_MILLIS: u32 = 900;

    fn at(millis: u64) -> Instant {
        Instant::from_micros(millis * 1_000)
    }

    fn acquire(holder: &mut Holder, millis: u64, lock: &Lock) -> Option<LockChange> {
        holder.acquire(at(millis), lock, &mut Observer::default())
    }

    fn apply(change: Option<LockChange>, lock: &Lock) -> Lock {
        change.expect("the holder sends a change").apply(lock).expect("the lock allows it")
    }

    /// A holder that has requested the lock at 0 ms and got it at 100 ms.
    fn granted() -> (Holder, Lock) {
        let mut holder = Holder::new(1, TTL_MILLIS);
        let lock = apply(acquire(&mut holder, 0, &Lock::default()), &Lock::default());
        assert_eq!(holder.grant(at(50)), None, "the answer has not arrived");
        holder.on_answer(at(100), &lock);
        (holder, lock)
    }

    /// The lock after another client has taken it over.
    fn taken_over(lock: &Lock) -> Lock {
        let lease = Lease { holder: 2, nonce: 1, ttl_millis: TTL_MILLIS };
        apply(Some(LockChange::Acquire { lease, expired: lock.lease }), lock)
    }

    #[test]
    fn lease_counts_from_its_request() {
        let (mut holder, lock) = granted();
        assert_eq!(holder.grant(at(899)), Some(Grant { token: 1, renew_at: at(300), expires_at: at(900) }));
        assert_eq!(holder.grant(at(900)), None);

        let lock = apply(holder.renew(at(300)), &lock);
        holder.on_answer(at(500), &lock);
        assert_eq!(holder.grant(at(500)), Some(Grant { token: 1, renew_at: at(600), expires_at: at(1_200) }));
    }

    #[test]
    fn unanswered_renewal_keeps_the_rest_of_the_lease() {
        let (mut holder, _) = granted();
        assert!(holder.renew(at(300)).is_some());
        assert_eq!(holder.grant(at(400)), Some(Grant { token: 1, renew_at: at(500), expires_at: at(900) }));
        assert_eq!(holder.renew(at(900)), None);
    }

    #[test]
    fn waiter_takes_over_only_from_a_silent_holder() {
        let (mut holder, mut lock) = granted();
        let mut waiter = Holder::new(2, TTL_MILLIS);
        let mut observer = Observer::default();
        for millis in (300..=3_000).step_by(300) {
            lock = apply(holder.renew(at(millis)), &lock);
            holder.on_answer(at(millis), &lock);
            assert_eq!(waiter.acquire(at(millis), &lock, &mut observer), None);
        }
        assert_eq!(waiter.acquire(at(3_900), &lock, &mut observer), None);
        assert_eq!(waiter.release(at(3_900)), None, "a waiter has nothing to release");

        lock = apply(waiter.acquire(at(3_930), &lock, &mut observer), &lock);
        waiter.on_answer(at(3_930), &lock);
        assert_eq!(waiter.grant(at(3_930)).map(|grant| grant.token), Some(2));
    }

    #[test]
    fn late_grant_is_refused_and_replaced_at_once() {
        let mut holder = Holder::new(1, TTL_MILLIS);
        let lock = apply(acquire(&mut holder, 0, &Lock::default()), &Lock::default());
        holder.on_answer(at(900), &lock);
        assert!(holder.grant(at(900)).is_none() && holder.has_claim());

        let lock = apply(acquire(&mut holder, 900, &lock), &lock);
        holder.on_answer(at(1_000), &lock);
        assert_eq!(holder.grant(at(1_000)).map(|grant| grant.token), Some(2));
    }

    #[test]
    fn lease_of_an_earlier_attempt_grants_nothing() {
        let mut holder = Holder::new(1, TTL_MILLIS);
        let first = acquire(&mut holder, 0, &Lock::default());
        let second = acquire(&mut holder, 500, &Lock::default()).expect("the lock looks free");

        let lock = apply(first, &Lock::default());
        assert_eq!(second.apply(&lock), None);
        holder.on_answer(at(600), &lock);
        assert!(holder.grant(at(600)).is_none() && holder.has_claim());
    }

    #[test]
    fn refused_holder_has_no_claim_and_tries_again() {
        let mut holder = Holder::new(1, TTL_MILLIS);
        assert!(acquire(&mut holder, 0, &Lock::default()).is_some());
        holder.on_answer(at(100), &taken_over(&Lock::default()));
        assert!(!holder.has_claim());
        assert!(acquire(&mut holder, 200, &Lock { token: 1, lease: None }).is_some());
    }

    #[test]
    fn late_renewal_does_not_revive_the_lease() {
        let (mut holder, lock) = granted();
        let lock = apply(holder.renew(at(800)), &lock);
        holder.on_answer(at(900), &lock);
        assert_eq!(holder.grant(at(900)), None);
        assert_eq!(apply(holder.release(at(900)), &lock).lease, None);
    }

    #[test]
    fn takeover_ends_the_grant_before_its_time() {
        let (mut holder, lock) = granted();
        assert!(holder.renew(at(300)).is_some());
        holder.on_answer(at(400), &taken_over(&lock));
        assert_eq!(holder.grant(at(400)), None);
        assert_eq!(holder.release(at(400)), None);
    }

    #[test]
    fn grant_ends_before_the_release_is_answered() {
        let (mut holder, lock) = granted();
        let lock = apply(holder.release(at(200)), &lock);
        assert_eq!(holder.grant(at(200)), None);
        assert_eq!(acquire(&mut holder, 200, &lock), None);

        holder.on_answer(at(300), &lock);
        assert_eq!(holder.release(at(300)), None);
        assert_eq!(acquire(&mut holder, 300, &lock), None);
    }

    #[test]
    fn unanswered_acquisition_is_released_for_one_lease() {
        let mut holder = Holder::new(1, TTL_MILLIS);
        let lock = apply(acquire(&mut holder, 0, &Lock::default()), &Lock::default());
        for millis in [100, 999] {
            assert_eq!(apply(holder.release(at(millis)), &lock), Lock { token: 1, lease: None });
        }
        assert_eq!(holder.release(at(1_000)), None);
    }
}
