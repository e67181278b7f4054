//! Exchanges the claims of a [`Lineage`], so that a board which has lost its flash does not vote again.
//!
//! A *claim* names the current boot of its sender, and the boot of its receiver that the sender remembers.
//! Two boards admit each other once their claims agree.
//!
//! There is no timer. A message to or from a peer that is not admitted is dropped, and triggers a claim
//! instead. Raft retransmits its messages, so lost claims are retransmitted too.
//!
//! The same exchange protects against replayed frames. A claim is accepted only if it echoes a random
//! challenge of its receiver. The echo proves that the claim is newer than every frame that the receiver
//! accepted in an earlier boot. From that claim on, the peer's frame counters must increase. Clients take no
//! part in the exchange.

use crate::frame::FrameHeader;
use crate::link::{DropReason, Sender};
use crate::{BoardLink, Error, Flash, MessageBuffer, MessageKind};
use embedded_storage::nor_flash::NorFlash;
use heapless::Vec;
use quorate::cluster::{Claim, Finding, Lineage};
use quorate::codec::Sink;
use quorate::{Instant, NodeId, Rng, codec};
use serde::{Deserialize, Serialize};

/// The number of its past incarnations that a board remembers. A peer that was away names an old incarnation
/// in its claim, and the board has to recognise that incarnation.
const REMEMBERED_INCARNATIONS: usize = 8;

/// The largest accepted step between two frame counters of a peer. Counters can start at a random number, so
/// a larger step comes from another board with the same ID, such as the peer before it was erased.
const MAX_COUNTER_GAP: u64 = u32::MAX as u64;

/// The message that carries a claim.
#[derive(Serialize, Deserialize)]
pub(crate) struct Greeting {
    claim: Claim,
    /// The sender waits for an answer.
    asks: bool,
    /// The number that the receiver has to echo.
    challenge: u32,
    /// The last challenge that the sender has received from the receiver.
    echo: u32,
}

/// A claim that waits to be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DueClaim {
    /// The claim answers a claim from the peer, and needs no reply.
    Answer,
    /// The claim asks the peer for a claim in return.
    Question,
}

#[derive(Debug)]
struct Peer {
    id: NodeId,
    /// This board and the peer are both among the first voters. A new board waits for all such peers.
    is_founder: bool,
    /// The latest accepted claim of the peer.
    latest: Option<Claim>,
    /// The incarnation in the frame header of the `latest` claim.
    incarnation: u32,
    /// The counter of the last frame that was accepted from the peer's `incarnation`.
    counter: u64,
    /// The challenge for the peer. No accepted claim has echoed it yet.
    challenge: u32,
    /// The peer's frames are dropped until it has answered the challenge.
    is_challenged: bool,
    /// The peer's challenge, which the next claim to the peer echoes.
    echo: u32,
    due: Option<DueClaim>,
}

/// Decides which peers this board exchanges messages with.
#[derive(Debug, Default)]
pub(crate) struct Admission<const NODES: usize> {
    pub(crate) lineage: Lineage<NODES, REMEMBERED_INCARNATIONS>,
    /// The highest application version that is known to be active. It is stored with the lineage.
    pub(crate) version: u8,
    /// The lineage has changed. Nothing is sent or admitted until it is stored.
    is_unsaved: bool,
    /// The random bits for the incarnation of this boot. `None` once the incarnation has begun. Claims that
    /// are sent before it begins do not answer any peer, so no peer admits this board because of them.
    next_incarnation: Option<u32>,
    /// The state of the generator for challenges. Each new peer's first challenge is derived from this value,
    /// and replaces it.
    random: u32,
    peers: Vec<Peer, NODES>,
}

