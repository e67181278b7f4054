//! Holds the snapshot of a state in memory back until a quorum has confirmed that state.
//!
//! A snapshot replaces the commands that a corrected program would have to replay, and peers copy it. So the
//! node causes a comparison first. The snapshot goes ahead without a confirmation after a timeout, because
//! peers may run another release. It does not wait if no majority runs, or if the log or the disk is full.

use std::io;
use std::time::Duration;

use quorate::cluster::{Cluster, DiskState, Role, Status};
use quorate::{GroupId, Index, Instant};

use super::StateService;
use crate::node::Order;
use crate::replica::{CommandLog, StateMachine};
use crate::storage::Body;

/// The longest wait. It exceeds the time that a cluster takes to report a dispute.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);
/// A node that has just hashed its state skips that for a while, so one comparison may not be enough.
const COMPARISON_INTERVAL: Duration = Duration::from_millis(500);

/// A snapshot that waits for a comparison.
pub(super) struct HeldSnapshot {
    /// The last command in it.
    index: Index,
    /// `None` while the application copies its state.
    body: Option<Body>,
    compare_at: Instant,
    expires_at: Instant,
}

impl<S: StateMachine> StateService<S> {
    /// The machine has asked for a snapshot. That of a state on disk does not wait, since no replay rebuilds
    /// such a state.
    pub(super) fn hold_snapshot(&mut self) {
        // Rule replica.snapshot.confirmed: A snapshot replaces the log only once a quorum confirms its state.
        if !S::IS_DURABLE {
            self.held_snapshot = Some(HeldSnapshot {
                index: self.last_command,
                body: None,
                compare_at: self.now,
                expires_at: self.now.after(CONFIRMATION_TIMEOUT),
            });
        }

        // The others write their snapshots at about the same entry, and share the leader's comparison.
        if self.held_snapshot.is_some() && self.report.status.is_leader {
            self.watch_at = self.now;
        }
    }

    pub(super) fn on_snapshot_body(&mut self, body: io::Result<Body>) {
        match (&mut self.held_snapshot, body) {
            (Some(held), Ok(body)) => held.body = Some(body),
            (_, body) => {
                self.held_snapshot = None;
                self.orders.push_back(Order::Body(body));
            }
        }
    }

    pub(super) fn needs_confirmation(&self, machine: &Cluster<CommandLog>) -> bool {
        let confirmed = machine.confirmed(GroupId::default());
        self.held_snapshot.as_ref().is_some_and(|held| confirmed < held.index && self.now >= held.compare_at)
    }

    /// A comparison is on its way, and may confirm the snapshot.
    pub(super) fn await_confirmation(&mut self) {
        if let Some(held) = &mut self.held_snapshot {
            held.compare_at = self.now.after(COMPARISON_INTERVAL);
        }
    }

    /// Passes the snapshot on once its wait has ended, or fails it if the state may be wrong.
    pub(super) fn release_snapshot(&mut self, machine: &Cluster<CommandLog>) {
        let Some(held) = &self.held_snapshot else { return };
        let needs_space = machine.status().disk != DiskState::Ample || machine.machine().is_some_and(is_full);
        let is_confirmed = machine.confirmed(GroupId::default()) >= held.index;
        let is_hopeless = self.now >= held.expires_at || lacks_majority(machine.status());
        let has_ended = is_confirmed || is_hopeless || needs_space || self.difference.is_some();

        let ended = self.held_snapshot.take_if(|held| has_ended && held.body.is_some());
        let Some(body) = ended.and_then(|held| held.body) else { return };
        let body = match &self.difference {
            Some(difference) if !needs_space => Err(io::Error::other(difference.error())),
            Some(_) | None => Ok(body),
        };
        self.orders.push_back(Order::Body(body));
    }
}

/// The survivor of two voters has no majority, and its new peer waits for a snapshot.
fn lacks_majority(status: &Status) -> bool {
    let voters = status.nodes.iter().filter(|node| node.is_in_groups && node.row.role == Role::Voter);
    let voters = voters.filter(|node| node.row.joining.is_none());
    let silent = voters.clone().filter(|node| !node.is_live).count();
    silent > 0 && 2 * silent >= voters.count()
}

/// Returns true if the log takes no further command until a snapshot has replaced a part of it.
fn is_full(log: &CommandLog) -> bool {
    log.is_log_nearly_full()
        && log.disk_usage().is_none_or(|(used_bytes, limit_bytes)| used_bytes >= limit_bytes)
}
