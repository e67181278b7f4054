//! The time of a host among boards.

use quorate::Instant;
use rustix::time::{ClockId, clock_gettime};
use std::fmt;
use std::time::Duration;

#[cfg(any(target_os = "linux", target_os = "android"))]
const CLOCK: ClockId = ClockId::Boottime;
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const CLOCK: ClockId = ClockId::Monotonic;

/// The clock of a gateway, which a host that votes needs too. Tests can replace it.
pub struct Clock {
    /// Reads the time, which never decreases.
    pub now: Box<dyn FnMut() -> Instant + Send>,
    /// The longest wait between two readings. The timeout of a system call stands still during a suspension.
    pub longest_wait: Duration,
}

impl Clock {
    /// A clock that runs while the host is suspended, unlike [`std::time::Instant`].
    #[must_use]
    pub fn system() -> Self {
        let now = || Instant::default().after(clock_gettime(CLOCK).try_into().unwrap_or_default());
        Self { now: Box::new(now), longest_wait: Duration::from_millis(250) }
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Clock").field("longest_wait", &self.longest_wait).finish_non_exhaustive()
    }
}
