//! The leader's side of a [`Reader`](crate::Reader).

use super::Member;
use super::serve::Origin;
use crate::config::Machine;
use crate::{Chunk, MemberStatus, MessageBuffer, Response, Subject};
use embedded_storage::nor_flash::NorFlash;
use quorate::codec::{BufferFull, Sink};
use quorate::raft::MemberRole;
use quorate::{Bounded, Instant};

impl<A: Bounded, F: NorFlash, const NODES: usize, const CHANGES: bool> Member<'_, A, F, NODES, CHANGES> {
    /// Answers a read once this leader is confirmed. Until then, the reader repeats its request.
    pub(super) fn on_read(&mut self, now: Instant, origin: &Origin, subject: Subject, number: u32) {
        if self.is_expired(now, origin) {
            self.refuse_expired(now, origin);
            return;
        }

        let machine = &*self.stored.machine;
        // A leader that was cut off may have been replaced without knowing it.
        if !machine.current_at().is_some_and(|current_at| origin.head.is_stamped_before(current_at)) {
            return;
        }

        let mut whole = MessageBuffer::new(self.stored.buffer);
        let encoded = match subject {
            Subject::State => machine.application().write_snapshot_for(machine.version(), &mut whole),
            Subject::Members => encode_members(machine, &mut whole),
        };
        if let Ok(chunk) = encoded.and_then(|()| Chunk::of(whole.filled(), number)) {
            self.respond(now, origin, Some(Response::Chunk(chunk)));
        }
    }
}

fn encode_members<A: Bounded, const NODES: usize, const CHANGES: bool>(
    leader: &Machine<A, NODES, CHANGES>,
    sink: &mut dyn Sink,
) -> Result<(), BufferFull> {
    for (member, is_responsive) in leader.responsive_members() {
        let is_leader = member.id == leader.status().id;
        let is_voter = member.role == MemberRole::Voter;
        MemberStatus { id: member.id.get(), is_leader, is_voter, is_responsive }.put(sink)?;
    }
    Ok(())
}
