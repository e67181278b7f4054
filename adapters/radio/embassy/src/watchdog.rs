//! The interface to a hardware watchdog.

use crate::Config;
use core::fmt;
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
    ///
    /// Read it from the hardware, because a bootloader may have started the watchdog with another timeout.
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

/// The watchdog of this board is slower than [`Config::watchdog_limit`]. If the board hung, its output would
/// outlast the pause that it has asked the other boards to keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct WatchdogTooSlow {
    /// The timeout of the watchdog.
    pub timeout_millis: u64,
}

impl WatchdogTooSlow {
    /// Returns the limit, if the watchdog keeps it.
    pub(crate) fn check(config: &Config, watchdog: &impl Watchdog) -> Result<Duration, Self> {
        let timeout_millis = watchdog.timeout().as_millis();
        let limit_millis = config.watchdog_limit.as_millis() as u64;
        if timeout_millis > limit_millis {
            return Err(Self { timeout_millis });
        }
        Ok(Duration::from_millis(limit_millis))
    }
}

impl fmt::Display for WatchdogTooSlow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the watchdog takes {} ms, too long for an output: shorten it, also in the bootloader, or raise \
             `Config::watchdog_limit`",
            self.timeout_millis
        )
    }
}

#[cfg(feature = "defmt")]
impl defmt::Format for WatchdogTooSlow {
    fn format(&self, f: defmt::Formatter<'_>) {
        defmt::write!(
            f,
            "the watchdog takes {=u64} ms, too long for an output: shorten it, also in the bootloader, or \
             raise `Config::watchdog_limit`",
            self.timeout_millis
        );
    }
}

impl core::error::Error for WatchdogTooSlow {}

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
