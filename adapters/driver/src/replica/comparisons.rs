//! When a node proposes that all replicas compare their digests.

use std::time::Duration;

use quorate::Instant;
use quorate::client::feed::Comparison;

/// The interval between comparisons grows to at least this many times the duration of one comparison, up to a
/// limit.
const INTERVAL_FACTOR: u32 = 1000;
/// After hashing, a node does not hash again for this many times that duration, up to half an interval.
const PAUSE_FACTOR: u32 = 100;
const MAX_INTERVAL: Duration = Duration::from_secs(600);

/// Schedules the comparisons of digests between replicas. A comparison is due some time after a command.
/// Another is due soon after a node starts, because replaying the log may give a different state than the
/// first run did.
pub(super) struct Comparisons {
    /// The timeout of requests.
    timeout: Duration,
    interval: Duration,
    /// The time of the first command after the last comparison.
    changed_at: Option<Instant>,
    /// The time at which this node has opened or restored its state. Cleared when the node proposes a
    /// comparison.
    opened_at: Option<Instant>,
    /// The state is not hashed before this time, however often other nodes start.
    hash_paused_until: Option<Instant>,
}

impl Comparisons {
    pub(super) const fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            interval: timeout.saturating_mul(2),
            changed_at: None,
            opened_at: None,
            hash_paused_until: None,
        }
    }

    pub(super) const fn on_opened(&mut self, now: Instant) {
        self.opened_at = Some(now);
    }

    pub(super) fn on_command(&mut self, now: Instant) {
        self.changed_at.get_or_insert(now);
    }

    /// Handles a comparison entry in the log. Returns which digests this node computes: all of them, or only
    /// the digest of the replies while hashing is paused.
    pub(super) fn on_compared(&mut self, now: Instant) -> Comparison {
        if self.hash_paused_until.is_some_and(|until| now < until) {
            // The state is not hashed now, so another comparison stays due.
            self.changed_at = Some(now);
            return Comparison::Replies;
        }
        self.changed_at = None;
        Comparison::All
    }

    /// Adapts the schedule to the cost of hashing. `took` is the duration of a job that has hashed the state.
    pub(super) fn on_cost(&mut self, now: Instant, took: Duration) {
        // Other nodes can propose comparisons at any time. The pause limits how often this node hashes.
        let pause = took.saturating_mul(PAUSE_FACTOR).min(self.interval / 2);
        self.hash_paused_until = Some(now.after(pause));

        // One job may have been slow for another reason, so the interval at most doubles.
        let longest = MAX_INTERVAL.min(self.interval.saturating_mul(2));
        let shortest = self.timeout.saturating_mul(2);
        self.interval = took.saturating_mul(INTERVAL_FACTOR).min(longest).max(shortest);
    }

    /// Returns true if this node should propose a comparison. Each node proposes one after it has opened or
    /// restored its state. Periodic comparisons need `proposes_periodically`, which is true for the leader
    /// and for a node whose state is disputed.
    pub(super) fn is_due(&self, now: Instant, proposes_periodically: bool) -> bool {
        // A node that has just started waits for half a timeout, so that it can connect to all its peers
        // first.
        self.opened_at.is_some_and(|at| now.since(at) >= self.timeout / 2)
            || proposes_periodically && self.changed_at.is_some_and(|at| now.since(at) >= self.interval)
    }

    pub(super) fn on_proposed(&mut self, now: Instant) {
        self.opened_at = None;
        // The proposal may be lost, so the change stays recorded. Only the interval starts again.
        if self.changed_at.is_some() {
            self.changed_at = Some(now);
        }
    }
}
