//! A board that holds a copy of a replicated application.

mod changes;
mod contact;
mod joining;
mod pause;
mod places;
mod read;
mod removal;
mod serve;
mod sleep;
mod start;
mod upgrade;
mod values;

pub use contact::NoContact;
pub use sleep::Receiver;
pub use start::{Membership, Memory};

use crate::caller::Caller;
use crate::claims::{Admission, Greeting};
use crate::config::{Machine, Timing};
use crate::frame::FrameHeader;
use crate::link::DropReason;
use crate::request::Packet;
use crate::{BoardLink, Error, MachineOutput, MessageBuffer, MessageKind, Request, Response, StoredMachine};
use contact::{Contact, ContactMessage};
use embedded_storage::nor_flash::NorFlash;
use heapless::Vec;
use joining::Joining;
use quorate::codec::{Malformed, Sink};
use quorate::raft::{self, Role};
use quorate::replicated::{ClockReading, Event, Message};
use quorate::space::Compact;
use quorate::{Bounded, DurableMachine, Index, Instant, Machine as _, NodeId, codec};
use serde::{Deserialize, Serialize};
use serve::{MAX_IN_PROGRESS, Origin};
use sleep::Sleep;
use upgrade::Roster;

/// The number of heartbeats at which a follower retransmits its unanswered claims, after it has received a
/// claim or has joined.
const CLAIM_RETRIES: u8 = 16;

/// The fields that follow a claim in its message.
#[derive(Serialize, Deserialize)]
struct Trailer {
    /// The application version that the sender knows to be active.
    version: u8,
    clock: ClockReading,
}

/// A voter or a learner: a machine with its flash and its link. [`Memory::start`] returns one.
///
/// The cluster has at most `NODES` members. If `CHANGES` is true, boards can join the cluster, and one
/// of the `NODES` is kept free for that.
///
/// A driver repeats four steps:
///
/// 1. Call [`poll`](Self::poll) until it returns false. Set the outputs from the [state](Self::state), take
///    the [response](Self::take_response), and feed the watchdog.
/// 2. Send a frame of the [link](Self::link) if one is due.
/// 3. Wait as [`receiver`](Self::receiver) says.
/// 4. Pass the frame or the request that has ended the wait to the member.
pub struct Member<'m, A: Bounded, F, const NODES: usize, const CHANGES: bool> {
    id: NodeId,
    admission: &'m mut Admission<NODES>,
    link: &'m mut BoardLink,
    timing: &'m Timing,
    sleep: Sleep,
    contact: Contact,
    /// The last entry that may have caused a notification.
    notified: Index,
    joining: Joining,
    /// On a leader, no entry after this index has started a membership change.
    members_changed: Index,
    /// The leader that this board follows.
    leader: Option<NodeId>,
    /// Until this time, a leader sends no beacons. A board has sent a claim, and may need answers from the
    /// followers too, so they must not sleep.
    no_beacons_until: Instant,
    /// Remaining heartbeats at which unanswered claims are retransmitted, up to [`CLAIM_RETRIES`].
    claim_retries: u8,
    malformed: u32,
    /// See [`need_pause`](Self::need_pause).
    needed_pause_millis: u32,
    caller: Caller<A>,
    /// The calls that this leader has appended, and not applied yet.
    in_progress: Vec<Origin, MAX_IN_PROGRESS>,
    roster: Roster<NODES>,
    stored: StoredMachine<'m, Machine<A, NODES, CHANGES>, F>,
}

