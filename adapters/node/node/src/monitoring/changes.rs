//! Logs the changes in the status of a cluster, and reports its problems.

use std::collections::BTreeSet;

use quorate::NodeId;
use quorate::cluster::{NodeState, NodeStatus, Removal, Status};
use tracing::info;

use crate::problem::{self, Kind, Part, Problems, incident};

/// Follows the statuses of one machine.
#[derive(Default)]
pub(crate) struct StatusLog {
    previous: Status,
    /// The members that have been live. All peers seem unreachable while a node starts, so only the silence
    /// of these is logged. The network logs a peer to which it cannot connect.
    heard: BTreeSet<NodeId>,
}

impl StatusLog {
    pub(crate) fn on_status(&mut self, status: &Status, problems: &Problems) {
        if status.member != self.previous.member
            && let Some((cluster, node)) = status.member
        {
            info!(%node, cluster = format_args!("{:016x}", cluster.get()), "started as a member");
        } else if status.member.is_some() && status.level > self.previous.level {
            info!(level = %status.level, "the level has risen: earlier releases can no longer run this node");
        }
        for node in &status.nodes {
            log_node_change(&self.previous, node, problems);
        }

        let members = status.nodes.iter().filter(|node| node.state != NodeState::Removed);
        let heard = members.filter(|node| node.is_live || self.heard.contains(&node.row.id));
        let silent = heard.clone().filter(|node| !node.is_live).map(problem::unreachable);
        problems.set(Part::Cluster, problem::of_cluster(status).into_iter().chain(silent));

        self.heard = heard.map(|node| node.row.id).collect();
        self.previous.clone_from(status);
    }
}

/// Logs the state of a node if it differs from the state in the status `before`.
fn log_node_change(before: &Status, node: &NodeStatus, problems: &Problems) {
    let NodeStatus { row, state, is_replica, .. } = node;
    let has_changed = match before.nodes.iter().find(|earlier| earlier.row.id == row.id) {
        Some(earlier) => earlier.state != *state,
        // After a restart, all members are missing from the earlier status. Only a join in progress is logged
        // then, so that old changes are not repeated.
        None => *state == NodeState::Joining && row.joining.is_some(),
    };
    if !has_changed {
        return;
    }

    let is_being_replaced =
        *state == NodeState::Leaving && matches!(row.removal, Some(Removal::Silent)) && *is_replica;
    if is_being_replaced {
        incident!(problems, Kind::NodeUnreachable, node = %row.id, "a spare replaces a silent node");
    } else {
        let address = &row.node.address;
        info!(node = %row.id, address, role = ?row.role, ?state, "a member has changed");
    }
}
