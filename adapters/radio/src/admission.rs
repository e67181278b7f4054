//! Exchanges the claims of a [`Lineage`], so that a board which has lost its flash does not vote again.
//!
//! There is no timer. A message to or from a peer that is not admitted is dropped, and causes a claim
//! instead. Raft repeats its messages, and so the claims.

use crate::{BoardLink, Error, Flash, MessageBuffer, MessageKind};
use embedded_storage::nor_flash::NorFlash;
use heapless::Vec;
use quorate::cluster::{Claim, Finding, Lineage};
use quorate::{Instant, NodeId, codec};

/// Incarnations of this board that it can list for a peer that was away.
const RUNS: usize = 8;

/// A claim on the air, and whether its sender waits for an answer.
pub(crate) type Greeting = (Claim, bool);

#[derive(Debug)]
struct Peer {
    id: NodeId,
    /// Both boards are among the first voters, so a new one waits for the other.
    is_founder: bool,
    /// Its latest claim, and the incarnation of the link that sent it.
    latest: Option<(Claim, u32)>,
    /// A claim is due, and whether it asks for an answer.
    due: Option<bool>,
}

#[derive(Debug, Default)]
pub(crate) struct Admission<const NODES: usize> {
    pub(crate) lineage: Lineage<NODES, RUNS>,
    /// The lineage has changed. Nothing is sent or admitted until it is stored.
    is_unsaved: bool,
    /// The random bits of this boot's incarnation, until it begins. Claims before that answer nobody, so they
    /// admit nothing.
    next_incarnation: Option<u32>,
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
        if let Some(note) = flash.read_note(buffer)? {
            self.lineage = codec::decode_exact(note).map_err(|_| Error::InvalidRecords)?;
        }
        // Rule radio.lineage.new: An erased board cannot boot so often that its former self counts as long
        // ago.
        if !self.lineage.is_new() || self.lineage.incarnation() == Default::default() {
            self.next_incarnation = Some(random);
        }
        // Rule radio.lineage.alone: Neither can an old copy, since its incarnation begins with the first
        // claim of a peer.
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
            codec::encode(&self.lineage, &mut note)?;
            // Rule radio.lineage.stored: The lineage is stored before any claim or message relies on it.
            flash.write_note(note.filled())?;
            self.is_unsaved = false;
        }
        if self.lineage.has_lost_data() { Err(Error::DataLost) } else { Ok(()) }
    }

    fn begin(&mut self) {
        if let Some(random) = self.next_incarnation.take() {
            self.lineage.begin(random);
            self.is_unsaved = true;
        }
    }

    /// Returns true if a message for a peer may be sent. If not, a claim is due.
    pub(crate) fn may_send(&mut self, to: NodeId) -> bool {
        let is_settled = self.latest(to).is_some_and(|(claim, _)| self.lineage.is_settled(to, claim));
        is_settled || self.greet(to)
    }

    /// Returns true if a message from this incarnation of a peer's link may be handled. If not, a claim is
    /// due.
    pub(crate) fn admits(&mut self, from: NodeId, incarnation: u32) -> bool {
        let latest = self.latest(from).filter(|(_, claimed)| *claimed == incarnation && !self.is_unsaved);
        // A message is handled only if its sender's incarnation is recorded.
        let is_admitted = latest.is_some_and(|(claim, _)| self.lineage.admits(from, claim));
        is_admitted || self.greet(from)
    }

    /// Takes in a claim.
    pub(crate) fn on_greeting(
        &mut self,
        link: &mut BoardLink,
        from: NodeId,
        incarnation: u32,
        (claim, asks): Greeting,
    ) -> Finding {
        self.begin();
        let Some(peer) = self.peer(from) else { return Finding::Nothing };
        let is_news = peer.latest.replace((claim, incarnation)).is_none_or(|(earlier, _)| earlier != claim);
        if asks || is_news {
            peer.due.get_or_insert(false);
        }
        let is_founder = peer.is_founder;
        let finding = self.lineage.on_claim(from, &claim);
        self.is_unsaved |= finding != Finding::Nothing;
        // Rule radio.lineage.link: A founder that was erased before it took part is heard, though its link
        // starts again.
        if finding == Finding::Recorded {
            link.forget(from);
        }
        if is_founder {
            self.confirm();
        }
        finding
    }

    /// Ends the wait of a new board, unless a founder has not answered it yet.
    pub(crate) fn confirm(&mut self) {
        let founders = self.peers.iter().filter(|peer| peer.is_founder);
        if self.lineage.confirm(founders.map(|peer| Some(&peer.latest.as_ref()?.0))) {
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
        trailer: impl serde::Serialize,
    ) -> bool {
        if self.is_unsaved {
            return true;
        }
        for peer in &mut self.peers {
            let Some(asks) = peer.due.take() else { continue };
            let claim = self.lineage.claim(peer.id, peer.latest.as_ref().map(|(claim, _)| claim));
            link.enqueue(now, peer.id, MessageKind::Claim, |buffer| {
                codec::encode(&(&claim, asks, &trailer), buffer)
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

    fn latest(&self, id: NodeId) -> Option<&(Claim, u32)> {
        self.peers.iter().find(|peer| peer.id == id)?.latest.as_ref()
    }

    fn peer(&mut self, id: NodeId) -> Option<&mut Peer> {
        if !self.knows(id) {
            self.peers.push(Peer { id, is_founder: false, latest: None, due: None }).ok()?;
        }
        self.peers.iter_mut().find(|peer| peer.id == id)
    }
}
