//! How listed, empty nodes bootstrap a cluster, and how they abandon an attempt that cannot succeed.

use super::message::JoinRequest;
use super::peers::{Peer, Peers};
use super::settings::{Founder, Identity, IdentityFile, Start};
use super::status::Stop;
use crate::rng::mix;
use crate::{ClusterId, Instant, NodeId};
use alloc::vec::Vec;

/// A joiner that would bootstrap the same cluster as this node.
struct ListedJoiner<'p> {
    peer: &'p Peer,
    request: &'p JoinRequest,
    /// The ID under which the joiner is listed.
    id: NodeId,
}

impl JoinRequest {
    /// The listed ID of another joiner, if that joiner would bootstrap the same cluster as this one.
    pub(super) fn listed_id(&self, theirs: &Self) -> Option<NodeId> {
        let Start::Listed { nodes: own, .. } = &self.start else { return None };
        let Start::Listed { id, nodes } = &theirs.start else { return None };

        // Rule cluster.bootstrap.list: The first voters agree on their IDs, their addresses and the groups.
        let is_same_cluster = nodes == own && theirs.groups == self.groups;
        is_same_cluster.then_some(*id)
    }
}

impl Peers {
    /// The identity of a new cluster, if this node has the lowest listed ID and all listed nodes are empty.
    /// The node restarts under that identity, and then gives the other first voters (the *founders*) their
    /// IDs.
    pub(super) fn bootstrap(&self, own: &JoinRequest) -> Option<Identity> {
        let Start::Listed { id, nodes } = &own.start else { return None };
        if nodes.keys().next() != Some(id) || own.knows_cluster {
            return None;
        }

        let mut version = self.own.version;
        let address = self.own.address.clone();
        let mut founders = Vec::from([Founder { id: *id, address, nonce: Some(own.nonce?) }]);
        // A majority is not enough. Two of three nodes whose volumes are missing would bootstrap a second
        // cluster.
        // Rule cluster.bootstrap.all: A cluster is bootstrapped only after all listed nodes have reported
        // that they are empty.
        for &other in nodes.keys().skip(1) {
            let (peer, nonce) = self.founder(own, other)?;
            founders.push(Founder { id: other, address: peer.address.clone(), nonce: Some(nonce) });
            version = version.min(peer.info().version);
        }

        let contacts = founders.iter().skip(1).map(|founder| founder.address.clone()).collect();
        let cluster = ClusterId::new(mix(!self.process));
        Some(Identity { cluster, id: *id, groups: own.groups, version, founders, contacts })
    }

    /// The empty node that has greeted under a listed ID, and its nonce. `None` if it has not greeted again
    /// since the last listed node appeared, or if it has met a cluster.
    pub(super) fn founder(&self, own: &JoinRequest, id: NodeId) -> Option<(&Peer, u64)> {
        self.listed(own).filter(|listed| listed.id == id).find_map(
            |ListedJoiner { peer, request, .. }| {
                // The nodes of a running cluster may lose their disks one after the other, and each be
                // replaced in time. Their old greetings must not add up to a bootstrap.
                // Rule cluster.bootstrap.together: The first voters are empty at the same time.
                let is_still_empty = peer.heard_at >= self.last_met_at(own);
                if !is_still_empty || request.knows_cluster {
                    return None;
                }
                Some((peer, request.nonce?))
            },
        )
    }

    /// The time at which the last of the listed joiners appeared. The others have to greet again after that.
    pub(super) fn last_met_at(&self, own: &JoinRequest) -> Instant {
        self.listed(own).map(|listed| listed.peer.met_at).max().unwrap_or_default()
    }

    fn listed<'p>(&'p self, own: &JoinRequest) -> impl Iterator<Item = ListedJoiner<'p>> {
        self.iter().filter_map(|peer| {
            let request = peer.as_joiner()?;
            Some(ListedJoiner { peer, request, id: own.listed_id(request)? })
        })
    }

    /// Returns true if the bootstrap that produced the identity `own` can never get a majority. Either
    /// another attempt with the same list has entries, or half of the founders are out.
    ///
    /// A founder is *out* if it belongs to another attempt. For a founder that is still a joiner, `is_out`
    /// decides. The argument of `is_out` is true if that joiner still has the nonce that it had at the
    /// bootstrap.
    pub(super) fn has_failed(&self, own: &Identity, now: Instant, is_out: impl Fn(bool) -> bool) -> bool {
        let is_listed = |peer: &&Peer| peer.is_live(now) && self.list.is_some() && peer.list() == self.list;
        let listed = self.iter().filter(is_listed);
        let other_attempt = |peer: &Peer| {
            peer.as_member().filter(|theirs| theirs.cluster != own.cluster).map(|theirs| theirs.condition)
        };
        let is_founder_out = |founder: &&Founder| {
            let Some(peer) = listed.clone().find(|peer| peer.address == founder.address) else {
                return false;
            };
            match peer.as_joiner() {
                Some(theirs) => is_out(theirs.nonce == founder.nonce),
                None => other_attempt(peer).is_some(),
            }
        };

        let is_overtaken = listed.clone().filter_map(other_attempt).any(|condition| condition.has_entries);
        // Rule cluster.bootstrap.failed: Nodes start over if their attempt cannot write its first entry.
        let is_blocked = 2 * own.founders.iter().filter(is_founder_out).count() >= own.founders.len();
        // An explicit bootstrap has no nonces, and is never abandoned.
        let was_automatic = own.founders.iter().any(|founder| founder.nonce.is_some());
        was_automatic && (is_overtaken || is_blocked)
    }

    /// The stop that makes the driver empty the directory and store a new nonce.
    pub(super) fn start_over(&self) -> Stop {
        Stop::Restart(IdentityFile::Empty { nonce: mix(self.process), list: self.list.unwrap_or_default() })
    }
}
