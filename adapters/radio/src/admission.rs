//! Exchanges the claims of a [`Lineage`], so that a board which has lost its flash does not vote again.
//!
//! A *claim* says which boots of itself and of its receiver a board remembers. Two boards admit each other
//! once their claims agree.
//!
//! There is no timer. A message to or from a peer that is not admitted is dropped, and causes a claim
//! instead. Raft repeats its messages, and so the claims.
//!
//! The same exchange keeps recorded frames out. A claim counts only if it echoes a random challenge of its
//! receiver, so it was sent after every frame that the receiver has accepted in an earlier boot. From that
//! claim on, the counters of the peer's frames must rise. Clients have no place here.

use crate::frame::FrameHeader;
use crate::link::{DropReason, Sender};
use crate::{BoardLink, Error, Flash, MessageBuffer, MessageKind};
use embedded_storage::nor_flash::NorFlash;
use heapless::Vec;
use quorate::cluster::{Claim, Finding, Lineage};
use quorate::codec::Sink;
use quorate::{Instant, NodeId, Rng, codec};
use serde::{Deserialize, Serialize};

/// Incarnations of this board that it can list for a peer that was away.
const RUNS: usize = 8;

/// Frame counters can begin at a random number. So a greater jump comes from another board with the same ID,
/// such as the peer before it was erased.
const MAX_COUNTER_GAP: u64 = u32::MAX as u64;

/// A claim on the air.
#[derive(Serialize, Deserialize)]
pub(crate) struct Greeting {
    claim: Claim,
    /// The sender waits for an answer.
    asks: bool,
    challenge: u32,
    /// The last challenge of the receiver.
    echo: u32,
}

#[derive(Debug)]
struct Peer {
    id: NodeId,
    /// Both boards are among the first voters, so a new one waits for the other.
    is_founder: bool,
    /// Its latest claim, once one has echoed the challenge.
    latest: Option<Claim>,
    /// The incarnation of the link that sent it, and the counter of the last frame of that link.
    incarnation: u32,
    counter: u64,
    /// The challenge for the peer, which no accepted claim has echoed.
    challenge: u32,
    /// Its frames are dropped until it has echoed that.
    is_challenged: bool,
    /// The challenge of the peer.
    echo: u32,
    /// A claim is due, and whether it asks for an answer.
    due: Option<bool>,
}

