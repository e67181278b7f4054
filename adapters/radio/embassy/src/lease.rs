//! The rules for leases, on a state or on a lock.

use crate::{Config, Phy, Watchdog, WatchdogTooSlow};
use core::fmt;
use core::time::Duration;
use embassy_futures::select::select;
use embassy_time::Timer;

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
    /// The lock guards an output, for which the watchdog is too slow.
    Watchdog(WatchdogTooSlow),
}

impl fmt::Display for LockError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LeaseTooShort { shortest_seconds } => {
                write!(f, "this radio cannot keep the lease of a lock: raise it to {shortest_seconds} s")
            }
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

    /// Checks a lock, and returns the pause after each grant. `travel` is set if the lock guards an output.
    pub(crate) fn handover(
        &self,
        lease: Duration,
        travel: Option<embassy_time::Duration>,
    ) -> Result<embassy_time::Duration, LockError> {
        // A lease that would expire in each change of leader is refused.
        if lease < self.shortest_lease {
            return Err(LockError::LeaseTooShort { shortest_seconds: self.shortest_lease.as_secs() + 1 });
        }

        let Some(travel) = travel else { return Ok(embassy_time::Duration::MIN) };
        let watchdog = self.watchdog_limit.map_err(LockError::Watchdog)?;
        // The previous holder may stall for almost one timeout, feed its watchdog, and then hang before it
        // notices the end of its lease.
        Ok(with_drift(watchdog + watchdog + travel))
    }
}

/// Adds a 32nd to a time that another board measures, because clocks differ.
pub(crate) fn with_drift(span: embassy_time::Duration) -> embassy_time::Duration {
    span + span / 32
}

/// Waits after a grant until the previous holder's output is safe, or until the grant is `lost`.
pub(crate) async fn wait_for_handover(handover: embassy_time::Duration, lost: impl Future<Output = ()>) {
    // A new holder waits for the watchdog and the actuator of its predecessor.
    if handover > embassy_time::Duration::MIN {
        select(Timer::after(handover), lost).await;
    }
}
