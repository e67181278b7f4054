//! How a board joins a running cluster.
//!
//! It first asks whether its ID is new, and stores the answer. Only then does it ask to become a member. So a
//! board with blank flash whose ID is known has been erased, even if it meets no board that remembers it.

use super::Member;
use crate::config::micros;
use crate::{Error, JoinRefusal, MessageKind, Request, Response};
use embedded_storage::nor_flash::NorFlash;
use quorate::raft::{MemberRole, Role, WantedMember, WantedRole};
use quorate::{Bounded, Instant, NodeId, codec};

#[derive(Clone, Copy, Debug)]
pub(super) enum Joining {
    /// The board is a founder, or has joined.
    Done,
    Asking {
        replaces: Option<NodeId>,
        next_at: Instant,
    },
    Refused(JoinRefusal),
}

impl JoinRefusal {
    pub(super) const fn error<E>(self) -> Error<E> {
        match self {
            Self::IdUsed => Error::DataLost,
            Self::IdTooSmall => {
                Error::InvalidConfig("a member has had a greater ID: erase this board, and raise its ID")
            }
            Self::NoRoom => Error::InvalidConfig(
                "the cluster is full: check the ID to replace, or raise `NODES` on all boards",
            ),
        }
    }
}

impl<A: Bounded, F: NorFlash, const NODES: usize, const CHANGES: bool> Member<'_, A, F, NODES, CHANGES> {
    /// The number of this board's requests to join. It differs after the board was erased, and after its ID
    /// was found to be new: a late answer to that question would be about the member that it has become.
    pub(super) fn joining_number(&self) -> u64 {
        self.admission.lineage.incarnation().get() ^ u64::from(self.admission.lineage.is_new())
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

    /// The leader's answer to a request of this board.
    pub(super) fn on_joining(&mut self, answer: Result<(), JoinRefusal>) {
        let Joining::Asking { .. } = self.joining else { return };
        match answer {
            Ok(()) => self.admission.confirm(),
            Err(refusal) => self.joining = Joining::Refused(refusal),
        }
    }

    /// Checks the ID of a board that is to join.
    pub(super) fn check_id(&self, board: NodeId) -> Result<(), JoinRefusal> {
        let known = self.node.machine.members().iter().filter(|member| member.role != MemberRole::Stranger);
        // Rule radio.join.new: A board with blank flash joins only under an ID that no member has had.
        match known.map(|member| member.id).filter(|&id| id >= board).min() {
            Some(id) => Err(if id == board { JoinRefusal::IdUsed } else { JoinRefusal::IdTooSmall }),
            None => Ok(()),
        }
    }

    /// On a leader, takes the next step for a board that joins.
    pub(super) fn on_join(&mut self, now: Instant, board: NodeId, number: u64, replaces: Option<NodeId>) {
        if self.node.machine.status().role != Role::Leader {
            return;
        }
        let members = self.node.machine.members().iter().filter(|member| member.role.is_member());
        let is_member = members.clone().any(|member| member.id == board);
        let is_full = members.filter(|member| Some(member.id) != replaces).count() + 1 >= NODES;
        let refusal = self.check_id(board).err().or(is_full.then_some(JoinRefusal::NoRoom));
        if let Some(refusal) = refusal.filter(|_| !is_member) {
            return self.respond(now, board, number, Response::Joining(Err(refusal)));
        }
        let (wanted, machine) = (|id, role| WantedMember { id, role }, &mut *self.node.machine);
        match replaces {
            Some(old) => machine
                .change_towards(now, &[wanted(board, WantedRole::Voter), wanted(old, WantedRole::Removed)]),
            None => machine.change_towards(now, &[wanted(board, WantedRole::Learner)]),
        };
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
