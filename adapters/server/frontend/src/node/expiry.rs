//! Expiry of keys whose deadline is a time of day.
//!
//! These keys expire in cluster time, like all other keys. Cluster time stops while there is no leader, so
//! a key can outlive its time of day. A leader that finds such an overdue key [writes the time of day to the
//! log](Command::TimeOfDay), which expires the key.

use super::machine::Machine;
use super::{Node, Unavailable};
use quorate::raft::Role;
use quorate::replicated::Request;
use quorate_kv::service::Command;
use std::time::Duration;

/// Interval between checks for overdue keys.
const INTERVAL: Duration = Duration::from_millis(20);

impl Node {
    /// Returns true if a key is overdue. The leader also begins to remove the overdue keys.
    pub(crate) async fn expire_overdue(&self) -> Result<bool, Unavailable> {
        let now_millis = self.timers.unix_millis();
        let read =
            |machine: &Machine| (machine.application().keyspace.first_time_of_day(), machine.status().role);
        let (first_deadline, role) = self.inspect(read).await?;

        let is_overdue = first_deadline.is_some_and(|deadline| deadline <= now_millis);
        if is_overdue && role == Role::Leader {
            let command = Command::TimeOfDay(now_millis);
            self.submit_and_forget(Request::Command(command));
        }
        Ok(is_overdue)
    }

    /// Waits until this node has caught up, and no key is overdue.
    pub(crate) async fn await_expiries(&self) -> Result<(), Unavailable> {
        self.catch_up().await?;
        while self.expire_overdue().await? {
            self.timers.sleep(INTERVAL).await;
        }
        Ok(())
    }
}
