//! Exchanges the claims of a [`Lineage`], so that a board which has lost its flash does not vote again.
//!
//! There is no timer. A message to or from a peer that is not admitted is dropped, and causes a claim
//! instead. Raft repeats its messages, and so the claims.

use heapless::Vec;
use quorate::NodeId;
use quorate::cluster::{Claim, Finding, Lineage};

/// Incarnations of this board that it can list for a peer that was away.
const RUNS: usize = 8;

/// A claim on the air, and whether its sender waits for an answer.
pub(super) type Greeting = (Claim, bool);

#[derive(Debug)]
struct Peer {
    id: NodeId,
    /// Its latest claim, and the incarnation of the link that sent it.
    latest: Option<(Claim, u32)>,
    /// A claim is due, and whether it asks for an answer.
    due: Option<bool>,
}

#[derive(Debug, Default)]
pub(super) struct Admission<const NODES: usize> {
    pub(super) lineage: Lineage<NODES, RUNS>,
    /// The lineage has changed. Nothing is sent or admitted until it is stored.
    pub(super) is_unsaved: bool,
    /// The random bits of this boot's incarnation, until it begins. Claims before that answer nobody, so they
    /// admit nothing.
    next_incarnation: Option<u32>,
    peers: Vec<Peer, NODES>,
}

impl<const NODES: usize> Admission<NODES> {
    /// Prepares the incarnation of this boot.
    pub(super) fn on_boot(&mut self, random: u32) {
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
    }

    fn begin(&mut self) {
        if let Some(random) = self.next_incarnation.take() {
            self.lineage.begin(random);
            self.is_unsaved = true;
        }
    }

    /// Returns true if a message for a peer may be sent. If not, a claim is due.
    pub(super) fn may_send(&mut self, to: NodeId) -> bool {
        let is_settled = self.latest(to).is_some_and(|(claim, _)| self.lineage.is_settled(to, claim));
        is_settled || self.greet(to)
    }

    /// Returns true if a message from this incarnation of a peer's link may be handled. If not, a claim is
    /// due.
    pub(super) fn admits(&mut self, from: NodeId, incarnation: u32) -> bool {
        let latest = self.latest(from).filter(|(_, claimed)| *claimed == incarnation && !self.is_unsaved);
        // A message is handled only if its sender's incarnation is recorded.
        let is_admitted = latest.is_some_and(|(claim, _)| self.lineage.admits(from, claim));
        is_admitted || self.greet(from)
    }

    /// Takes in a claim.
    pub(super) fn on_greeting(&mut self, from: NodeId, incarnation: u32, (claim, asks): Greeting) -> Finding {
        self.begin();
        let Some(peer) = self.peer(from) else { return Finding::Nothing };
        let is_news = peer.latest.replace((claim, incarnation)).is_none_or(|(earlier, _)| earlier != claim);
        if asks || is_news {
            peer.due.get_or_insert(false);
        }
        let finding = self.lineage.on_claim(from, &claim);
        self.is_unsaved |= finding != Finding::Nothing;
        finding
    }

    /// Ends the wait of a new board if these peers have answered it.
    pub(super) fn confirm(&mut self, peers: &[NodeId]) {
        let claim_of = |id: &NodeId| Some(&self.peers.iter().find(|peer| peer.id == *id)?.latest.as_ref()?.0);
        if self.lineage.confirm(peers.iter().map(claim_of)) {
            self.is_unsaved = true;
            self.peers.iter_mut().for_each(|peer| peer.due = Some(true));
        }
    }

    /// Makes room by forgetting former members.
    pub(super) fn forget(&mut self, has_left: impl Fn(NodeId) -> bool) {
        self.lineage.forget(&has_left);
        self.peers.retain(|peer| !has_left(peer.id));
    }

    pub(super) fn next_greeting(&mut self) -> Option<(NodeId, Greeting)> {
        let peer = self.peers.iter_mut().find(|peer| peer.due.is_some())?;
        let claim = self.lineage.claim(peer.id, peer.latest.as_ref().map(|(claim, _)| claim));
        Some((peer.id, (claim, peer.due.take()?)))
    }

    /// Makes a claim due. Returns false, for the message that it replaces.
    pub(super) fn greet(&mut self, to: NodeId) -> bool {
        if let Some(peer) = self.peer(to) {
            peer.due = Some(true);
        }
        false
    }

    fn latest(&self, id: NodeId) -> Option<&(Claim, u32)> {
        self.peers.iter().find(|peer| peer.id == id)?.latest.as_ref()
    }

    fn peer(&mut self, id: NodeId) -> Option<&mut Peer> {
        if self.peers.iter().all(|peer| peer.id != id) {
            self.peers.push(Peer { id, latest: None, due: None }).ok()?;
        }
        self.peers.iter_mut().find(|peer| peer.id == id)
    }
}
