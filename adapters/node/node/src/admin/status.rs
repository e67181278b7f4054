//! The members of a cluster and their reports, as operators see them.

use std::time::Duration;

use quorate::cluster::{Fact, Leadership, NodeState, NodeStatus, Report, Role, Status};
use quorate::raft::{self, Member, MemberRole};
use quorate::{ClusterId, Instant, NodeId};
use serde::{Deserialize, Serialize};

use super::{Levels, LimitsReport, Verdict};
use crate::error::{Error, ErrorKind};

/// The pause between two requests for reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(25);
/// The most requests for one status. Together they outlast the two seconds for which a member that has just
/// stopped still counts as live.
const REPORT_ATTEMPTS: u32 = 100;

/// A cluster, as its members have reported it to one of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterReport {
    /// The cluster of the node that was asked.
    pub cluster: ClusterId,
    /// The node that was asked.
    pub node: NodeId,
    /// The version of the application that the cluster uses.
    pub version: u8,
    /// The nodes that have not been removed, sorted by ID.
    pub members: Vec<MemberReport>,
    /// The verdict of the node that was asked.
    pub verdict: Verdict,
    /// The first release has to decode the report, so these travel [beside it](super::Request::Levels).
    #[serde(skip)]
    pub levels: Levels,
    /// These travel [beside it](super::Request::Limits) too. `None` if the node has not sent them.
    #[serde(skip)]
    pub limits: Option<LimitsReport>,
}

/// A member in a [`ClusterReport`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberReport {
    /// The ID that the cluster has given to the node.
    pub id: NodeId,
    /// The address for clients, if known.
    pub address: Option<String>,
    /// The address for peers.
    pub peer_address: String,
    /// The role of the member. `None` while it joins or leaves.
    pub role: Option<Role>,
    /// The latest version that the member's release can run.
    pub version: u8,
    /// `None` if the member has not answered.
    pub report: Option<Report>,
}

impl ClusterReport {
    /// Returns true if the reporting node has applied all that any member knows to be committed.
    #[must_use]
    pub fn has_all_commits(&self) -> bool {
        let logs =
            self.members.iter().filter_map(|member| Some((member.id, member.report.as_ref()?.log.as_ref()?)));
        let applied = logs.clone().find(|(id, _)| *id == self.node).map(|(_, log)| log.applied);
        applied.is_some() && applied >= logs.map(|(_, log)| log.commit).max()
    }

    /// Collects reports that were made after `now`, from all members that run. This takes up to 2.5 s.
    /// `ask` has to pass a fact to the cluster, sleep for a pause, and return the status. `verdict` is
    /// awaited afterwards, so that it agrees with the reports about a member that has just stopped.
    ///
    /// # Errors
    /// The node is no member. The text names what it waits for.
    pub async fn collect<F: Future<Output = Status>>(
        now: Instant,
        ask: impl Fn(Fact, Duration) -> F,
        verdict: impl Future<Output = Verdict>,
    ) -> Result<Self, Error> {
        let mut status = Status::default();
        for _ in 0..REPORT_ATTEMPTS {
            status = ask(Fact::ReportsWanted, REPORT_INTERVAL).await;
            // A status has no report from before its request.
            status.reports.retain(|_, (asked_at, _)| *asked_at >= now);

            let mut live_nodes = status.nodes.iter().filter(|node| node.is_live);
            if live_nodes.all(|node| status.reports.contains_key(&node.row.id)) {
                break;
            }
        }

        let (cluster, node) = status
            .member
            .filter(|_| !status.nodes.is_empty())
            .ok_or_else(|| Error::new(ErrorKind::Unavailable, Verdict::of(&status).to_string()))?;
        let member = |node: &NodeStatus| MemberReport {
            id: node.row.id,
            address: client_address(node),
            peer_address: node.row.node.address.clone(),
            role: (node.state == NodeState::Active).then_some(node.row.role),
            version: node.row.node.version,
            report: status.reports.get(&node.row.id).map(|(_, report)| report.clone()),
        };
        let members =
            status.nodes.iter().filter(|node| node.state != NodeState::Removed).map(member).collect();
        let levels = Levels::of(&status);
        Ok(Self {
            cluster,
            node,
            version: status.version,
            members,
            verdict: verdict.await,
            levels,
            limits: None,
        })
    }
}

