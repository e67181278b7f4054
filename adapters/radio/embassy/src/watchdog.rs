//! The interface to a hardware watchdog.

use embassy_time::{Duration, Timer};

/// Resets the chip unless it is fed in time.
///
/// The task of a board feeds the watchdog each time that it has finished all work that was due, which
/// includes the call of `on_change`. So the chip resets if a driver hangs, if any task blocks the executor,
/// or if `run` has ended. A board that has only lost contact keeps running.
pub trait Watchdog {
    /// The time from the last feed to the reset. It has to exceed the start of the board, a few erases of
    /// flash, and the longest send: a second with UDP, and over 5 s with LoRa at SF12. An idle board wakes
    /// twice in this time.
    fn timeout(&self) -> Duration;

    /// Restarts the timeout.
    fn feed(&mut self);
}

/// The [`Watchdog`] of a board without one. If such a board hangs, its outputs stay as they are.
#[derive(Clone, Copy, Debug)]
pub struct NoWatchdog;

impl Watchdog for NoWatchdog {
    fn timeout(&self) -> Duration {
        Duration::from_secs(24 * 3_600)
    }

    fn feed(&mut self) {}
}

/// A board that has run for this long since its boot clears its count of failures: see [`back_off`].
pub const HEALTHY_RUN: Duration = Duration::from_secs(8 * 3_600);

/// The longest pause of [`back_off`] is 2,048 s.
const MAX_DOUBLINGS: u32 = 11;

/// Pauses a board that keeps failing, and feeds its watchdog meanwhile. Call it before the flash is opened,
/// with the outputs in their safe position.
///
/// `failures` counts the resets by the watchdog since power-on or the last [`HEALTHY_RUN`], in memory that
/// survives a reset. The first failure has no pause. The second has 2 s, which double up to 2,048 s. In the
/// long run, a board therefore boots at most once in 2,048 s, whenever it fails.
pub async fn back_off(failures: u32, watchdog: &mut impl Watchdog) {
    // Each boot erases a page, so a loop of resets has to slow down.
    let seconds: u32 = if failures < 2 { 0 } else { 1 << (failures - 1).min(MAX_DOUBLINGS) };

    // The timeout of a watchdog exceeds a second.
    for _ in 0..seconds {
        watchdog.feed();
        Timer::after_secs(1).await;
    }
    watchdog.feed();
}