impl<const NODES: usize> Admission<NODES> {
    /// Reads the lineage, and prepares the incarnation of this boot.
    pub(crate) fn restore<F: NorFlash>(
        &mut self,
        flash: &mut Flash<F>,
        buffer: &mut [u8],
        random: u32,
    ) -> Result<(), Error<F::Error>> {
        if let Some([version, note @ ..]) = flash.read_note(buffer)? {
            self.version = *version;
            self.lineage = codec::decode_exact(note).map_err(|_| Error::InvalidRecords)?;
        }
        self.random = random;

        // All boots of a new board share one incarnation. Otherwise an erased board could boot until it seems
        // merely to be far ahead of what its peers remember.
        if !self.lineage.is_new() || self.lineage.incarnation() == Default::default() {
            self.next_incarnation = Some(random);
        }

        // Only a new board begins its incarnation at once. Any other board waits for the claim of a peer.
        // Otherwise a board with an old copy of its flash could get far ahead by booting alone.
        if self.lineage.is_new() {
            self.begin_incarnation();
        }
        Ok(())
    }

    /// Schedules a claim for each of the other first voters. `id` is the ID of this board.
    pub(crate) fn meet_founders(&mut self, id: NodeId, founders: &[u64]) {
        for founder in founders.iter().map(|&founder| NodeId::new(founder)).filter(|&founder| founder != id) {
            if let Some(peer) = self.peer(founder) {
                peer.is_founder = true;
                peer.due = Some(DueClaim::Question);
            }
        }
        self.confirm();
    }

    /// Stores the lineage if it has changed. Fails if this board has lost data.
    pub(crate) fn save<F: NorFlash>(
        &mut self,
        flash: &mut Flash<F>,
        buffer: &mut [u8],
    ) -> Result<(), Error<F::Error>> {
        if self.is_unsaved {
            let mut note = MessageBuffer::new(buffer);
            note.put(&[self.version])?;
            codec::encode(&self.lineage, &mut note)?;
            // The lineage is stored before any claim or message relies on it.
            flash.write_note(note.filled())?;
            self.is_unsaved = false;
        }

        if self.lineage.has_lost_data() { Err(Error::DataLost) } else { Ok(()) }
    }

    /// Records that `version` is active. The next `save` stores it.
    pub(crate) const fn raise_version(&mut self, version: u8) {
        if version > self.version {
            self.version = version;
            self.is_unsaved = true;
        }
    }

    /// Begins the incarnation of this boot, unless it has begun already.
    fn begin_incarnation(&mut self) {
        if let Some(random) = self.next_incarnation.take() {
            self.lineage.begin(random);
            self.is_unsaved = true;
        }
    }

    /// Returns true if a message for a peer may be sent. If not, schedules a claim if that can help.
    pub(crate) fn may_send(&mut self, to: NodeId) -> bool {
        if let Some(claim) = self.latest(to) {
            // A new board waits for all founders, and leaves the channel to those that have not answered.
            if self.lineage.is_new() && self.lineage.is_answer(claim) {
                return false;
            }
            if self.lineage.is_settled(to, claim) {
                return true;
            }
        }

        self.greet(to);
        false
    }

    /// Like [`may_send`](Self::may_send), for a message that nothing repeats. A peer that still lacks a claim
    /// of this board could not answer that message, so it is asked for a claim first.
    pub(crate) fn may_send_once(&mut self, to: NodeId) -> bool {
        if self.peer(to).is_some_and(|peer| peer.due.is_some()) {
            self.greet(to);
            return false;
        }
        self.may_send(to)
    }

    /// Returns true if this board and a peer admit each other.
    pub(crate) fn is_settled(&self, peer: NodeId) -> bool {
        self.latest(peer).is_some_and(|claim| self.lineage.is_settled(peer, claim))
    }

