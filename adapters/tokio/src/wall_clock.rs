//! The time of day on tokio. It is that of the system, unless a test has paused or advanced tokio's clock.

use std::sync::LazyLock;
use std::time::{Duration, Instant, UNIX_EPOCH};

use quorate::WallTime;

/// One moment on both clocks of the system. All nodes of a test count from it, so a node that starts later
/// also sees the time that the test has skipped.
static ORIGIN: LazyLock<(Instant, Duration)> = LazyLock::new(|| (Instant::now(), system_time()));

pub(crate) fn now() -> WallTime {
    let before = Instant::now();
    let runtime_now = tokio::time::Instant::now().into_std();
    let is_real_time = (before..=Instant::now()).contains(&runtime_now);
    if is_real_time {
        return WallTime::from_unix(system_time());
    }

    let (origin, origin_time) = *ORIGIN;
    WallTime::from_unix(match runtime_now.checked_duration_since(origin) {
        Some(elapsed) => origin_time + elapsed,
        None => origin_time.saturating_sub(origin - runtime_now),
    })
}

fn system_time() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}
