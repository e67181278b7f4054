//! The connections of a machine with [open membership](quorate::Membership::Open).
//!
//! The node dials a peer only when it has a message for that peer. Both lanes share one connection, which is
//! closed when it is idle. So the number of connections depends on the traffic, and not on the size of the
//! fleet.
//!
//! The node learns addresses from hellos and from *introductions*: each message starts with the addresses of
//! the nodes that the message names.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate::codec::{self, BufferFull, Malformed};
use quorate::{Instant, Lane, NodeId};

use super::Network;
use super::dial::Peer;
use super::lane::Route;

/// Once the node has this many links, it closes an idle link before it opens a new link.
const USUAL_LINKS: usize = 8;
/// Maximum number of peers that are connected or being dialled. At this limit, a message to a further peer is
/// dropped.
const MAX_LINKS: usize = 256;
/// Maximum number of learned addresses. At this limit, a new address replaces the least recently used
/// address.
const MAX_LEARNED: usize = 8192;
/// An accepted connection is closed after it has been silent for this long. A running peer closes its idle
/// connections sooner, so this limit affects only peers that have failed.
pub(super) const MAX_SILENCE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct AddressBook {
    /// The addresses in the settings.
    pub(super) contacts: BTreeMap<NodeId, String>,
    /// Why the last attempt to reach a contact has failed.
    pub(super) errors: BTreeMap<NodeId, String>,
    /// The addresses from hellos and introductions.
    learned: BTreeMap<NodeId, Learned>,
}

struct Learned {
    address: String,
    used_at: Instant,
}

impl AddressBook {
    /// Stores the address of a node, unless an address is already stored for that node. Returns the stored
    /// address. If the book is full, the least recently used address is evicted.
    pub(super) fn learn(&mut self, now: Instant, id: NodeId, address: &str) -> &mut String {
        if self.learned.len() >= MAX_LEARNED && !self.learned.contains_key(&id) {
            let oldest = self.learned.iter().min_by_key(|(_, learned)| learned.used_at).map(|(id, _)| *id);
            if let Some(oldest) = oldest {
                self.learned.remove(&oldest);
            }
        }

        let learned =
            self.learned.entry(id).or_insert_with(|| Learned { address: address.into(), used_at: now });
        learned.used_at = now;
        &mut learned.address
    }

    /// Records why a node cannot be reached. Returns true if the error deserves a warning, which requires
    /// that the settings list the node and that the error is new. Failures of other members are normal.
    pub(super) fn record_error(&mut self, id: NodeId, error: &str) -> bool {
        if !self.contacts.contains_key(&id) {
            return false;
        }

        let previous = self.errors.insert(id, error.to_owned());
        previous.as_deref() != Some(error)
    }
}

impl Network {
    /// The address of a node, from the settings or else from the addresses that this node has learned.
    pub(crate) fn address_of(&self, id: NodeId) -> Option<&str> {
        if id == self.local.address_id {
            return Some(&self.local.address);
        }
        if let Some(address) = self.book.contacts.get(&id) {
            return Some(address);
        }
        self.book.learned.get(&id).map(|learned| learned.address.as_str())
    }

    /// Sends a message, and dials the receiver if necessary. The message is prefixed with the addresses of
    /// the `named` nodes, so that the receiver can reach those nodes too. If the attempt to connect fails,
    /// the message is dropped.
    pub(crate) fn send_on_demand(
        &mut self,
        to: NodeId,
        named: &[NodeId],
        encode: impl FnOnce(&mut Vec<u8>) -> Result<(), BufferFull>,
    ) {
        if !self.peers.contains_key(&to) {
            self.begin_link_on_demand(to);
        }

        let addresses = named.iter().filter_map(|id| Some((*id, self.address_of(*id)?.to_owned())));
        let introductions = Vec::from_iter(addresses.take(u8::MAX.into()));
        self.send(to, Route::Dialled(Lane::Data), |buffer| {
            buffer.push(introductions.len() as u8);
            for introduction in &introductions {
                codec::encode(introduction, buffer)?;
            }
            encode(buffer)
        });
    }

    /// Starts to connect to a node, and closes the least recently used idle link if there are many links.
    /// Does nothing if the address of the node is unknown, or if the limit of links is reached.
    fn begin_link_on_demand(&mut self, id: NodeId) {
        let Some(address) = self.address_of(id).map(str::to_owned) else { return };

        if self.peers.len() >= USUAL_LINKS {
            let idle = self.peers.iter().filter(|(_, peer)| self.has_flushed(peer));
            let oldest = idle.min_by_key(|(_, peer)| peer.used_at).map(|(id, _)| *id);
            if let Some(oldest) = oldest {
                self.remove_peer(oldest);
            }
        }
        if self.peers.len() >= MAX_LINKS {
            return;
        }

        // Only a contact that is not known as a member may be an alias. Otherwise a member that has taken
        // over an address would answer the probes for the previous one.
        let is_member = self.book.learned.contains_key(&id);
        self.add_peer(id, &address).has_answered = is_member;
        self.begin_due_attempts();
    }

    /// Removes the introductions from the start of a message, and learns their addresses.
    pub(super) fn read_introductions(&mut self, message: &mut &[u8]) -> Result<(), Malformed> {
        let count = codec::decode::<u8>(message)?;
        for _ in 0..count {
            let (id, address): (NodeId, String) = codec::decode(message)?;
            if self.local.may_belong(&address, id) {
                self.book.learn(self.now, id, &address);
            }
        }
        Ok(())
    }

    /// Returns true if the membership is open, and some message still waits for a connection or is not yet
    /// written to its socket.
    pub(crate) fn is_flushing(&self) -> bool {
        self.local.is_open && !self.peers.values().all(|peer| self.has_flushed(peer))
    }

    /// Returns true if the peer has a link, and all messages on that link were written to the socket.
    fn has_flushed(&self, peer: &Peer) -> bool {
        peer.link.as_ref().is_some_and(|link| self.connections[&link.lanes.data].stream.unsent_bytes() == 0)
    }
}
