//! Delays between attempts to reach a peer.

use std::time::{Duration, Instant};

use quorate::Rng;

use crate::handshake::HandshakeError;
use crate::limits::Limits;

/// Exponential backoff for the connection to one peer, and the errors that were already logged.
#[derive(Debug)]
pub(crate) struct Backoff {
    delay: ExponentialDelay,
    connected_at: Option<Instant>,
    last_error: String,
}

impl Backoff {
    /// Starts with [`Limits::min_backoff`].
    pub(crate) fn new(limits: &Limits, seed: u64) -> Self {
        let delay = ExponentialDelay::new(limits, seed);
        Self { delay, connected_at: None, last_error: String::new() }
    }

    /// Handles a completed handshake.
    pub(crate) fn on_connected(&mut self) {
        self.connected_at = Some(Instant::now());
        self.last_error.clear();
    }

    /// Handles a failed attempt. Returns `true` if the error deserves a warning, because it differs from the
    /// last one.
    pub(crate) fn on_failure(&mut self, error: &HandshakeError) -> bool {
        std::mem::replace(&mut self.last_error, error.to_string()) != self.last_error
    }

    /// Delay before the next attempt. Starts over after a connection that lasted longer than the longest
    /// delay.
    pub(crate) fn delay(&mut self) -> Duration {
        if self.connected_at.take().is_some_and(|since| since.elapsed() > self.delay.max) {
            self.delay.reset();
        }
        self.delay.next()
    }
}

/// A delay that doubles with each call, within bounds. Jitter keeps the peers of a restarted node from
/// dialling it at the same time.
#[derive(Debug)]
struct ExponentialDelay {
    min: Duration,
    max: Duration,
    current: Duration,
    rng: Rng,
}

impl ExponentialDelay {
    fn new(limits: &Limits, seed: u64) -> Self {
        let Limits { min_backoff: min, max_backoff: max, .. } = *limits;
        Self { min, max, current: min, rng: Rng::new(seed) }
    }

    fn next(&mut self) -> Duration {
        let full = self.current.min(self.max);
        self.current = full.saturating_mul(2);
        let micros = u64::try_from(full.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(micros / 2 + self.rng.below(micros / 2 + 1))
    }

    fn reset(&mut self) {
        self.current = self.min;
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_within_bounds_and_resets() {
        let limits = Limits::default();
        let mut delay = ExponentialDelay::new(&limits, 1);
        for step in 0..20 {
            let full = limits.max_backoff.min(limits.min_backoff * (1 << step.min(10)));
            let next = delay.next();
            assert!(next >= full / 2 && next <= full, "step {step}: {next:?} of {full:?}");
        }
        delay.reset();
        assert!(delay.next() <= limits.min_backoff);
    }

    #[test]
    fn each_error_deserves_one_warning_per_outage() {
        let mut backoff = Backoff::new(&Limits::default(), 1);
        assert!(backoff.on_failure(&HandshakeError::TimedOut));
        assert!(!backoff.on_failure(&HandshakeError::TimedOut));
        assert!(backoff.on_failure(&HandshakeError::Rejected));
        backoff.on_connected();
        assert!(backoff.on_failure(&HandshakeError::Rejected));
    }

    #[test]
    fn only_a_lasting_connection_resets_the_backoff() {
        let min_backoff = Duration::from_millis(1);
        let backoff = |max_backoff| {
            let mut backoff = Backoff::new(&Limits { min_backoff, max_backoff, ..Limits::default() }, 1);
            // Enough attempts to reach the longest delay.
            (0..30).for_each(|_| _ = backoff.delay());
            backoff.on_connected();
            backoff
        };
        let day = Duration::from_secs(86_400);
        assert!(backoff(day).delay() >= day / 2, "the connection did not last");
        let mut lasting = backoff(2 * min_backoff);
        std::thread::sleep(4 * min_backoff);
        assert!(lasting.delay() <= min_backoff, "the connection lasted");
    }
}
