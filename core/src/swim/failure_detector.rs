//! Phi accrual failure detector: estimates from past heartbeats how suspicious the silence of a peer is.
//!
//! N. Hayashibara, X. Défago, R. Yared, T. Katayama, *The φ Accrual Failure Detector*, SRDS 2004. The
//! probability that a heartbeat arrives even later than now is 10^-φ. At φ = 1, one silence in ten lasts this
//! long although the peer is alive. At φ = 8, it is one in 10^8.
//!
//! The detector gives only hints. A suspected peer may be alive, so a resource that must have a single owner
//! needs a [log](crate::raft).
//!
//! It assumes that intervals between heartbeats are normally distributed. All calculations use integers.

use crate::Instant;
use crate::time::duration_to_micros;
use core::fmt;
use core::time::Duration;

/// Degree of suspicion: -log10 of the probability that a peer is silent for this long although it is alive.
///
/// ```
/// use quorate::swim::failure_detector::Phi;
///
/// assert!(Phi::new(8) > Phi::from_thousandths(7_999));
/// assert_eq!(Phi::from_thousandths(1_643).to_string(), "1.643");
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Phi(u32);

impl Phi {
    /// A whole number. Saturates at 4,294,967.
    pub const fn new(phi: u32) -> Self {
        Self(phi.saturating_mul(1_000))
    }

    /// A number of thousandths.
    pub const fn from_thousandths(thousandths: u32) -> Self {
        Self(thousandths)
    }

    /// The value in thousandths.
    pub const fn thousandths(self) -> u32 {
        self.0
    }
}

impl fmt::Display for Phi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:03}", self.0 / 1_000, self.0 % 1_000)
    }
}

/// Settings of a detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// Longest regular interval between heartbeats of the peer. The detector assumes this interval until it
    /// has samples. A peer that always exceeds it by more than `acceptable_pause` is suspected before each
    /// heartbeat.
    pub heartbeat_interval: Duration,
    /// Lower bound of the standard deviation. Without it, a peer with very regular heartbeats would be
    /// suspected after a tiny delay.
    pub min_deviation: Duration,
    /// Silence beyond the expected interval that is not suspicious, such as a pause for garbage collection.
    pub acceptable_pause: Duration,
    /// Degree from which the peer is suspected. At least 0.302, which is reached at the expected interval.
    pub threshold: Phi,
}

impl Config {
    /// Settings for servers: a deviation of at least 100 ms, a pause of 3 s, and a threshold of 8.
    pub const fn new(heartbeat_interval: Duration) -> Self {
        Self {
            heartbeat_interval,
            min_deviation: Duration::from_millis(100),
            acceptable_pause: Duration::from_secs(3),
            threshold: Phi::new(8),
        }
    }
}

/// Detector for one peer. It remembers the last `SAMPLES` intervals between heartbeats, in 4 bytes each.
/// Intervals above 71 minutes count as 71 minutes.
///
/// ```
/// use core::time::Duration;
/// use quorate::Instant;
/// use quorate::swim::failure_detector::{Config, FailureDetector, Phi};
///
/// let second = |number: u64| Instant::from_micros(number * 1_000_000);
/// let mut peer = FailureDetector::<16>::new(Config::new(Duration::from_secs(1)), second(0));
/// for number in 1..=20 {
///     peer.on_heartbeat(second(number));
/// }
/// assert!(!peer.is_suspected(second(24)));
/// assert!(peer.is_suspected(second(25)) && peer.phi(second(25)) > Phi::new(8));
/// ```
#[derive(Clone, Debug)]
pub struct FailureDetector<const SAMPLES: usize> {
    config: Config,
    /// Standard deviations beyond the expected time at which the threshold is reached.
    threshold_deviations: Fixed16,
    intervals_micros: heapless::Deque<u32, SAMPLES>,
    mean_micros: u64,
    deviation_micros: u64,
    last_heartbeat: Instant,
}

/// A number with 16 fractional bits.
type Fixed16 = i64;

const ONE: Fixed16 = 1 << 16;
/// Deviations are limited to this number, at which φ is 136.
const MAX_DEVIATIONS: Fixed16 = 16 * ONE;

impl<const SAMPLES: usize> FailureDetector<SAMPLES> {
    /// Creates a detector that treats `now` as the first heartbeat.
    pub fn new(config: Config, now: Instant) -> Self {
        const { assert!(SAMPLES >= 2, "a deviation needs two samples") };
        let mut detector = Self {
            config,
            threshold_deviations: deviations_at(config.threshold),
            intervals_micros: heapless::Deque::new(),
            mean_micros: 0,
            deviation_micros: 0,
            last_heartbeat: now,
        };

        // Seeds the history with two artificial samples, a quarter below and a quarter above the configured
        // interval.
        let interval = duration_to_micros(config.heartbeat_interval);
        detector.add_sample(interval - interval / 4);
        detector.add_sample(interval.saturating_add(interval / 4));
        detector
    }

