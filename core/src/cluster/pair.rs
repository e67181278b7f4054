//! Heals a cluster of two voters, with [`Config::allows_pair`](super::Config::allows_pair).
//!
//! A new ID needs a majority, which two voters lack once one has lost its data. But each of them has all
//! committed entries, and neither can lead without the vote of the other. So the survivor may decide alone,
//! as long as its partner does not do the same. It does so only while it hears another directory at the
//! partner's address.

use super::admission::{Relation, Standing, address_hash};
use super::controller::Controller;
use super::member::LocalNode;
use super::peers::Peer;
use crate::NodeId;
use crate::groups::{Groups, MemberRole};
use alloc::vec::Vec;

impl Controller {
    /// Tells all groups which voters are lost. A group forgets that when its members change, so the tick
    /// calls this after it has steered the groups.
    pub(super) fn exclude_lost_partners(&mut self, node: &mut LocalNode, groups: &mut dyn Groups) {
        if !self.config.allows_pair {
            return;
        }
        let latest = node.record.addresses.peers.keys().next_back().copied();
        let is_new =
            core::mem::replace(&mut self.latest_peer, latest).is_some_and(|before| Some(before) < latest);
        // This node may later return on a copy from before the replacement. That copy would find its old
        // partner lost again, and decide alone a second time.
        // Rule cluster.pair.successor: A newcomer meets a new incarnation. So it accuses any earlier copy of
        // this node.
        if is_new && self.is_pair() {
            node.begin_incarnation();
        }
        // A node that is accused of being an old copy does not decide alone.
        let is_intact = node.condition.standing == Standing::Undisputed;
        let lost = node.record.addresses.peers.iter().filter(|&(&id, &at)| {
            let mut there =
                node.peers.iter().filter(|peer| peer.is_live(node.now) && address_hash(&peer.address) == at);
            is_intact
                && node.heard_at(id).next().is_none()
                && there.any(|peer| self.shows_loss(node, peer, id))
        });
        let lost = Vec::from_iter(lost.map(|(id, _)| *id));
        groups.set_lost_voters(node.now, &lost);
        self.table_mut().set_lost_voters(node.now, &lost);
    }

    /// Returns true if the process at the address of `id` asks for a new ID, or is its predecessor or
    /// successor.
    fn shows_loss(&self, node: &LocalNode, peer: &Peer, id: NodeId) -> bool {
        match (peer.relation, peer.as_member()) {
            (Relation::Accepted, Some(other)) => other.id != id && node.agrees_with(peer),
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
