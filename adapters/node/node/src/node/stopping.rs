//! The phases in which a node stops.
//!
//! ```text
//!  Running --shutdown--> Draining --answered, or timeout--> Closing --closed, or timeout--> Stopped
//!     +------------------------failure, or kill---------------^
//! ```

use quorate::Instant;
use quorate::cluster::Request;

use super::RawNode;
use super::reason::StopReason;
use super::service::Service;
use super::store::Task;
use crate::error::{Error, ErrorKind};
use crate::storage::StorageError;

/// Number of shutdown timeouts for which a node waits for its storage. A sync on a busy disk takes seconds.
const DISK_TIMEOUTS: u32 = 4;

#[derive(Debug)]
pub(super) enum Phase {
    Running,
    /// The node refuses new requests, hands over its leaderships, and answers the requests in flight.
    Draining {
        until: Instant,
    },
    /// The machine has stopped. The node waits for its jobs, and closes the storage and the application's
    /// state.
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

    /// The reason why the node refuses requests, or `None` while it accepts them.
    pub(super) fn reason(&self) -> Option<StopReason> {
        match self {
            Self::Running => None,
            Self::Draining { .. } => Some(StopReason::Shutdown),
            Self::Closing { reason, .. } | Self::Stopped(reason) => Some(reason.clone()),
        }
    }
}

impl<S: Service> RawNode<S> {
    /// Starts a graceful shutdown, unless the node is already stopping. The node refuses new requests from
    /// now on, and hands over its leaderships.
    pub(super) fn shut_down(&mut self) {
        if !matches!(self.phase, Phase::Running) {
            return;
        }

        self.phase = Phase::Draining { until: self.now.after(self.limits.shutdown_timeout) };
        self.outputs.service.on_shutdown();
        self.request_cluster(Request::HandOver, None);
    }

    /// Stops a node that is shutting down, once it has nothing left to wait for or the timeout has expired.
    pub(super) fn stop_if_drained(&mut self) {
        let Phase::Draining { until } = self.phase else { return };

        let is_handing_over = self.outputs.is_handing_over() && self.has_connected_peer();
        // A node that shuts down answers the requests that it has accepted.
        // Otherwise a planned restart would leave callers in doubt whether their requests took effect.
        let has_answered = !self.outputs.has_operation() && self.outputs.service.is_idle();
        let is_drained = !is_handing_over && has_answered && !self.outputs.network.is_flushing();

        if is_drained || self.now >= until {
            self.stop(StopReason::Shutdown);
        }
    }

    /// Stops the machine, and fails all requests in flight. The node closes its files, and then returns
    /// [`Action::Stopped`](super::Action::Stopped). Only the first call has an effect, so the node reports
    /// the first reason.
    pub fn stop(&mut self, reason: StopReason) {
        if !self.phase.has_machine() {
            return;
        }

        let is_shutdown = matches!(reason, StopReason::Shutdown);
        if !is_shutdown {
            // The program may exit as soon as a request fails, so the reason is logged before that.
            reason.log(&self.name(), &self.metrics().problems);
            // Queued writes become durable in a shutdown, but not after a failure or a kill.
            self.outputs.store.discard_writes();
        }
        self.outputs.store.finish_with(Task::Close);
        self.outputs.network.close_all();

        self.phase = Phase::Closing { reason: reason.clone(), since: self.now };
        let is_final = true;
        self.outputs.on_stop(&reason, is_final);
    }

    /// The time at which the current phase of stopping times out. A closing node waits longer while its
    /// storage is still open.
    pub(super) fn phase_deadline(&self) -> Option<Instant> {
        let timeout_count = if self.outputs.store.is_closed() { 1 } else { DISK_TIMEOUTS };
        match self.phase {
            Phase::Draining { until } => Some(until),
            Phase::Closing { since, .. } => {
                Some(since.after(self.limits.shutdown_timeout.saturating_mul(timeout_count)))
            }
            Phase::Running | Phase::Stopped(_) => None,
        }
    }

    /// Moves a closing node to `Stopped`, when the node has closed everything or the timeout has expired.
    /// Returns the reason for the stop at that moment, and `None` at all other times.
    pub(super) fn poll_stopped(&mut self) -> Option<StopReason> {
        let Phase::Closing { reason, .. } = &self.phase else { return None };

        let is_storage_closed = self.outputs.store.is_closed();
        // A caller may restart the node as soon as it has stopped, and would find the directory locked.
        let is_closed = is_storage_closed && self.outputs.service.is_idle();
        let is_shutdown = matches!(reason, StopReason::Shutdown);
        // A check has a copy of the state, which may share its files. The check of a large state can outlast
        // the timeout, and that is no failure.
        let awaits_check = is_shutdown && self.is_checking;
        if (!is_closed || awaits_check) && Some(self.now) < self.phase_deadline() {
            return None;
        }

        // A shutdown that times out becomes a failure. An earlier failure keeps its reason.
        let reason = if is_closed || !is_shutdown {
            reason.clone()
        } else if is_storage_closed {
            StopReason::Application(Error::new(
                ErrorKind::Stopped,
                "it was shut down; a call of its application does not return, and keeps the state open",
            ))
        } else {
            StopReason::Storage(StorageError::new(
                "a write or a snapshot does not end, and keeps the directory in use: check the disk, and the \
                 application's writer of snapshots",
            ))
        };

        // `stop` has already logged the reason, except for a shutdown, whose result is known only now.
        if is_shutdown {
            reason.log(&self.name(), &self.metrics().problems);
        }
        self.phase = Phase::Stopped(reason.clone());
        Some(reason)
    }
}
