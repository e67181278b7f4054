//! Time and random seeds for nodes.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate::{Instant, WallTime};

/// The smallest difference between the two system clocks that counts as a suspension of the host. Two
/// clocks that are read one after the other always differ a little. Leases allow for an error of this size.
const SHORTEST_SUSPENSION: Duration = quorate::raft::MAX_CLOCK_ERROR;

/// Converts the times of the standard library, which the crate of [`WallTime`] does not use.
///
/// ```
/// use quorate_node::prelude::{WallTime, WallTimeExt};
/// use std::time::{Duration, UNIX_EPOCH};
///
/// let day = Duration::from_secs(86_400);
/// assert_eq!(WallTime::from_system_time(UNIX_EPOCH + day), WallTime::from_unix(day));
/// assert_eq!(WallTime::from_system_time(UNIX_EPOCH - day), WallTime::UNIX_EPOCH);
/// ```
pub trait WallTimeExt {
    /// The same time, rounded down to a microsecond. A time before 1970 becomes [`WallTime::UNIX_EPOCH`].
    fn from_system_time(time: SystemTime) -> Self;
}

impl WallTimeExt for WallTime {
    fn from_system_time(time: SystemTime) -> Self {
        Self::from_unix(time.duration_since(UNIX_EPOCH).unwrap_or_default())
    }
}

/// The clock of a node. Any thread can read it.
#[derive(Clone, derive_more::Debug)]
#[debug("Clock({:?})", self.now())]
pub struct Clock {
    now: Arc<dyn Fn() -> Instant + Send + Sync>,
    pub(super) wall_time: Arc<dyn Fn() -> WallTime + Send + Sync>,
}

impl Clock {
    /// A clock that reads its monotonic time from `now`, and its time of day from the system.
    pub fn new(now: impl Fn() -> Instant + Send + Sync + 'static) -> Self {
        let wall_time = || WallTime::from_system_time(SystemTime::now());
        Self { now: Arc::new(now), wall_time: Arc::new(wall_time) }
    }

    /// Replaces the source of the time of day.
    #[must_use]
    pub fn with_wall_time(self, wall_time: impl Fn() -> WallTime + Send + Sync + 'static) -> Self {
        Self { wall_time: Arc::new(wall_time), ..self }
    }

    /// A clock that adds the time for which the host was suspended to the `elapsed` time of a runtime.
    /// Leases expire during a suspension, although `std::time::Instant` may stand still.
    pub fn with_suspensions(elapsed: impl Fn() -> Duration + Send + Sync + 'static) -> Self {
        // `Instant` may stand still while the host is suspended, but `since_boot` continues. So the
        // difference between their elapsed times is the time of suspension. The two clocks are read in one
        // order here, and in the opposite order in the closure. A pause between two readings therefore only
        // makes the difference smaller, and is never mistaken for a suspension.
        let awake_start = std::time::Instant::now();
        let boot_start = since_boot();

        Self::new(move || {
            let runtime_elapsed = elapsed();
            let including_suspensions = since_boot().saturating_sub(boot_start);
            let difference = including_suspensions.saturating_sub(awake_start.elapsed());

            let suspended = if difference >= SHORTEST_SUSPENSION { difference } else { Duration::ZERO };
            Instant::default().after(runtime_elapsed + suspended)
        })
    }

    /// Passes the current time to a node, and returns that time.
    pub(super) fn set_time_of(&self, node: &mut impl crate::event_loop::Drivable) -> Instant {
        let now = self.now();
        node.set_time(now, (self.wall_time)());
        now
    }

    /// The time since the clock was started. It cannot be compared with the time of another node.
    #[must_use]
    pub fn now(&self) -> Instant {
        (self.now)()
    }

    /// The time of day.
    #[must_use]
    pub fn wall_time(&self) -> WallTime {
        (self.wall_time)()
    }
}

/// Reads a clock that keeps running while the host is suspended.
#[cfg(any(target_os = "linux", target_os = "android", target_vendor = "apple"))]
fn since_boot() -> Duration {
    use rustix::time::{ClockId, clock_gettime};
    #[cfg(not(target_vendor = "apple"))]
    let clock = ClockId::Boottime;
    #[cfg(target_vendor = "apple")]
    let clock = ClockId::Monotonic;
    clock_gettime(clock).try_into().unwrap_or_default()
}

/// Always zero, so that no time is added for suspensions. On Windows, `std::time::Instant` already includes
/// them.
#[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
const fn since_boot() -> Duration {
    Duration::ZERO
}

/// A seed for a node or a client, which derives all its IDs from it.
///
/// Each call asks the operating system for new random bits. A generator in this process would be copied by
/// `fork`, so two child processes would draw the same client ID.
#[must_use]
pub(crate) fn random_seed() -> u64 {
    getrandom::u64().expect("the operating system has random numbers")
}
