//! The addresses with which a node exchanges greetings, and the latest greeting from each.

use super::level::{Level, Levels};
use super::message::{Greeting, JoinRequest, MemberGreeting, Sender, Stamp};
use super::relations::Relation;
use super::table::NodeInfo;
use crate::codec::continue_digest;
use crate::{Instant, NodeId};
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

pub(super) const MAX_ADDRESS_BYTES: usize = 255;
pub(super) const MAX_PEERS: usize = 128;
/// The time between two greetings, and between two periodic ticks.
pub(super) const INTERVAL: Duration = Duration::from_millis(250);
/// A node counts as running for this long after a greeting.
pub(super) const LIVE_TIME: Duration = Duration::from_secs(2);
/// An address that this node has no reason to dial is forgotten this long after its last greeting.
const INBOUND_TIME: Duration = Duration::from_secs(10);

/// The number by which a driver and a managed [`Cluster`](super::Cluster) name an address, in `Send` and in
/// `Input::Message`. Node IDs cannot serve for this: a joiner has none, and the node at an address may
/// change.
pub fn address_id(address: &str) -> NodeId {
    // The top bit distinguishes address IDs from node IDs in logs.
    NodeId::new(continue_digest(0, address.as_bytes()) | 1 << 63)
}

/// The process at an address. A peer is *inbound* if this node knows it only because the peer has dialled.
#[derive(Debug, Default)]
pub(super) struct Peer {
    pub(super) address: String,
    pub(super) address_id: NodeId,
    pub(super) relation: Relation,
    /// This node has a reason of its own to dial the address.
    is_wanted: bool,
    /// The stamp and the arrival time of the last greeting from this address, even if that greeting was not
    /// accepted.
    seen: Option<(Stamp, Instant)>,
    /// An address ID under which the peer's process has dialled this node, other than this node's own.
    dialled_alias: Option<NodeId>,
    /// The peer's latest accepted greeting. A greeting is accepted only if it echoes a greeting of this
    /// process.
    pub(super) greeting: Option<Greeting>,
    /// When the first accepted greeting of the peer's current process arrived.
    pub(super) met_at: Instant,
    /// When the peer's latest accepted greeting arrived.
    pub(super) heard_at: Instant,
    /// The greeting that this node owes the peer.
    due: Option<GreetingKind>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GreetingKind {
    /// Asks the peer for a greeting in return.
    Request,
    /// Answers the peer or reports a change, and asks for no greeting in return.
    Reply,
}

impl Peer {
    pub(super) fn is_live(&self, now: Instant) -> bool {
        self.greeting.is_some() && now < self.heard_at.after(LIVE_TIME)
    }

    pub(super) fn as_member(&self) -> Option<&MemberGreeting> {
        if let Sender::Member(member) = &self.greeting.as_ref()?.sender { Some(member) } else { None }
    }

    pub(super) fn as_joiner(&self) -> Option<&JoinRequest> {
        if let Sender::Joiner(request) = &self.greeting.as_ref()?.sender { Some(request) } else { None }
    }

    /// Returns true if the peer is a member of some cluster, has been one, or asks one for an ID.
    pub(super) fn knows_cluster(&self) -> bool {
        let asks = |request: &JoinRequest| request.cluster.is_some() || request.previous.is_some();
        self.as_member().is_some() || self.as_joiner().is_some_and(asks)
    }

    pub(super) fn process(&self) -> Option<u64> {
        Some(self.greeting.as_ref()?.stamp.process)
    }

    /// Both are the first level before the peer's first greeting.
    pub(super) fn levels(&self) -> Levels {
        self.greeting.as_ref().map(Greeting::levels).unwrap_or_default()
    }

    /// Returns true if the peer has this address, or has answered a greeting that was sent there.
    pub(super) fn answers_at(&self, address: &str) -> bool {
        let alias = self.greeting.as_ref().and_then(|greeting| greeting.alias);
        self.address == address || alias == Some(address_id(address))
    }

    /// What the peer reports about itself. Empty before its first greeting.
    pub(super) fn info(&self) -> &NodeInfo {
        static UNKNOWN: NodeInfo =
            NodeInfo { address: String::new(), client_address: String::new(), version: 0 };
        self.greeting.as_ref().map_or(&UNKNOWN, |greeting| &greeting.node)
    }
}

/// A greeting to all peers, known by the last greeting that this node has sent before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Round(u64);

impl Round {
    /// Returns true if the peer has run since the round began.
    pub(super) fn is_answered_by(self, peer: &Peer) -> bool {
        peer.greeting.as_ref().and_then(|greeting| greeting.echo).is_some_and(|echo| echo.sequence > self.0)
    }
}

#[derive(Debug)]
pub(super) struct Peers {
    pub(super) own: NodeInfo,
    /// A random number for this start of the node. Unlike an incarnation, it needs no storage.
    pub(super) process: u64,
    pub(super) levels: Levels,
    greeting_count: u64,
    /// The members are fixed, and their node IDs serve as address IDs.
    pub(super) is_fixed: bool,
    by_address: BTreeMap<NodeId, Peer>,
    /// Some peer may be owed a greeting. If false, `next_due` need not search.
    has_due: bool,
    is_dial_due: bool,
}

impl Peers {
    pub(super) const fn new(own: NodeInfo, supported: Level, process: u64) -> Self {
        Self {
            own,
            process,
            levels: Levels { supported, active: Level::FIRST },
            greeting_count: 0,
            is_fixed: false,
            by_address: BTreeMap::new(),
            has_due: false,
            is_dial_due: true,
        }
    }

