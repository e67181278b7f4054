//! Checks that a healthy majority serves.

use crate::{Check, Health, ensure, excused};
use quorate::{Instant, NodeId, Term};
use std::ops::Range;
use std::time::Duration;

/// Election timeouts without a write: a leader gives up, the others notice, and two elections fail.
const TIMEOUTS: u32 = 8;
/// The most that election timeouts may add to an outage, whatever timeouts the nodes have chosen.
const LONGEST_ELECTIONS: Duration = Duration::from_secs(10);
/// Round trips and syncs without a write: elections, and the repair of a log.
const ROUNDS: u32 = 12;
/// The elections in a row that faulty nodes may win against a healthy majority.
const FAULTY_WINS: usize = 3;

/// Checks that writes resume while a majority of the voters is healthy and connected, whatever the other
/// nodes do.
///
/// The time limit is the allowance, plus eight election timeouts but at most 10 s, plus twelve round trips
/// and syncs. It does not depend on how long the faults have lasted. The only exception is a leader that is
/// still faulty: its limit doubles with each term since the last write. The clients have to write all the
/// time.
#[derive(Clone, Debug, Default)]
pub struct Availability {
    allowance: Duration,
    health: Health,
    last_write_at: Instant,
    voters_since: Instant,
    longest_timeout: Duration,
    /// The leaders since the last write.
    tenures: Vec<Tenure>,
}

/// The time in which a node was seen to lead a term.
#[derive(Clone, Copy, Debug)]
struct Tenure {
    leader: NodeId,
    term: Term,
    from: Instant,
    until: Instant,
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

    /// A node leads this term. Call it after each step of a leader.
    pub fn on_leader(&mut self, now: Instant, leader: NodeId, term: Term) {
        match self.tenures.iter_mut().find(|tenure| tenure.term == term) {
            Some(tenure) => tenure.until = now,
            None => self.tenures.push(Tenure { leader, term, from: now, until: now }),
        }
    }

    /// The voters have changed. A majority of them could not serve before `since`.
    pub fn on_new_voters(&mut self, since: Instant) {
        self.voters_since = self.voters_since.max(since);
    }

    /// A write has succeeded.
    pub fn on_write(&mut self, now: Instant) {
        self.last_write_at = now;
        self.longest_timeout = Duration::ZERO;
        self.tenures.clear();
    }

    /// Checks the time since the last write. A joint configuration has two sets of voters, and is checked
    /// only while all of them are healthy.
    ///
    /// # Errors
    /// The voters have had a healthy majority for longer than the time limit, without a write.
    pub fn check(&self, now: Instant, voter_sets: &[&[NodeId]]) -> Check {
        let round = Duration::from_micros(self.health.round_trip.max + self.health.sync.max);
        let limit = self.allowance + LONGEST_ELECTIONS.min(TIMEOUTS * self.longest_timeout) + ROUNDS * round;
        let waiting_since = self.last_write_at.max(self.health.idle_until);
        if now.since(waiting_since) <= limit {
            return Ok(());
        }
        let healthy_since = match voter_sets {
            [voters] => self.health.majority_since(voters).map(|since| since.max(self.voters_since)),
            sets => self.health.connected_since(&sets.concat()),
        };
        let Some(since) = healthy_since.map(|since| since.max(waiting_since)) else { return Ok(()) };

        let is_in_time = now.since(since) <= limit
            || excused(
                self.is_delayed_by_faulty_leader(since..now, limit, &voter_sets.concat()),
                "faulty link or disk: its node leads, and stalls",
            );
        ensure(is_in_time, "a healthy majority serves", || {
            format!("{voter_sets:?} accepted no write for {:?}, more than {limit:?}", now.since(since))
        })
    }

    /// Returns true if a faulty node has led within the last `limit` of an outage, but neither too often nor
    /// too long. Each of its terms may take twice as long as the one before.
    fn is_delayed_by_faulty_leader(
        &self,
        outage: Range<Instant>,
        limit: Duration,
        voters: &[NodeId],
    ) -> bool {
        let faulty =
            Vec::from_iter(self.tenures.iter().filter_map(|tenure| self.while_faulty(tenure, voters)));
        let Some(led_until) = faulty.iter().map(|span| span.end).max() else { return false };

        let wins = faulty.iter().filter(|span| span.start > outage.start).count();
        let all_waits =
            faulty.iter().fold(Duration::ZERO, |sum, _| sum.saturating_mul(2).saturating_add(limit));
        wins <= FAULTY_WINS
            && outage.end.since(led_until) <= limit
            && outage.end.since(outage.start) <= all_waits
    }

    /// The part of a tenure before its leader belonged to a healthy majority.
    fn while_faulty(&self, tenure: &Tenure, voters: &[NodeId]) -> Option<Range<Instant>> {
        let others = Vec::from_iter(voters.iter().copied().filter(|voter| *voter != tenure.leader));
        let healthy_since = self.health.best_since(&mut vec![tenure.leader], &others, voters.len() / 2 + 1);
        let until = healthy_since.map_or(tenure.until, |since| since.min(tenure.until));
        (tenure.from <= until).then_some(tenure.from..until)
    }
}