    /// Records a heartbeat. Any message of the peer counts if it sends messages regularly.
    pub fn on_heartbeat(&mut self, now: Instant) {
        // A sample that contains an outage would inflate the mean and the deviation, and delay the detection
        // of the next failure.
        if !self.is_suspected(now) {
            self.add_sample(duration_to_micros(now.since(self.last_heartbeat)));
        }
        self.last_heartbeat = self.last_heartbeat.max(now);
    }

    /// The degree of suspicion at this time.
    pub fn phi(&self, now: Instant) -> Phi {
        // Limiting each duration to about 2 years keeps the shifted difference within 64 bits.
        let limited = |micros: u64| micros.min(1 << 46) as Fixed16;
        let silence = duration_to_micros(now.since(self.last_heartbeat));
        let lateness = limited(silence) - limited(self.expected_micros());
        let deviations = (lateness << 16) / limited(self.deviation_micros);
        phi_of(deviations.clamp(-MAX_DEVIATIONS, MAX_DEVIATIONS))
    }

    /// The time from which the peer is suspected if no further heartbeat arrives.
    pub fn suspected_from(&self) -> Instant {
        let deviation = self.deviation_micros.saturating_mul(self.threshold_deviations.unsigned_abs()) >> 16;
        self.last_heartbeat.after_micros(self.expected_micros().saturating_add(deviation))
    }

    /// Returns true if the suspicion has reached the threshold.
    pub fn is_suspected(&self, now: Instant) -> bool {
        now >= self.suspected_from()
    }

    fn expected_micros(&self) -> u64 {
        self.mean_micros.saturating_add(duration_to_micros(self.config.acceptable_pause))
    }

    /// Adds an interval between heartbeats, evicting the oldest if necessary, and recomputes the mean and the
    /// standard deviation.
    fn add_sample(&mut self, micros: u64) {
        if self.intervals_micros.is_full() {
            self.intervals_micros.pop_front();
        }
        let added = self.intervals_micros.push_back(u32::try_from(micros).unwrap_or(u32::MAX));
        assert!(added.is_ok(), "the oldest sample has left");

        let count = self.intervals_micros.len() as u64;
        let intervals = || self.intervals_micros.iter().map(|&interval| u64::from(interval));
        let mean = intervals().sum::<u64>() / count;
        let squares = intervals().map(|interval| interval.abs_diff(mean).pow(2));
        let deviation = (squares.fold(0, u64::saturating_add) / count).isqrt();

        self.mean_micros = mean;
        self.deviation_micros = deviation.max(duration_to_micros(self.config.min_deviation)).max(1);
    }
}

/// φ after a delay of `deviations` standard deviations.
///
/// The logistic function 1 / (1 + e^-z) with z = y (1.5976 + 0.070566 y²) approximates the normal
/// distribution, so φ = log10(1 + e^z).
fn phi_of(deviations: Fixed16) -> Phi {
    // The three constants are 1.5976, 0.070566 and log10(e), each times 2^16. The last step uses
    // log10(1 + e^z) = max(z, 0) log10(e) + log10(1 + e^-|z|).
    let square = (deviations * deviations) >> 16;
    let exponent = (deviations * (104_700 + ((square * 4_625) >> 16))) >> 16;
    let linear = (exponent.max(0) * 28_462) >> 16;
    let phi = linear + log10_one_plus_exp(exponent.unsigned_abs());
    Phi(u32::try_from((phi * 1_000 + ONE / 2) >> 16).unwrap_or(u32::MAX))
}

/// Computes log10(1 + e^-x) by linear interpolation in a table with steps of 1/4. `x` has 16 fractional bits,
/// so its low 14 bits are the position within a step.
fn log10_one_plus_exp(x: u64) -> Fixed16 {
    const QUARTERS: [u16; 34] = [
        19728, 16392, 13493, 11011, 8916, 7170, 5733, 4560, 3613, 2852, 2245, 1764, 1383, 1083, 847, 662,
        517, 403, 314, 245, 191, 149, 116, 90, 70, 55, 43, 33, 26, 20, 16, 12, 10, 0,
    ];

    let quarter = (x >> 14) as usize;
    let fraction = (x & 0x3FFF) as Fixed16;
    let value = |quarter: usize| Fixed16::from(QUARTERS.get(quarter).copied().unwrap_or(0));
    value(quarter) + (((value(quarter + 1) - value(quarter)) * fraction) >> 14)
}

