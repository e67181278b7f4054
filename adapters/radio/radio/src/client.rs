//! A board without a copy of the state.

use crate::caller::Caller;
use crate::link::{DropReason, Sender};
use crate::request::{Head, Packet};
use crate::{
    BoardLink, Config, ConfigError, CryptoRng, MessageBuffer, MessageKind, Phy, Receiver, Request, Response,
};
use quorate::codec::Sink;
use quorate::{Application, Instant, NodeId};

/// After this many unanswered attempts, every second attempt asks one member to relay the request.
const LEADER_ATTEMPTS: usize = 8;

/// A board that sends commands, and has no copy of the state. Run it like a [`Member`](crate::Member).
pub struct Client<'c, A: Application> {
    caller: Caller<A>,
    link: BoardLink,
    members: &'c [u64],
    /// The member that has sent the last response.
    contact: NodeId,
    /// Attempts since the last response.
    unanswered: usize,
}

impl<'c, A: Application> Client<'c, A> {
    /// Creates a client. `rng` is the chip's hardware generator. A client stores nothing, so only 80 random
    /// bits keep its nonces apart from those of its earlier boots.
    ///
    /// The client finds the leader by broadcast. It asks `members` to relay a request only if the leader does
    /// not answer.
    ///
    /// # Errors
    /// The key is missing, an ID is too large or used twice, or the settings contradict each other.
    pub fn new(
        config: &Config,
        phy: Phy,
        rng: &mut impl CryptoRng,
        members: &'c [u64],
    ) -> Result<Self, ConfigError> {
        config.check(members)?;
        if members.contains(&config.id.get()) {
            return Err(ConfigError("a client needs an ID that no voter has"));
        }

        let incarnation = rng.next_u32();
        let mut link = config.link(incarnation, phy, rng);
        let timing = config.timing(&mut link, members.len());

        Ok(Self {
            caller: Caller::new(config.id, &timing, rng.next_u64()),
            link: BoardLink::new(link, rng.next_u64())?,
            members,
            contact: config.id,
            unanswered: 0,
        })
    }

    /// Starts a request, and abandons the pending one.
    pub fn request(&mut self, now: Instant, request: Request<A::Command>) {
        self.caller.request(now, request);
    }

    /// Handles a received frame.
    pub fn receive(&mut self, now: Instant, frame: &mut [u8]) {
        let Some(unverified_header) = self.link.overhear(now, frame) else { return };
        self.caller.on_overheard(&unverified_header, frame.len());
        if unverified_header.kind != MessageKind::Reply {
            return;
        }

        let Some((header, payload)) = self.link.open(frame) else { return };
        let Some(mut packet) = self.link.deliver(now, &header, payload, Sender::Guest) else { return };
        let was_awaited = match Head::take(&mut packet) {
            Ok(head) => self.caller.on_response(now, &head, packet),
            Err(malformed) => Err(malformed),
        };
        match was_awaited {
            Ok(true) => {
                self.contact = header.from;
                self.unanswered = 0;
            }
            Ok(false) => self.link.count_drop(DropReason::Replayed),
            Err(_) => self.link.count_drop(DropReason::Damaged),
        }
    }

    /// Queues the request if it is due.
    pub fn poll(&mut self, now: Instant) {
        let mut packet = Packet::new();
        let is_due = self.caller.poll(now, &mut packet);
        if !is_due {
            return;
        }

        let put = |buffer: &mut MessageBuffer<'_>| buffer.put(&packet);
        match self.addressee() {
            Some(member) => self.link.enqueue(now, member, MessageKind::Request, put),
            None => self.link.broadcast(now, MessageKind::Request, put),
        };
        self.unanswered = self.unanswered.wrapping_add(1);
    }

    /// The member that gets the next attempt; `None` for a broadcast, which only the leader answers.
    fn addressee(&self) -> Option<NodeId> {
        if self.unanswered < LEADER_ATTEMPTS {
            return self.caller.is_invited().then_some(self.contact);
        }

        // Broadcasts alternate with attempts through each member in turn.
        let member_index = (self.unanswered / 2).checked_rem(self.members.len())?;
        let &member = self.members.get(member_index)?;
        let is_relayed = self.unanswered % 2 == 1;
        if is_relayed { Some(NodeId::new(member)) } else { None }
    }

    /// Takes the response to the last request, if it has arrived.
    pub fn take_response(&mut self) -> Option<Response<A::Reply>> {
        self.caller.take_response()
    }

    /// The link, whose frames the caller sends.
    pub const fn link(&mut self) -> &mut BoardLink {
        &mut self.link
    }

    /// When to poll next, and whether to listen until then. A client listens only while a request is pending.
    #[must_use]
    pub fn receiver(&self) -> Receiver {
        let until = self.caller.deadline().into_iter().chain(self.link.deadline()).min();
        Receiver { is_on: self.caller.deadline().is_some(), until }
    }
}
