//! Mutual exclusion without a server: a node uses the resource when all others have agreed.
//!
//! Source: G. Ricart, A. Agrawala, *An Optimal Algorithm for Mutual Exclusion in Computer Networks*, CACM
//! 24(1), 1981.
//!
//! # Guarantees
//!
//! - At most one node holds the resource.
//! - Waiting nodes get it in the order of their requests (Lamport clocks, then IDs), so none starves.
//! - Without failures, an acquisition takes `2 (n - 1)` messages and no sync.
//!
//! # Assumptions
//!
//! Messages may be lost, duplicated, reordered and delayed without bound. A node that crashes stops using the
//! resource. Each start of a node has a number, its *incarnation*, which is the only thing that the node
//! saves.
//!
//! # States
//!
//! ```text
//! Idle ------> Waiting      Acquire: asks all peers
//! Waiting ---> Holding      all peers have agreed, or are gone
//! Holding ---> Idle         Release: agrees to the requests of all peers
//! ```
//!
//! # Blocking
//!
//! **One silent node stops all others.** The machine never guesses that a peer has crashed, because a slow
//! peer may hold the resource. [`RicartAgrawala::silent_peers`] lists the silent peers, and the application
//! reports with [`Request::Gone`] that one has stopped. A peer that restarts needs no such report: the first
//! message of its new incarnation shows that the old one has ended.
//!
//! There is no fencing token. Where one is needed, or a minority of silent nodes must not stop the others,
//! use [`lock_service`](crate::lock_service).

use crate::codec::{self, BufferFull, Malformed, Sink};
use crate::machine::durable::Ledger;
use crate::machine::quorum::NodeSet;
use crate::space::List;
use crate::{
    ClusterConfig, DurableMachine, HostedMachine, Input, Instant, Machine, NodeId, Output, RecordKind,
    Records, RestoreError, Space, StoreOwner, StoredState,
};
use serde::{Deserialize, Serialize};

/// A node that shares a resource with its peers.
///
/// [`ClusterConfig::timeout`] is the interval after which the node repeats a request.
///
/// ```
/// use core::time::Duration;
/// use quorate::textbook::ricart_agrawala::{Acquired, Request, RicartAgrawala};
/// use quorate::{ClusterConfig, DurableMachine, Input, Instant, Machine, NodeId, Output};
/// use quorate::{StoredState, space::Fixed};
///
/// let now = Instant::default();
/// let id = NodeId::new(1);
/// let settings = ClusterConfig::new(id, &[id], Duration::from_millis(50));
/// let empty = StoredState { records: core::iter::empty(), snapshots: &[] };
/// let mut node = RicartAgrawala::<Fixed>::restore(&settings, 7, now, empty)?;
/// let ticket = node.request(now, Request::Acquire).expect("it is not waiting yet");
///
/// // The node first saves its incarnation. It has no peers, so nobody has to agree.
/// let Some(Output::Save(write)) = node.poll() else { panic!("the first output is a record") };
/// let receipt = write.commit(|_record| Ok::<_, ()>(())).expect("this disk never fails");
/// node.handle(now, Input::Saved(receipt));
/// assert!(matches!(node.poll(), Some(Output::Event(Acquired(acquired))) if acquired == ticket));
/// # Ok::<(), quorate::RestoreError>(())
/// ```
#[derive(Debug)]
pub struct RicartAgrawala<S: Space> {
    config: ClusterConfig<S>,
    now: Instant,
    ledger: Ledger,
    /// Number of this start of the node.
    incarnation: u64,
    /// Lamport clock: the greatest time in any request so far.
    clock: u64,
    state: State,
    /// The state of each node, in the order of `config.nodes`. The item for this node is not used.
    peers: S::PeerList<Peer>,
    /// Peers to which the request has to be sent.
    unasked: NodeSet,
    /// Time to repeat the request.
    deadline: Option<Instant>,
    dropped_messages: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Idle,
    /// The node has requested the resource at this time of the Lamport clock.
    Waiting(u64),
    Holding,
}