    /// Checks a frame. Only frames of admitted peers reach the machine, and each at most once.
    pub(crate) fn on_frame(&mut self, header: &FrameHeader) -> Result<Sender, DropReason> {
        let &FrameHeader { from, kind, incarnation, counter, .. } = header;
        if kind == MessageKind::Claim {
            return Ok(Sender::Guest);
        }

        // A peer is admitted once it has answered this board's challenge, and its latest claim agrees with
        // the boots that this board remembers. No peer is admitted while that memory is not saved in flash.
        if let Some(peer) = self.position(from).and_then(|position| self.peers.get_mut(position))
            && !peer.is_challenged
            && peer.latest.as_ref().is_some_and(|claim| !self.is_unsaved && self.lineage.admits(from, claim))
        {
            if incarnation != peer.incarnation {
                return if kind.is_of_client() {
                    Ok(Sender::Guest)
                } else {
                    Err(DropReason::StaleIncarnation)
                };
            }
            // A peer's frame counters increase, so a replayed frame is dropped.
            if counter <= peer.counter {
                return Err(DropReason::Replayed);
            }
            if counter.saturating_sub(peer.counter) <= MAX_COUNTER_GAP {
                peer.counter = counter;
                return Ok(Sender::Peer);
            }
        }

        // The sender is not admitted. Requests and replies of clients need no admission.
        if kind.is_of_client() {
            return Ok(Sender::Guest);
        }
        self.greet(from);
        Err(DropReason::NotAdmitted)
    }

    /// Handles the claim of a peer, and returns what the lineage concludes from it. A claim that may be a
    /// replay is not accepted, and is answered with the challenge.
    pub(crate) fn on_greeting(
        &mut self,
        header: &FrameHeader,
        greeting: &Greeting,
    ) -> Result<Finding, DropReason> {
        let claim = &greeting.claim;
        let is_disputed = self.lineage.is_disputed_by(claim);
        let peer = self.peer(header.from).ok_or(DropReason::PeerTableFull)?;

        let is_same_boot = peer.incarnation == header.incarnation;
        let accepted_claim = if is_same_boot { peer.latest.as_ref() } else { None };
        let has_higher_counter = header.counter > peer.counter;
        // Accepting an older claim would lower the peer's counter, and the frames since then could be
        // replayed.
        if !has_higher_counter
            && accepted_claim.is_some_and(|accepted| accepted.incarnation() == claim.incarnation())
        {
            return Err(DropReason::Replayed);
        }

        let is_echo = greeting.echo == peer.challenge;
        // A claim that echoes the challenge raises it by one. The peer may not have received the new
        // challenge yet, so a later claim of the same boot may still echo the previous challenge.
        let follows_accepted_claim =
            accepted_claim.is_some() && has_higher_counter && greeting.echo == peer.challenge.wrapping_sub(1);
        // A claim counts only if it echoes the challenge, or follows one that did.
        if !is_echo && !follows_accepted_claim {
            // A disputed claim names an incarnation that this board does not list, so its sender may remember
            // another board with this ID. Such a sender's challenge is not echoed. With the echo, the sender
            // would accept this board's claim, which could stop the sender.
            if !is_disputed {
                peer.echo = greeting.challenge;
            }
            // A peer that has rejected this board gets the challenge, so that it can prove that the rejection
            // is no replay.
            if !is_disputed || greeting.asks {
                peer.due.get_or_insert(DueClaim::Answer);
            }
            return Err(DropReason::NotAdmitted);
        }

        // A challenge is used once.
        peer.challenge = greeting.echo.wrapping_add(1);
        peer.incarnation = header.incarnation;
        peer.counter = header.counter;
        peer.echo = greeting.challenge;
        let previous = peer.latest.replace(*claim);
        peer.is_challenged = false;
        let is_founder = peer.is_founder;

        self.begin_incarnation();
        let finding = self.lineage.on_claim(header.from, claim);
        self.is_unsaved |= finding != Finding::Nothing;

        // A peer that confirms the claim of this board needs no further claim.
        let is_confirmation = finding == Finding::Nothing
            && self.is_settled(header.from)
            && previous.is_some_and(|previous| previous.incarnation() == claim.incarnation());
        let needs_answer = greeting.asks || (previous != Some(*claim) && !is_confirmation);
        if needs_answer && let Some(peer) = self.peer(header.from) {
            peer.due.get_or_insert(DueClaim::Answer);
        }

        if is_founder {
            self.confirm();
        }
        Ok(finding)
    }

