//! The rules for leases, on a state or on a lock.

use crate::{Config, Phy, Watchdog, WatchdogTooSlow};
use core::fmt;
use core::time::Duration;
use embassy_futures::select::select;
use embassy_time::Timer;
use quorate::lock_service::Ttl;

/// The least that a new holder of a lock with an output waits: twice the default `watchdog_limit`. Holders
/// rely on this wait, so no release may shorten it.
const COMMON_WAIT: embassy_time::Duration = embassy_time::Duration::from_secs(4);

/// The reason why this board is never granted a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "defmt", derive(defmt::Format))]
#[must_use]
#[non_exhaustive]
pub enum LockError {
    /// The lease is [too short](crate::Timeouts::shortest_lease) for the radio.
    LeaseTooShort {
        /// A lease that the radio can keep.
        shortest_seconds: u64,
    },
    /// The lease, together with the time in which the output of the lock becomes safe, exceeds a day.
    LeaseTooLong,
    /// The lock guards an output, for which the watchdog is too slow.
    Watchdog(WatchdogTooSlow),
}

impl fmt::Display for LockError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LeaseTooShort { shortest_seconds } => {
                write!(f, "this radio cannot keep the lease of a lock: raise it to {shortest_seconds} s")
            }
            Self::LeaseTooLong => f.write_str(
                "the lease of a lock and the travel of its output exceed a day: shorten the lease",
            ),
            Self::Watchdog(error) => error.fmt(f),
        }
    }
}

impl core::error::Error for LockError {}

/// The limits that a board sets for its locks.
#[derive(Clone, Copy)]
pub(crate) struct LockLimits {
    shortest_lease: Duration,
    watchdog_limit: Result<embassy_time::Duration, WatchdogTooSlow>,
}

impl LockLimits {
    /// The limits of a board that has not run yet. They are all zeros, so that a `static` takes no flash.
    pub(crate) const UNKNOWN: Self =
        Self { shortest_lease: Duration::ZERO, watchdog_limit: Ok(embassy_time::Duration::MIN) };

    pub(crate) const fn are_known(&self) -> bool {
        !self.shortest_lease.is_zero()
    }

    pub(crate) fn new(config: &Config, phy: Phy, nodes: usize, watchdog: &impl Watchdog) -> Self {
        Self {
            shortest_lease: config.timeouts(phy, nodes).shortest_lease(),
            watchdog_limit: WatchdogTooSlow::check(config, watchdog),
        }
    }

    /// Checks a lock, and returns its handover. `travel` is set if the lock guards an output.
    pub(crate) fn handover(
        &self,
        lease: Duration,
        travel: Option<embassy_time::Duration>,
    ) -> Result<Handover, LockError> {
        // A lease that would expire in each change of leader is refused.
        if lease < self.shortest_lease {
            return Err(LockError::LeaseTooShort { shortest_seconds: self.shortest_lease.as_secs() + 1 });
        }

        let mut wait = embassy_time::Duration::MIN;
        let mut reserve = embassy_time::Duration::MIN;
        if let Some(travel) = travel {
            let watchdog = self.watchdog_limit.map_err(LockError::Watchdog)?;
            // A holder may stall for almost one timeout, feed its watchdog, and then hang before it notices
            // the end of its lease. A previous holder with the first release keeps no reserve, and relies on
            // this wait alone.
            wait = with_drift((watchdog + watchdog + travel).max(COMMON_WAIT));
            // Rule lock.reserve: A holder keeps its lock for the time that the next one may not wait.
            reserve = wait - with_drift(COMMON_WAIT);
        }

        let stored_lease = Ttl::new(lease + Duration::from(reserve)).ok_or(LockError::LeaseTooLong)?;
        Ok(Handover { wait, reserve, stored_lease })
    }
}

/// The times that keep the outputs of two holders apart. The next holder does not know the hardware of the
/// previous one. So each holder keeps the lock for as long as its own output needs beyond [`COMMON_WAIT`].
#[derive(Clone, Copy)]
pub(crate) struct Handover {
    /// The time from a grant until the holder may switch its output on.
    wait: embassy_time::Duration,
    /// How long the lock stays taken after its guard was dropped, or its lease has expired.
    pub(crate) reserve: embassy_time::Duration,
    /// The lease that the other boards wait for, which includes the reserve.
    pub(crate) stored_lease: Ttl,
}

impl Handover {
    /// Waits after a grant until the previous holder's output is safe, or until the grant is `lost`.
    pub(crate) async fn wait(&self, lost: impl Future<Output = ()>) {
        if self.wait > embassy_time::Duration::MIN {
            select(Timer::after(self.wait), lost).await;
        }
    }

    pub(crate) fn has_reserve(&self) -> bool {
        self.reserve > embassy_time::Duration::MIN
    }
}

/// Adds a 32nd to a time that another board measures, because clocks differ.
pub(crate) fn with_drift(span: embassy_time::Duration) -> embassy_time::Duration {
    span + span / 32
}
