//! The state that a node keeps for each node with which it shares groups.

use crate::{Instant, NodeId};
use alloc::vec::Vec;

/// Another node.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) id: NodeId,
    /// The incarnation in the peer's last heartbeat or quiesce message.
    pub(super) incarnation: Option<u64>,
    /// The arrival time of the peer's last heartbeat or quiesce message.
    pub(super) last_heard_at: Instant,
    /// The number of groups that the peer leads and that are quiescent on this node.
    pub(super) quiescent_led: usize,
    /// The number of heartbeats in a row that report fewer quiescent groups than `quiescent_led`.
    pub(super) count_mismatches: u32,
    /// The number of quiescent groups that this node leads and that the peer follows.
    pub(super) quiescent_followed: usize,
    /// When this node sent the first message that the peer has not answered.
    pub(super) unresponsive_since: Option<Instant>,
    /// This node owes the peer a heartbeat.
    pub(super) owes_heartbeat: bool,
    /// The indexes of the groups for the next quiesce messages to the peer, each once.
    pub(super) quiesce_pending: Vec<usize>,
}

impl Peer {
    pub(super) const fn new(id: NodeId, now: Instant) -> Self {
        Self {
            id,
            incarnation: None,
            last_heard_at: now,
            quiescent_led: 0,
            count_mismatches: 0,
            quiescent_followed: 0,
            unresponsive_since: None,
            owes_heartbeat: false,
            quiesce_pending: Vec::new(),
        }
    }

    /// Returns true if the peer has left messages unanswered for `timeout_micros`.
    pub(super) fn is_absent(&self, now: Instant, timeout_micros: u64) -> bool {
        self.unresponsive_since.is_some_and(|since| now >= since.after_micros(timeout_micros))
    }

    /// Returns true if the peer has sent no heartbeat for `timeout_micros`.
    pub(super) const fn is_silent(&self, now: Instant, timeout_micros: u64) -> bool {
        now.as_micros() >= self.last_heard_at.after_micros(timeout_micros).as_micros()
    }
}
