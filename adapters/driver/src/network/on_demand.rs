//! The connections of a machine with [open membership](quorate::Membership::Open).
//!
//! The node dials a peer when it has a message for it, with one connection for both lanes, and closes that
//! when it is idle. So its connections depend on its messages, and not on the size of its fleet. It learns
//! addresses from hellos, and from *introductions*: each message begins with the addresses of the nodes that
//! it names.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate::codec::{self, BufferFull, Malformed};
use quorate::{Instant, NodeId};

use super::Network;
use super::dial::Peer;
use super::lane::Lane;

/// A new link replaces an idle one if the node has this many.
const USUAL_LINKS: usize = 8;
/// Links and attempts. A message that needs a further one is dropped.
const MAX_LINKS: usize = 256;
/// Learned addresses. A further one replaces the one that was used least recently.
const MAX_LEARNED: usize = 8192;
/// An accepted connection ends after this much silence. A peer that runs has closed it before.
pub(super) const MAX_SILENCE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct AddressBook {
    /// The addresses in the settings.
    pub(super) contacts: BTreeMap<NodeId, String>,
    /// Why the last attempt to reach a contact has failed.
    pub(super) errors: BTreeMap<NodeId, String>,
    /// Each with the time of its last use.
    learned: BTreeMap<NodeId, (String, Instant)>,
}

impl AddressBook {
    /// Returns the address of a node. `address` counts only if it has none.
    pub(super) fn learn(&mut self, now: Instant, id: NodeId, address: &str) -> &mut String {
        if self.learned.len() >= MAX_LEARNED && !self.learned.contains_key(&id) {
            let oldest = self.learned.iter().min_by_key(|(_, (_, used_at))| *used_at).map(|(id, _)| *id);
            oldest.and_then(|id| self.learned.remove(&id));
        }
        let (known, used_at) = self.learned.entry(id).or_insert_with(|| (address.into(), now));
        *used_at = now;
        known
    }
}

impl Network {
    pub(crate) fn address_of(&self, id: NodeId) -> Option<&str> {
        let AddressBook { contacts, learned, .. } = &self.book;
        let own = Some(&self.local.address).filter(|_| id == self.local.address_id);
        own.or(contacts.get(&id)).or_else(|| Some(&learned.get(&id)?.0)).map(String::as_str)
    }

    /// Sends a message with the addresses of the `named` nodes. It waits for one attempt to connect.
    pub(crate) fn send_on_demand(
        &mut self,
        to: NodeId,
        named: &[NodeId],
        encode: impl FnOnce(&mut Vec<u8>) -> Result<(), BufferFull>,
    ) {
        if !self.peers.contains_key(&to) {
            self.begin_link_on_demand(to);
        }
        let known = named.iter().filter_map(|id| Some((*id, self.address_of(*id)?.to_owned())));
        let introductions = Vec::from_iter(known.take(u8::MAX.into()));
        self.send(to, Lane::Data, false, |buffer| {
            buffer.push(introductions.len() as u8);
            introductions.iter().try_for_each(|introduction| codec::encode(introduction, buffer))?;
            encode(buffer)
        });
    }

    fn begin_link_on_demand(&mut self, id: NodeId) {
        let Some(address) = self.address_of(id).map(str::to_owned) else { return };
        let idle = self.peers.iter().filter(|(_, peer)| self.has_flushed(peer));
        let oldest = idle.min_by_key(|(_, peer)| peer.used_at).map(|(id, _)| *id);
        if let Some(oldest) = oldest.filter(|_| self.peers.len() >= USUAL_LINKS) {
            self.remove_peer(oldest);
        }
        if self.peers.len() < MAX_LINKS {
            // Rule network.open.alias: Only a contact that is not known as a member may be an alias.
            // Otherwise one member would answer the probes for another.
            let is_member = self.book.learned.contains_key(&id);
            self.add_peer(id, &address).has_answered = is_member;
            self.begin_due_attempts();
        }
    }

    /// Takes the introductions from the start of a message.
    pub(super) fn read_introductions(&mut self, message: &mut &[u8]) -> Result<(), Malformed> {
        for _ in 0..codec::decode::<u8>(message)? {
            let (id, address): (NodeId, String) = codec::decode(message)?;
            if self.local.may_belong(&address, id) {
                self.book.learn(self.now, id, &address);
            }
        }
        Ok(())
    }

    /// Returns true if a message waits for a link on demand, or for its socket.
    pub(crate) fn is_flushing(&self) -> bool {
        self.local.is_open && !self.peers.values().all(|peer| self.has_flushed(peer))
    }

    fn has_flushed(&self, peer: &Peer) -> bool {
        peer.link.as_ref().is_some_and(|link| self.connections[&link.lanes.data].stream.unsent_bytes() == 0)
    }
}
