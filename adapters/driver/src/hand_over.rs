//! A node transfers its leaderships before it stops, so that the others need not wait for an election timeout.

use std::time::Duration;

use quorate::Instant;
use quorate::cluster::Groups;

/// Election timeouts after which the node gives up. One transfer may take two, and its target may be down.
const MAX_ELECTION_TIMEOUTS: u32 = 4;

/// Pause between two attempts. A transfer does not start until a follower is ready, and a follower may refuse.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(10);

/// A hand-over in progress.
pub(crate) struct HandOver {
    expires_at: Instant,
    pub(crate) next_attempt_at: Instant,
    /// Callbacks for its end.
    pub(crate) waiting: Vec<Box<dyn FnOnce() + Send>>,
    /// Whether the node shuts down at its end.
    pub(crate) shuts_down: bool,
}

impl HandOver {
    pub(crate) fn new(now: Instant, groups: Option<&mut dyn Groups>) -> Self {
        let statuses = groups.map(|groups| groups.statuses()).unwrap_or_default();
        let timeout = statuses.iter().map(|status| status.election_timeout).max().unwrap_or_default();
        let expires_at = now.after(timeout.saturating_mul(MAX_ELECTION_TIMEOUTS));
        Self { expires_at, next_attempt_at: now, waiting: Vec::new(), shuts_down: false }
    }

    /// Makes an attempt if one is due. Returns `false` once the node leads no group that another one could take over, or
    /// the time is up.
    pub(crate) fn advance(&mut self, now: Instant, groups: &mut dyn Groups) -> bool {
        if now < self.next_attempt_at {
            return true;
        }
        self.next_attempt_at = now.after(ATTEMPT_INTERVAL);
        groups.hand_over(now, None);
        now < self.expires_at && groups.statuses().iter().any(|status| status.has_successor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::cluster::GroupStatus;
    use quorate::raft::{Config, WantedMember};
    use quorate::space::Fixed;
    use quorate::{GroupId, NodeId, Raft};

    /// A leader whose successor accepts after a number of attempts. Its election timeout is a second.
    struct Leader {
        attempts_left: u32,
    }

    impl Groups for Leader {
        fn statuses(&self) -> Vec<GroupStatus> {
            let id = NodeId::new(1);
            let raft = Raft::<u32, Fixed<1, 16>>::new(Config::new(id, &[id]), 7, Instant::default());
            vec![GroupStatus {
                group: GroupId::default(),
                raft: raft.expect("valid settings").status(),
                members: Vec::new(),
                outdated_followers: Vec::new(),
                has_successor: self.attempts_left > 0,
                has_diverged: false,
                election_timeout: Duration::from_secs(1),
            }]
        }

        fn steer(&mut self, _: Instant, _: &[WantedMember], _: &[NodeId]) {}

        fn hand_over(&mut self, _: Instant, _: Option<NodeId>) {
            self.attempts_left -= 1;
        }
    }

    /// Advances a hand-over each millisecond, and returns the one in which it ends.
    fn duration_millis(mut leader: Leader) -> Option<u64> {
        let mut hand_over = HandOver::new(Instant::default(), Some(&mut leader));
        (0..10_000).find(|millis| !hand_over.advance(Instant::from_micros(millis * 1000), &mut leader))
    }

    #[test]
    fn attempts_are_repeated_until_a_successor_leads() {
        assert_eq!(duration_millis(Leader { attempts_left: 1 }), Some(0));
        assert_eq!(duration_millis(Leader { attempts_left: 3 }), Some(20));
    }

    #[test]
    fn node_gives_up_after_four_election_timeouts() {
        assert_eq!(duration_millis(Leader { attempts_left: u32::MAX }), Some(4000));
    }
}
