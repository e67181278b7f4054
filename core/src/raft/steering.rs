//! The single changes that lead from the current members to a list of wanted ones (thesis 4.2.1, 4.4).

use super::role::RoleState;
use super::{
    ChangeRefusal, MemberRole, MembershipChange, Raft, Reason, SnapshotState, WantedMember, WantedRole,
};
use crate::{Command, Instant, NodeId, Space};

const IN_PROGRESS: Reason = Reason::Membership(ChangeRefusal::InProgress);

/// How far [`Raft::change_towards`] has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeProgress {
    /// Each listed node has its wanted role, and the last change is committed.
    Complete,
    /// The next step waits for this reason. Call again after a while, on the leader.
    Waiting(Reason),
}

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// Takes the next steps towards the wanted members, which may be listed in any order. Nodes that `wanted`
    /// does not list keep their role. If the leader changes on the way, pass the list to its successor.
    ///
    /// A new voter first joins as a learner, and is promoted once it has caught up. Live voters are removed
    /// or demoted only when all wanted voters vote, so fault tolerance does not drop while a node is
    /// replaced. A voter that has been silent for an election timeout leaves at once.
    ///
    /// # Errors
    /// Waiting will not help: the members are fixed, the list is invalid, a new ID is used or too large, or
    /// the [`Space`] cannot hold the old and the new members together. Steps that do not depend on a refused
    /// node are still taken.
    pub fn change_towards(
        &mut self,
        now: Instant,
        wanted: &[WantedMember],
    ) -> Result<ChangeProgress, ChangeRefusal> {
        if !S::MEMBERSHIP_CHANGES {
            return Err(ChangeRefusal::Fixed);
        }
        if !matches!(self.state, RoleState::Leader(_)) {
            return Ok(ChangeProgress::Waiting(self.not_leader()));
        }
        self.advance_clock(now);
        self.check_wanted(wanted)?;

        let addition = self.add_wanted(now, wanted);
        let removal = self.remove_unwanted(now, wanted);
        let is_committed = self.may_append_change() && !self.is_changing_members();

        match addition.and(removal) {
            Ok(()) if is_committed => Ok(ChangeProgress::Complete),
            Ok(()) => Ok(ChangeProgress::Waiting(IN_PROGRESS)),
            // A removal that is under way may free a slot, and so may a voter that turns out to be dead.
            Err(reason @ Reason::Membership(ChangeRefusal::TooManyMembers)) if self.has_unheard_voter() => {
                Ok(ChangeProgress::Waiting(reason))
            }
            Err(Reason::Membership(refusal)) if is_lasting(refusal) && is_committed => Err(refusal),
            Err(reason) => Ok(ChangeProgress::Waiting(reason)),
        }
    }

    fn check_wanted(&self, wanted: &[WantedMember]) -> Result<(), ChangeRefusal> {
        let wanted_role = |id| wanted.iter().find(|member| member.id == id).map(|member| member.role);
        if let Some(member) = wanted.iter().find(|member| wanted_role(member.id) != Some(member.role)) {
            return Err(ChangeRefusal::TwoRoles(member.id));
        }

        let lists_voter = wanted.iter().any(|member| member.role == WantedRole::Voter);
        let keeps_voter =
            self.members.iter().any(|member| self.votes(member.id) && wanted_role(member.id).is_none());
        if lists_voter || keeps_voter { Ok(()) } else { Err(ChangeRefusal::NoVoter) }
    }

    /// Adds or promotes each node that can be. Returns the gravest reason why another one cannot.
    fn add_wanted(&mut self, now: Instant, wanted: &[WantedMember]) -> Result<(), Reason> {
        let mut result = Ok(());
        for member in wanted.iter().filter(|member| member.role != WantedRole::Removed) {
            let step = if !self.role_of(member.id).is_member() {
                self.add_in_order(now, member.id, wanted)
            } else if member.role == WantedRole::Voter && !self.votes(member.id) {
                self.change_membership(now, MembershipChange::AddVoter(member.id)).map(drop)
            } else {
                continue;
            };

            if result.is_ok() || matches!(step, Err(Reason::Membership(refusal)) if is_lasting(refusal)) {
                result = step;
            }
        }
        result
    }

    /// Adds a learner after all new nodes with smaller IDs, because a new ID must exceed all earlier ones.
    fn add_in_order(&mut self, now: Instant, id: NodeId, wanted: &[WantedMember]) -> Result<(), Reason> {
        let greatest = self.greatest_id();
        let comes_first =
            |other: &WantedMember| other.role != WantedRole::Removed && greatest < other.id && other.id < id;
        if wanted.iter().any(comes_first) {
            return Err(IN_PROGRESS);
        }

        self.change_membership(now, MembershipChange::AddLearner(id)).map(drop)
    }

    /// Removes or demotes each node that can be. Returns the first reason why another one cannot.
    fn remove_unwanted(&mut self, now: Instant, wanted: &[WantedMember]) -> Result<(), Reason> {
        let awaits_voter =
            wanted.iter().any(|member| member.role == WantedRole::Voter && !self.votes(member.id));

        let mut result = Ok(());
        for member in wanted.iter().filter(|member| member.role != WantedRole::Voter) {
            let Some(change) = self.next_removal(member) else { continue };
            if awaits_voter && self.is_live_voter(member.id) {
                continue;
            }

            let step = self.change_membership(now, change).map(drop);
            if step == Err(Reason::Membership(ChangeRefusal::IsLeader)) {
                self.transfer_before_leaving(now, wanted);
            }
            result = result.and(step);
        }
        result
    }

    /// The next step for a node that should not vote: removing it, or demoting it.
    fn next_removal(&self, wanted: &WantedMember) -> Option<MembershipChange> {
        let should_leave = wanted.role == WantedRole::Removed;
        match self.role_of(wanted.id) {
            MemberRole::Voter | MemberRole::Incoming | MemberRole::Demoting if should_leave => {
                Some(MembershipChange::RemoveVoter(wanted.id))
            }
            MemberRole::Learner if should_leave => Some(MembershipChange::RemoveLearner(wanted.id)),
            MemberRole::Voter | MemberRole::Incoming | MemberRole::Outgoing if !should_leave => {
                Some(MembershipChange::DemoteVoter(wanted.id))
            }
            MemberRole::Voter
            | MemberRole::Incoming
            | MemberRole::Outgoing
            | MemberRole::Demoting
            | MemberRole::Learner
            | MemberRole::Former
            | MemberRole::Stranger => None,
        }
    }

    /// Hands the leadership to a node that stays a voter, because a leader cannot remove or demote itself.
    fn transfer_before_leaving(&mut self, now: Instant, wanted: &[WantedMember]) {
        self.resigned_until = self.resigned_until.max(now.after_micros(self.timing.timeout_micros));

        // Nodes that should stop voting are excluded as successors, because they would only pass the
        // leadership on.
        let stops_voting =
            |id| wanted.iter().any(|member| member.id == id && member.role != WantedRole::Voter);
        let mut remaining_voters = self.other_voters();
        for (peer, member) in self.members.iter().enumerate() {
            if stops_voting(member.id) {
                remaining_voters.remove(peer);
            }
        }

        self.transfer_to_any(now, remaining_voters);
    }

    /// Returns true if the node votes in the newest configuration.
    fn votes(&self, id: NodeId) -> bool {
        matches!(self.role_of(id), MemberRole::Voter | MemberRole::Incoming)
    }

    /// Returns true if a voter has neither answered this leader, nor been silent for an election timeout.
    fn has_unheard_voter(&self) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        !self.other_voters().difference(leader.active_peers()).difference(leader.silent).is_empty()
    }

    /// Returns true if the node adds fault tolerance. That includes a voter that is behind, and one that has
    /// not had the time to answer a new leader.
    fn is_live_voter(&self, id: NodeId) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let Some(peer) = self.peer_index(id) else { return false };
        let has_lost_entries = leader.progress.get(peer).is_some_and(|progress| progress.has_lost_entries);

        self.votes(id) && !leader.silent_voters().contains(peer) && !has_lost_entries
    }
}

/// Returns true if a step would be refused again after any wait.
const fn is_lasting(refusal: ChangeRefusal) -> bool {
    matches!(
        refusal,
        ChangeRefusal::IdUsed { .. } | ChangeRefusal::IdTooLarge | ChangeRefusal::TooManyMembers
    )
}
