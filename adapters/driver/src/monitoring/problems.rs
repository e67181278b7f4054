//! Logs what a cluster reports, under the codes of `docs/server/reference/problems.md`.

use quorate::cluster::{DiskState, NodeState, NodeStatus, Problem, Removal, Status};
use tracing::{error, info, warn};

pub(crate) fn log_problem(problem: &Problem) {
    match problem {
        Problem::AwaitsId(_) | Problem::LostData(_) | Problem::LostState => warn!(code = "Q401", "{problem}"),
        Problem::Diverged(_)
        | Problem::Differs { .. }
        | Problem::Outvoted { .. }
        | Problem::Quarantined { .. }
        | Problem::Disputed { .. } => error!(code = "Q402", "{problem}"),
        Problem::OtherCluster { .. } | Problem::OtherHistory { .. } => error!(code = "Q404", "{problem}"),
        Problem::TooOld { .. } => error!(code = "Q409", "{problem}"),
        Problem::Stalled { .. } => warn!(code = "Q101", "{problem}"),
        Problem::AwaitsNodes(_)
        | Problem::NoCluster
        | Problem::Unanswered
        | Problem::AwaitsMajority
        | Problem::ListsDiffer { .. }
        | Problem::Unlisted { .. } => warn!(code = "Q108", "{problem}"),
    }
}

/// Logs the changes from one status to the next.
pub(crate) fn log_changes(before: &Status, now: &Status) {
    if let Some((cluster, node)) = now.member.filter(|_| now.member != before.member) {
        info!(%node, cluster = format_args!("{:016x}", cluster.get()), "started as a member");
    }
    for NodeStatus { row, state, is_in_groups, .. } in &now.nodes {
        let earlier = before.nodes.iter().find(|earlier| earlier.row.id == row.id);
        // The first status of a node that restarts has all earlier changes.
        let is_news = earlier
            .map_or(*state == NodeState::Joining && row.joining.is_some(), |earlier| earlier.state != *state);
        match (is_news, state, row.removal) {
            (false, ..) => {}
            (true, NodeState::Leaving, Some(Removal::Silent)) if *is_in_groups => {
                warn!(code = "Q102", node = %row.id, "a spare replaces a silent node");
            }
            (true, ..) => {
                let address = &row.node.address;
                info!(node = %row.id, address, role = ?row.role, ?state, "a member has changed")
            }
        }
    }
    match (before.disk == DiskState::Ample, now.disk == DiskState::Ample) {
        (true, false) => {
            warn!(code = "Q201", "the disk is almost full: delete data, or free space on the disk")
        }
        (false, true) => info!("the disk has enough space again"),
        (true, true) | (false, false) => {}
    }
}
