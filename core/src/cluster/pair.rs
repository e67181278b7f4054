//! Heals a cluster of two voters, with [`Config::allows_pair`](super::Config::allows_pair).
//!
//! A new ID needs a majority, which two voters lack once one has lost its data. But each of them has all committed
//! entries, and neither can lead without the vote of the other. So the survivor may decide alone, as long as its
//! partner does not do the same. It does so only while it hears another directory at the partner's address.

use super::admission::{Relation, Standing, place};
use super::controller::Controller;
use super::member::Node;
use super::peers::Peer;
use crate::NodeId;
use crate::groups::{Groups, LostVoter, MemberRole};
use alloc::vec::Vec;

impl Controller {
    /// Tells all groups which voters are lost. A change of the members undoes that, so this follows the steering.
    pub(super) fn exclude_lost_partners(&mut self, node: &Node, groups: &mut dyn Groups) {
        if !self.config.allows_pair {
            return;
        }
        // A node that is accused of being an old copy does not decide alone.
        let is_intact = node.condition.standing == Standing::Undisputed;
        let absent = node
            .record
            .places
            .peers
            .iter()
            .filter(|(id, _)| is_intact && node.heard_at(**id).next().is_none());
        let lost = Vec::from_iter(absent.filter_map(|(&id, &at)| {
            let there =
                node.peers.iter().find(|peer| peer.is_live(node.now) && place(&peer.address) == at)?;
            self.loss_of(id, node, there)
        }));
        groups.set_lost_voters(node.now, &lost);
        self.table_mut().set_lost_voters(node.now, &lost);
    }

    /// A voter is lost if the process at its address asks for a new ID, or is its predecessor or successor.
    fn loss_of(&self, id: NodeId, node: &Node, there: &Peer) -> Option<LostVoter> {
        let (Relation::Accepted, Some(other)) = (there.relation, there.as_member()) else {
            return self.request_of(node, there).map(|_| LostVoter { id, successor: None });
        };
        let is_joining =
            self.is_current() && self.table().row(other.id).is_some_and(|row| row.joining.is_some());
        let may_have_voted = other.id > id && other.condition.has_entries && !is_joining;
        (other.id != id).then_some(LostVoter { id, successor: may_have_voted.then_some(other.id) })
    }

    /// Returns true if this node can replace the only other voter.
    pub(super) fn is_pair(&self) -> bool {
        let roles = self.table_group().members().iter().map(|member| member.role);
        let voters = roles
            .filter(|role| matches!(role, MemberRole::Voter | MemberRole::Outgoing | MemberRole::Demoting));
        self.config.allows_pair && voters.count() <= 2
    }
}