    /// Creates the peers of the node `id` in a cluster with fixed members. Each peer's node ID serves as its
    /// address ID.
    pub(super) fn fixed(id: NodeId, addresses: &BTreeMap<NodeId, String>, process: u64) -> Self {
        let others = addresses.iter().filter(|(other, _)| **other != id).map(|(&address_id, address)| {
            (address_id, Peer { address: address.clone(), address_id, is_wanted: true, ..Peer::default() })
        });
        let own = NodeInfo { version: u8::MAX, ..NodeInfo::default() };
        Self { is_fixed: true, by_address: others.collect(), ..Self::new(own, Level::FIRST, process) }
    }

    pub(super) fn get(&self, address_id: NodeId) -> Option<&Peer> {
        self.by_address.get(&address_id)
    }

    /// A running peer that answers at an address.
    pub(super) fn at(&self, address: &str, now: Instant) -> Option<&Peer> {
        self.iter().find(|peer| peer.is_live(now) && peer.answers_at(address))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Peer> + Clone {
        self.by_address.values()
    }

    /// The peers whose latest greeting is that of a member, of any cluster.
    pub(super) fn members(&self) -> impl Iterator<Item = (&Peer, &MemberGreeting)> + Clone {
        self.by_address.values().filter_map(|peer| Some((peer, peer.as_member()?)))
    }

    /// Sets the relations by address ID. A peer whose relation has changed gets a greeting.
    pub(super) fn set_relations(&mut self, mut relations: BTreeMap<NodeId, Relation>) {
        for peer in self.by_address.values_mut() {
            let relation = relations.remove(&peer.address_id).unwrap_or_default();
            if peer.relation != relation {
                peer.relation = relation;
                peer.due.get_or_insert(GreetingKind::Reply);
                self.has_due = true;
            }
        }
    }

    /// Sets the addresses that this node dials on its own initiative. `addresses` has the most important ones
    /// first, because the list of peers is bounded.
    pub(super) fn want(&mut self, now: Instant, addresses: Vec<String>) {
        for peer in self.by_address.values_mut() {
            peer.is_wanted = false;
        }
        for address in addresses {
            if let Some(peer) = self.add(&address) {
                peer.is_wanted = true;
            }
        }

        // Forget the peers that this node has no reason to dial, once they have gone silent.
        let count_before = self.by_address.len();
        let is_recent = |peer: &Peer| peer.seen.is_some_and(|(_, seen_at)| now < seen_at.after(INBOUND_TIME));
        self.by_address.retain(|_, peer| peer.is_wanted || is_recent(peer));
        if self.by_address.len() < count_before {
            self.is_dial_due = true;
        }
    }

    /// Returns the peer at an address, and adds the peer if it is new. If the list is full, the new peer
    /// replaces the least recently heard peer that this node has no reason to dial. Returns `None` if no peer
    /// can be replaced, or if the address is invalid or this node's own.
    fn add(&mut self, address: &str) -> Option<&mut Peer> {
        if address == self.own.address || !(1..=MAX_ADDRESS_BYTES).contains(&address.len()) {
            return None;
        }

        let address_id = address_id(address);
        if !self.by_address.contains_key(&address_id) {
            if self.by_address.len() >= MAX_PEERS {
                let inbound = self.iter().filter(|peer| !peer.is_wanted);
                let last_contact = |peer: &&Peer| (peer.heard_at, peer.seen.map(|(_, seen_at)| seen_at));
                let oldest = inbound.min_by_key(last_contact)?.address_id;
                self.by_address.remove(&oldest);
            }
            let peer = Peer { address: address.into(), address_id, ..Peer::default() };
            self.by_address.insert(address_id, peer);
            self.is_dial_due = true;
        }
        self.by_address.get_mut(&address_id)
    }

    /// Stores a greeting if it echoes a greeting of this process, and is later than the stored greeting of
    /// its sender. Schedules a reply if one is needed. Returns true if the greeting was stored and reports a
    /// change.
    pub(super) fn on_greeting(&mut self, now: Instant, from: NodeId, greeting: Greeting) -> bool {
        let own_process = self.process;
        let alias = Some(greeting.to).filter(|to| !self.is_fixed && *to != address_id(&self.own.address));
        let Some(peer) = self.sender_of(from, &greeting) else { return false };
        let Greeting { stamp, echo, asks, .. } = greeting;

        let is_new_process = peer.seen.is_none_or(|(seen_stamp, _)| seen_stamp.process != stamp.process);
        peer.seen = Some((stamp, now));
        if is_new_process || alias.is_some() {
            peer.dialled_alias = alias;
        }

        // Two greetings of the same process are ordered by their sequence numbers. The numbers of different
        // processes cannot be compared, so the greeting that echoes the later greeting of this node is the
        // later one.
        let previous = peer.greeting.as_ref().filter(|stored| stored.stamp.process == stamp.process);
        let echoed_number =
            |echo: Option<Stamp>| echo.filter(|echo| echo.process == own_process).map(|echo| echo.sequence);
        let is_later = match previous {
            Some(previous) => previous.stamp.sequence < stamp.sequence,
            // Rule cluster.greeting.late: A late greeting of a dead process does not displace the next
            // process.
            None => peer.greeting.as_ref().and_then(|last| echoed_number(last.echo)) < echoed_number(echo),
        };
        // The echo proves that the sender has run since this process started, and that it is reachable at its
        // address.
        // Rule cluster.greeting.echo: A greeting counts only if it answers this process.
        let is_accepted = echoed_number(echo).is_some() && is_later;
        let differs = |previous: &Greeting| {
            previous.sender != greeting.sender || previous.levels() != greeting.levels()
        };
        let is_news = is_accepted && previous.is_none_or(differs);

        if is_accepted {
            if previous.is_none() {
                peer.met_at = now;
            }
            peer.greeting = Some(greeting);
            peer.heard_at = now;
        }
        if is_new_process || is_news || asks {
            peer.due.get_or_insert(GreetingKind::Reply);
            self.has_due = true;
        }
        is_news
    }

    /// The peer that sent a greeting. `None` if the greeting names another sender than the transport does.
    fn sender_of(&mut self, from: NodeId, greeting: &Greeting) -> Option<&mut Peer> {
        if self.is_fixed {
            let names_sender = matches!(&greeting.sender, Sender::Member(member) if member.id == from);
            return if names_sender { self.by_address.get_mut(&from) } else { None };
        }

        // Rule cluster.greeting.address: A greeting names the address that the transport has verified.
        let names_verified_address = address_id(&greeting.node.address) == from && greeting.node.fits();
        if names_verified_address { self.add(&greeting.node.address) } else { None }
    }

    /// Schedules a greeting that asks for a reply, for each peer that this node dials on its own initiative
    /// and that `needs_greeting` selects. All other peers only get replies. Without that distinction, two
    /// nodes that have no reason to dial each other would keep exchanging greetings forever.
    pub(super) fn greet(&mut self, needs_greeting: impl Fn(&Peer) -> bool) {
        for peer in self.by_address.values_mut().filter(|peer| peer.is_wanted && needs_greeting(peer)) {
            peer.due = Some(GreetingKind::Request);
            self.has_due = true;
        }
    }

    pub(super) fn begin_round(&mut self) -> Round {
        self.greet(|_| true);
        Round(self.levels.sequence(self.greeting_count))
    }

    /// The next peer that is owed a greeting.
    pub(super) fn next_due(&mut self) -> Option<NodeId> {
        if !self.has_due {
            return None;
        }

        let address_id = self.iter().find(|peer| peer.due.is_some()).map(|peer| peer.address_id);
        self.has_due = address_id.is_some();
        address_id
    }

    /// Builds the greeting that a peer is owed, and marks it as sent.
    pub(super) fn take_greeting(&mut self, to: NodeId, mut sender: Sender) -> Greeting {
        let peer = self.by_address.get_mut(&to);
        let echo = peer.as_ref().and_then(|peer| peer.seen).map(|(stamp, _)| stamp);
        let alias = peer.as_ref().and_then(|peer| peer.dialled_alias);
        // The answer to a request for an ID is meant for the process whose greeting is stored. It is omitted
        // if a new process has appeared at the address, which must not receive its predecessor's ID or
        // rejection.
        // Rule cluster.greeting.answer: A decision about one process does not reach the next one at its
        // address.
        if let Sender::Member(member) = &mut sender
            && echo.map(|echo| echo.process) != peer.as_deref().and_then(Peer::process)
        {
            member.answer = None;
        }

        let kind = match peer {
            Some(peer) => peer.due.take(),
            None => None,
        };
        let asks = kind == Some(GreetingKind::Request);
        self.greeting_count += 1;
        let stamp = Stamp { process: self.process, sequence: self.levels.sequence(self.greeting_count) };
        Greeting { node: self.own.clone(), stamp, echo, asks, to, alias, sender }
    }

    /// All addresses by their address IDs, if they have changed since the last call.
    pub(super) fn take_dial(&mut self) -> Option<BTreeMap<NodeId, String>> {
        let is_due = core::mem::take(&mut self.is_dial_due);
        is_due.then(|| self.iter().map(|peer| (peer.address_id, peer.address.clone())).collect())
    }
}
