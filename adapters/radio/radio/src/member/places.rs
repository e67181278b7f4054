//! The places of a cluster, which outlast the members that leave them.
//!
//! A replacement has three steps, because a full cluster has no slot for a further member: the old member
//! leaves, the spare joins as a learner, and it is promoted. After the first step, the members no longer show
//! that a place is vacant, or whether that place has a vote. So the leader first writes the numbers of
//! members and voters, as one of the cluster's [values](super::values). Any later leader can then finish the
//! replacement, after any resets, and also with another spare. None exceeds those numbers. The value may be
//! evicted once all places are taken again.

use quorate::NodeId;
use quorate::raft::{Member, MemberRole};

/// The members that a cluster has when no replacement is unfinished.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Places {
    members: u8,
    voters: u8,
    /// The greatest ID of a member before a voter has left. A learner up to this ID is meant to be one.
    greatest_id: u32,
}

impl Places {
    /// The places that the members other than `spare` take.
    pub(super) fn taken(members: &[Member], spare: Option<NodeId>) -> Self {
        let mut taken = Self::default();
        for member in members.iter().filter(|member| Some(member.id) != spare && has_place(member.role)) {
            taken.members += 1;
            taken.voters += u8::from(matches!(member.role, MemberRole::Voter | MemberRole::Incoming));
            // The IDs of boards have 32 bits.
            taken.greatest_id = taken.greatest_id.max(member.id.get() as u32);
        }
        taken
    }

    /// The places to write before a member leaves: the `taken` ones, and those that are vacant already.
    pub(super) fn including(self, taken: Self) -> Self {
        let members = self.members.max(taken.members);
        if taken.voters < self.voters { Self { members, ..self } } else { Self { members, ..taken } }
    }

    /// Returns true if a replacement is unfinished.
    pub(super) const fn exceeds(self, taken: Self) -> bool {
        taken.members < self.members || taken.voters < self.voters
    }

    /// Returns true if a member has left, and no board has joined in its place.
    pub(super) const fn has_vacancy(self, taken: Self) -> bool {
        taken.members < self.members
    }

    /// Returns true if a voter has left before `spare` has joined, and no other board has its vote.
    pub(super) const fn has_vote_for(self, spare: NodeId, taken: Self) -> bool {
        // Rule join.role: A spare votes only in place of a voter.
        let is_vote_vacant = taken.voters < self.voters;
        is_vote_vacant && spare.get() > self.greatest_id as u64
    }

    /// Returns true if a vote is vacant, but only for a board that has joined after `learner`.
    pub(super) const fn has_vote_for_later(self, learner: NodeId, taken: Self) -> bool {
        taken.voters < self.voters && !self.has_vote_for(learner, taken)
    }

    pub(super) const fn to_value(self) -> u64 {
        (self.greatest_id as u64) << 16 | (self.voters as u64) << 8 | self.members as u64
    }

    pub(super) const fn from_value(value: u64) -> Self {
        Self { members: value as u8, voters: (value >> 8) as u8, greatest_id: (value >> 16) as u32 }
    }
}

/// Returns true for a member that is not about to leave.
pub(super) fn has_place(role: MemberRole) -> bool {
    role.is_member() && role != MemberRole::Outgoing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_have_a_golden_value() {
        let places = Places { members: 4, voters: 3, greatest_id: 0x1234_5678 };
        assert_eq!(places.to_value(), 0x1234_5678_0304);
        assert_eq!(Places::from_value(0x1234_5678_0304), places);
    }
}