/// The state of the application's log on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LogStatus {
    /// Role of the node, such as `leader`.
    pub role: String,
    /// Latest term.
    pub term: u64,
    /// Leader that the node follows.
    pub leader: Option<u64>,
    /// Last entry that a majority has stored.
    pub commit: u64,
    /// Last entry that the node has applied.
    pub applied: u64,
}

impl LogStatus {
    /// Converts Raft's status for display.
    #[must_use]
    pub fn new(status: &raft::Status) -> Self {
        Self {
            role: status.role.to_string(),
            term: status.term.get(),
            leader: status.leader.map(NodeId::get),
            commit: status.commit.get(),
            applied: status.applied.get(),
        }
    }
}

/// A node and its role, as `quorate members` shows them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeMembership {
    /// ID that the cluster has given to the node.
    pub id: u64,
    /// `member`, `spare`, `learner` or `removed`; or `joining`, `demoted` or `leaving`.
    pub state: String,
    /// `preferred`, `normal` or `avoided`.
    pub leadership: String,
    /// Address for clients, if known.
    pub address: Option<String>,
    /// Address for peers.
    pub peer_address: String,
    /// True if the node was removed.
    pub removed: bool,
    /// True if the node is a spare, which does not vote.
    pub spare: bool,
    /// True if the node votes, according to the changes that the asked node has applied.
    pub votes: bool,
    /// False if the asked node has not heard from this one for two seconds.
    pub reachable: bool,
}

impl NodeMembership {
    /// Lists the nodes in a status. `members` is the Raft configuration that the node has applied.
    ///
    /// # Errors
    /// The node is no member, or has lost its directory. The text names the cause.
    pub fn list(status: &Status, members: &[Member]) -> Result<Vec<Self>, Error> {
        if status.member.is_none() {
            return Err(Error::new(ErrorKind::Unavailable, not_member(status)));
        }
        if let Some(cause) = status.lost_directory() {
            return Err(Error::new(ErrorKind::Unavailable, cause));
        }
        if status.nodes.is_empty() {
            let message = "this node has not received the list of members yet: retry, or name another node";
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        Ok(status.nodes.iter().map(|node| membership(node, members)).collect())
    }
}

/// Summarizes a node's state and its role.
fn membership(node: &NodeStatus, members: &[Member]) -> NodeMembership {
    let row = &node.row;
    let role = members.iter().find(|member| member.id == row.id).map(|member| member.role);

    NodeMembership {
        id: row.id.get(),
        state: state_name(node).to_owned(),
        leadership: leadership_name(row.leadership).to_owned(),
        address: client_address(node),
        peer_address: row.node.address.clone(),
        removed: row.removal.is_some(),
        spare: row.role == Role::Spare,
        votes: matches!(role, Some(MemberRole::Voter | MemberRole::Incoming)),
        reachable: node.is_live,
    }
}

/// The text for [`NodeMembership::state`].
const fn state_name(NodeStatus { row, state, .. }: &NodeStatus) -> &'static str {
    match (state, row.role) {
        (NodeState::Joining, Role::Learner) if row.joining.is_none() => "demoted",
        (NodeState::Joining, _) => "joining",
        (NodeState::Leaving, _) => "leaving",
        (NodeState::Removed, _) => "removed",
        (NodeState::Active, Role::Voter) => "member",
        (NodeState::Active, Role::Spare) => "spare",
        (NodeState::Active, Role::Learner) => "learner",
    }
}

/// `preferred`, `normal` or `avoided`.
#[must_use]
pub const fn leadership_name(leadership: Leadership) -> &'static str {
    match leadership {
        Leadership::Preferred => "preferred",
        Leadership::Normal => "normal",
        Leadership::Avoided => "avoided",
    }
}

/// The address at which a node serves clients, if it has a separate one.
#[must_use]
pub fn client_address(node: &NodeStatus) -> Option<String> {
    Some(node.row.node.client_address.clone()).filter(|address| !address.is_empty())
}

/// The error of a node without an ID. It lists the problems that keep the node from joining.
#[must_use]
pub fn not_member(status: &Status) -> String {
    let problems: String = status.problems.iter().map(|problem| format!("; {problem}")).collect();
    format!("this node is not a member of a cluster yet{problems}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_without_a_table_refuses_to_list_the_members() {
        let member = Some((quorate::ClusterId::new(1), NodeId::new(2)));
        let mut status = Status::default();
        status.member = member;
        let listed = NodeMembership::list(&status, &[]);

        assert_eq!(listed.expect_err("an empty list would be wrong").kind(), ErrorKind::Unavailable);
    }
}
