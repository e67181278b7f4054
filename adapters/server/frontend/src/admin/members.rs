//! Replies about the nodes of the cluster, from the table that [`quorate::cluster`] keeps.

use crate::command::leadership_name;
use crate::node::machine::Group;
use crate::node::{Node, Unavailable};
use crate::resp::Value;
use quorate::cluster::{NodeState, NodeStatus, Operation, Reason, Rejection, Role, Status};
use quorate::raft::{Member, MemberRole};
use quorate::{ClusterId, GroupId, NodeId};
use serde::{Deserialize, Serialize};

/// What a new node has to know before it asks a cluster for an ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeedNodes {
    /// ID of the cluster, which the new node expects of its peers.
    pub cluster: ClusterId,
    /// Number of groups in the cluster.
    pub groups: u64,
    /// Peer addresses of the members.
    pub peers: Vec<String>,
}

/// A node and its roles in the groups, as `quorate members` shows them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeMembership {
    /// ID that the cluster has given to the node.
    pub id: u64,
    /// `member`, `spare`, `learner` or `removed`; or `joining`, `demoted` or `leaving` with the number of
    /// groups that are done.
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
    /// Number of groups of the cluster.
    pub groups: usize,
    /// Number of groups in which the node votes.
    pub voter_in: usize,
    /// Number of groups in which the node receives the log and does not vote.
    pub learner_in: usize,
    /// Number of groups that have not removed the node yet.
    pub leaving: usize,
}

/// The ID of this node. Zero while it has none.
pub(crate) fn own_id(status: &Status) -> NodeId {
    status.member.map(|(_, id)| id).unwrap_or_default()
}

/// The ID of the cluster, formatted for display. Zero while this node is not a member.
pub(crate) fn cluster_name(status: &Status) -> String {
    format!("{:016x}", status.member.map_or(0, |(cluster, _)| cluster.get()))
}

/// The nodes that have not been removed, with their client addresses if known.
pub fn addresses(status: &Status) -> impl Iterator<Item = (NodeId, Option<String>)> {
    unremoved_nodes(status).map(|node| (node.row.id, client_address(node)))
}

/// `QUORATE.MEMBERS`.
pub(crate) fn list(status: &Status) -> Value {
    let member = |(id, address): (NodeId, Option<String>)| {
        Value::Array(vec![
            Value::integer(id.get()),
            address.map_or(Value::Null, |address| Value::text(&address)),
        ])
    };
    if status.member.is_some() {
        Value::Array(addresses(status).map(member).collect())
    } else {
        not_member_error(status)
    }
}

/// `QUORATE.JOIN`.
pub(crate) fn seed_nodes(status: &Status) -> Value {
    let Some((cluster, _)) = status.member else { return not_member_error(status) };
    if status.nodes.is_empty() {
        return not_member_error(status);
    }
    let peers = unremoved_nodes(status).map(|node| node.row.node.address.clone()).collect();
    json(&SeedNodes { cluster, groups: status.groups, peers })
}

/// The members of each group, according to the changes that this node has applied. These changes are
/// committed, so they survive node failures.
pub(crate) async fn applied(node: &Node) -> Result<Vec<(GroupId, Vec<Member>)>, Unavailable> {
    let members = |(id, group): (GroupId, &Group)| (id, group.applied_members().to_vec());
    node.inspect_or_default(move |machine| machine.groups().iter().map(members).collect()).await
}

/// `QUORATE.NODES`.
pub(crate) async fn describe(node: &Node) -> Result<Value, Unavailable> {
    let groups = applied(node).await?;
    let status = node.cluster();
    if status.member.is_none() {
        return Ok(not_member_error(&status));
    }

    let nodes: Vec<_> = status.nodes.iter().map(|node| membership(node, &status, &groups)).collect();
    Ok(json(&nodes))
}

/// Summarizes a node's state and its roles in the groups, for `QUORATE.NODES`.
fn membership(node: &NodeStatus, status: &Status, groups: &[(GroupId, Vec<Member>)]) -> NodeMembership {
    let NodeStatus { row, state, settled_groups, .. } = node;
    let count_groups_with_role = |roles: &[MemberRole]| {
        let members = groups.iter().flat_map(|(_, members)| members);
        members.filter(|member| member.id == row.id && roles.contains(&member.role)).count()
    };
    let leaving = if *state == NodeState::Leaving { groups.len().saturating_sub(*settled_groups) } else { 0 };

    NodeMembership {
        id: row.id.get(),
        state: state_name(node, status.groups),
        leadership: leadership_name(row.leadership).to_owned(),
        address: client_address(node),
        peer_address: row.node.address.clone(),
        removed: row.removal.is_some(),
        spare: row.role == Role::Spare,
        groups: groups.len(),
        voter_in: count_groups_with_role(&[MemberRole::Voter, MemberRole::Incoming]),
        learner_in: count_groups_with_role(&[MemberRole::Learner]),
        leaving,
    }
}

/// The text for [`NodeMembership::state`].
fn state_name(NodeStatus { row, state, settled_groups, .. }: &NodeStatus, groups: u64) -> String {
    match (state, row.role) {
        (NodeState::Joining, Role::Learner) if row.joining.is_none() => {
            format!("demoted ({settled_groups}/{groups})")
        }
        (NodeState::Joining, _) => format!("joining ({settled_groups}/{groups})"),
        (NodeState::Leaving, _) => format!("leaving ({settled_groups}/{groups})"),
        (NodeState::Removed, _) => "removed".to_owned(),
        (NodeState::Active, Role::Voter) => "member".to_owned(),
        (NodeState::Active, Role::Spare) => "spare".to_owned(),
        (NodeState::Active, Role::Learner) => "learner".to_owned(),
    }
}

/// Executes a membership change, and returns the reply for the client.
pub(crate) async fn operate(node: &Node, operation: Operation) -> Value {
    match node.operate(operation).await {
        Ok(()) => Value::OK,
        Err(Reason::NotMember) => not_member_error(&node.cluster()),
        Err(Reason::Busy) => Value::from(Unavailable::Busy),
        Err(reason @ Reason::Rejected(Rejection::Unconfirmed)) => {
            Value::error(format!("CLUSTERDOWN {reason}"))
        }
        Err(reason) => Value::error(format!("ERR {reason}")),
    }
}

fn unremoved_nodes(status: &Status) -> impl Iterator<Item = &NodeStatus> {
    status.nodes.iter().filter(|node| node.state != NodeState::Removed)
}

fn client_address(node: &NodeStatus) -> Option<String> {
    Some(node.row.node.client_address.clone()).filter(|address| !address.is_empty())
}

/// The error reply of a node without an ID. It lists the problems that keep the node from joining.
fn not_member_error(status: &Status) -> Value {
    let problems: String = status.problems.iter().map(|problem| format!("; {problem}")).collect();
    Value::error(format!("CLUSTERDOWN this node is not a member of a cluster yet{problems}"))
}

fn json(value: &impl Serialize) -> Value {
    Value::text(&serde_json::to_string(value).expect("strings and numbers have a JSON form"))
}
