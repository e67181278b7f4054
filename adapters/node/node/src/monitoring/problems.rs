//! Logs what a cluster reports, under the codes of `docs/server/reference/problems.md`.

use quorate::cluster::{DiskState, NodeState, NodeStatus, Problem, Removal, Status};
use tracing::{error, info, warn};

/// Logs a problem of the cluster, with its code and its severity.
pub(crate) fn log_problem(problem: &Problem) {
    #[deny(clippy::wildcard_enum_match_arm)]
    match problem {
        Problem::AwaitsId(_) | Problem::LostData(_) | Problem::LostMajority | Problem::LostState => {
            warn!(code = "Q401", "{problem}")
        }
        Problem::Diverged(_)
        | Problem::Differs { .. }
        | Problem::Outvoted { .. }
        | Problem::Quarantined { .. }
        | Problem::Disputed { .. } => error!(code = "Q402", "{problem}"),
        Problem::OtherCluster { .. } | Problem::OtherHistory { .. } | Problem::SeveralClusters { .. } => {
            error!(code = "Q404", "{problem}")
        }
        Problem::TooOld { .. } => error!(code = "Q409", "{problem}"),
        Problem::Stalled { .. } => warn!(code = "Q101", "{problem}"),
        Problem::HungDisk(_) => warn!(code = "Q102", "{problem}"),
        Problem::CertificateExpired => error!(code = "Q304", "{problem}"),
        // The store logs this one, also between two machines.
        Problem::LostDirectory(_) => {}
        Problem::AwaitsNodes(_)
        | Problem::AwaitsList(_)
        | Problem::LostFounder
        | Problem::NoCluster
        | Problem::Unanswered
        | Problem::AwaitsMajority
        | Problem::Unlisted { .. } => warn!(code = "Q108", "{problem}"),
        _ => warn!(code = "Q108", "{problem}"),
    }
}

/// Logs the differences between two consecutive statuses of the cluster.
pub(crate) fn log_changes(before: &Status, after: &Status) {
    if after.member != before.member
        && let Some((cluster, node)) = after.member
    {
        info!(%node, cluster = format_args!("{:016x}", cluster.get()), "started as a member");
    } else if after.member.is_some() && after.level > before.level {
        info!(level = %after.level, "the level has risen: earlier releases can no longer run this node");
    }

    for node in &after.nodes {
        log_node_change(before, node);
    }

    let was_ample = before.disk == DiskState::Ample;
    let is_ample = after.disk == DiskState::Ample;
    if was_ample && !is_ample {
        warn!(code = "Q201", "the disk is almost full: delete data, or free space on the disk");
    } else if is_ample && !was_ample {
        info!("the disk has enough space again");
    }
}

/// Logs the state of a node if it differs from the state in the status `before`.
fn log_node_change(before: &Status, node: &NodeStatus) {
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
        warn!(code = "Q102", node = %row.id, "a spare replaces a silent node");
    } else {
        let address = &row.node.address;
        info!(node = %row.id, address, role = ?row.role, ?state, "a member has changed");
    }
}