    /// Issues a new challenge for a peer. The peer's frames are dropped until a claim echoes that challenge.
    pub(crate) fn challenge(&mut self, id: NodeId) {
        if let Some(peer) = self.peer(id) {
            peer.is_challenged = true;
            // The challenge advances by two, because `on_greeting` also accepts the challenge minus one. A
            // recorded claim must match neither value.
            peer.challenge = peer.challenge.wrapping_add(2);
        }
    }

    /// Lets a new board take part, once all other founders have answered it.
    pub(crate) fn confirm(&mut self) {
        let founders = self.peers.iter().filter(|peer| peer.is_founder);
        let has_changed = self.lineage.confirm(founders.map(|peer| peer.latest.as_ref()));
        if has_changed {
            self.is_unsaved = true;
            for peer in &mut self.peers {
                peer.due = Some(DueClaim::Question);
            }
        }
    }

    /// Stops admitting a peer that has lost data which it had acknowledged.
    pub(crate) fn reject(&mut self, peer: NodeId) {
        let has_changed = self.lineage.reject(peer);
        self.is_unsaved |= has_changed;
    }

    /// Forgets former members, to free space for new ones.
    pub(crate) fn forget(&mut self, has_left: impl Fn(NodeId) -> bool) {
        self.lineage.forget(&has_left);
        self.peers.retain(|peer| !has_left(peer.id));
    }

    /// Queues the claims that are due, each followed by `trailer`. Returns true if the lineage has to be
    /// [saved](Self::save) first.
    pub(crate) fn send_claims(
        &mut self,
        now: Instant,
        link: &mut BoardLink,
        trailer: impl Serialize,
    ) -> bool {
        if self.is_unsaved {
            return true;
        }

        for peer in &mut self.peers {
            let Some(due) = peer.due.take() else { continue };
            let asks = due == DueClaim::Question;
            let claim = self.lineage.claim(peer.id, peer.latest.as_ref());
            let greeting = Greeting { claim, asks, challenge: peer.challenge, echo: peer.echo };
            link.enqueue(now, peer.id, MessageKind::Claim, |buffer| {
                codec::encode(&(&greeting, &trailer), buffer)
            });
        }
        false
    }

    /// Schedules a claim that asks the peer for an answer.
    fn greet(&mut self, to: NodeId) {
        if let Some(peer) = self.peer(to) {
            peer.due = Some(DueClaim::Question);
        }
    }

    pub(crate) fn knows(&self, id: NodeId) -> bool {
        self.position(id).is_some()
    }

    fn latest(&self, id: NodeId) -> Option<&Claim> {
        self.peers.get(self.position(id)?)?.latest.as_ref()
    }

    /// One search for all callers saves flash.
    #[inline(never)]
    fn position(&self, id: NodeId) -> Option<usize> {
        self.peers.iter().position(|peer| peer.id == id)
    }

    /// Returns the entry of a peer, and adds one for an unknown peer. Returns `None` if the table is full.
    fn peer(&mut self, id: NodeId) -> Option<&mut Peer> {
        if self.position(id).is_none() {
            // No challenge of an earlier boot is used again.
            self.random = Rng::new(self.random.into()).next() as u32;
            let new_peer = Peer {
                id,
                is_founder: false,
                latest: None,
                incarnation: 0,
                counter: 0,
                challenge: self.random,
                is_challenged: false,
                echo: 0,
                due: None,
            };
            if let Err(new_peer) = self.peers.push(new_peer) {
                *self.replaceable_peer()? = new_peer;
            }
        }

        let position = self.position(id)?;
        self.peers.get_mut(position)
    }

