//! Serves the requests that add a voter or remove a member.
//!
//! The leader keeps no state for such a request. Each copy takes the next step, and the board repeats its
//! request until the change is committed. No ID is used twice, and no voter is demoted, so a late copy undoes
//! nothing.

use super::Member;
use super::places::Places;
use super::serve::Origin;
use super::values::ValueKey;
use crate::{CommandError, Response};
use embedded_storage::nor_flash::NorFlash;
use quorate::raft::{ChangeProgress, ChangeRefusal, Reason, WantedMember, WantedRole};
use quorate::{Bounded, Instant, NodeId};

impl<A: Bounded, F: NorFlash, const NODES: usize, const CHANGES: bool> Member<'_, A, F, NODES, CHANGES> {
    /// On a leader, handles a request to give a member the `wanted` role.
    pub(super) fn on_change(&mut self, now: Instant, origin: &Origin, wanted: WantedMember) {
        // Rule change.expired: A recorded request does not change the members long after it was made.
        if self.is_expired(now, origin) {
            self.refuse_expired(now, origin);
            return;
        }

        match self.advance_change(now, origin, wanted) {
            Ok(false) => {}
            Ok(true) => self.respond(now, origin, Some(Response::MembersChanged)),
            Err(error) => self.respond(now, origin, Some(Response::Failed(error))),
        }
    }

    /// Takes the next step of a change. Returns true once the change is committed.
    fn advance_change(
        &mut self,
        now: Instant,
        origin: &Origin,
        wanted: WantedMember,
    ) -> Result<bool, CommandError> {
        let is_removal = wanted.role == WantedRole::Removed;
        if !self.has_place(wanted.id) {
            // An earlier copy of the request may have removed the member.
            let is_id_used = self.check_id(wanted.id).is_err();
            if !(is_removal && is_id_used) {
                return Err(CommandError::NoMember);
            }
        } else if is_removal && !self.give_up_place(now, wanted.id)? {
            return Ok(false);
        }

        // A new leader may not have heard from each member yet.
        let has_waited = origin.age_micros(now) >= self.timing.request_timeout / 2;
        match self.step_towards(now, wanted) {
            Ok(ChangeProgress::Complete) => Ok(true),
            Ok(ChangeProgress::Waiting(Reason::Membership(ChangeRefusal::IsLeader))) => {
                // Boards cannot transfer their leadership. The next leader gets the request again.
                self.stored.machine.step_down(now);
                Ok(false)
            }
            Ok(ChangeProgress::Waiting(Reason::Membership(
                ChangeRefusal::QuorumUnreachable | ChangeRefusal::LearnerBehind { .. },
            ))) if has_waited => Err(CommandError::TooFewVoters),
            Ok(ChangeProgress::Waiting(_)) => Ok(false),
            Err(_) => Err(CommandError::TooFewVoters),
        }
    }

    /// Lowers the [places](super::places) of the cluster to those that stay taken without `member`. Returns
    /// true once that is applied.
    fn give_up_place(&mut self, now: Instant, member: NodeId) -> Result<bool, CommandError> {
        // The lower places would leave none for the spare.
        // Rule change.replacing: No member is removed while a replacement is unfinished.
        if self.is_replacing() {
            return Err(CommandError::Replacing);
        }

        let remaining = Places::taken(self.stored.machine.members(), Some(member));
        // Rule change.place: A member that is removed leaves no place for a spare.
        let leaves_vacancy = self.places().exceeds(remaining);
        if leaves_vacancy {
            self.write_value(now, ValueKey::Places, remaining.to_value());
        }
        Ok(!leaves_vacancy && !self.is_writing(ValueKey::Places))
    }

    /// On a leader, appends the next change that gives a board its `wanted` role, if that is possible now.
    pub(super) fn step_towards(
        &mut self,
        now: Instant,
        wanted: WantedMember,
    ) -> Result<ChangeProgress, ChangeRefusal> {
        let machine = &mut *self.stored.machine;
        if A::VERSION > 1 && machine.is_upgrading() {
            return Ok(ChangeProgress::Waiting(Reason::Membership(ChangeRefusal::InProgress)));
        }

        let last_entry_before = machine.last_entry();
        let progress = machine.change_towards(now, &[wanted]);
        if machine.last_entry() != last_entry_before {
            self.members_changed = machine.last_entry().index;
        }
        progress
    }
}
