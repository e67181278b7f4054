//! The verdict of a node: healthy, degraded or unavailable, with its reasons.
//!
//! The rules here hold for replicas and for the lock server. Each of them adds what only it can see, such as
//! a read that has failed. Probes, the status page and the command line show the result.

use std::fmt;
use std::time::Duration;

use quorate::cluster::{DiskState, NodeState, NodeStatus, Problem, Role, Status};
use serde::{Deserialize, Serialize};

/// The time in which a majority has to confirm the read of a probe or a status.
pub const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The health of a node, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// The node serves, and knows of no problem in its cluster.
    #[default]
    Healthy,
    /// The node serves, but something needs attention, such as a dead peer or a full keyspace.
    Degraded,
    /// The node cannot serve. Other nodes may.
    Unavailable,
}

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
        for obstacle in obstacles(cluster, &cluster.problems) {
            verdict.add(Health::Unavailable, obstacle);
        }
        if !cluster.can_serve() {
            verdict.fail("this node is joining, leaving, lagging or without a leader");
        }

        verdict.judge_voters(cluster);
        if let Some(reason) = describe_unjoined(cluster) {
            verdict.add(Health::Degraded, reason);
        }
        verdict.judge_disks(cluster);
        for problem in &cluster.problems {
            verdict.add(Health::Degraded, problem);
        }
        // The node stays ready, because all nodes may have got the same files.
        if let Some(refusal) = &cluster.refused_certificate {
            verdict.add(Health::Degraded, refusal);
        }
        verdict.judge_peers(cluster);
        verdict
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

    fn judge_voters(&mut self, cluster: &Status) {
        let failed = cluster.failed_nodes();
        let is_voter = |node: &&NodeStatus| node.state == NodeState::Active && node.row.role == Role::Voter;
        let voters = cluster.nodes.iter().filter(is_voter).map(|node| node.row.id);
        let working = voters
            .clone()
            .filter(|id| !failed.contains(id) && !cluster.problems.contains(&Problem::LostData(*id)));
        let redundancy = Redundancy { voters: voters.count(), working: working.count() };

        let Some(summary) = redundancy.summary() else { return };
        // A follower can serve although it hears only the leader, so the count alone proves no outage.
        if redundancy.tolerated_failures().is_some() {
            self.add(Health::Degraded, summary);
        } else if !self.is_ready() {
            self.add(Health::Unavailable, format!("{summary}; see `quorate explain Q101`"));
        }
    }

    fn judge_disks(&mut self, cluster: &Status) {
        if cluster.refuses_data {
            self.add(
                Health::Degraded,
                "too few voters have disk space for new data: see `quorate explain Q202`",
            );
        }
        if cluster.disk == DiskState::AlmostFull {
            self.add(Health::Degraded, "the disk of this node is almost full: delete data, or free space");
        }
    }

    fn judge_peers(&mut self, cluster: &Status) {
        let own_id = cluster.member.map(|(_, id)| id);
        let is_peer = |node: &&NodeStatus| node.state != NodeState::Removed && Some(node.row.id) != own_id;
        // The peers usually report the problems that this node has named already.
        let knows_problem = !cluster.problems.is_empty();

        for peer in cluster.nodes.iter().filter(is_peer) {
            let finding = if !peer.is_live {
                "is unreachable: see `quorate explain Q102`"
            } else if peer.state == NodeState::Active && !peer.can_serve && self.is_ready() {
                "cannot serve clients"
            } else if peer.has_problem && !knows_problem {
                "reports a problem"
            } else {
                continue;
            };
            self.add(Health::Degraded, format!("node {} {finding}", peer.row.id.get()));
        }
    }
}

/// The causes that keep a node from serving: a full disk, and the `problems` that are not those of a peer.
pub(crate) fn obstacles(cluster: &Status, problems: &[Problem]) -> impl Iterator<Item = String> {
    let is_own = |problem: &&Problem| cluster.member.is_none_or(|(_, id)| !problem.concerns_peer(id));
    let full_disk =
        (cluster.disk == DiskState::Full).then(|| "the disk of this node is full: free disk space".into());
    full_disk.into_iter().chain(problems.iter().filter(is_own).map(ToString::to_string))
}

/// Names the listed nodes that a serving cluster lacks.
pub(crate) fn describe_unjoined(cluster: &Status) -> Option<String> {
    let addresses = cluster.unjoined.join(", ");
    (!cluster.awaits_list && !addresses.is_empty())
        .then(|| format!("no node has joined at {addresses}: start it, or correct the list"))
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Unavailable => "unavailable",
        })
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
