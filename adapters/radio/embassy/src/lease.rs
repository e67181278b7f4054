//! The rules for leases, on a state or on a lock.

use crate::{Timeouts, now, on_clock};
use core::fmt;
use core::time::Duration;
use embassy_futures::select::select;
use embassy_time::Timer;

/// The lease of a lock is [too short](crate::Timeouts::shortest_lease) for the radio. The lock is never
/// granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "defmt", derive(defmt::Format))]
#[must_use]
pub struct LeaseTooShort {
    /// A lease that the radio can keep.
    pub shortest_seconds: u64,
}

impl LeaseTooShort {
    pub(crate) fn check(lease: Duration, shortest: Duration) -> Result<(), Self> {
        // A lease that would expire in each change of leader is refused.
        if lease < shortest {
            return Err(Self { shortest_seconds: shortest.as_secs() + 1 });
        }
        Ok(())
    }
}

impl fmt::Display for LeaseTooShort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "this radio cannot keep the lease of a lock: raise it to {} s", self.shortest_seconds)
    }
}

impl core::error::Error for LeaseTooShort {}

/// The pause between two outputs that exclude each other, if `on_change` sets them.
///
/// Once a board has seen for this long that an output shall be off, that output is off. Its board may have
/// lost contact, and hang for the timeout of its `watchdog` just before it notices. The actuator then needs
/// its `travel`. A 32nd more allows for clocks that differ.
#[must_use]
pub fn handover(
    timeouts: &Timeouts,
    watchdog: embassy_time::Duration,
    travel: embassy_time::Duration,
) -> embassy_time::Duration {
    let contact = embassy_time::Duration::from_millis(timeouts.contact().as_millis() as u64);
    let until_off = contact + watchdog + travel;
    until_off + until_off / 32
}

/// Waits after a grant until the previous holder's output is safe, or until the grant is `lost`.
pub(crate) async fn wait_for_handover(handover: Duration, lost: impl Future<Output = ()>) {
    // A new holder waits for the watchdog and the actuator of its predecessor.
    if !handover.is_zero() {
        select(Timer::at(on_clock(Some(now().after(handover)))), lost).await;
    }
}
