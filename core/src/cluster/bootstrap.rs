//! How listed, empty nodes begin a cluster, and how they give up an attempt that cannot succeed.

use super::message::JoinRequest;
use super::peers::{Peer, Peers};
use super::settings::{Founder, Identity, IdentityFile, Start};
use super::status::Stop;
use crate::rng::mix;
use crate::{ClusterId, Instant, NodeId};
use alloc::vec::Vec;

impl JoinRequest {
    /// The listed ID of another joiner, if that would begin the same cluster as this one.
    pub(super) fn listed_id(&self, theirs: &Self) -> Option<NodeId> {
        let (Start::Listed { nodes: own, .. }, Start::Listed { id, nodes }) = (&self.start, &theirs.start)
        else {
            return None;
        };
        // Rule cluster.bootstrap.list: The first voters agree on their IDs, their addresses and the groups.
        (nodes == own && theirs.groups == self.groups).then_some(*id)
    }
}

impl Peers {
    /// The identity with which the listed node with the lowest ID begins the cluster. It then invites the
    /// others, like any first voter.
    pub(super) fn bootstrap(&self, own: &JoinRequest) -> Option<Identity> {
        let Start::Listed { id, nodes } = &own.start else { return None };
        if nodes.keys().next() != Some(id) || own.knows_cluster {
            return None;
        }
        let mut version = self.own.version;
        let address = self.own.address.clone();
        let mut founders = Vec::from([Founder { id: *id, address, nonce: Some(own.nonce?) }]);
        // Rule cluster.bootstrap.all: A cluster begins only after all listed nodes have said that they are
        // empty.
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
        self.listed(own).filter(|(.., listed)| *listed == id).find_map(|(peer, theirs, _)| {
            // Rule cluster.bootstrap.together: The first voters are empty at the same time, not one after the
            // other.
            let is_still_empty = peer.heard_at >= self.last_met_at(own);
            Some((peer, theirs.nonce.filter(|_| is_still_empty && !theirs.knows_cluster)?))
        })
    }

    /// The time at which the last of the listed joiners appeared. The others have to greet again after that.
    pub(super) fn last_met_at(&self, own: &JoinRequest) -> Instant {
        self.listed(own).map(|(peer, ..)| peer.met_at).max().unwrap_or_default()
    }

    fn listed<'p>(&'p self, own: &JoinRequest) -> impl Iterator<Item = (&'p Peer, &'p JoinRequest, NodeId)> {
        self.iter().filter_map(|peer| Some((peer, peer.as_joiner()?, own.listed_id(peer.as_joiner()?)?)))
    }

    /// Returns true if the cluster that `own` was to begin can never get a majority. That is so if another
    /// attempt with the same list has entries, or if half of the founders cannot take part any more.
    ///
    /// A founder cannot take part if it belongs to another attempt. If it is still a joiner, `is_out`
    /// decides. Its argument is true if the joiner still has the directory that was found empty.
    pub(super) fn has_failed(&self, own: &Identity, now: Instant, is_out: impl Fn(bool) -> bool) -> bool {
        let is_listed = |peer: &&Peer| peer.is_live(now) && self.list.is_some() && peer.list() == self.list;
        let listed = self.iter().filter(is_listed);
        let other_attempt = |peer: &Peer| {
            peer.as_member().filter(|theirs| theirs.cluster != own.cluster).map(|theirs| theirs.condition)
        };
        let is_founder_out = |founder: &&Founder| {
            let peer = listed.clone().find(|peer| peer.address == founder.address);
            let joiner = peer.and_then(Peer::as_joiner).map(|theirs| is_out(theirs.nonce == founder.nonce));
            joiner.unwrap_or_else(|| peer.and_then(other_attempt).is_some())
        };
        let is_overtaken = listed.clone().filter_map(other_attempt).any(|condition| condition.has_entries);
        // Rule cluster.bootstrap.failed: Nodes start over if their attempt cannot write its first entry.
        let is_blocked = 2 * own.founders.iter().filter(is_founder_out).count() >= own.founders.len();
        own.founders.iter().any(|founder| founder.nonce.is_some()) && (is_overtaken || is_blocked)
    }

    /// The stop that makes the driver empty the directory and store a new nonce.
    pub(super) fn start_over(&self) -> Stop {
        Stop::Restart(IdentityFile::Empty { nonce: mix(self.process), list: self.list.unwrap_or_default() })
    }
}
