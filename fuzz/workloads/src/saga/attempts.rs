//! Checks tokens and leases of the attempts that workers have received.

use quorate::lock_service::{Name, Token};
use quorate_sim::{Check, ensure};
use std::collections::BTreeMap;

/// The part of a lease, in thousandths, that remains valid if the clocks drift by up to 0.2 %.
const GUARANTEED_PERMILLE: u64 = 990;

/// An attempt, with times in microseconds of simulated time.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    /// Its worker may have answered, or its lease may have expired, since this time.
    valid_until: u64,
    /// The worker had the step at this time at the latest.
    received_at: u64,
}

/// The attempts of each saga, by token.
#[derive(Debug, Default)]
pub(super) struct AttemptChecker {
    sagas: BTreeMap<Name, BTreeMap<Token, Attempt>>,
}

/// The earliest end of a lease that a worker requested at `sent`.
const fn lease_end(sent: u64, ttl: u64) -> u64 {
    sent + ttl / 1_000 * GUARANTEED_PERMILLE
}

impl AttemptChecker {
    /// A worker received a step that it had requested at `sent`. No other attempt of the saga was valid then.
    pub(super) fn on_claimed(&mut self, saga: &Name, token: Token, sent: u64, ttl: u64, now: u64) -> Check {
        let attempts = self.sagas.entry(saga.clone()).or_default();
        let attempt = Attempt { valid_until: lease_end(sent, ttl), received_at: now };
        ensure(attempts.insert(token, attempt).is_none(), "a token is granted once", || {
            format!("{saga}: {token:?}")
        })?;
        let earlier = attempts.range(..token).next_back().map(|(_, earlier)| (*earlier, attempt));
        let later = attempts.range(Token::new(token.get() + 1)..).next().map(|(_, later)| (attempt, *later));
        for (earlier, later) in earlier.into_iter().chain(later) {
            ensure(earlier.valid_until <= later.received_at, "a saga has one valid token at a time", || {
                format!("{saga}: {earlier:?} and {later:?}")
            })?;
        }
        Ok(())
    }

    /// A renewal that the worker sent at `sent` was accepted.
    pub(super) fn on_renewed(&mut self, saga: &Name, token: Token, sent: u64, ttl: u64) {
        if let Some(attempt) = self.attempt(saga, token) {
            attempt.valid_until = attempt.valid_until.max(lease_end(sent, ttl));
        }
    }

    /// The worker sends its answer, which ends the attempt.
    pub(super) fn on_answer_sent(&mut self, saga: &Name, token: Token, now: u64) {
        if let Some(attempt) = self.attempt(saga, token) {
            attempt.valid_until = attempt.valid_until.min(now);
        }
    }

    /// A worker learned that its token is stale.
    pub(super) fn on_stale(&mut self, saga: &Name, token: Token, now: u64) -> Check {
        let valid_until = self.attempt(saga, token).map_or(0, |attempt| attempt.valid_until);
        ensure(valid_until <= now, "a worker keeps its step until its lease expires", || {
            format!("{saga}, {token:?}: {} us are left", valid_until - now)
        })
    }

    fn attempt(&mut self, saga: &Name, token: Token) -> Option<&mut Attempt> {
        self.sagas.get_mut(saga)?.get_mut(&token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_leases_are_detected_in_any_order() {
        let saga = Name::new("s").expect("short enough");
        let check = |claims: [(u64, u64, u64); 2]| {
            let mut attempts = AttemptChecker::default();
            claims.map(|(token, sent, now)| {
                attempts.on_claimed(&saga, Token::new(token), sent, 1_000, now).is_ok()
            })
        };
        assert_eq!(check([(1, 0, 10), (2, 900, 1_000)]), [true, true]);
        assert_eq!(check([(1, 0, 10), (2, 900, 980)]), [true, false]);
        assert_eq!(check([(2, 900, 980), (1, 0, 985)]), [true, false]);
    }
}