impl<A: Bounded, F: NorFlash, const NODES: usize, const CHANGES: bool> Member<'_, A, F, NODES, CHANGES> {
    /// Starts a request of this board, and abandons the pending one.
    pub fn request(&mut self, now: Instant, request: Request<A::Command>) {
        self.caller.request(now, request);
    }

    /// Handles a received frame.
    #[inline(never)]
    pub fn receive(&mut self, now: Instant, frame: &mut [u8]) {
        self.sleep.on_frame(now);
        let Some((header, payload)) = self.link.open(frame) else { return };
        let FrameHeader { from, kind, .. } = header;

        // If the members are fixed, only founders and clients may send to this board.
        let may_be_admitted = CHANGES || kind.is_of_client() || self.admission.knows(from);
        if !may_be_admitted {
            self.link.count_drop(DropReason::NotAdmitted);
            return;
        }
        let sender = match self.admission.on_frame(&header) {
            Ok(sender) => sender,
            Err(why) => {
                self.on_refused(why);
                return;
            }
        };

        let Some(message) = self.link.deliver(now, &header, payload, sender) else { return };
        let decoded = match kind {
            MessageKind::Peer | MessageKind::Heartbeat | MessageKind::Beacon => {
                // A request that has waited for an election must not stay slow afterwards. Retries settle
                // at one for each message of the leader.
                self.caller.reduce_backoff();
                self.sleep.on_message(now, kind == MessageKind::Beacon);
                self.roster.on_message(now, from, message, self.admission, self.stored.machine)
            }
            MessageKind::Claim => match codec::decode_exact(message) {
                Ok((greeting, trailer)) => {
                    self.on_greeting(now, &header, &greeting, &trailer);
                    Ok(())
                }
                Err(malformed) => Err(malformed),
            },
            MessageKind::Contact => match ContactMessage::decode(message) {
                Ok(message) => {
                    self.on_contact(now, from, &message);
                    Ok(())
                }
                Err(malformed) => Err(malformed),
            },
            MessageKind::Request | MessageKind::Reply => match &Packet::from_slice(message) {
                Ok(packet) => self.on_packet(now, &header, sender, packet),
                Err(_) => Err(Malformed::Content),
            },
        };

        if matches!(kind, MessageKind::Heartbeat | MessageKind::Beacon) {
            self.exchange_claims();
            self.renew_contact(now);
            self.ask_for_pause(now);
        }
        if CHANGES && matches!(kind, MessageKind::Reply | MessageKind::Claim) {
            self.ask_stranger(now, from);
        }
        if decoded.is_err() {
            self.malformed = self.malformed.saturating_add(1);
        }
    }

    /// Performs the next step that is due. Returns true if the caller has to poll again before it waits.
    ///
    /// # Errors
    /// The member has stopped. Drop it.
    #[inline(never)]
    pub fn poll(&mut self, now: Instant) -> Result<bool, Error<F::Error>> {
        if self.stored.machine.is_removed() {
            return Err(Error::Removed);
        }
        if CHANGES && let Joining::Refused(refusal) = self.joining {
            self.admission.save(&mut self.stored.stores[0], self.stored.buffer)?;
            return Err(refusal.error());
        }
        self.poll_version(now)?;
        self.admission.save(&mut self.stored.stores[0], self.stored.buffer)?;

        self.withdraw_overdue(now);
        self.poll_leader();
        self.poll_pause(now);
        self.poll_request(now);
        if CHANGES {
            self.poll_joining(now);
            self.look_for_leader(now);
        }

        let last_index = self.stored.machine.last_entry().index;
        let mut has_notified = false;
        let on_output = |output: MachineOutput<'_, Machine<A, NODES, CHANGES>>| match output {
            MachineOutput::Send { to, message } => {
                let is_admitted = self.admission.may_send(to);
                if !is_admitted {
                    // A claim is sent in place of the message. Listen for the answer.
                    self.sleep.stay_awake();
                    return;
                }

                // Such a message would evict an earlier one, without which the follower cannot use it.
                if is_repeated(&message) && self.link.is_crowded_for(to) {
                    return;
                }

                let put = |buffer: &mut MessageBuffer<'_>| {
                    buffer.put(&[upgrade::prefix::<A>(&message, self.admission.version)])?;
                    Machine::<A, NODES, CHANGES>::encode_message(&message, buffer)
                };
                let beacon_index = (now >= self.no_beacons_until).then_some(last_index);
                self.link.enqueue(now, to, kind_of(&message, beacon_index), put);
            }
            MachineOutput::Event(Event::Notification(_) | Event::SnapshotLoaded { .. }) => {
                has_notified = true;
            }
            MachineOutput::Event(_) => {}
        };
        let is_busy = self.stored.poll(now, on_output)?;
        if has_notified {
            self.notified = self.stored.machine.applied();
        }

        self.poll_in_progress(now);
        self.poll_contact(now);
        if is_busy || self.stored.machine.is_outdated() {
            return Ok(true);
        }
        Ok(self.poll_claims(now))
    }

    /// Takes the response to the last request of this board, if it has arrived.
    pub fn take_response(&mut self) -> Option<Response<A::Reply>> {
        self.caller.take_response()
    }

    /// When to poll next, and whether to listen until then.
    #[inline(never)]
    pub fn receiver(&self, now: Instant) -> Receiver {
        let join_retry_at =
            if CHANGES && let Joining::Asking { next_at, .. } = self.joining { Some(next_at) } else { None };

        // Only a follower without requests in progress may switch its receiver off.
        let is_idle = self.in_progress.is_empty()
            && self.caller.deadline().is_none()
            && join_retry_at.is_none()
            && self.stored.machine.status().role == Role::Follower;
        let Receiver { is_on, until } = self.sleep.receiver(now, self.timing);

        let until = earlier(earlier(until, self.stored.machine.deadline()), self.contact.expires_at());
        let until = earlier(earlier(until, self.link.deadline()), self.caller.deadline());
        Receiver { is_on: is_on || !is_idle, until: earlier(until, join_retry_at) }
    }

    /// The link, whose frames the caller sends.
    pub const fn link(&mut self) -> &mut BoardLink {
        self.link
    }

    /// The machine, with its status. Its copy of the state may be very old: set outputs from
    /// [`state`](Self::state).
    pub const fn machine(&self) -> &Machine<A, NODES, CHANGES> {
        self.stored.machine
    }

    /// The number of messages that were dropped because they do not decode, such as those of other firmware.
    pub const fn malformed_messages(&self) -> u32 {
        self.malformed
    }

    fn on_greeting(&mut self, now: Instant, header: &FrameHeader, greeting: &Greeting, trailer: &Trailer) {
        if CHANGES {
            self.make_space_for(header.from);
        }

        let is_new = self.admission.lineage.is_new();
        if let Err(why) = self.admission.on_greeting(header, greeting) {
            self.on_refused(why);
            return;
        }

        // A new cluster gets the lowest version among its founders. A higher one would stop those that run
        // older firmware.
        if A::VERSION > 1 && is_new {
            self.admission.version = self.admission.version.min(trailer.version);
        }

        // Two boards exchange claims after each reset, and before any vote. A board that is not admitted may
        // have the log of an earlier cluster.
        if self.admission.is_settled(header.from) {
            self.stored.machine.handle_clock_reading(now, trailer.clock);
        }

        self.claim_retries = CLAIM_RETRIES;
        self.no_beacons_until = Instant::from_micros(now.as_micros() + 2 * self.timing.heartbeat);
        self.sleep.stay_awake();
    }

    fn on_refused(&mut self, why: DropReason) {
        self.link.count_drop(why);
        // The sender gets a challenge now, so the receiver has to stay on for the answer.
        if why == DropReason::NotAdmitted {
            self.sleep.stay_awake();
        }
    }

    /// Starts the admission handshake with the other followers, a limited number of times. Followers send
    /// each other nothing until an election. Without this early handshake, the election would have to wait
    /// for it.
    ///
    /// These claims are not urgent, and would collide with the frames that are. So a follower waits until it
    /// has a state, and then asks one peer at each heartbeat.
    fn exchange_claims(&mut self) {
        if self.claim_retries == 0 || self.state().is_none() {
            return;
        }
        self.claim_retries -= 1;

        // The first peer changes, so that a silent one does not hold up the others.
        let members = self.stored.machine.members();
        let first = usize::from(self.claim_retries.wrapping_add(self.id.get() as u8));
        for member in members.iter().cycle().skip(first).take(members.len()) {
            // `may_send` schedules a claim, unless the two boards admit each other already.
            if member.id != self.id && member.role.is_member() && !self.admission.may_send(member.id) {
                return;
            }
        }
    }

    /// Tracks the leader that this board follows, and challenges a leader that has timed out.
    fn poll_leader(&mut self) {
        let raft::Status { role, leader, .. } = self.stored.machine.status();
        let former_leader = self.leader;
        self.leader = if role == Role::Follower { leader } else { None };

        if let Some(silent_leader) = former_leader
            && role == Role::PreCandidate
        {
            // An attacker can record heartbeats while jamming this board. This board has never seen those
            // frame counters, so it would accept a replay, and delay the election. A new challenge prevents
            // that.
            self.admission.challenge(silent_leader);
        }
    }

    /// Queues the claims that are due. Returns true if the lineage has to be stored first.
    #[inline(never)]
    fn poll_claims(&mut self, now: Instant) -> bool {
        for outdated in self.stored.machine.outdated_followers() {
            self.admission.reject(outdated);
        }

        let trailer = Trailer { version: self.admission.version, clock: self.stored.machine.clock_reading() };
        self.admission.send_claims(now, self.link, trailer)
    }
}

