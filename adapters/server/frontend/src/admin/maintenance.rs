//! The background tasks of a node.

use crate::acl::{FOLLOW_INTERVAL, Users};
use crate::node::machine::Machine;
use crate::node::{Node, Unavailable};
use std::time::Duration;

/// Time for which a group may be without a leader before the node logs a warning.
const ELECTION_TIME: Duration = Duration::from_secs(5);

/// Keeps the list of users up to date, until the node ends.
pub(crate) async fn follow_users(node: &Node, users: &Users) {
    while node.id() != Err(Unavailable::Stopped) {
        // An error means that no majority has answered. It is ignored, because the next iteration retries.
        let _ = if users.is_confirmed() { users.read_applied().await } else { users.refresh().await };
        node.timers.sleep(FOLLOW_INTERVAL).await;
    }
}

/// Removes overdue keys, and warns of groups that stay without a leader. Runs until the node ends.
pub(crate) async fn watch_groups(node: &Node) {
    let mut all_had_leader_at = node.timers.now();
    let mut has_warned = false;
    while let Ok(leaderless) = node.inspect_or_default(leaderless_groups).await {
        let _ = node.expire_overdue().await;

        if leaderless.is_empty() {
            all_had_leader_at = node.timers.now();
            if has_warned {
                has_warned = false;
                tracing::info!("all groups have a leader again");
            }
        } else if !has_warned && node.timers.now().since(all_had_leader_at) > ELECTION_TIME {
            has_warned = true;
            tracing::warn!(
                code = "Q101", groups = ?leaderless,
                "no leader: a majority of the voters does not answer"
            );
        }

        node.timers.sleep(FOLLOW_INTERVAL).await;
    }
}

fn leaderless_groups(machine: &Machine) -> Vec<u64> {
    let leaderless = machine.groups().iter().filter(|(_, group)| group.status().leader.is_none());
    leaderless.map(|(id, _)| id.get()).collect()
}
