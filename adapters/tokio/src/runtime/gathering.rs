//! Lets callers that are ready to run send their requests before the node takes its turn.
//!
//! Tokio runs a woken task ahead of all others. After one batch has answered many callers, the node would run
//! right after the first of them, and start a batch with one command. So the node yields for as long as that
//! brings further requests. It sets no timer, and does not yield for a caller that is alone.

use std::time::{Duration, Instant};

/// The longest time for which a turn is postponed while further requests arrive.
const MAX_DELAY: Duration = Duration::from_micros(500);
/// The node stops yielding once this many requests in a row have come alone.
const MAX_LONE_REQUESTS: u8 = 4;

#[derive(Default)]
pub(super) struct Gathering {
    /// When the node first yielded since its last turn, and the arrivals when it last did.
    began_at: Option<Instant>,
    arrivals: usize,
    /// The last turn had a request. A caller that is alone needs a turn for its reply before it sends again.
    follows_request: bool,
    /// The number of lone requests for which the node still yields.
    attempts_left: u8,
}

impl Gathering {
    /// Notes the number of requests since the last turn. Returns true if the node should yield for more, and
    /// false if it takes its turn now.
    pub(super) fn observe(&mut self, arrivals: usize, read_clock: impl FnOnce() -> Instant) -> bool {
        let are_callers_concurrent = arrivals > 1 || (arrivals == 1 && self.follows_request);
        if are_callers_concurrent {
            self.attempts_left = MAX_LONE_REQUESTS;
        }

        if self.attempts_left > 0 && arrivals > self.arrivals {
            self.arrivals = arrivals;
            let now = read_clock();
            let began_at = *self.began_at.get_or_insert(now);
            if now < began_at + MAX_DELAY {
                return true;
            }
        }

        self.began_at = None;
        self.arrivals = 0;
        self.follows_request = arrivals > 0;
        if arrivals == 1 {
            self.attempts_left = self.attempts_left.saturating_sub(1);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls with each of these numbers of arrivals. Returns `y` for a yield, and `T` for a turn.
    fn polls(arrivals: &[usize], interval: Duration) -> String {
        let mut gathering = Gathering::default();
        let mut now = Instant::now();
        let poll = |arrivals: &usize| {
            now += interval;
            let yields = gathering.observe(*arrivals, || now);
            if yields { 'y' } else { 'T' }
        };
        arrivals.iter().map(poll).collect()
    }

    #[test]
    fn lone_caller_waits_for_nothing() {
        assert_eq!(polls(&[1, 0, 1, 0, 1], Duration::ZERO), "TTTTT");
    }

    #[test]
    fn concurrent_callers_share_a_turn() {
        assert_eq!(polls(&[1, 1, 15, 15, 0, 1, 16, 16], Duration::ZERO), "TyyTTyyT");
    }

    #[test]
    fn node_stops_yielding_once_the_other_callers_have_left() {
        let arrivals = [&[9, 9][..], &[0, 1, 1].repeat(4), &[0, 1]].concat();
        assert_eq!(polls(&arrivals, Duration::ZERO), "yTTyTTyTTyTTyTTT");
    }

    #[test]
    fn endless_requests_postpone_a_turn_only_briefly() {
        assert_eq!(polls(&[2, 3, 4], MAX_DELAY / 2), "yyT");
    }
}
