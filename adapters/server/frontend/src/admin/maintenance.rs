//! The background tasks of a node.

use super::limits;
use crate::acl::{FOLLOW_INTERVAL, Users};
use crate::node::{Node, Unavailable};
use quorate::cluster::{Level, Status};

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

/// Gives the cluster its default limits as soon as its level allows, unless the node ends first.
pub(crate) async fn set_default_limits(node: &Node) {
    let is_possible =
        |status: &Status| status.level > Level::FIRST && status.member.is_some() && !status.awaits_list;
    // An error means that no majority has answered, and the next iteration retries.
    while node.id() != Err(Unavailable::Stopped) {
        node.wait_for(|view| is_possible(&view.status) || view.id() == Err(Unavailable::Stopped)).await;
        if limits::set_defaults(node).await == Ok(true) {
            return;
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
