//! The transaction numbers that a log has used.
//!
//! Presumed abort concludes from a missing record that a transaction was aborted. That is wrong if the log is
//! new or an old copy, while a resource still has the transaction. So a coordinator of
//! [resources](super::Config::has_resources) reserves each number only when it uses it, and each of its
//! incarnations first skips a random amount. Its log then covers no number that was used after a copy of it
//! was taken, and none of an earlier log.

use core::ops::Range;

/// No coordinator of resources uses a lower number, and each incarnation skips at least as many.
const MIN_SKIPPED: u64 = 1 << 40;
/// A new log skips less than this, which leaves room for millions of incarnations.
const MAX_FIRST_SKIPPED: u64 = 1 << 61;
/// Skipped ranges that a log remembers: those of its latest incarnations, and one for all earlier ones.
const MAX_RANGES: usize = 8;

/// The ranges of numbers that a log has skipped, in their order.
#[derive(Debug, Default)]
pub(super) struct SkippedNumbers(heapless::Vec<Range<u64>, MAX_RANGES>);

impl SkippedNumbers {
    /// Skips some numbers after those that are reserved. Returns the first number that follows.
    pub(super) fn skip(&mut self, reserved_below: u64, random: u64) -> u64 {
        let from = reserved_below.max(MIN_SKIPPED);
        let spread = if self.0.is_empty() { MAX_FIRST_SKIPPED } else { MIN_SKIPPED };
        let below = from + MIN_SKIPPED + random % spread;
        self.push(from..below);
        below
    }

    pub(super) fn push(&mut self, range: Range<u64>) {
        if self.0.is_full() {
            // The numbers between the two count as skipped, too. To forget a range would cover it.
            let oldest = self.0.remove(0);
            self.0.iter_mut().take(1).for_each(|next| next.start = oldest.start);
        }
        let fits = self.0.push(range).is_ok();
        assert!(fits, "an old range has made room");
    }

    pub(super) fn ranges(&self) -> &[Range<u64>] {
        &self.0
    }

    /// Returns true if no other log can have used a number.
    pub(super) fn covers(&self, reserved_below: u64, number: u64) -> bool {
        number < reserved_below.max(MIN_SKIPPED) && !self.0.iter().any(|range| range.contains(&number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_numbers_stay_uncovered_after_many_incarnations() {
        let mut skipped = SkippedNumbers::default();
        let copied = skipped.skip(0, 1) + 1;
        let used = (0..3 * MAX_RANGES as u64).fold(copied, |used, random| skipped.skip(used, random) + 1);
        assert!(!skipped.covers(used, copied));
        assert!(skipped.covers(used, used - 1));
    }
}
