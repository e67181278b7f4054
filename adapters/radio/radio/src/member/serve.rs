//! Serves the requests of boards, including those of this member.
//!
//! Only the leader appends commands. Any other member relays the requests that are addressed to it, and their
//! responses. A relay keeps no state.
//!
//! A board first sends a *hello*, which is a call without a request. The leader answers with an *invitation*,
//! which is a call without a response. The invitation names a recent log index, with which the board then
//! sends its command.

use super::Member;
use super::values::ValueKey;
use crate::frame::{FrameHeader, Receivers};
use crate::link::{DropReason, Sender};
use crate::request::{Head, Packet};
use crate::{CommandError, MessageKind, Request, Response};
use embedded_storage::nor_flash::NorFlash;
use quorate::codec::{self, Malformed, Sink};
use quorate::raft::{WantedMember, WantedRole};
use quorate::replicated::{Call, CallStatus, Reason};
use quorate::{Bounded, Instant, NodeId};

/// The most commands that a leader has appended and not yet applied.
pub(super) const MAX_IN_PROGRESS: usize = 4;
/// The most commands of clients that a leader has appended and not yet applied.
const MAX_GUESTS: usize = 3;
/// With this many commands of clients in progress, the leader invites no further client. The limit is below
/// [`MAX_GUESTS`], because other clients may hold an invitation already.
const INVITED_GUESTS: usize = 2;
/// A member ignores the requests of clients while this many bytes of requests and replies wait in its send
/// queue.
const MAX_BACKLOG_BYTES: usize = 48;

/// The parts of a request that its response needs.
#[derive(Clone, Copy)]
pub(super) struct Origin {
    pub(super) head: Head,
    /// The board that gets the response: the caller, or its relay.
    pub(super) via: NodeId,
    /// `Guest` for a client, and for any relayed request.
    pub(super) sender: Sender,
    /// The version that the request needs.
    pub(super) version: u8,
    /// The error to return if the call is logged without a command; `None` for a board that joins.
    pub(super) refusal: Option<CommandError>,
}

impl Origin {
    /// The time since the invitation. A stamp from the future counts as very old.
    pub(super) const fn age_micros(&self, now: Instant) -> u64 {
        now.as_micros().wrapping_sub(self.head.stamp.as_micros())
    }
}