/// The earlier of two deadlines, where `None` means never.
#[inline(never)]
fn earlier(first: Option<Instant>, second: Option<Instant>) -> Option<Instant> {
    match (first, second) {
        (Some(first), Some(second)) => Some(first.min(second)),
        _ => first.or(second),
    }
}

/// Returns true for a message that a leader sends again at each heartbeat, until it is acknowledged.
const fn is_repeated<C>(message: &Message<'_, C, Compact>) -> bool {
    matches!(
        message,
        Message::Raft(raft::Message::AppendEntries { .. } | raft::Message::InstallSnapshot { .. })
    )
}

/// Classifies a message for the link. A heartbeat is a beacon, after which the follower may sleep, if the
/// follower has the leader's last entry and the heartbeat reports that entry as committed. `beacon_index` is
/// the index of that entry, or `None` to allow no beacons.
fn kind_of<C>(message: &Message<'_, C, Compact>, beacon_index: Option<Index>) -> MessageKind {
    let &Message::Raft(raft::Message::Heartbeat { matched, leader_commit, .. }) = message else {
        return MessageKind::Peer;
    };
    if Some(matched.index) == beacon_index && Some(leader_commit) == beacon_index {
        MessageKind::Beacon
    } else {
        MessageKind::Heartbeat
    }
}
