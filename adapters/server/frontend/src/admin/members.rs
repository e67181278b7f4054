//! Replies about the nodes of the cluster, from the table that [`quorate::cluster`] keeps.

use super::limits::limits_of;
use crate::node::{Node, Unavailable};
use crate::resp::Value;
use quorate::cluster::{NodeState, NodeStatus, Operation, Reason, Rejection, Status};
use quorate::{ClusterId, NodeId};
use quorate_node::admin::{ClusterReport, Levels, LimitsReport, NodeMembership, client_address, not_member};
use serde::{Deserialize, Serialize};

/// What a new node has to know before it asks a cluster for an ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeedNodes {
    /// ID of the cluster, which the new node expects of its peers.
    pub cluster: ClusterId,
    /// Peer addresses of the members.
    pub peers: Vec<String>,
}

/// The ID of this node. Zero while it has none.
pub(crate) fn own_id(status: &Status) -> NodeId {
    status.member.map(|(_, id)| id).unwrap_or_default()
}

/// The ID of the cluster, formatted for display. Zero while this node is not a member.
pub(crate) fn cluster_name(status: &Status) -> String {
    format!("{:016x}", status.member.map_or(0, |(cluster, _)| cluster.get()))
}

/// `QUORATE.MEMBERS`.
pub(crate) fn list(status: &Status) -> Value {
    if status.member.is_none() {
        return not_member_error(status);
    }

    let member = |node: &NodeStatus| {
        let address = client_address(node).map_or(Value::Null, |address| Value::text(&address));
        Value::Array(vec![Value::integer(node.row.id.get()), address])
    };
    Value::Array(unremoved_nodes(status).map(member).collect())
}

/// `QUORATE.JOIN`.
pub(crate) fn seed_nodes(status: &Status) -> Value {
    let Some((cluster, _)) = status.member else { return not_member_error(status) };
    if status.nodes.is_empty() {
        return not_member_error(status);
    }
    let peers = unremoved_nodes(status).map(|node| node.row.node.address.clone()).collect();
    json(&SeedNodes { cluster, peers })
}

/// `QUORATE.NODES`.
pub(crate) async fn describe(node: &Node) -> Result<Value, Unavailable> {
    let members = node.applied_members().await?;
    Ok(NodeMembership::list(&node.cluster(), &members).map_or_else(cluster_down, |nodes| json(&nodes)))
}

/// The reply to `QUORATE.STATUS ALL`.
#[derive(Serialize)]
struct Reports<'r> {
    #[serde(flatten)]
    report: &'r ClusterReport,
    levels: &'r Levels,
    limits: Option<LimitsReport>,
}

/// `QUORATE.STATUS ALL`.
pub(crate) async fn collect_reports(node: &Node) -> Value {
    let report = node.reports().await;
    let limits = node.inspect_service(|service, _| limits_of(service)).await.ok();
    report.map_or_else(cluster_down, |report| {
        json(&Reports { report: &report, levels: &report.levels, limits })
    })
}

/// Executes a membership change, and returns the reply for the client.
pub(crate) async fn operate(node: &Node, operation: Operation) -> Value {
    match node.operate(operation).await {
        // The node has an ID once its identity is durable.
        Ok(()) if operation == Operation::Init => node.joined().await.map_or_else(Value::from, |_| Value::OK),
        Ok(()) => Value::OK,
        Err(Reason::NotMember) => not_member_error(&node.cluster()),
        Err(Reason::Busy) => Value::from(Unavailable::Busy),
        Err(reason @ Reason::Rejected(Rejection::Unconfirmed | Rejection::Incomplete)) => {
            Value::error(format!("CLUSTERDOWN {reason}"))
        }
        Err(reason) => Value::error(format!("ERR {reason}")),
    }
}

fn unremoved_nodes(status: &Status) -> impl Iterator<Item = &NodeStatus> {
    status.nodes.iter().filter(|node| node.state != NodeState::Removed)
}

fn not_member_error(status: &Status) -> Value {
    cluster_down(not_member(status))
}

fn cluster_down(reason: impl std::fmt::Display) -> Value {
    Value::error(format!("CLUSTERDOWN {reason}"))
}

fn json(value: &impl Serialize) -> Value {
    Value::text(&serde_json::to_string(value).expect("strings and numbers have a JSON form"))
}