    /// Chooses the entry to evict from a full table: a peer that has never answered, and so may be a former
    /// member. A new board never evicts a founder, because it needs an answer from every founder.
    fn replaceable_peer(&mut self) -> Option<&mut Peer> {
        let is_new = self.lineage.is_new();
        let mut candidate = None;
        for peer in &mut self.peers {
            if peer.latest.is_some() || is_new && peer.is_founder {
                continue;
            }
            // Evict founders first. Otherwise two members would keep evicting each other from the last entry.
            if peer.is_founder {
                return Some(peer);
            }
            candidate = Some(peer);
        }
        candidate
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::Receivers;
    use crate::{LinkConfig, Phy};

    const PEER: NodeId = NodeId::new(2);

    /// A greeting of the peer, which echoes the current challenge.
    fn greeting(admission: &mut Admission<2>) -> Greeting {
        let claim = Lineage::<1>::default().claim(NodeId::new(1), None);
        let echo = admission.peer(PEER).unwrap().challenge;
        Greeting { claim, asks: true, challenge: 300, echo }
    }

    fn header(incarnation: u32, counter: u64) -> FrameHeader {
        let config = LinkConfig::new(quorate::ClusterId::new(7), PEER, incarnation, Phy::UDP).insecure();
        config.header(MessageKind::Claim, Receivers::ALL, counter)
    }

    #[test]
    fn claim_of_an_earlier_boot_is_not_accepted_again() {
        let mut admission = Admission::default();
        let first = greeting(&mut admission);
        assert!(admission.on_greeting(&header(1, 5), &first).is_ok());
        let second = greeting(&mut admission);
        assert!(admission.on_greeting(&header(2, 5), &second).is_ok());

        assert_eq!(admission.on_greeting(&header(1, 5), &first), Err(DropReason::NotAdmitted));
    }

    #[test]
    fn frame_of_an_earlier_boot_is_dropped_despite_its_higher_counter() {
        let mut admission = Admission::default();
        admission.lineage.begin(1);
        admission.lineage.confirm([]);
        let mut peer = Lineage::<1>::default();
        peer.begin(2);
        peer.confirm([]);

        let own_claim = admission.lineage.claim(PEER, None);
        _ = peer.on_claim(NodeId::new(1), &own_claim);
        let claim = peer.claim(NodeId::new(1), Some(&own_claim));
        let answer = Greeting { claim, ..greeting(&mut admission) };
        assert!(admission.on_greeting(&header(2, 5), &answer).is_ok());
        admission.is_unsaved = false;

        let frame = |boot, counter| FrameHeader { kind: MessageKind::Peer, ..header(boot, counter) };
        assert_eq!(admission.on_frame(&frame(1, 900)), Err(DropReason::StaleIncarnation));
        assert_eq!(admission.on_frame(&frame(2, 6)), Ok(Sender::Peer));
    }

    #[test]
    fn claim_that_was_held_back_is_dropped_after_a_later_frame() {
        let mut admission = Admission::default();
        let first = greeting(&mut admission);
        assert!(admission.on_greeting(&header(1, 5), &first).is_ok());

        let held = greeting(&mut admission);
        assert!(admission.on_greeting(&header(1, 7), &first).is_ok());
        assert_eq!(admission.on_greeting(&header(1, 6), &held), Err(DropReason::Replayed));
    }

    #[test]
    fn silent_founders_keep_their_places_only_on_a_new_board() {
        let mut admission = Admission::<3>::default();
        let members = [5, 6].map(NodeId::new);
        admission.meet_founders(NodeId::new(1), &[1, 2, 3, 4]);
        assert!(admission.peer(members[0]).is_none());

        admission.lineage.confirm([]);
        assert!(members.iter().all(|&id| admission.peer(id).is_some()));
        assert!(members.iter().all(|&id| admission.knows(id)));
    }

    #[test]
    fn greeting_has_golden_bytes() {
        let mut lineage = Lineage::<1>::default();
        lineage.begin(5);
        let greeting = Greeting { claim: lineage.claim(PEER, None), asks: true, challenge: 300, echo: 9 };

        let mut bytes = Vec::<u8, 16>::new();
        codec::encode(&greeting, &mut bytes).unwrap();
        assert_eq!(bytes, [0x85, 0x80, 0x80, 0x80, 0x10, 1, 0, 0, 1, 0xAC, 2, 9]);
    }
}
