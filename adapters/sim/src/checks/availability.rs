//! Checks that a healthy majority serves.

use crate::{Check, Health, ensure};
use quorate::{Instant, NodeId};
use std::time::Duration;

/// Election timeouts without a write: a leader gives up, the others notice, and two elections fail.
const TIMEOUTS: u32 = 8;
/// Round trips and syncs without a write: elections, and the repair of a log.
const ROUNDS: u32 = 12;

/// Checks that writes resume while a majority of the voters is healthy and connected, whatever the other
/// nodes do.
///
/// The time limit is the allowance, plus eight of the longest election timeout since the last write, plus
/// twelve round trips and syncs. Retries back off, so the time without a write before the majority was
/// healthy is added too. The clients have to write all the time.
#[derive(Clone, Debug, Default)]
pub struct Availability {
    allowance: Duration,
    health: Health,
    last_write_at: Instant,
    voters_since: Instant,
    longest_timeout: Duration,
}

impl Availability {
    /// A check with this allowance for what does not follow the election timeout: the time for which a leader
    /// waits for acknowledgements, and the pauses of the clients.
    #[must_use]
    pub fn new(allowance: Duration) -> Self {
        Self { allowance, ..Self::default() }
    }

    /// Call it from [`Workload::on_health`](crate::Workload::on_health).
    pub fn on_health(&mut self, health: &Health) {
        self.health.clone_from(health);
    }

    /// A voter has this election timeout now.
    pub fn on_election_timeout(&mut self, timeout: Duration) {
        self.longest_timeout = self.longest_timeout.max(timeout);
    }

    /// The voters have changed. A majority of them could not serve before `since`.
    pub fn on_new_voters(&mut self, since: Instant) {
        self.voters_since = self.voters_since.max(since);
    }

    /// A write has succeeded.
    pub fn on_write(&mut self, now: Instant) {
        (self.last_write_at, self.longest_timeout) = (now, Duration::ZERO);
    }

    /// Checks the time since the last write. A joint configuration has two sets of voters, and is checked
    /// only while all of them are healthy.
    ///
    /// # Errors
    /// The voters have had a healthy majority for longer than the time limit, without a write.
    pub fn check(&self, now: Instant, voter_sets: &[&[NodeId]]) -> Check {
        let round = Duration::from_micros(self.health.round_trip.max + self.health.sync.max);
        let limit = self.allowance + TIMEOUTS * self.longest_timeout + ROUNDS * round;
        let waiting_since = self.last_write_at.max(self.health.idle_until);
        if now.since(waiting_since) <= limit {
            return Ok(());
        }
        let healthy_since = match voter_sets {
            [voters] => self.health.majority_since(voters).map(|since| since.max(self.voters_since)),
            sets => self.health.connected_since(&sets.concat()),
        };
        let Some(since) = healthy_since.map(|since| since.max(waiting_since)) else { return Ok(()) };
        let limit = limit + since.since(self.last_write_at);
        ensure(now.since(since) <= limit, "a healthy majority serves", || {
            format!("{voter_sets:?} accepted no write for {:?}, more than {limit:?}", now.since(since))
        })
    }
}