#[derive(Clone, Copy, Debug, Default)]
struct Peer {
    /// The latest known incarnation; 0 before the first message.
    incarnation: u64,
    /// The application has reported that this incarnation has ended.
    is_gone: bool,
    /// The peer has agreed to the current request of this node.
    has_agreed: bool,
    /// Lamport time of the peer's request, until this node has agreed to it.
    request: Option<u64>,
}

/// Request of the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// Waits for the resource. The outcome follows when this node holds it.
    Acquire,
    /// Gives the resource back.
    Release,
    /// Reports that a silent peer has stopped, and no longer uses the resource. The caller must first get
    /// this value from [`RicartAgrawala::silent_peers`], and only then verify that the peer has stopped.
    Gone(SilentPeer),
}

/// A peer whose agreement is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SilentPeer {
    /// The peer, which may have crashed, be slow, or hold the resource.
    pub node: NodeId,
    /// The peer's latest known incarnation; 0 if this node has not heard from the peer since this node
    /// started.
    pub incarnation: u64,
    /// Incarnation of this node.
    pub observer_incarnation: u64,
}

/// Identifies an accepted request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Ticket {
    /// The node has requested the resource at this time of its Lamport clock.
    Acquire(u64),
    /// The request is complete.
    Done,
}

/// A refused request, unchanged, and the reason.
pub type Refusal = crate::Refusal<Request, Reason>;

/// Why a request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// This node waits for the resource or holds it: release it first.
    Busy,
    /// This node does not hold the resource.
    NotHolding,
    /// The peer is not silent, or one of the two nodes has restarted: get the silent peers again.
    Outdated,
}

/// Message between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The number of the sender's start. Messages of earlier starts are dropped.
    pub incarnation: u64,
    /// The request or the reply.
    pub body: Body,
}

/// Contents of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// The sender waits for the resource.
    Request {
        /// Time of the request.
        clock: u64,
    },
    /// The sender agrees to a request of the receiver.
    Reply {
        /// The incarnation in which the receiver has made the request.
        incarnation: u64,
        /// Time of the request.
        clock: u64,
    },
}

/// Event: this node now holds the resource. The ticket is that of its `Acquire` request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Acquired(pub Ticket);

impl<S: Space> RicartAgrawala<S> {
    /// The peers that this node waits for. Each of them may have crashed, be slow, or hold the resource.
    pub fn silent_peers(&self) -> impl Iterator<Item = SilentPeer> {
        let awaited = if self.is_incarnation_durable() { self.awaited() } else { NodeSet::EMPTY };
        awaited.iter().filter_map(|index| self.silent_peer(index))
    }

    /// Returns true once the incarnation is durable. Only then may the node reveal it.
    const fn is_incarnation_durable(&self) -> bool {
        // Rule mutex.incarnation: An incarnation is durable before anyone sees it, so no two starts use the
        // same incarnation.
        self.ledger.is_durable(self.ledger.epoch())
    }

    fn silent_peer(&self, index: usize) -> Option<SilentPeer> {
        let node = *self.config.nodes.get(index)?;
        let peer = self.peers.get(index)?;
        Some(SilentPeer { node, incarnation: peer.incarnation, observer_incarnation: self.incarnation })
    }

    /// Number of dropped messages: from unknown nodes, from incarnations that have ended, or with an
    /// impossible clock.
    pub const fn dropped_messages(&self) -> u64 {
        self.dropped_messages
    }

    /// The peers whose agreement is missing.
    fn awaited(&self) -> NodeSet {
        let mut awaited = match self.state {
            State::Waiting(_) => self.config.peers(|_| true),
            State::Idle | State::Holding => NodeSet::EMPTY,
        };
        for (index, peer) in self.peers.iter().enumerate() {
            if peer.has_agreed || peer.is_gone {
                awaited.remove(index);
            }
        }
        awaited
    }

    fn acquire(&mut self) -> Result<Ticket, Reason> {
        if self.state != State::Idle {
            return Err(Reason::Busy);
        }

        self.clock += 1;
        self.state = State::Waiting(self.clock);
        for peer in self.peers.iter_mut() {
            peer.has_agreed = false;
        }
        self.ask();
        Ok(Ticket::Acquire(self.clock))
    }