#[derive(Debug, Default)]
pub(crate) struct Admission<const NODES: usize> {
    pub(crate) lineage: Lineage<NODES, RUNS>,
    /// The version of the application that is known to be in force. It is stored with the lineage.
    pub(crate) version: u8,
    /// The lineage has changed. Nothing is sent or admitted until it is stored.
    is_unsaved: bool,
    /// The random bits of this boot's incarnation, until it begins. Claims before that answer nobody, so they
    /// admit nothing.
    next_incarnation: Option<u32>,
    /// The last challenge for a new peer.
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
        // Rule radio.lineage.new: The boots of a new board count as one. Otherwise an erased board could boot
        // until it seems merely to be far ahead of what its peers remember.
        if !self.lineage.is_new() || self.lineage.incarnation() == Default::default() {
            self.next_incarnation = Some(random);
        }
        // Rule radio.lineage.alone: Any other boot counts only once a peer has sent a claim. So an old copy
        // cannot get ahead by booting alone.
        if self.lineage.is_new() {
            self.begin();
        }
        Ok(())
    }

    /// Greets the other first voters, of which the board `id` is one.
    pub(crate) fn meet_founders(&mut self, id: NodeId, founders: &[u64]) {
        for id in founders.iter().map(|&id| NodeId::new(id)).filter(|&other| other != id) {
            if let Some(peer) = self.peer(id) {
                (peer.is_founder, peer.due) = (true, Some(true));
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
            // Rule radio.lineage.stored: The lineage is stored before any claim or message relies on it.
            flash.write_note(note.filled())?;
            self.is_unsaved = false;
        }
        if self.lineage.has_lost_data() { Err(Error::DataLost) } else { Ok(()) }
    }

    /// Records that `version` is in force. The next `save` stores it.
    pub(crate) const fn raise_version(&mut self, version: u8) {
        if version > self.version {
            (self.version, self.is_unsaved) = (version, true);
        }
    }

    fn begin(&mut self) {
        if let Some(random) = self.next_incarnation.take() {
            self.lineage.begin(random);
            self.is_unsaved = true;
        }
    }

    /// Returns true if a message for a peer may be sent. If not, a claim is due.
    pub(crate) fn may_send(&mut self, to: NodeId) -> bool {
        self.is_settled(to) || self.greet(to)
    }

    /// Returns true if this board and a peer admit each other.
    pub(crate) fn is_settled(&self, peer: NodeId) -> bool {
        self.latest(peer).is_some_and(|claim| self.lineage.is_settled(peer, claim))
    }

    /// Checks a frame. Only an admitted peer can send a message to the machine, and only once.
    pub(crate) fn on_frame(&mut self, header: &FrameHeader) -> Result<Sender, DropReason> {
        let &FrameHeader { from, kind, incarnation, counter, .. } = header;
        if kind == MessageKind::Claim {
            return Ok(Sender::Guest);
        }
        if let Some(peer) = self.peers.iter_mut().find(|peer| peer.id == from && !peer.is_challenged)
            && peer.latest.as_ref().is_some_and(|claim| !self.is_unsaved && self.lineage.admits(from, claim))
        {
            // Rule radio.replay.boot: A frame from another boot of a peer is dropped.
            if incarnation != peer.incarnation {
                return if kind.is_of_client() {
                    Ok(Sender::Guest)
                } else {
                    Err(DropReason::StaleIncarnation)
                };
            }
            // Rule radio.replay.counter: The counters of a peer's frames rise.
            if counter <= peer.counter {
                return Err(DropReason::Replayed);
            }
            if counter.saturating_sub(peer.counter) <= MAX_COUNTER_GAP {
                peer.counter = counter;
                return Ok(Sender::Peer);
            }
        }
        if kind.is_of_client() {
            return Ok(Sender::Guest);
        }
        self.greet(from);
        Err(DropReason::NotAdmitted)
    }

    /// Takes in a claim. One that may be a recording is only answered, with the challenge.
    pub(crate) fn on_greeting(
        &mut self,
        header: &FrameHeader,
        greeting: &Greeting,
    ) -> Result<Finding, DropReason> {
        let (claim, is_disputed) = (&greeting.claim, self.lineage.is_disputed_by(&greeting.claim));
        let peer = self.peer(header.from).ok_or(DropReason::PeerTableFull)?;
        let earlier = peer.latest.as_ref().filter(|_| peer.incarnation == header.incarnation);
        let is_later = header.counter > peer.counter;
        // Rule radio.replay.late: A claim that was held back does not turn the counter of its sender back.
        if !is_later && earlier.is_some_and(|earlier| earlier.incarnation() == claim.incarnation()) {
            return Err(DropReason::Replayed);
        }
        let is_echo = greeting.echo == peer.challenge;
        // The peer may not have heard the new challenge yet.
        let continues = earlier.is_some() && is_later && greeting.echo == peer.challenge.wrapping_sub(1);
        // Rule radio.replay.claim: A claim counts only if it echoes the challenge, or follows one that did.
        if !is_echo && !continues {
            // The sender of a disputed claim may remember another board with this ID. An echo would make it
            // accept our claim, which could stop it.
            if !is_disputed {
                peer.echo = greeting.challenge;
            }
            // Rule radio.lineage.disputed: A peer that has rejected this board gets the challenge, to prove
            // that.
            if !is_disputed || greeting.asks {
                peer.due.get_or_insert(false);
            }
            return Err(DropReason::NotAdmitted);
        }
        // Rule radio.replay.challenge: A challenge is used once.
        peer.challenge = greeting.echo.wrapping_add(1);
        (peer.incarnation, peer.counter, peer.echo) =
            (header.incarnation, header.counter, greeting.challenge);
        if greeting.asks || peer.latest.as_ref() != Some(claim) {
            peer.due.get_or_insert(false);
        }
        (peer.latest, peer.is_challenged) = (Some(*claim), false);
        let is_founder = peer.is_founder;
        self.begin();
        let finding = self.lineage.on_claim(header.from, claim);
        self.is_unsaved |= finding != Finding::Nothing;
        if is_founder {
            self.confirm();
        }
        Ok(finding)
    }

    /// Drops the frames of a peer until it has echoed a new challenge.
    pub(crate) fn challenge(&mut self, id: NodeId) {
        if let Some(peer) = self.peer(id) {
            (peer.is_challenged, peer.challenge) = (true, peer.challenge.wrapping_add(2));
        }
    }

    /// Ends the wait of a new board, unless a founder has not answered it yet.
    pub(crate) fn confirm(&mut self) {
        let founders = self.peers.iter().filter(|peer| peer.is_founder);
        if self.lineage.confirm(founders.map(|peer| peer.latest.as_ref())) {
            self.is_unsaved = true;
            self.peers.iter_mut().for_each(|peer| peer.due = Some(true));
        }
    }

    /// Shuts out a peer that has lost what it had acknowledged.
    pub(crate) fn reject(&mut self, peer: NodeId) {
        self.is_unsaved |= self.lineage.reject(peer);
    }

    /// Makes room by forgetting former members.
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
            let Some(asks) = peer.due.take() else { continue };
            let claim = self.lineage.claim(peer.id, peer.latest.as_ref());
            let greeting = Greeting { claim, asks, challenge: peer.challenge, echo: peer.echo };
            link.enqueue(now, peer.id, MessageKind::Claim, |buffer| {
                codec::encode(&(&greeting, &trailer), buffer)
            });
        }
        false
    }

    /// Makes a claim due. Returns false, for the message that it replaces.
    fn greet(&mut self, to: NodeId) -> bool {
        if let Some(peer) = self.peer(to) {
            peer.due = Some(true);
        }
        false
    }

    pub(crate) fn knows(&self, id: NodeId) -> bool {
        self.peers.iter().any(|peer| peer.id == id)
    }

    fn latest(&self, id: NodeId) -> Option<&Claim> {
        self.peers.iter().find(|peer| peer.id == id)?.latest.as_ref()
    }

    /// The place of a peer, which it gets if it has none.
    fn peer(&mut self, id: NodeId) -> Option<&mut Peer> {
        if !self.knows(id) {
            // Rule radio.replay.random: No challenge of an earlier boot is used again.
            self.random = Rng::new(self.random.into()).next() as u32;
            let new = Peer {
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
            if let Err(new) = self.peers.push(new) {
                // The table is full. A peer that has never answered may be a former member, so it gives up
                // its place. Only a new board keeps its silent founders, since it has to meet them all.
                let is_new = self.lineage.is_new();
                let mut place = None::<&mut Peer>;
                for peer in
                    self.peers.iter_mut().filter(|peer| peer.latest.is_none() && !(is_new && peer.is_founder))
                {
                    // Founders go first, or two members would take the last place from each other.
                    if place.insert(peer).is_founder {
                        break;
                    }
                }
                *place? = new;
            }
        }
        self.peers.iter_mut().find(|peer| peer.id == id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::Receivers;
    use crate::{LinkConfig, Phy};

    const PEER: NodeId = NodeId::new(2);

    /// A greeting of the peer, which echoes the present challenge.
    fn greeting(admission: &mut Admission<2>) -> Greeting {
        let (claim, echo) =
            (Lineage::<1>::default().claim(NodeId::new(1), None), admission.peer(PEER).unwrap().challenge);
        Greeting { claim, asks: true, challenge: 300, echo }
    }

    fn header(incarnation: u32, counter: u64) -> FrameHeader {
        let config = LinkConfig::new(quorate::ClusterId::new(7), PEER, incarnation, Phy::UDP);
        config.header(MessageKind::Claim, Receivers::ALL, counter)
    }

    #[test]
    fn claim_of_an_earlier_boot_is_not_accepted_again() {
        let mut admission = Admission::default();
        let [first, _] = [1, 2].map(|boot| {
            let greeting = greeting(&mut admission);
            assert!(admission.on_greeting(&header(boot, 5), &greeting).is_ok());
            greeting
        });
        assert_eq!(admission.on_greeting(&header(1, 5), &first), Err(DropReason::NotAdmitted));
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
        let (mut admission, members) = (Admission::<3>::default(), [5, 6].map(NodeId::new));
        admission.meet_founders(NodeId::new(1), &[1, 2, 3, 4]);
        assert!(admission.peer(members[0]).is_none());
        admission.lineage.confirm([]);
        assert!(members.iter().all(|&id| admission.peer(id).is_some()));
        assert!(members.iter().all(|&id| admission.knows(id)));
    }

    #[test]
    fn greeting_has_golden_bytes() {
        let mut bytes = Vec::<u8, 16>::new();
        codec::encode(&Greeting { echo: 9, ..greeting(&mut Admission::default()) }, &mut bytes).unwrap();
        assert_eq!(bytes, [0, 1, 0, 0, 1, 0xAC, 2, 9]);
    }
}
