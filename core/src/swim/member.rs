//! A member, as another one sees it.

use super::message::Update;
use crate::{Instant, NodeId};
use serde::{Deserialize, Serialize};

/// Orders the claims about a member. Only the member itself raises its incarnation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Incarnation {
    /// Number of starts of the node.
    pub starts: u32,
    /// Number of claims that the node has refuted since its last start.
    pub refutations: u32,
}

/// Status of a member. At equal incarnations, the later variant wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Status {
    /// The member is running.
    Alive,
    /// The member did not answer a probe, and has some time to refute the suspicion.
    Suspect,
    /// The member did not refute the suspicion, or has left.
    Dead,
}

/// A member, as this node sees it.
#[derive(Debug)]
pub struct Member {
    /// The ID that the member has in its own settings.
    pub id: NodeId,
    /// The highest incarnation of the member that this node has heard of.
    pub incarnation: Incarnation,
    /// The status of the member in that incarnation.
    pub status: Status,
    /// Members whose own probe of this member has failed. Empty unless the member is suspected.
    pub(super) accusers: heapless::Vec<NodeId, { Self::MAX_ACCUSERS }>,
    /// True if the member has announced its own death. Unlike the result of a timeout, this is certain.
    pub(super) has_left: bool,
    pub(super) changed_at: Instant,
    /// Number of messages that have reported the last change.
    pub(super) transmissions: u8,
    /// Number of the last message that reported this member.
    pub(super) last_message: u32,
    /// The round in which this member is probed next, and its random position within that round.
    pub(super) probe_order: (u32, u32),
    /// True if the current status was reported to the application.
    pub(super) is_reported: bool,
}

impl Member {
    /// Maximum number of accusers that count. Each further accuser up to this number shortens the suspicion.
    pub(super) const MAX_ACCUSERS: usize = 3;

    pub(super) const fn alive(id: NodeId, incarnation: Incarnation, now: Instant) -> Self {
        Self {
            id,
            incarnation,
            status: Status::Alive,
            accusers: heapless::Vec::new(),
            has_left: false,
            changed_at: now,
            transmissions: 0,
            last_message: 0,
            probe_order: (0, 0),
            is_reported: false,
        }
    }

    /// Returns true unless the member is dead.
    pub const fn is_running(&self) -> bool {
        matches!(self.status, Status::Alive | Status::Suspect)
    }

    /// Returns true if the member is dead, and its death is no longer gossiped.
    pub(super) const fn is_long_dead(&self) -> bool {
        !self.is_running() && self.transmissions == u8::MAX
    }

    /// Stops gossiping a member's death once it has been sent `transmission_limit` times. The count is set to
    /// its maximum, so that the gossip does not resume if the fleet grows and the limit rises.
    pub(super) const fn age_death(&mut self, transmission_limit: u8) {
        if !self.is_running() && self.transmissions >= transmission_limit {
            self.transmissions = u8::MAX;
        }
    }

    pub(super) const fn rank(&self) -> (Incarnation, Status) {
        (self.incarnation, self.status)
    }

    /// Adopts a new claim about the member, and restarts the gossip about it. A new status or a restart is
    /// also reported to the application.
    pub(super) fn change(&mut self, incarnation: Incarnation, status: Status, now: Instant) {
        let has_restarted = incarnation.starts != self.incarnation.starts;
        if status != self.status || has_restarted {
            self.is_reported = false;
        }

        self.incarnation = incarnation;
        self.status = status;
        self.has_left = false;
        self.changed_at = now;
        self.transmissions = 0;
        self.accusers.clear();
    }

    /// Adds an accuser, unless it is already listed or the list is full. A new accuser restarts the gossip.
    pub(super) fn accuse(&mut self, accuser: NodeId) {
        if self.accusers.contains(&accuser) {
            return;
        }

        let is_added = self.accusers.push(accuser).is_ok();
        if is_added {
            self.transmissions = 0;
        }
    }

    /// The claim about this member in the next message. Consecutive messages name the accusers in turn.
    pub(super) fn to_update(&self) -> Update {
        let (member, incarnation) = (self.id, self.incarnation);
        if self.has_left {
            return Update { member, incarnation, status: Status::Dead, accuser: Some(member) };
        }

        let position = usize::from(self.transmissions).checked_rem(self.accusers.len());
        let accuser = position.and_then(|position| self.accusers.get(position)).copied();
        Update { member, incarnation, status: self.status, accuser }
    }
}
