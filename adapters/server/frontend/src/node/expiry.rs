//! Expiry of keys whose deadline is a time of day.
//!
//! These keys expire in cluster time, like all other keys. Cluster time stops while a group has no leader, so
//! a key can outlive its time of day. A leader that finds such an overdue key [writes the time of day to the
//! log](Command::TimeOfDay), which expires the key.

use super::machine::Machine;
use super::{Node, Unavailable};
use quorate::GroupId;
use quorate::raft::Role;
use quorate::transaction::Request;
use quorate_kv::service::Command;
use std::time::Duration;

/// Interval between checks for overdue keys.
const INTERVAL: Duration = Duration::from_millis(20);

impl Node {
    /// Removes the overdue keys of the groups that this node leads. Returns true if any group has overdue
    /// keys.
    pub(crate) async fn expire_overdue(&self) -> Result<bool, Unavailable> {
        let now_millis = self.timers.unix_millis();
        let overdue = self.inspect(move |machine| overdue(machine, now_millis)).await?;

        for (group, _) in overdue.iter().filter(|(_, role)| *role == Role::Leader) {
            self.submit_and_forget(Request::Command {
                group: *group,
                command: Command::TimeOfDay(now_millis),
            });
        }
        Ok(!overdue.is_empty())
    }

    /// Waits until this node has caught up in all groups, and no group has an overdue key.
    pub(crate) async fn await_expiries(&self) -> Result<(), Unavailable> {
        self.catch_up_all().await?;
        while self.expire_overdue().await? {
            self.timers.sleep(INTERVAL).await;
        }
        Ok(())
    }
}

/// The groups that have an overdue key, each with the role of this node.
fn overdue(machine: &Machine, now_millis: u64) -> Vec<(GroupId, Role)> {
    let groups = machine.groups().iter().filter(|(_, group)| {
        let keyspace = &group.application().application().keyspace;
        keyspace.first_time_of_day().is_some_and(|first| first <= now_millis)
    });
    groups.map(|(id, group)| (id, group.status().role)).collect()
}
