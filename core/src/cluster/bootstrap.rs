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
    /// The ID that the `other` joiner would have in a new cluster. `None` unless both joiners were started
    /// with the same list of nodes.
    pub(super) fn listed_id(&self, other: &Self) -> Option<NodeId> {
        let Start::Listed { nodes: own_nodes, .. } = &self.start else { return None };
        let Start::Listed { id, nodes } = &other.start else { return None };

        // Rule cluster.bootstrap.list: The first voters agree on their IDs and their addresses.
        let is_same_cluster = nodes == own_nodes;
        is_same_cluster.then_some(*id)
    }
}

impl Peers {
    /// The identity of a new cluster, if this node has the lowest listed ID and all listed nodes are empty.
    /// The node restarts under that identity, and then gives the other first voters (the *founders*) their
    /// IDs.
    pub(super) fn bootstrap(&self, own_request: &JoinRequest) -> Option<Identity> {
        let Start::Listed { id, nodes } = &own_request.start else { return None };
        if nodes.keys().next() != Some(id) || own_request.knows_cluster {
            return None;
        }

        let mut version = self.own.version;
        let address = self.own.address.clone();
        let mut founders = Vec::from([Founder { id: *id, address, nonce: Some(own_request.nonce?) }]);
        // Every listed node has to be empty. If a majority were enough, two of three nodes that start without
        // their volumes would bootstrap a second cluster.
        // Rule cluster.bootstrap.all: A cluster is bootstrapped only after all listed nodes have reported
        // that they are empty.
        for &other_id in nodes.keys().skip(1) {
            let (peer, nonce) = self.founder(own_request, other_id)?;
            founders.push(Founder { id: other_id, address: peer.address.clone(), nonce: Some(nonce) });
            version = version.min(peer.info().version);
        }

        let contacts = founders.iter().skip(1).map(|founder| founder.address.clone()).collect();
        let cluster = ClusterId::new(mix(!self.process));
        Some(Identity { cluster, id: *id, version, founders, contacts })
    }

    /// Returns the empty peer that is listed under `id`, and its nonce. Returns `None` if the peer's latest
    /// greeting is older than the first greeting of another listed peer, or if the peer knows of an existing
    /// cluster.
    pub(super) fn founder(&self, own_request: &JoinRequest, id: NodeId) -> Option<(&Peer, u64)> {
        self.listed(own_request).filter(|listed| listed.id == id).find_map(
            |ListedJoiner { peer, request, .. }| {
                // The nodes of a running cluster may lose their disks one after the other, and each be
                // replaced in time. Each of them greets as an empty node once. If those old greetings were
                // accepted, all nodes would seem to be empty, and a second cluster would be bootstrapped.
                // Rule cluster.bootstrap.together: The first voters are empty at the same time.
                let is_still_empty = peer.heard_at >= self.last_met_at(own_request);
                if !is_still_empty || request.knows_cluster {
                    return None;
                }
                Some((peer, request.nonce?))
            },
        )
    }

    /// The time of the first greeting from the listed joiner that appeared last. Before a bootstrap, all
    /// other listed joiners have to confirm after this time that they are still empty.
    pub(super) fn last_met_at(&self, own_request: &JoinRequest) -> Instant {
        self.listed(own_request).map(|listed| listed.peer.met_at).max().unwrap_or_default()
    }

    /// The peers without an ID that were started with the same list of nodes as this node.
    fn listed<'p>(&'p self, own_request: &JoinRequest) -> impl Iterator<Item = ListedJoiner<'p>> {
        self.iter().filter_map(|peer| {
            let request = peer.as_joiner()?;
            Some(ListedJoiner { peer, request, id: own_request.listed_id(request)? })
        })
    }

    /// Returns true if the automatic bootstrap that produced `identity` can never get a majority. That is the
    /// case if another cluster with the same list of nodes has log entries, or if at least half of the first
    /// voters (*founders*) are unavailable.
    ///
    /// A founder is unavailable if it has become a member of another cluster. For a founder that still has no
    /// ID, `is_joiner_unavailable` decides. The argument of that function is true if the founder still has
    /// the nonce that it had at the bootstrap.
    pub(super) fn has_failed(
        &self,
        identity: &Identity,
        now: Instant,
        is_joiner_unavailable: impl Fn(bool) -> bool,
    ) -> bool {
        let has_same_list =
            |peer: &&Peer| peer.is_live(now) && self.list.is_some() && peer.list() == self.list;
        let listed = self.iter().filter(has_same_list);
        let other_attempt = |peer: &Peer| {
            peer.as_member()
                .filter(|greeting| greeting.cluster != identity.cluster)
                .map(|greeting| greeting.condition)
        };
        let is_founder_unavailable = |founder: &&Founder| {
            let Some(peer) = listed.clone().find(|peer| peer.address == founder.address) else {
                return false;
            };
            match peer.as_joiner() {
                Some(request) => is_joiner_unavailable(request.nonce == founder.nonce),
                None => other_attempt(peer).is_some(),
            }
        };

        let is_overtaken = listed.clone().filter_map(other_attempt).any(|condition| condition.has_entries);
        // Rule cluster.bootstrap.failed: Nodes start over if their attempt cannot write its first entry.
        let is_blocked =
            2 * identity.founders.iter().filter(is_founder_unavailable).count() >= identity.founders.len();
        // An explicit bootstrap has no nonces, and is never abandoned.
        let was_automatic = identity.founders.iter().any(|founder| founder.nonce.is_some());
        was_automatic && (is_overtaken || is_blocked)
    }

    /// Returns the `Stop` that makes the driver empty the directory and store a new nonce.
    pub(super) fn start_over(&self) -> Stop {
        Stop::Restart(IdentityFile::Empty { nonce: mix(self.process), list: self.list.unwrap_or_default() })
    }
}