impl<A: Bounded, F: NorFlash, const NODES: usize, const CHANGES: bool> Member<'_, A, F, NODES, CHANGES> {
    /// Submits the request of this board, if an attempt is due.
    #[inline(never)]
    pub(super) fn poll_request(&mut self, now: Instant) {
        let mut packet = Packet::new();
        let is_due = self.caller.poll(now, &mut packet);
        if is_due {
            let _ = self.on_request(now, self.id, Sender::Peer, &packet);
        }
    }

    /// Handles a request or a response from the radio. Only the leader handles a broadcast request.
    pub(super) fn on_packet(
        &mut self,
        now: Instant,
        header: &FrameHeader,
        sender: Sender,
        packet: &[u8],
    ) -> Result<(), Malformed> {
        if header.kind == MessageKind::Reply {
            self.on_response(now, sender, packet)
        } else if header.to != Receivers::ALL || self.stored.machine.accepts_calls() {
            self.on_request(now, header.from, sender, packet)
        } else {
            Ok(())
        }
    }

    /// Serves a request, or relays it to the leader. `via` is the board that has sent the packet.
    #[inline(never)]
    fn on_request(
        &mut self,
        now: Instant,
        via: NodeId,
        sender: Sender,
        packet: &[u8],
    ) -> Result<(), Malformed> {
        let mut payload = packet;
        let head = Head::take(&mut payload)?;
        let version = payload.split_off_first().map_or(1, |version| *version);
        let is_direct = head.call.client == via.get();
        let request = codec::decode_exact(payload);
        let needs_later_version = version > self.stored.machine.version();

        // Choose the error that the board gets if its call is logged without a command.
        let refusal = match request {
            Ok(Request::IsNew) => None,
            // An earlier copy of the request may have been refused before its version became active.
            Ok(_) if version > 1 => Some(CommandError::Outdated),
            Err(_) if needs_later_version => Some(CommandError::Outdated),
            Ok(_) | Err(_) => Some(CommandError::Invalid),
        };
        let sender = if is_direct { sender } else { Sender::Guest };
        let origin = &Origin { head, via, sender, version, refusal };
        if origin.sender == Sender::Guest && self.link.client_bytes() >= MAX_BACKLOG_BYTES {
            return Ok(());
        }

        match request {
            // A spare takes an answer as proof that the voter with this ID runs. A board with blank flash may
            // be that voter after it was erased.
            Ok(Request::LastNotification) if CHANGES && self.admission.lineage.is_new() => {}
            Ok(Request::LastNotification) => {
                self.respond(now, origin, Some(Response::LastNotification(self.notified)))
            }
            _ if !self.stored.machine.accepts_calls() => {
                // A member relays a request to its leader, unless the request has been relayed already.
                if let Some(leader) = self.leader
                    && is_direct
                {
                    self.send(now, leader, MessageKind::Request, packet);
                    if via != self.id {
                        // Stay awake to relay the response. The command may wait for the next heartbeat, and
                        // the client may send another command after it.
                        self.sleep.listen(now, 2 * self.timing.heartbeat);
                    }
                }
            }
            // A command enters the log only under a version that knows it.
            request if needs_later_version => {
                self.on_request_for_later_version(now, origin, matches!(request, Ok(Request::FinishUpgrade)))
            }
            Ok(Request::FinishUpgrade) => self.on_nothing_to_finish(now, origin),
            Ok(Request::Command(command)) => self.submit(now, origin, Some(command)),
            Ok(Request::WriteValue) => self.submit(now, origin, None),
            Ok(Request::Read { subject, number }) => self.on_read(now, origin, subject, number),
            Ok(Request::IsNew) if CHANGES => self.on_is_new(now, origin),
            Ok(Request::Join { replaces, firmware }) if CHANGES => {
                self.on_join(now, origin, replaces, firmware)
            }
            Ok(Request::AddVoter(id)) if CHANGES => {
                self.on_change(now, origin, WantedMember { id, role: WantedRole::Voter })
            }
            Ok(Request::RemoveMember(id)) if CHANGES => {
                self.on_change(now, origin, WantedMember { id, role: WantedRole::Removed })
            }
            Ok(Request::IsNew | Request::Join { .. } | Request::FinishUpgradeNow) => {}
            Ok(Request::AddVoter(_) | Request::RemoveMember(_)) => {
                self.respond(now, origin, Some(Response::Failed(CommandError::FixedMembers)))
            }
            Err(_) if payload.is_empty() => self.on_hello(now, origin),
            // A later leader with other firmware might decode a copy of this call, and apply it. So the
            // refusal goes into the log.
            Err(_) => self.submit(now, origin, None),
        }
        Ok(())
    }

    /// Answers a board that asks for a log index (a *hello*) with that index (an *invitation*), if this
    /// leader could append the board's command now.
    fn on_hello(&mut self, now: Instant, origin: &Origin) {
        // On a saturated link, further commands would only take the airtime of those in progress.
        if !self.in_progress.is_empty() && self.link.delay_micros(now) >= self.timing.heartbeat {
            return;
        }

        // If the board were invited earlier, its index could become stale before the command is appended.
        if self.has_capacity(origin.sender, INVITED_GUESTS) && !self.stored.machine.delays_calls() {
            self.respond(now, origin, None);
        }
    }

    /// Passes a response to the request of this board that awaits it, or relays the response to its client.
    #[inline(never)]
    fn on_response(&mut self, now: Instant, sender: Sender, packet: &[u8]) -> Result<(), Malformed> {
        let mut payload = packet;
        let head = Head::take(&mut payload)?;

        if head.call.client >= ValueKey::FIRST_CLIENT && sender == Sender::Peer {
            self.on_value_response(now, &head);
            return Ok(());
        }

        let is_for_this_board = head.call.client == self.id.get();
        if !is_for_this_board && sender == Sender::Peer {
            self.send(now, NodeId::new(head.call.client), MessageKind::Reply, packet);
            return Ok(());
        }

        let mut was_awaited = false;
        if is_for_this_board && CHANGES {
            was_awaited = self.on_join_response(&head, payload);
        }
        if is_for_this_board && !was_awaited {
            was_awaited = self.caller.on_response(now, &head, payload)?;
        }
        if !was_awaited {
            self.link.count_drop(DropReason::Replayed);
        }
        Ok(())
    }

    /// Appends a call to the log, unless the call is in progress, applied or stale. If the call cannot be
    /// appended now, the board gets an invitation to send it again.
    ///
    /// An entry without a command either refuses the call, or proves that this leader is up to date.
    pub(super) fn submit(&mut self, now: Instant, origin: &Origin, command: Option<A::Command>) {
        let Call { client, number, .. } = origin.head.call;
        let is_in_progress = self
            .in_progress
            .iter()
            .any(|other| (other.head.call.client, other.head.call.number) == (client, number));
        // A retransmitted or replayed request causes no write.
        if is_in_progress {
            return;
        }
        let is_completed = self.complete_unless_new(now, origin);
        if is_completed {
            return;
        }

        // A command that was jammed and recorded has no effect later.
        if self.is_expired(now, origin) {
            self.refuse_expired(now, origin);
            return;
        }

        let mut error = None;
        let are_values_safe = self.renew_values(now);
        if are_values_safe && self.has_capacity(origin.sender, MAX_GUESTS) {
            match self.stored.machine.propose_call(now, &origin.head.call, command) {
                Ok(()) => {
                    let _ = self.in_progress.push(*origin);
                    return;
                }
                Err(Reason::TooLarge { .. }) => {
                    self.submit(now, &Origin { refusal: Some(CommandError::Invalid), ..*origin }, None);
                    return;
                }
                Err(Reason::Exhausted) => error = Some(CommandError::Exhausted),
                Err(_) => {}
            }
        }

        // Without an error, the response invites the board to send the call again. The call has had no effect
        // so far, so the invitation can safely give it a newer index. The call then does not become stale
        // while it waits. An invitation with the same index would only take airtime.
        if error.is_some() || origin.head.call.since < self.stored.machine.applied() {
            self.respond(now, origin, error.map(Response::Failed));
        }
    }

    /// Returns true unless this leader has invited a request, and has done so recently. Cluster time would
    /// not do, because it stops during an outage.
    pub(super) fn is_expired(&self, now: Instant, origin: &Origin) -> bool {
        // Each restart of the leader begins a new term, and so voids its stamps.
        let is_own_stamp = self.stored.machine.has_led_at(origin.head.call.since);
        let is_recent = origin.age_micros(now) <= self.timing.request_timeout;
        !(is_own_stamp && is_recent)
    }

    /// Counts an expired request, and invites its board again, in case that still waits.
    pub(super) fn refuse_expired(&mut self, now: Instant, origin: &Origin) {
        self.link.count_drop(DropReason::Expired);
        self.respond(now, origin, None);
    }

    /// Steps down if a call in the log has outlived its lifetime, and so withdraws the call. Heartbeats may
    /// get through while entries do not. The call would then take effect whenever they do again.
    pub(super) fn withdraw_overdue(&mut self, now: Instant) {
        let is_overdue = |origin: &Origin| origin.age_micros(now) > self.timing.commit_timeout();
        if self.in_progress.iter().any(is_overdue) {
            self.stored.machine.step_down(now);
        }
    }

    /// Responds to the calls that were applied, in order. A member that has lost its leadership forgets the
    /// remaining calls, and their boards retry them.
    #[inline(never)]
    pub(super) fn poll_in_progress(&mut self, now: Instant) {
        while let Some(&origin) = self.in_progress.first() {
            let is_completed = self.complete_unless_new(now, &origin);
            if !is_completed && self.stored.machine.accepts_calls() {
                return;
            }
            self.in_progress.remove(0);
        }
    }

    /// Responds to a call that was applied, or drops a stale one, and returns true. Returns false for a call
    /// that the log has not applied yet.
    fn complete_unless_new(&mut self, now: Instant, origin: &Origin) -> bool {
        match self.stored.machine.call_status(&origin.head.call) {
            CallStatus::New => return false,
            CallStatus::Applied(index, Some(reply)) => {
                self.respond(now, origin, Some(Response::Applied(index, reply.clone())))
            }
            CallStatus::Applied(_, None) if origin.refusal.is_some() => {
                self.respond(now, origin, origin.refusal.map(Response::Failed))
            }
            CallStatus::Applied(_, None) if CHANGES => {
                let answer = self.check_id(NodeId::new(origin.head.call.client));
                self.respond(now, origin, Some(Response::Joining(answer)));
            }
            CallStatus::Applied(_, None) | CallStatus::Stale => self.link.count_drop(DropReason::Replayed),
        }
        true
    }

    /// Returns true if this leader can accept another call from `sender`. At most `max_guests` calls of
    /// clients may be in progress.
    fn has_capacity(&self, sender: Sender, max_guests: usize) -> bool {
        let guests = self.in_progress.iter().filter(|origin| origin.sender == Sender::Guest).count();
        // The limit on clients reserves capacity for the commands of members.
        !self.in_progress.is_full() && (sender == Sender::Peer || guests < max_guests)
    }

    /// Sends a response to the board that has made a call, together with the applied index. If `response` is
    /// `None`, the packet is an invitation to send the request with that index.
    #[inline(never)]
    pub(super) fn respond(&mut self, now: Instant, origin: &Origin, response: Option<Response<A::Reply>>) {
        let call = Call { since: self.stored.machine.applied(), ..origin.head.call };
        let mut packet = Head { call, stamp: now }.packet();
        if let Some(response) = response {
            let encoded = codec::encode(&response, &mut packet);
            if encoded.is_err() {
                return;
            }
        }

        if origin.via == self.id {
            let _ = self.on_response(now, Sender::Peer, &packet);
        } else {
            self.send(now, origin.via, MessageKind::Reply, &packet);
        }
    }

    pub(super) fn send(&mut self, now: Instant, to: NodeId, kind: MessageKind, packet: &[u8]) {
        self.link.enqueue(now, to, kind, |buffer| buffer.put(packet));
    }
}
