//! Latency of a node, as the peak EWMA of Finagle.

use crate::Instant;
use core::time::Duration;

/// Half-life of a peak, chosen so that a decay by a factor of *e* takes 10 s.
const HALF_LIFE_MICROS: u64 = 6_931_472;

/// Moving average of latencies that follows a rise at once and a fall slowly.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeakEwma {
    /// In units of 2^-20 µs, so that the average still falls if samples are only microseconds apart.
    average: u64,
    updated_at: Instant,
}

impl PeakEwma {
    /// Average after the first sample.
    pub(super) fn new(now: Instant, latency: Duration) -> Self {
        Self { average: scaled(latency), updated_at: now }
    }

    /// Adds a sample. A sample above the average replaces the average. With a lower sample, the average moves
    /// towards the sample, the further the more time has passed.
    pub(super) fn record(&mut self, now: Instant, latency: Duration) {
        let sample = scaled(latency);
        let excess = decay(self.average.saturating_sub(sample), now.since(self.updated_at));
        *self = Self { average: sample.saturating_add(excess), updated_at: self.updated_at.max(now) };
    }

    /// The average in microseconds, at least 1. The average decays even without samples, so that a node that
    /// was slow gets requests again.
    pub(super) fn micros(self, now: Instant) -> u64 {
        (decay(self.average, now.since(self.updated_at)) >> 20) + 1
    }
}

/// Converts a latency to units of 2^-20 µs.
fn scaled(latency: Duration) -> u64 {
    u64::try_from(latency.as_micros() << 20).unwrap_or(u64::MAX)
}

/// Halves a value in each half-life.
fn decay(value: u64, elapsed: Duration) -> u64 {
    let elapsed = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
    let halvings = elapsed / HALF_LIFE_MICROS;
    let remainder_micros = elapsed % HALF_LIFE_MICROS;
    let Some(value) = u32::try_from(halvings).ok().and_then(|halvings| value.checked_shr(halvings)) else {
        return 0;
    };

    // The remaining fraction x of a half-life scales the value by 2^-x, computed with 32 fractional bits.
    // 2^-x is about (3 - x) / (3 + x) for x from 0 to 1: exactly at both ends, and within 1.1 % between them.
    let factor =
        ((3 * HALF_LIFE_MICROS - remainder_micros) << 32) / (3 * HALF_LIFE_MICROS + remainder_micros);
    ((u128::from(value) * u128::from(factor)) >> 32) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn seconds(seconds: u64) -> Instant {
        Instant::from_micros(seconds * 1_000_000)
    }

    #[test]
    fn average_follows_a_rise_at_once_and_a_fall_slowly() {
        let fast = Duration::from_millis(1);
        let slow = Duration::from_millis(101);
        let mut average = PeakEwma::new(seconds(0), fast);

        average.record(seconds(1), slow);
        assert_eq!(average.micros(seconds(1)), 101_001);

        average.record(seconds(11), fast);
        let fallen = 1_000.0 + 100_000.0 * (-1.0_f64).exp();
        assert!((average.micros(seconds(11)) as f64 / fallen - 1.0).abs() < 0.011, "{average:?}");
    }

    #[test]
    fn average_decays_to_nothing_without_samples() {
        let average = PeakEwma::new(seconds(0), Duration::from_secs(10));
        for elapsed in 0..300 {
            let expected = 10_000_000.0 * (-0.1 * elapsed as f64).exp();
            let found = average.micros(seconds(elapsed)) as f64;
            assert!((found - expected).abs() <= 0.011 * expected + 1.0, "{found} after {elapsed} s");
        }
        assert_eq!(average.micros(Instant::from_micros(u64::MAX)), 1);
    }

    #[test]
    fn frequent_samples_pull_the_average_down_as_fast() {
        let mut average = PeakEwma::new(seconds(0), Duration::from_millis(10));
        for sample in 1..=10_000 {
            average.record(Instant::from_micros(sample * 10), Duration::from_micros(20));
        }

        // After 0.1 s, the average has fallen by 1 % of the distance.
        let fallen = 10_000 - average.micros(Instant::from_micros(100_000));
        assert!((90..105).contains(&fallen), "{fallen}");
    }
}
