//! How a board finds a member that can tell it of its removal.
//!
//! Raft asks the members that it knows, and stores the answer. But those members may have been replaced too.
//! So a board without a leader sends a hello to all boards now and then, and also asks an unknown board that
//! answers.

use super::joining::Joining;
use super::{Machine, Member};
use crate::config::micros;
use crate::request::Head;
use crate::{MessageBuffer, MessageKind};
use embedded_storage::nor_flash::NorFlash;
use quorate::codec::Sink;
use quorate::replicated::{Call, Message};
use quorate::{Bounded, DurableMachine, Index, Instant, NodeId, raft};

impl<A: Bounded, F: NorFlash, const NODES: usize, const CHANGES: bool> Member<'_, A, F, NODES, CHANGES> {
    /// Sends a hello to all boards, once in each request timeout without a leader. Only a leader answers.
    pub(super) fn look_for_leader(&mut self, now: Instant) {
        let may_be_removed = self.may_be_removed();
        let Joining::Done { next_hello_at } = &mut self.joining else { return };
        let is_due = next_hello_at.is_some_and(|next_at| next_at <= now);
        if is_due || next_hello_at.is_none() || !may_be_removed {
            *next_hello_at = may_be_removed.then(|| now.after(micros(self.timing.request_timeout)));
        }

        if is_due && may_be_removed {
            // No request has the number 0, so the invitation answers none.
            let call = Call { client: self.id.get(), number: 0, since: Index::default() };
            let hello = Head { call, stamp: Instant::default() }.packet();
            self.link.broadcast(now, MessageKind::Request, |buffer| buffer.put(&hello));
        }
    }

    /// Asks a board that has sent a reply or a claim whether this board is still a member, unless Raft does.
    pub(super) fn ask_stranger(&mut self, now: Instant, board: NodeId) {
        let is_known = |member: &raft::Member| member.id == board && member.role.is_member();
        if !self.may_be_removed() || self.stored.machine.members().iter().any(is_known) {
            return;
        }

        // Otherwise a claim takes the place of the question, and the answer to that claim leads here again.
        let is_admitted = self.admission.may_send_once(board);
        if is_admitted {
            let put = |buffer: &mut MessageBuffer<'_>| {
                buffer.put(&[self.admission.version])?;
                let question = Message::Raft(raft::Message::CheckMembership);
                Machine::<A, NODES, CHANGES>::encode_message(&question, buffer)
            };
            self.link.enqueue(now, board, MessageKind::Peer, put);
        }
    }

    /// Returns true if this board has been a member, and knows no leader.
    fn may_be_removed(&self) -> bool {
        matches!(self.joining, Joining::Done { .. })
            && !self.admission.lineage.is_new()
            && self.stored.machine.status().leader.is_none()
    }
}
