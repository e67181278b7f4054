//! Time and random seeds for nodes.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use quorate::{Instant, WallTime};

/// Two clocks that are read one after the other always differ a little. A difference below this does not
/// count as a suspension, and leases allow for that error.
const SHORTEST_SLEEP: Duration = quorate::raft::MAX_CLOCK_ERROR;

/// The clock of a node. Any thread can read it.
#[derive(Clone)]
pub struct Clock {
    now: Arc<dyn Fn() -> Instant + Send + Sync>,
    pub(super) wall_time: Arc<dyn Fn() -> WallTime + Send + Sync>,
}

impl Clock {
    /// A clock that calls this function. Its time of day is that of the system.
    pub fn new(now: impl Fn() -> Instant + Send + Sync + 'static) -> Self {
        let wall_time = || WallTime::from_unix(UNIX_EPOCH.elapsed().unwrap_or_default());
        Self { now: Arc::new(now), wall_time: Arc::new(wall_time) }
    }

    /// The same clock with another time of day.
    #[must_use]
    pub fn with_wall_time(self, wall_time: impl Fn() -> WallTime + Send + Sync + 'static) -> Self {
        Self { wall_time: Arc::new(wall_time), ..self }
    }

    /// Counts the time of a runtime from now on, and the time for which the machine is suspended. A lease
    /// ends meanwhile, although `std::time::Instant` may stand still.
    pub fn with_suspensions(elapsed: impl Fn() -> Duration + Send + Sync + 'static) -> Self {
        // In this order, a pause between two readings only makes the difference smaller.
        let (awake, booted) = (std::time::Instant::now(), since_boot());
        Self::new(move || {
            let (elapsed, all) = (elapsed(), since_boot().saturating_sub(booted));
            let slept = Some(all.saturating_sub(awake.elapsed())).filter(|slept| *slept >= SHORTEST_SLEEP);
            Instant::default().after(elapsed + slept.unwrap_or_default())
        })
    }

    /// Passes the present time to a node, and returns it.
    pub(super) fn set_time_of(&self, node: &mut impl crate::driver::Drivable) -> Instant {
        let now = self.now();
        node.set_time(now, (self.wall_time)());
        now
    }

    /// The time since the clock began. It cannot be compared with that of another node.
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

/// Reads a clock that goes on while the machine is suspended.
#[cfg(any(target_os = "linux", target_os = "android", target_vendor = "apple"))]
fn since_boot() -> Duration {
    use rustix::time::{ClockId, clock_gettime};
    #[cfg(not(target_vendor = "apple"))]
    let clock = ClockId::Boottime;
    #[cfg(target_vendor = "apple")]
    let clock = ClockId::Monotonic;
    clock_gettime(clock).try_into().unwrap_or_default()
}

/// On Windows, `std::time::Instant` counts a suspension itself.
#[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
const fn since_boot() -> Duration {
    Duration::ZERO
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Clock({:?})", self.now())
    }
}

/// A seed for a node or a client, from which all its IDs follow.
///
/// Each call asks the operating system. A generator in this process would be copied by `fork`, and two
/// workers would then be one client.
#[must_use]
pub(crate) fn random_seed() -> u64 {
    getrandom::u64().expect("the operating system has random numbers")
}
