//! The background tasks of a node.

use crate::acl::{FOLLOW_INTERVAL, Users};
use crate::node::{Node, Unavailable};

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

/// Removes overdue keys, and reports the problems of the data, until the node ends.
pub(crate) async fn watch_data(node: &Node) {
    while node.inspect_or_default(node.data_check()).await.is_ok() {
        let _ = node.expire_overdue().await;
        node.timers.sleep(FOLLOW_INTERVAL).await;
    }
}
