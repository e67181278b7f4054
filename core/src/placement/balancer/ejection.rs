//! Ejection of nodes whose requests fail (outlier detection), with the defaults of Envoy.

use crate::Instant;
use core::time::Duration;

/// Number of failures in a row that make a node *bad*.
const MAX_FAILURES: u32 = 5;
/// Duration of the first ejection. The next one lasts twice as long, the third three times.
const DURATION: Duration = Duration::from_secs(30);
/// Duration of the longest ejection, as a multiple of the first.
const MAX_FACTOR: u32 = 10;

/// Recent failures of a node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Health {
    /// Failures since the last success.
    failures: u32,
    /// A bit for each of the last eight requests, set if it failed.
    history: u8,
    /// Duration of the last ejection, as a multiple of the first.
    factor: u32,
    /// End of the last ejection.
    ejected_until: Instant,
}

impl Health {
    pub(super) const fn is_bad(&self) -> bool {
        self.failures >= MAX_FAILURES
    }

    /// Failures among the last eight requests.
    pub(super) const fn recent_failures(&self) -> u32 {
        self.history.count_ones()
    }

    pub(super) fn is_ejected(&self, now: Instant) -> bool {
        now < self.ejected_until
    }

    /// Records a success, which ends an ejection.
    pub(super) fn succeeded(&mut self, now: Instant) {
        self.failures = 0;
        self.history <<= 1;
        self.ejected_until = self.ejected_until.min(now);
    }

    pub(super) const fn failed(&mut self) {
        self.failures = self.failures.saturating_add(1);
        self.history = self.history << 1 | 1;
    }

    /// Ejects the node, and returns the end of the ejection. Each ejection lasts longer than the previous
    /// one, up to a limit. The duration is reset if the node has been back in use for as long as its last
    /// ejection lasted.
    pub(super) fn eject(&mut self, now: Instant) -> Instant {
        let has_recovered = now.since(self.ejected_until) >= DURATION * self.factor;
        self.factor = if has_recovered { 1 } else { (self.factor + 1).min(MAX_FACTOR) };
        self.ejected_until = now.after(DURATION * self.factor);
        self.ejected_until
    }
}
