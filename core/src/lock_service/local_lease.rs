//! The lease of a session, as its holder counts it on its own clock.

use core::time::Duration;

/// A hundredth of a lease is a margin for a local clock that is slower than the cluster's.
const CLOCK_DRIFT_DIVISOR: u32 = 100;

/// The time for which a holder may rely on its session, and when it renews it. All times are those of one
/// monotonic clock of the holder, since any origin.
///
/// ```
/// use core::time::Duration;
/// use quorate::lock_service::LocalLease;
///
/// let seconds = Duration::from_secs;
/// let lease = LocalLease::confirmed(seconds(100), seconds(5));
/// assert_eq!((lease.renew_at(), lease.ends_at()), (seconds(29), seconds(104)));
/// assert!(lease.remaining(seconds(104)).is_zero());
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalLease {
    ttl: Duration,
    ends_at: Duration,
}

impl LocalLease {
    /// A session that has ended, or may have.
    pub const LOST: Self = Self { ttl: Duration::ZERO, ends_at: Duration::ZERO };

    /// The lease after the cluster has confirmed a command that opens or renews the session. It runs from the
    /// time at which that command was *sent*, because the cluster's begins later.
    pub fn confirmed(ttl: Duration, sent_at: Duration) -> Self {
        Self { ttl, ends_at: sent_at.saturating_add(ttl - ttl / CLOCK_DRIFT_DIVISOR) }
    }

    /// The time until which the session surely exists.
    pub const fn ends_at(self) -> Duration {
        self.ends_at
    }

    /// The time for the next renewal: after a quarter of the lease, so that several attempts may fail.
    pub fn renew_at(self) -> Duration {
        self.ends_at.saturating_sub(self.ttl - self.ttl / 4)
    }

    /// How long the session surely exists. A holder does not use a lock, or accept a grant, once this is
    /// zero.
    pub const fn remaining(self, now: Duration) -> Duration {
        self.ends_at.saturating_sub(now)
    }
}
