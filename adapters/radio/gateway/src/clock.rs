//! The time of a gateway.

use quorate::Instant;
use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

#[cfg(any(target_os = "linux", target_os = "android"))]
const CLOCK: ClockId = ClockId::Boottime;
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const CLOCK: ClockId = ClockId::Monotonic;

/// A clock that tests can replace.
pub(crate) struct Clock {
    pub now: Box<dyn FnMut() -> Instant + Send>,
    /// The longest wait between two readings. The timeout of a system call stands still during a suspension.
    pub longest_wait: Duration,
}

impl Clock {
    /// A clock that runs while the computer is suspended, unlike [`std::time::Instant`].
    pub fn system() -> Self {
        let now = || Instant::default().after(clock_gettime(CLOCK).try_into().unwrap_or_default());
        Self { now: Box::new(now), longest_wait: Duration::from_millis(250) }
    }
}
