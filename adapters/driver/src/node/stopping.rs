//! The end of a node.
//!
//! ```text
//!  Running --shutdown--> Draining --answered, or too late--> Closing --closed, or too late--> Stopped
//!     +------------------------failure, or kill----------------^
//! ```

use quorate::Instant;
use quorate::cluster::Request;

use super::RawNode;
use super::reason::StopReason;
use super::service::Service;
use super::store::Task;
use crate::storage::StorageError;

/// A sync on a busy disk takes seconds, so a node waits this many times as long for it.
const DISK_TIMEOUTS: u32 = 4;

#[derive(Debug)]
pub(super) enum Phase {
    Running,
    /// The node takes no request, hands over, and answers those that it has.
    Draining {
        until: Instant,
    },
    /// The machine has ended. The node waits for its jobs, and closes its storage and its state.
    Closing {
        reason: StopReason,
        since: Instant,
    },
    Stopped(StopReason),
}

impl Phase {
    pub(super) const fn has_machine(&self) -> bool {
        matches!(self, Self::Running | Self::Draining { .. })
    }

    /// Why the node takes no request.
    pub(super) fn reason(&self) -> Option<StopReason> {
        match self {
            Self::Running => None,
            Self::Draining { .. } => Some(StopReason::Shutdown),
            Self::Closing { reason, .. } | Self::Stopped(reason) => Some(reason.clone()),
        }
    }
}

impl<S: Service> RawNode<S> {
    pub(super) fn shut_down(&mut self) {
        if matches!(self.phase, Phase::Running) {
            self.phase = Phase::Draining { until: self.now.after(self.limits.shutdown_timeout) };
            self.outputs.service.on_shutdown();
            self.ask(Request::HandOver, None);
        }
    }

    pub(super) fn stop_if_drained(&mut self) {
        let Phase::Draining { until } = self.phase else { return };
        let is_handing_over = self.outputs.is_handing_over() && self.has_peer();
        // Rule node.shutdown.answers: A node that shuts down answers the requests that it has taken.
        let is_drained = !is_handing_over && !self.outputs.has_operation() && self.outputs.service.is_idle();
        if is_drained && !self.outputs.network.is_flushing() || self.now >= until {
            self.stop(StopReason::Shutdown);
        }
    }

    /// Ends the machine. All requests fail. The node closes its files, and then reports the first reason.
    pub fn stop(&mut self, reason: StopReason) {
        if !self.phase.has_machine() {
            return;
        }
        if !matches!(reason, StopReason::Shutdown) {
            // The program may exit as soon as a request fails, so the reason is logged before that.
            reason.log(&self.name());
        }
        // Rule node.shutdown: Queued writes become durable before a node shuts down, and after no failure.
        self.outputs.store.finish_with(Task::Close, matches!(reason, StopReason::Shutdown));
        self.outputs.network.close_all();
        self.phase = Phase::Closing { reason: reason.clone(), since: self.now };
        self.outputs.on_stop(&reason, true);
    }

    /// The time at which the node stops waiting.
    pub(super) fn phase_deadline(&self) -> Option<Instant> {
        let timeouts = if self.outputs.store.is_closed() { 1 } else { DISK_TIMEOUTS };
        match self.phase {
            Phase::Draining { until } => Some(until),
            Phase::Closing { since, .. } => {
                Some(since.after(self.limits.shutdown_timeout.saturating_mul(timeouts)))
            }
            Phase::Running | Phase::Stopped(_) => None,
        }
    }

    pub(super) fn poll_stopped(&mut self) -> Option<StopReason> {
        let Phase::Closing { reason, .. } = &self.phase else { return None };
        let is_logged = !matches!(reason, StopReason::Shutdown);
        let reason = match (self.outputs.store.is_closed(), self.outputs.service.is_idle(), reason) {
            // Rule node.stop.storage: Storage is closed before the node reports that it has stopped.
            (true, true, reason) => reason.clone(),
            _ if Some(self.now) < self.phase_deadline() => return None,
            (false, _, StopReason::Shutdown) => StopReason::Storage(StorageError::new(
                "a write or a snapshot does not end, and keeps the directory in use: check the disk, and the \
                 application's writer of snapshots",
            )),
            (true, false, StopReason::Shutdown) => StopReason::Application(
                "it was shut down; a call of its application does not return, and keeps the state open"
                    .into(),
            ),
            (.., reason) => reason.clone(),
        };
        if !is_logged {
            reason.log(&self.name());
        }
        self.phase = Phase::Stopped(reason.clone());
        Some(reason)
    }
}
