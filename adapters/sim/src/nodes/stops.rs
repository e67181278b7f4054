//! The injected faults after which a node may stop, or fail to start.

use super::{SECOND, Site};
use crate::{Check, ensure, excused};
use quorate::cluster::{IdentityFile, Rejection};
use quorate_node::StopReason;

impl Site {
    /// Compares the reason that a node gives for its stop with the record of its host.
    ///
    /// # Errors
    /// Neither an injected fault nor an operator has given the node this reason.
    pub fn check_stop_reason(&self, at: usize, reason: &StopReason) -> Check {
        let is_explained = match reason {
            StopReason::Shutdown => self.host(at).process.is_shutting_down,
            StopReason::Rejected(Rejection::Removed) => self.host(at).was_removed,
            StopReason::Storage(error) if error.is_full() && self.excuses_full_disk(at) => true,
            StopReason::Storage(_) | StopReason::Application(_) => {
                self.excuses_failure(at) || self.excuses_unclean_shutdown(at)
            }
            _ => false,
        };
        ensure(is_explained, "a node stops only for a reason", || format!("n{}: {reason}", at + 1))
    }

    /// Returns true if the disk or the application of a process was made to fail.
    pub fn excuses_failure(&self, at: usize) -> bool {
        excused(self.host(at).process.has_failed, "failed disk or application: the node stops")
    }

    /// Returns true if the disk was filled under a process that has yet to create its log. A node with a log
    /// has to start and to run on a full disk.
    pub fn excuses_full_disk(&self, at: usize) -> bool {
        let host = self.host(at);
        let was_filled = host.full_until > host.process.started_at;

        // The identity of a member is the last file of a new log.
        let is_identity = |name: &String| {
            matches!(serde_json::from_slice(&host.disk.read(name)), Ok(IdentityFile::Member(_)))
        };
        let has_log = host.disk.file_names().iter().any(is_identity);
        excused(was_filled && !has_log, "full disk: a node without a log stops")
    }

    /// A shutdown gives up on a job after five seconds.
    fn excuses_unclean_shutdown(&self, at: usize) -> bool {
        let host = self.host(at);
        let held_until = host.hung_until.values().copied().fold(host.paused_until, u64::max);
        let was_held = held_until + SECOND > self.now() || host.slow_application.at(self.now()) > 0;
        excused(host.process.is_shutting_down && was_held, "hung job: a shutdown fails")
    }
}
