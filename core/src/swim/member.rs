//! A member, as another one sees it.

use super::message::Update;
use crate::{Instant, NodeId};
use serde::{Deserialize, Serialize};

/// Orders the claims about a member. Only the member itself raises it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Incarnation {
    /// Number of starts of the node.
    pub starts: u32,
    /// Number of claims that it has refuted since.
    pub refutations: u32,
}

/// Status of a member. At equal incarnations, the later variant wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Status {
    /// It is running.
    Alive,
    /// It did not answer, and has some time to refute the suspicion.
    Suspect,
    /// It did not refute the suspicion.
    Dead,
}

/// A member, as this node sees it.
#[derive(Debug)]
pub struct Member {
    /// Its ID.
    pub id: NodeId,
    /// Its last known incarnation.
    pub incarnation: Incarnation,
    /// Its status in that incarnation.
    pub status: Status,
    /// Members that suspect it, each because of its own probe. Empty unless it is suspected.
    pub(super) accusers: heapless::Vec<NodeId, { Self::MAX_ACCUSERS }>,
    pub(super) changed_at: Instant,
    /// Number of messages that have reported the last change.
    pub(super) transmissions: u8,
    /// The last message that reported it.
    pub(super) last_message: u32,
    /// Round of its next probe, and its place in this round.
    pub(super) probe_order: (u32, u32),
    /// True if the application knows the status.
    pub(super) is_reported: bool,
}

impl Member {
    /// Accusers that shorten the time for a refutation.
    pub(super) const MAX_ACCUSERS: usize = 3;

    pub(super) const fn alive(id: NodeId, incarnation: Incarnation, now: Instant) -> Self {
        Self {
            id,
            incarnation,
            status: Status::Alive,
            accusers: heapless::Vec::new(),
            changed_at: now,
            transmissions: 0,
            last_message: 0,
            probe_order: (0, 0),
            is_reported: false,
        }
    }

    /// Returns true unless it is dead.
    pub const fn is_running(&self) -> bool {
        matches!(self.status, Status::Alive | Status::Suspect)
    }

    /// Returns true if its death is no longer gossiped.
    pub(super) const fn is_long_dead(&self) -> bool {
        !self.is_running() && self.transmissions == u8::MAX
    }

    /// Ends the gossip about its death at this limit, also if the fleet grows and the limit with it.
    pub(super) const fn age_death(&mut self, transmission_limit: u8) {
        if !self.is_running() && self.transmissions >= transmission_limit {
            self.transmissions = u8::MAX;
        }
    }

    pub(super) const fn rank(&self) -> (Incarnation, Status) {
        (self.incarnation, self.status)
    }

    pub(super) fn change(&mut self, incarnation: Incarnation, status: Status, now: Instant) {
        self.is_reported &= status == self.status && incarnation.starts == self.incarnation.starts;
        (self.incarnation, self.status) = (incarnation, status);
        (self.changed_at, self.transmissions) = (now, 0);
        self.accusers.clear();
    }

    /// Adds an accuser, unless it is known or there are enough.
    pub(super) fn accuse(&mut self, accuser: NodeId) {
        if !self.accusers.contains(&accuser) && self.accusers.push(accuser).is_ok() {
            self.transmissions = 0;
        }
    }

    /// The claim about it in the next message. Consecutive messages name its accusers in turn.
    pub(super) fn update(&self) -> Update {
        let at = usize::from(self.transmissions).checked_rem(self.accusers.len());
        let accuser = at.and_then(|at| self.accusers.get(at)).copied();
        Update { member: self.id, incarnation: self.incarnation, status: self.status, accuser }
    }
}