    /// Sends the request to all peers that have not agreed.
    fn ask(&mut self) {
        self.unasked = self.awaited();
        self.deadline = Some(self.now.after(self.config.timeout));
    }

    fn release(&mut self) -> Result<Ticket, Reason> {
        if self.state != State::Holding {
            return Err(Reason::NotHolding);
        }
        self.state = State::Idle;
        Ok(Ticket::Done)
    }

    /// Stops waiting for a peer that the application reports as stopped. Rejects the report if either node
    /// has restarted since, or if this node is not waiting for the peer.
    fn on_gone(&mut self, silent: SilentPeer) -> Result<Ticket, Reason> {
        let index = self.config.peer_index(silent.node).ok_or(Reason::Outdated)?;
        // If the peer has restarted since, the new incarnation may hold the resource.
        // Rule mutex.gone: A report about an earlier start says nothing about the peer that is running.
        let is_current = self.silent_peer(index) == Some(silent);
        if !is_current || !self.awaited().contains(index) {
            return Err(Reason::Outdated);
        }

        if let Some(peer) = self.peers.get_mut(index) {
            *peer = Peer { incarnation: silent.incarnation, is_gone: true, ..Peer::default() };
        }
        Ok(Ticket::Done)
    }

    fn on_message(&mut self, from: NodeId, Message { incarnation, body }: Message) {
        let Some((index, peer)) =
            self.config.peer_index(from).and_then(|index| Some((index, self.peers.get_mut(index)?)))
        else {
            self.dropped_messages += 1;
            return;
        };

        let is_outdated = incarnation < peer.incarnation || (incarnation == peer.incarnation && peer.is_gone);
        // A Lamport time above half the range of `u64` cannot come from a correct peer. Adopting such a time
        // could make this node's clock overflow at a later request.
        let is_malformed = matches!(body, Body::Request { clock } if clock > u64::MAX / 2);
        if is_outdated || is_malformed {
            self.dropped_messages += 1;
            return;
        }

        // Rule mutex.restart: A peer that has restarted has forgotten its agreement, and must agree again.
        if incarnation > peer.incarnation {
            *peer = Peer { incarnation, ..Peer::default() };
            self.unasked.insert(index);
        }

        match body {
            Body::Request { clock } => {
                // Without this update, this node could agree to the peer's request, and then make a request
                // with an earlier time. The waiting peer would agree to the earlier request, and both nodes
                // could hold the resource.
                // Rule mutex.clock: A later request of this node has a later time than those that it has
                // agreed to.
                self.clock = self.clock.max(clock);
                peer.request = Some(clock);
            }
            // Rule mutex.reply: A reply to an earlier request is no agreement to this one.
            Body::Reply { incarnation, clock }
                if incarnation == self.incarnation && self.state == State::Waiting(clock) =>
            {
                peer.has_agreed = true;
            }
            Body::Reply { .. } => {}
        }
    }

    /// Returns whether this node agrees to the request of a peer. It agrees unless it holds the resource, or
    /// its own request is earlier.
    fn agrees(&self, peer: NodeId, clock: u64) -> bool {
        match self.state {
            State::Idle => true,
            State::Waiting(own_clock) => (clock, peer) < (own_clock, self.config.id),
            State::Holding => false,
        }
    }

    /// Finds a pending request of a peer that this node can agree to now. Removes the request, and returns
    /// the peer and the reply.
    fn next_agreement(&mut self) -> Option<(NodeId, Body)> {
        for index in 0..self.peers.len() {
            let node = self.config.node(index);
            let peer = self.peers.get(index)?;
            if let Some(clock) = peer.request
                && self.agrees(node, clock)
            {
                let body = Body::Reply { incarnation: peer.incarnation, clock };
                self.peers.get_mut(index)?.request = None;
                return Some((node, body));
            }
        }
        None
    }
}

impl<S: Space> Machine for RicartAgrawala<S> {
    type Request = Request;
    type Ticket = Ticket;
    type Refusal = Refusal;
    type Message<'a> = Message;
    /// A record is the node's incarnation, and replaces the previous record.
    type Record<'a> = (StoreOwner, u64);
    type Event<'a> = Acquired;

