//! The addresses with which a node exchanges greetings, and the latest greeting from each.

use super::admission::Relation;
use super::message::{Greeting, JoinRequest, MemberGreeting, Sender, Stamp};
use super::table::NodeInfo;
use crate::codec::continue_digest;
use crate::rng::mix;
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
/// `Input::Message`. IDs would not do: a joiner has none, and the node at an address changes.
pub fn address_id(address: &str) -> NodeId {
    // The top bit keeps address IDs apart from IDs in logs.
    NodeId::new(continue_digest(0, address.as_bytes()) | 1 << 63)
}

/// A hash of addresses, in whichever order they are.
pub(super) fn hash_list<'a>(addresses: impl Iterator<Item = &'a String>) -> u64 {
    addresses.map(|address| mix(address_id(address).get())).fold(0, u64::wrapping_add)
}

/// The process at an address. It is *inbound* if this node knows it only because it has dialled this node.
#[derive(Debug, Default)]
pub(super) struct Peer {
    pub(super) address: String,
    pub(super) address_id: NodeId,
    pub(super) relation: Relation,
    /// This node has a reason of its own to dial the address.
    is_wanted: bool,
    /// The greeting that has arrived last, and when.
    seen: Option<(Stamp, Instant)>,
    /// The process that has last dialled this node of its own accord, under whichever address.
    pub(super) caller: Option<u64>,
    /// The latest greeting that answers this process.
    pub(super) greeting: Option<Greeting>,
    /// The times of the first and of the latest such greeting of that process.
    pub(super) met_at: Instant,
    pub(super) heard_at: Instant,
    /// A greeting is due, and whether it asks for one in return.
    due: Option<bool>,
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

    pub(super) fn process(&self) -> Option<u64> {
        Some(self.greeting.as_ref()?.stamp.process)
    }

    /// The hash of its list of addresses.
    pub(super) fn list(&self) -> Option<u64> {
        self.greeting.as_ref()?.list
    }

    /// What the process says about itself. Empty before its first greeting.
    pub(super) fn info(&self) -> &NodeInfo {
        static UNKNOWN: NodeInfo =
            NodeInfo { address: String::new(), client_address: String::new(), version: 0 };
        self.greeting.as_ref().map_or(&UNKNOWN, |greeting| &greeting.node)
    }
}

#[derive(Debug)]
pub(super) struct Peers {
    pub(super) own: NodeInfo,
    /// A random number for this start of the node. Unlike an incarnation, it needs no storage.
    pub(super) process: u64,
    /// The hash of the list of addresses in the settings of this node.
    pub(super) list: Option<u64>,
    sequence: u64,
    /// The address IDs are the IDs of a fixed list.
    pub(super) is_fixed: bool,
    by_address: BTreeMap<NodeId, Peer>,
    /// Any peer may be due a greeting.
    has_due: bool,
    is_dial_due: bool,
}

impl Peers {
    pub(super) const fn new(own: NodeInfo, list: Option<u64>, process: u64) -> Self {
        Self {
            own,
            process,
            list,
            sequence: 0,
            is_fixed: false,
            by_address: BTreeMap::new(),
            has_due: false,
            is_dial_due: true,
        }
    }

    pub(super) fn fixed(id: NodeId, addresses: &BTreeMap<NodeId, String>, process: u64) -> Self {
        let others = addresses.iter().filter(|(other, _)| **other != id).map(|(&address_id, address)| {
            (address_id, Peer { address: address.clone(), address_id, is_wanted: true, ..Peer::default() })
        });
        let own = NodeInfo { version: u8::MAX, ..NodeInfo::default() };
        Self { is_fixed: true, by_address: others.collect(), ..Self::new(own, None, process) }
    }

