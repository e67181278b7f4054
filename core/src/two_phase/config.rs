//! Settings of a node.

use crate::rng::mix;
use crate::space::List;
use crate::{Instant, NodeId, RestoreError, Space};
use core::time::Duration;

/// Settings of a coordinator, a participant or both.
#[derive(Clone, Debug)]
pub struct Config<S: Space> {
    /// ID of this node.
    pub id: NodeId,
    /// All nodes that may participate in a transaction, including this one if it does.
    pub nodes: S::NodeIds,
    /// A transaction aborts if a vote is missing after this time. Only the coordinator's clock counts.
    pub vote_timeout: Duration,
    /// Interval after which a coordinator repeats unanswered messages, and a participant in doubt asks for
    /// the decision.
    pub resend_interval: Duration,
    /// Largest size of one participant's write set.
    pub write_set_bytes: usize,
}

impl<S: Space> Config<S> {
    /// Settings with a vote timeout of 500 ms and a resend interval of 50 ms.
    pub fn new(id: NodeId, nodes: &[NodeId]) -> Self {
        // If there are too many nodes, the list is left empty, so that `check` rejects the settings.
        // Truncating the list instead would exclude some nodes silently.
        let listed = if nodes.len() <= S::PEERS { nodes } else { &[] };

        Self {
            id,
            nodes: S::NodeIds::from_items(listed.iter().copied()),
            vote_timeout: Duration::from_millis(500),
            resend_interval: Duration::from_millis(50),
            write_set_bytes: 64 << 10,
        }
    }

    pub(super) fn check(&self) -> Result<(), RestoreError> {
        let is_duplicate = |(position, node): (usize, &NodeId)| {
            self.nodes.iter().skip(position + 1).any(|later| later == node)
        };
        let problem = if self.nodes.is_empty() {
            "the list of nodes is empty, or longer than the capacity"
        } else if S::REQUESTS == 0 {
            "the capacity for transactions is zero"
        } else if self.nodes.len() > crate::machine::quorum::NodeSet::MAX_NODES {
            "there are too many nodes"
        } else if self.nodes.iter().enumerate().any(is_duplicate) {
            "a node is listed twice"
        } else if self.vote_timeout.is_zero() || self.resend_interval.is_zero() {
            "a timeout is zero"
        } else {
            return Ok(());
        };
        Err(RestoreError::InvalidSettings(problem))
    }

    /// Derives the number of this incarnation of a machine.
    ///
    /// `stored_counts` summarizes the records that earlier incarnations have left. Mixing in these counts
    /// makes the number differ even if a seed is used twice.
    pub(super) fn incarnation(&self, seed: u64, stored_counts: [u64; 2], now: Instant) -> u64 {
        let [first_count, second_count] = stored_counts;
        let numbers = [self.id.get(), first_count, second_count, now.as_micros()];
        numbers
            .into_iter()
            .fold(mix(!seed), |incarnation, number| mix(incarnation.rotate_left(21).wrapping_add(number)))
    }

    pub(super) fn peer_index(&self, node: NodeId) -> Option<usize> {
        self.nodes.iter().position(|&listed| listed == node)
    }
}

/// Counts of dropped messages and of contradictions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counters {
    /// Messages from nodes outside the cluster.
    pub unknown_nodes: u64,
    /// Messages that no correct peer sends, such as a vote from a node that does not participate.
    pub invalid_messages: u64,
    /// Messages about transactions that ended long ago.
    pub stale_messages: u64,
    /// Heuristic decisions that contradict the coordinator's.
    pub heuristic_mixed: u64,
    /// Replies that did not fit into the queue. The peer repeats its request.
    pub dropped_replies: u64,
    /// Receipts of another machine, or of an earlier incarnation of this one.
    pub foreign_receipts: u64,
}

impl Counters {
    /// Counts a message that is dropped.
    #[cold]
    pub(super) fn drop_message<S: Space>(&mut self, config: &Config<S>, from: NodeId) {
        if config.nodes.contains(&from) {
            self.invalid_messages += 1;
        } else {
            self.unknown_nodes += 1;
        }
    }
}
