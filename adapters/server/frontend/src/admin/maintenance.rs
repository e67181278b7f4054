//! The background tasks of a node.

use crate::acl::{FOLLOW_INTERVAL, Users};
use crate::node::health::{DataProblems, SAGAS_IN_DOUBT};
use crate::node::machine::Machine;
use crate::node::{Node, Unavailable};
use quorate_kv::keyspace::limits::OperationError;
use std::time::Duration;

/// Time for which the cluster may be without a leader before the node logs a warning.
const ELECTION_TIME: Duration = Duration::from_secs(5);

/// Keeps the list of users up to date, until the node ends.
pub(crate) async fn follow_users(node: &Node, users: &Users) {
    while node.id() != Err(Unavailable::Stopped) {
        // An error means that no majority has answered. It is ignored, because the next iteration retries.
        let _ = if users.is_confirmed() { users.read_applied().await } else { users.refresh().await };
        if users.is_confirmed() {
            users.record_password().await;
        }
        node.timers.sleep(FOLLOW_INTERVAL).await;
    }
}

/// Removes overdue keys, and warns if the data have a problem or the cluster stays without a leader. Runs
/// until the node ends.
pub(crate) async fn watch_cluster(node: &Node) {
    let mut had_leader_at = node.timers.now();
    let mut has_warned = false;
    let mut logged = DataProblems::default();
    let observe = |machine: &Machine| (machine.status().leader.is_none(), DataProblems::of(machine));
    while let Ok((is_leaderless, problems)) = node.inspect_or_default(observe).await {
        let _ = node.expire_overdue().await;

        if problems.is_full && !logged.is_full {
            tracing::warn!(code = "Q206", "{}", OperationError::Full);
        }
        if problems.has_doubts && !logged.has_doubts {
            tracing::warn!(code = "Q209", "{SAGAS_IN_DOUBT}");
        }
        logged = problems;

        if !is_leaderless {
            had_leader_at = node.timers.now();
            if has_warned {
                has_warned = false;
                tracing::info!("the cluster has a leader again");
            }
        } else if !has_warned && node.timers.now().since(had_leader_at) > ELECTION_TIME {
            has_warned = true;
            tracing::warn!(code = "Q101", "no leader: this node cannot reach a quorum");
        }

        node.timers.sleep(FOLLOW_INTERVAL).await;
    }
}