    pub(super) fn get(&self, address_id: NodeId) -> Option<&Peer> {
        self.by_address.get(&address_id)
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
                (peer.relation, peer.due, self.has_due) = (relation, peer.due.or(Some(false)), true);
            }
        }
    }

    /// Sets the addresses that this node dials of its own accord, the most important ones first.
    pub(super) fn want(&mut self, now: Instant, addresses: Vec<String>) {
        self.by_address.values_mut().for_each(|peer| peer.is_wanted = false);
        for address in addresses {
            self.add(&address).into_iter().for_each(|peer| peer.is_wanted = true);
        }
        let count = self.by_address.len();
        let is_recent = |peer: &Peer| peer.seen.is_some_and(|(_, at)| now < at.after(INBOUND_TIME));
        self.by_address.retain(|_, peer| peer.is_wanted || is_recent(peer));
        self.is_dial_due |= self.by_address.len() < count;
    }

    /// Returns the peer at an address. A new one displaces the inbound peer that was seen least recently.
    fn add(&mut self, address: &str) -> Option<&mut Peer> {
        if address == self.own.address || !(1..=MAX_ADDRESS_BYTES).contains(&address.len()) {
            return None;
        }
        let address_id = address_id(address);
        if !self.by_address.contains_key(&address_id) {
            if self.by_address.len() >= MAX_PEERS {
                let inbound = self.iter().filter(|peer| !peer.is_wanted);
                let oldest =
                    inbound.min_by_key(|peer| (peer.heard_at, peer.seen.map(|(_, at)| at)))?.address_id;
                self.by_address.remove(&oldest);
            }
            self.by_address
                .insert(address_id, Peer { address: address.into(), address_id, ..Peer::default() });
            self.is_dial_due = true;
        }
        self.by_address.get_mut(&address_id)
    }

    /// Stores a greeting if it answers this process, and is later than the stored one. Returns whether it
    /// says something new.
    pub(super) fn on_greeting(&mut self, now: Instant, from: NodeId, greeting: Greeting) -> bool {
        let own_process = self.process;
        let peer = if self.is_fixed {
            let is_own_id = matches!(&greeting.sender, Sender::Member(member) if member.id == from);
            self.by_address.get_mut(&from).filter(|_| is_own_id)
        } else {
            // Rule cluster.greeting.address: A greeting names the address that the transport has verified.
            let is_own_address = address_id(&greeting.node.address) == from && greeting.node.fits();
            if is_own_address { self.add(&greeting.node.address) } else { None }
        };
        let Some(peer) = peer else { return false };
        let Greeting { stamp, echo, .. } = greeting;
        let is_new_process =
            peer.seen.replace((stamp, now)).is_none_or(|(seen, _)| seen.process != stamp.process);
        if greeting.asks {
            peer.caller = Some(stamp.process);
        }
        let earlier = peer.greeting.as_ref().filter(|earlier| earlier.stamp.process == stamp.process);
        let echoed = |echo: Option<Stamp>| echo.filter(|it| it.process == own_process).map(|it| it.sequence);
        let is_later = match earlier {
            Some(earlier) => earlier.stamp.sequence < stamp.sequence,
            // Rule cluster.greeting.late: A late greeting of a dead process does not displace its successor.
            None => peer.greeting.as_ref().and_then(|other| echoed(other.echo)) < echoed(echo),
        };
        // Rule cluster.greeting.echo: A greeting counts only if it answers this process. So its sender has
        // run since this one began, and is reachable at its address.
        let counts = echoed(echo).is_some() && is_later;
        let is_news = counts && earlier.is_none_or(|earlier| earlier.sender != greeting.sender);
        let is_due = is_new_process || is_news || greeting.asks;
        if is_due {
            peer.due.get_or_insert(false);
        }
        if counts {
            peer.met_at = if earlier.is_none() { now } else { peer.met_at };
            (peer.greeting, peer.heard_at) = (Some(greeting), now);
        }
        self.has_due |= is_due;
        is_news
    }

    /// Schedules a greeting that asks for one in return, for the wanted peers that `needs_one` selects.
    /// Inbound peers only get answers, so two of them do not keep each other busy.
    pub(super) fn greet(&mut self, needs_one: impl Fn(&Peer) -> bool) {
        for peer in self.by_address.values_mut().filter(|peer| peer.is_wanted && needs_one(peer)) {
            (peer.due, self.has_due) = (Some(true), true);
        }
    }

    /// The next peer that is due a greeting.
    pub(super) fn next_due(&mut self) -> Option<NodeId> {
        let due = self.iter().take_while(|_| self.has_due).find(|peer| peer.due.is_some());
        let address_id = due.map(|peer| peer.address_id);
        self.has_due = address_id.is_some();
        address_id
    }

    /// Completes the greeting that is due to a peer.
    pub(super) fn take_greeting(&mut self, to: NodeId, mut sender: Sender) -> Greeting {
        let peer = self.by_address.get_mut(&to);
        let echo = peer.as_ref().and_then(|peer| Some(peer.seen?.0));
        // Rule cluster.greeting.answer: A decision about one process does not reach the next one at its
        // address.
        if let Sender::Member(member) = &mut sender
            && echo.map(|echo| echo.process) != peer.as_deref().and_then(Peer::process)
        {
            member.answer = None;
        }
        let asks = peer.and_then(|peer| peer.due.take()).unwrap_or_default();
        self.sequence += 1;
        let stamp = Stamp { process: self.process, sequence: self.sequence };
        Greeting { node: self.own.clone(), stamp, echo, asks, list: self.list, sender }
    }

    /// All addresses by their address IDs, if they have changed since the last call.
    pub(super) fn take_dial(&mut self) -> Option<BTreeMap<NodeId, String>> {
        let is_due = core::mem::take(&mut self.is_dial_due);
        is_due.then(|| self.iter().map(|peer| (peer.address_id, peer.address.clone())).collect())
    }
}
