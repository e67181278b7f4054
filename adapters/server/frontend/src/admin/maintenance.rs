//! What a node does without a request.

use crate::acl::{FOLLOW_INTERVAL, Users};
use crate::node::machine::Machine;
use crate::node::{Node, Unavailable};
use std::time::Duration;

/// Time after which elections should be over.
const ELECTION_TIME: Duration = Duration::from_secs(5);

/// Follows the list of users, until the node ends.
pub(crate) async fn follow_users(node: &Node, users: &Users) {
    while node.id() != Err(Unavailable::Stopped) {
        // Without a majority, the next attempt follows.
        let _ = if users.is_confirmed() { users.read_applied().await } else { users.refresh().await };
        node.timers.sleep(FOLLOW_INTERVAL).await;
    }
}

/// Removes overdue keys, and logs groups that have no leader for long, until the node ends.
pub(crate) async fn watch_groups(node: &Node) {
    let (mut last_complete, mut is_reported) = (node.timers.now(), false);
    while let Ok(leaderless) = node.inspect_or_default(leaderless_groups).await {
        let _ = node.expire_overdue().await;
        if leaderless.is_empty() {
            last_complete = node.timers.now();
            if std::mem::take(&mut is_reported) {
                tracing::info!("all groups have a leader again");
            }
        } else if !is_reported && node.timers.now().since(last_complete) > ELECTION_TIME {
            is_reported = true;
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
