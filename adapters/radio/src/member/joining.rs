//! How a board joins a running cluster.
//!
//! It first asks whether its ID is new, and stores the answer. Only then does it ask to become a member. So a
//! board with blank flash whose ID is known has been erased, even if it meets no board that remembers it.

use super::Member;
use crate::config::micros;
use crate::{CommandError, MessageKind, Request, Response};
use embedded_storage_async::nor_flash::NorFlash;
use quorate::raft::{MemberRole, WantedMember, WantedRole};
use quorate::{Bounded, Instant, NodeId, codec};

#[derive(Clone, Copy, Debug)]
pub(super) enum Joining {
    /// The board is a founder, or has joined.
    Done,
    Asking {
        replaces: Option<NodeId>,
        next_at: Instant,
    },
    /// The ID was a member before.
    Refused,
    /// The cluster has no place for a learner.
    NoRoom,
}

impl<A: Bounded, F: NorFlash, const NODES: usize, const CHANGES: bool> Member<'_, A, F, NODES, CHANGES> {
    /// The number of this board's requests to join. It differs after the board was erased.
    pub(super) fn joining_number(&self) -> u64 {
        self.admission.lineage.incarnation().get()
    }

    pub(super) fn poll_joining(&mut self, now: Instant) {
        let Joining::Asking { replaces, next_at } = self.joining else { return };
        if now < next_at {
            return;
        }
        let members = self.node.machine.applied_members();
        let role_of = |id| {
            members.iter().find(|member| member.id == id).map_or(MemberRole::Stranger, |member| member.role)
        };
        let has_joined = match replaces {
            Some(old) => role_of(self.id) == MemberRole::Voter && !role_of(old).is_member(),
            None => role_of(self.id).is_member(),
        };
        if has_joined {
            self.joining = Joining::Done;
            return;
        }
        self.joining = Joining::Asking { replaces, next_at: now.after(micros(2 * self.timing.heartbeat)) };
        let request = if self.admission.lineage.is_new() {
            Request::<A::Command>::IsNew
        } else {
            Request::Join { replaces }
        };
        let number = self.joining_number();
        self.link.broadcast(now, MessageKind::Request, |buffer| codec::encode(&(number, &request), buffer));
        // It may have become the leader before the old voter has left.
        self.on_join(now, self.id, number, replaces);
    }

    /// The leader's answer whether the ID of this board is new.
    pub(super) fn on_is_new(&mut self, is_new: bool) {
        if !self.admission.lineage.is_new() || !matches!(self.joining, Joining::Asking { .. }) {
            return;
        }
        // Rule radio.join.new: A board with blank flash joins only under an ID that no member has had.
        if is_new {
            self.admission.confirm(&[]);
        } else {
            self.joining = Joining::Refused;
        }
    }

    /// On a leader, takes the next step for a board that joins.
    pub(super) fn on_join(&mut self, now: Instant, board: NodeId, number: u64, replaces: Option<NodeId>) {
        let (wanted, machine) = (|id, role| WantedMember { id, role }, &mut *self.node.machine);
        let others = machine.members().iter().filter(|member| member.role.is_member() && member.id != board);
        match replaces {
            Some(old) => {
                machine.change_towards(
                    now,
                    &[wanted(board, WantedRole::Voter), wanted(old, WantedRole::Removed)],
                );
            }
            None if others.count() + 1 >= NODES => {
                self.respond(now, board, number, Response::Failed(CommandError::Invalid))
            }
            None => _ = machine.change_towards(now, &[wanted(board, WantedRole::Learner)]),
        }
    }

    /// Makes room for a board that is not known yet, by forgetting those that have left.
    pub(super) fn make_room_for(&mut self, board: NodeId) {
        if self.admission.lineage.remembered(board).is_none() {
            let members = self.node.machine.applied_members();
            let is_member = |id| members.iter().any(|member| member.id == id && member.role.is_member());
            self.admission.forget(|id| !is_member(id) && members.iter().any(|later| later.id > id));
        }
    }
}
