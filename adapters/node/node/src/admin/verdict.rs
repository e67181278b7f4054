//! The verdict of a node: healthy, degraded or unavailable, with its reasons.
//!
//! It derives from the [problems](crate::problem) of the node, and from symptoms such as a read that has
//! failed. Probes, the status page and the command line show it.

use std::fmt;
use std::time::Duration;

use quorate::cluster::{self, NodeState, NodeStatus, Role, Status};
use serde::{Deserialize, Serialize};

use crate::problem::{self, Health, Kind, Part, Problem, Problems};

/// The time in which a majority has to confirm the read of a probe or a status.
pub const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The judgement of a node on itself and its cluster. It displays as one line.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Verdict {
    /// The worst consequence of any reason.
    pub health: Health,
    /// Texts for an operator. The first one has decided `health`. Empty if the node is healthy.
    pub reasons: Vec<String>,
}

impl Verdict {
    /// Judges a node by the status of its cluster.
    #[must_use]
    pub fn of(cluster: &Status) -> Self {
        let mut verdict = Self::default();
        if cluster.member.is_none() {
            verdict.add(Health::Unavailable, "this node is not a member of a cluster yet");
        }
        let problems = problem::of_cluster(cluster);
        verdict.add_all(problems.iter().filter(|problem| problem.health == Health::Unavailable));
        if !cluster.can_serve() {
            verdict.fail("this node is joining, leaving, lagging or without a leader");
        }

        verdict.judge_voters(cluster);
        verdict.add_all(&problems);
        verdict.judge_peers(cluster);
        verdict
    }

    /// Adds the problems of the node that the status of its cluster lacks.
    #[doc(hidden)]
    #[must_use]
    pub fn with(mut self, problems: &Problems) -> Self {
        self.add_all(&problems.of(|part| part != Part::Cluster));
        self
    }

    /// Adds a reason, unless the verdict has it already. The verdict never improves.
    pub fn add(&mut self, health: Health, reason: impl fmt::Display) {
        let reason = reason.to_string();
        if !self.reasons.contains(&reason) {
            let position = if health > self.health { 0 } else { self.reasons.len() };
            self.reasons.insert(position, reason);
        }
        self.health = self.health.max(health);
    }

    /// Makes the node unavailable. The symptom is left out if the verdict names a cause already.
    pub fn fail(&mut self, symptom: impl fmt::Display) {
        if self.is_ready() {
            self.add(Health::Unavailable, symptom);
        }
    }

    /// Returns true if clients may be sent to the node. A degraded node is ready: all nodes are usually
    /// degraded together, and the remedy may need a client.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.health != Health::Unavailable
    }

    fn add_all<'p>(&mut self, problems: impl IntoIterator<Item = &'p Problem>) {
        for problem in problems {
            self.add(problem.health, problem);
        }
    }

    fn judge_voters(&mut self, cluster: &Status) {
        let failed = cluster.failed_nodes();
        let is_voter = |node: &&NodeStatus| node.state == NodeState::Active && node.row.role == Role::Voter;
        let voters = cluster.nodes.iter().filter(is_voter).map(|node| node.row.id);
        let working = voters.clone().filter(|id| {
            !failed.contains(id) && !cluster.problems.contains(&cluster::Problem::LostData(*id))
        });
        let redundancy = Redundancy { voters: voters.count(), working: working.count() };

        let Some(summary) = redundancy.summary() else { return };
        // A follower can serve although it hears only the leader, so the count alone proves no outage.
        if redundancy.tolerated_failures().is_some() {
            self.add(Health::Degraded, summary);
        } else if !self.is_ready() {
            self.add(Health::Unavailable, format!("{summary}; see `quorate explain {}`", Kind::NoQuorum));
        }
    }

    fn judge_peers(&mut self, cluster: &Status) {
        let own_id = cluster.member.map(|(_, id)| id);
        let is_peer = |node: &&NodeStatus| node.state != NodeState::Removed && Some(node.row.id) != own_id;
        // The peers usually report the problems that this node has named already.
        let knows_problem = !cluster.problems.is_empty();

        for peer in cluster.nodes.iter().filter(is_peer) {
            let id = peer.row.id.get();
            if !peer.is_live {
                self.add_all([&problem::unreachable(peer)]);
            } else if peer.state == NodeState::Active && !peer.can_serve && self.is_ready() {
                self.add(Health::Degraded, format!("node {id} cannot serve clients"));
            } else if peer.has_problem && !knows_problem {
                self.add(Health::Degraded, format!("node {id} reports a problem"));
            }
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.reasons.is_empty() { "" } else { ": " };
        write!(f, "{}{separator}{}", self.health, self.reasons.join("; "))
    }
}

/// The number of voters that count towards a majority.
#[derive(Clone, Copy, Debug)]
pub struct Redundancy {
    /// The size of the cluster, without learners and spares.
    pub voters: usize,
    /// The voters that run, have their data, and can write.
    pub working: usize,
}

impl Redundancy {
    /// Further voters that can fail without stopping the cluster. `None` without a majority.
    #[must_use]
    pub const fn tolerated_failures(self) -> Option<usize> {
        self.working.checked_sub(self.voters / 2 + 1)
    }

    /// A sentence that says how many voters are available and how many more can fail. `None` if all are,
    /// unless they are two.
    #[must_use]
    pub fn summary(self) -> Option<String> {
        let Self { voters, working } = self;
        if (voters, working) == (2, 2) {
            return Some("only 2 voters: one failure loses quorum, so add a third".to_owned());
        }

        let consequence = match self.tolerated_failures() {
            None => "no quorum".to_owned(),
            Some(0) => "one more failure loses quorum".to_owned(),
            Some(1) => "quorum holds if 1 more fails".to_owned(),
            Some(count) => format!("quorum holds if {count} more fail"),
        };
        (working < voters).then(|| format!("{working} of {voters} voters available: {consequence}"))
    }
}