/// The least number of deviations at which this φ is reached, but at least 0.
fn deviations_at(phi: Phi) -> Fixed16 {
    let mut below = -1;
    let mut reached = MAX_DEVIATIONS;
    // A binary search, which takes at most 21 steps.
    while reached - below > 1 {
        let middle = (below + reached) / 2;
        if phi_of(middle) >= phi {
            reached = middle;
        } else {
            below = middle;
        }
    }
    reached
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_support::quickcheck;

    /// The same approximation in floating-point numbers.
    fn reference(deviations: f64) -> f64 {
        let exponent = deviations * (1.5976 + 0.070566 * deviations * deviations);
        exponent.max(0.0) / core::f64::consts::LN_10
            + (-exponent.abs()).exp().ln_1p() / core::f64::consts::LN_10
    }

    fn micros(millis: u64) -> Instant {
        Instant::from_micros(millis * 1_000)
    }

    /// A detector with a mean of 1 s and a deviation of 100 ms, whose last heartbeat was at 10 s.
    fn regular() -> FailureDetector<4> {
        let config = Config {
            min_deviation: Duration::ZERO,
            acceptable_pause: Duration::ZERO,
            ..Config::new(Duration::from_secs(1))
        };
        let mut detector = FailureDetector::new(config, micros(0));
        let beats = [900, 2_000, 2_900, 4_000, 4_900, 6_000, 6_900, 8_000, 8_900, 10_000];
        for millis in beats {
            detector.on_heartbeat(micros(millis));
        }

        assert_eq!((detector.mean_micros, detector.deviation_micros), (1_000_000, 100_000));
        detector
    }

    quickcheck! {
        fn phi_matches_the_floating_point_reference(deviations: i32) -> bool {
            let deviations = Fixed16::from(deviations) % MAX_DEVIATIONS;
            let expected = reference(deviations as f64 / ONE as f64);
            let phi = f64::from(phi_of(deviations).thousandths()) / 1_000.0;
            (phi - expected).abs() < 0.002 + expected / 10_000.0
        }

        fn suspicion_starts_when_phi_reaches_the_threshold(
            thousandths: u16,
            intervals: std::vec::Vec<u16>
        ) -> bool {
            let threshold = Phi::from_thousandths(u32::from(thousandths).max(400));
            let config = Config { threshold, ..Config::new(Duration::from_millis(100)) };
            let mut detector = FailureDetector::<8>::new(config, micros(0));
            let mut now = 0;
            for interval in intervals {
                now += u64::from(interval);
                detector.on_heartbeat(micros(now));
            }

            let from = detector.suspected_from();
            let step = detector.deviation_micros / 100;
            detector.phi(from.after_micros(step)) >= threshold
                && detector.phi(Instant::from_micros(from.as_micros() - step)) <= threshold
        }
    }

    /// The vectors of Akka, from `AccrualFailureDetectorSpec`.
    #[test]
    fn phi_agrees_with_published_values() {
        let detector = regular();
        let vectors = [
            (0, 0),
            (500, 100),
            (1_000, 300),
            (1_200, 1_600),
            (1_400, 4_700),
            (1_600, 10_800),
            (1_700, 15_300),
        ];
        for (silence, expected) in vectors {
            let phi = detector.phi(micros(10_000 + silence)).thousandths();
            assert!(phi.abs_diff(expected) <= 100, "{phi} after {silence} ms");
        }

        // φ = -log10(1 - cdf), with the standard normal distribution.
        for (tenths, cdf) in
            [(0, 0.5), (6, 0.7257), (15, 0.9332), (20, 0.97725), (25, 0.99379), (35, 0.99977)]
        {
            let phi = f64::from(phi_of(tenths * ONE / 10).thousandths()) / 1_000.0;
            assert!((1.0 - 10_f64.powf(-phi) - cdf).abs() < 0.001, "{phi} at {tenths} tenths");
        }
    }

    #[test]
    fn outage_does_not_change_the_expected_interval() {
        let mut detector = regular();
        detector.on_heartbeat(micros(500_000));
        assert_eq!((detector.mean_micros, detector.deviation_micros), (1_000_000, 100_000));
        assert!(!detector.is_suspected(micros(501_000)) && detector.is_suspected(micros(502_000)));
    }

    #[test]
    fn extreme_times_saturate() {
        let mut detector = FailureDetector::<2>::new(Config::new(Duration::MAX), Instant::default());
        detector.on_heartbeat(Instant::from_micros(u64::MAX));
        assert_eq!(detector.phi(Instant::from_micros(u64::MAX)).thousandths(), 0);
        assert!(regular().phi(Instant::from_micros(u64::MAX)) > Phi::new(100));
    }
}
