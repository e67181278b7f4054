//! Heals a cluster of two voters, if [`Config::allows_pair`](super::Config::allows_pair) is set.
//!
//! Granting a new ID needs a majority, which two voters lack once one of them has lost its data. But each of
//! the two voters has all committed entries, and neither can lead without the other's vote. The surviving
//! voter may therefore commit alone, as long as its partner does not commit alone too. To be sure of that,
//! the survivor commits alone only while it receives greetings from another data directory at the partner's
//! address.

use super::admission::{Relation, Standing, address_hash};
use super::controller::Controller;
use super::member::LocalNode;
use super::peers::Peer;
use crate::NodeId;
use crate::machine::group::{Group, MemberRole};
use alloc::vec::Vec;

impl Controller {
    /// In a cluster of two voters, tells both groups whether the other voter has lost its data, so that this
    /// node may commit alone. A group forgets the lost voters when its members change, so `tick` calls this
    /// function after it has changed the members.
    pub(super) fn exclude_lost_partners(&mut self, node: &mut LocalNode, machine: &mut dyn Group) {
        if !self.config.allows_pair {
            return;
        }

        let latest_peer = node.record.addresses.peers.keys().next_back().copied();
        let has_met_newcomer = self.latest_peer.is_some() && self.latest_peer < latest_peer;
        self.latest_peer = latest_peer;
        // This node may later restart from a copy that was taken before the replacement. That copy would find
        // its old partner lost again, and commit alone a second time.
        // Rule cluster.pair.successor: This node begins a new incarnation for a new peer, so that the peer
        // recognises any earlier copy of this node as outdated.
        if has_met_newcomer && self.is_pair() {
            node.begin_incarnation();
        }

        let lost = self.lost_partners(node);
        machine.set_lost_voters(node.now, &lost);
        self.table_mut().set_lost_voters(node.now, &lost);
    }

    /// The recorded peers that have lost their data: nobody hears the peer, and a process with another data
    /// directory runs at its address.
    fn lost_partners(&self, node: &LocalNode) -> Vec<NodeId> {
        // A node that is accused of being an old copy does not decide alone.
        if node.condition.standing != Standing::Undisputed {
            return Vec::new();
        }

        let is_lost = |id: NodeId, recorded_hash: u32| {
            let mut peers_at_address = node
                .peers
                .iter()
                .filter(|peer| peer.is_live(node.now) && address_hash(&peer.address) == recorded_hash);
            node.heard_addresses(id).next().is_none()
                && peers_at_address.any(|peer| self.shows_loss(node, peer, id))
        };
        let recorded = node.record.addresses.peers.iter();
        recorded.filter(|(id, recorded_hash)| is_lost(**id, **recorded_hash)).map(|(id, _)| *id).collect()
    }

    /// Returns true if the process at the address of `id` asks for a new ID, or is a member with another ID.
    fn shows_loss(&self, node: &LocalNode, peer: &Peer, id: NodeId) -> bool {
        match (peer.relation, peer.as_member()) {
            (Relation::Accepted, Some(greeting)) => greeting.id != id && node.agrees_with(peer),
            (_, _) => self.request_of(node, peer).is_some(),
        }
    }

    /// Returns true if this node can replace the only other voter.
    pub(super) fn is_pair(&self) -> bool {
        let roles = self.table_group().members().iter().map(|member| member.role);
        let voters = roles
            .filter(|role| matches!(role, MemberRole::Voter | MemberRole::Outgoing | MemberRole::Demoting));
        self.config.allows_pair && voters.count() <= 2
    }
}
