//! A clock that also runs while the host sleeps, unlike [`std::time::Instant`] on Linux.

use std::time::Duration;
use tokio::time::Instant;

/// Interval at which [`sleep_until`] checks the clock. It bounds how late that function returns after the
/// host was suspended.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Time since the start of the host. On Windows, it begins with the first call in each process.
#[must_use]
pub fn now() -> Duration {
    // Unit tests run on the paused clock of their runtime.
    if cfg!(test) {
        thread_local!(static START: Instant = Instant::now());
        return START.with(Instant::elapsed);
    }

    system_time()
}

#[cfg(unix)]
fn system_time() -> Duration {
    use rustix::time::{ClockId, clock_gettime};
    #[cfg(target_os = "linux")]
    let clock = ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    let clock = ClockId::Monotonic;
    clock_gettime(clock).try_into().unwrap_or_default()
}

/// On Windows, `std::time::Instant` runs while the host sleeps.
#[cfg(windows)]
fn system_time() -> Duration {
    use std::{sync::LazyLock, time::Instant};
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed()
}

/// Waits until [`now`] reaches `time`.
pub async fn sleep_until(time: Duration) {
    while let Some(remaining) = time.checked_sub(now()).filter(|remaining| !remaining.is_zero()) {
        // Tokio's timers stop while the host sleeps, so check this clock at intervals.
        tokio::time::sleep(remaining.min(CHECK_INTERVAL)).await;
    }
}