    fn request(&mut self, now: Instant, request: Request) -> Result<Ticket, Refusal> {
        self.now = self.now.max(now);
        let accepted = match request {
            Request::Acquire => self.acquire(),
            Request::Release => self.release(),
            Request::Gone(peer) => self.on_gone(peer),
        };
        accepted.map_err(|reason| Refusal { request, reason })
    }

    fn handle(&mut self, now: Instant, input: Input<Message>) {
        self.now = self.now.max(now);
        match input {
            Input::Message { from, message } => self.on_message(from, message),
            Input::Saved(receipt) => {
                self.ledger.accept(receipt);
            }
            Input::Wake => {}
        }

        if self.deadline.is_some_and(|deadline| deadline <= self.now) {
            self.ask();
        }
    }

    fn poll(&mut self) -> Option<Output<Message, (StoreOwner, u64), Acquired>> {
        if self.ledger.has_unsaved() {
            return Some(Output::Save(self.ledger.write((self.config.owner(), self.incarnation), true)));
        }
        if !self.is_incarnation_durable() {
            return None;
        }

        let incarnation = self.incarnation;
        let awaited = self.awaited();
        if let State::Waiting(clock) = self.state
            && awaited.is_empty()
        {
            self.state = State::Holding;
            self.deadline = None;
            return Some(Output::Event(Acquired(Ticket::Acquire(clock))));
        }

        if let Some((to, body)) = self.next_agreement() {
            return Some(Output::Send { to, message: Message { incarnation, body } });
        }

        let State::Waiting(clock) = self.state else { return None };
        let peer = self.unasked.intersection(awaited).next_wrapping(0)?;
        self.unasked.remove(peer);
        let message = Message { incarnation, body: Body::Request { clock } };
        Some(Output::Send { to: self.config.node(peer), message })
    }

    fn deadline(&self) -> Option<Instant> {
        self.deadline
    }
}

impl<S: Space> DurableMachine for RicartAgrawala<S> {
    type Settings = ClusterConfig<S>;

    fn unrestored(settings: &Self::Settings, now: Instant) -> Self {
        Self {
            config: settings.clone(),
            now,
            ledger: Ledger::new(0),
            incarnation: 0,
            clock: 0,
            state: State::Idle,
            peers: S::PeerList::from_items(settings.nodes.iter().map(|_| Peer::default())),
            unasked: NodeSet::EMPTY,
            deadline: None,
            dropped_messages: 0,
        }
    }

    fn restore_in_place(
        &mut self,
        seed: u64,
        stored: StoredState<'_, impl Records>,
    ) -> Result<(), RestoreError> {
        self.config.check()?;
        stored.records.try_for_each_record(|record| {
            self.incarnation = codec::decode_exact(self.config.owner().open_record(record)?)?;
            Ok(())
        })?;

        self.incarnation = self.incarnation.saturating_add(1);
        self.ledger = Ledger::new(seed);
        self.ledger.stage();
        Ok(())
    }

    fn encode_message(message: &Message, sink: &mut impl Sink) -> Result<(), BufferFull> {
        codec::encode(message, sink)
    }

    fn decode_message(bytes: &[u8]) -> Result<Message, Malformed> {
        codec::decode_exact(bytes)
    }

    fn encode_record(
        (owner, incarnation): &(StoreOwner, u64),
        sink: &mut impl Sink,
    ) -> Result<(), BufferFull> {
        owner.begin_record(sink)?;
        codec::encode(incarnation, sink)
    }

    fn record_kind<'r>(_: &'r (StoreOwner, u64)) -> RecordKind<'r> {
        RecordKind::Checkpoint { snapshot: None }
    }
}

impl<S: Space> HostedMachine for RicartAgrawala<S> {
    type Outcome = ();

    fn outcome(Acquired(ticket): Self::Event<'_>) -> Result<(Ticket, ()), Self::Event<'_>> {
        Ok((ticket, ()))
    }

    fn immediate_outcome(ticket: &Ticket) -> Option<()> {
        (*ticket == Ticket::Done).then_some(())
    }
}
