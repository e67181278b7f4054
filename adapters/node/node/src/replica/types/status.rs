//! What a replica shows of its cluster and of its state.

use std::fmt;

use quorate::NodeId;
use quorate::cluster::{self, Leadership, Level, NodeState, Problem, Role};

use crate::admin::Levels;

/// The cluster, as one node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The ID of this node. `None` while it waits for one.
    pub id: Option<NodeId>,
    /// The address of the leader, if this node knows one. Another node may have taken over already, so rely
    /// on a lock for what only one node may do.
    pub leader: Option<String>,
    /// True if this node is the leader, as far as it knows.
    pub is_leader: bool,
    /// The members, also those that are joining or leaving.
    pub members: Vec<Member>,
    /// The version of the application that the cluster uses.
    pub version: u8,
    /// The level of this library that the cluster uses.
    pub level: Level,
    /// A disk is almost full, and the voters with space are no majority. The replica still accepts all
    /// commands, so the program should refuse those that add data.
    pub lacks_space: bool,
    /// What needs the attention of a person.
    pub problems: Vec<Problem>,
    /// While there are problems: the addresses to which this node cannot connect, each with the cause.
    pub connection_errors: Vec<(String, String)>,
}

/// A node of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// The ID of the member. A node that has lost its data gets a new one.
    pub id: NodeId,
    /// The address at which other nodes reach the member.
    pub address: String,
    /// The role that the member has once it has joined.
    pub role: Role,
    /// How strongly the member is preferred as leader.
    pub leadership: Leadership,
    /// Whether the member is joining, active or leaving.
    pub state: NodeState,
    /// True if the member is this node, or if this node has heard from the member within two seconds.
    pub is_live: bool,
    /// The version of the release that the member runs.
    pub version: u8,
    /// The latest level that this release supports. `None` unless the member is live.
    pub level: Option<Level>,
}

impl Status {
    pub(crate) fn new(
        cluster: &cluster::Status,
        leader: Option<NodeId>,
        problems: Vec<Problem>,
        connection_errors: Vec<(String, String)>,
    ) -> Self {
        let members =
            cluster.nodes.iter().filter(|node| node.state != NodeState::Removed).map(|node| Member {
                id: node.row.id,
                address: node.row.node.address.clone(),
                role: node.row.role,
                leadership: node.row.leadership,
                state: node.state,
                is_live: node.is_live,
                version: node.row.node.version,
                level: node.level,
            });
        let members: Vec<_> = members.collect();

        let id = cluster.member.map(|(_, id)| id);
        let leading = members.iter().find(|member| Some(member.id) == leader);
        Self {
            id,
            leader: leading.map(|member| member.address.clone()),
            is_leader: leader.is_some() && leader == id,
            members,
            version: cluster.version,
            level: cluster.level,
            lacks_space: cluster.refuses_data,
            problems,
            connection_errors,
        }
    }
}

/// A table of the members, and the problems with their likely causes.
impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Member { id, address, role, state, is_live, version, .. } in &self.members {
            let role =
                if self.leader.as_ref() == Some(address) { "Leader".into() } else { format!("{role:?}") };
            let mut state = if *is_live { format!("{state:?}") } else { format!("{state:?}, silent") };
            if *version != self.version {
                state = format!("{state}, release {version} ({} active)", self.version);
            }

            let role = role.to_lowercase();
            let state = state.to_lowercase();
            writeln!(f, "{:>3}  {address:<24}  {role:<8}  {state}", id.get())?;
        }

        let supported = self.members.iter().filter_map(|member| Some((member.id, member.level?))).collect();
        if let Some(upgrade) = (Levels { active: self.level, supported }).pending_upgrade() {
            writeln!(f, "{upgrade}")?;
        }
        for problem in &self.problems {
            writeln!(f, "{problem}")?;
        }
        for (peer, error) in &self.connection_errors {
            writeln!(f, "cannot connect to {peer}: {error}")?;
        }
        Ok(())
    }
}
