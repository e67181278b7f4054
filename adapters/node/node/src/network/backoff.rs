//! Delays between attempts to reach a peer.

use std::time::Duration;

use quorate::Rng;

use crate::limits::Limits;

/// A delay that doubles with each attempt, within bounds. Jitter keeps the peers of a restarted node from
/// dialling it at the same time.
#[derive(Debug)]
pub(super) struct Backoff {
    min: Duration,
    max: Duration,
    current: Duration,
    rng: Rng,
}

impl Backoff {
    pub(super) fn new(limits: &Limits, seed: u64) -> Self {
        let Limits { min_backoff: min, max_backoff: max, .. } = *limits;
        Self { min, max, current: min, rng: Rng::new(seed) }
    }

    /// Resets the delay to its minimum if the lost connection has lasted longer than the maximum delay.
    pub(super) fn on_disconnected(&mut self, lasted: Duration) {
        if lasted > self.max {
            self.current = self.min;
        }
    }

    /// Returns two alternative delays before the next attempt, and doubles the backoff. The first delay is
    /// short, and applies if the peer is known to be running. The second is the regular delay.
    pub(super) fn next_delays(&mut self) -> (Duration, Duration) {
        let unjittered = self.current.min(self.max);
        self.current = unjittered.saturating_mul(2);

        // The jitter draws the delay uniformly from the upper half of the range.
        let micros = u64::try_from(unjittered.as_micros()).unwrap_or(u64::MAX);
        let delay = Duration::from_micros(micros / 2 + self.rng.below(micros / 2 + 1));
        (delay.min(self.min), delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_within_bounds_until_a_connection_lasts() {
        let limits = Limits::default();
        let mut backoff = Backoff::new(&limits, 1);
        for step in 0..20 {
            let full = limits.max_backoff.min(limits.min_backoff * (1 << step.min(10)));
            let (shortest, delay) = backoff.next_delays();
            assert!(delay >= full / 2 && delay <= full, "step {step}: {delay:?} of {full:?}");
            assert!(shortest <= limits.min_backoff);
            backoff.on_disconnected(limits.max_backoff);
        }

        backoff.on_disconnected(2 * limits.max_backoff);
        assert!(backoff.next_delays().1 <= limits.min_backoff);
    }
}
