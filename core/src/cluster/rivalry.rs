//! What a node concludes if the addresses in its list belong to several clusters.

use super::message::MemberGreeting;
use super::peers::Peer;
use super::status::Problem;
use crate::ClusterId;
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;

/// A member of any cluster, at a listed address.
pub(super) struct Contender<'a> {
    pub(super) address: &'a str,
    pub(super) cluster: ClusterId,
    pub(super) can_serve: bool,
}

/// The listed members, divided into the best cluster and its *rivals*. All nodes that hear the same members
/// divide them alike, so their advice agrees.
pub(super) struct Rivalry<'a> {
    best: Contender<'a>,
    rivals: Vec<Contender<'a>>,
}

impl<'a> Contender<'a> {
    pub(super) fn of((peer, member): (&'a Peer, &MemberGreeting)) -> Self {
        Self { address: &peer.address, cluster: member.cluster, can_serve: member.condition.can_serve }
    }
}

impl<'a> Rivalry<'a> {
    /// `None` if there is no member.
    pub(super) fn among(members: impl Iterator<Item = Contender<'a>>) -> Option<Self> {
        let mut rivals = Vec::from_iter(members);
        rivals.sort_by_key(|member| (member.can_serve, Reverse(member.address)));

        let best = rivals.pop()?;
        rivals.retain(|member| member.cluster != best.cluster);
        Some(Self { best, rivals })
    }

    /// The only cluster that answers, or else the only one that serves.
    pub(super) fn winner(&self) -> Option<ClusterId> {
        // Rule cluster.join.only: An empty node does not choose between two clusters that are alike.
        let is_clear = self.rivals.iter().all(|rival| self.best.can_serve && !rival.can_serve);
        is_clear.then_some(self.best.cluster)
    }

    /// `None` if there is only one cluster.
    pub(super) fn problem(&self) -> Option<Problem> {
        let rivals: Vec<String> = self.rivals.iter().map(|rival| rival.address.into()).collect();
        (!rivals.is_empty()).then(|| Problem::SeveralClusters { best: self.best.address.into(), rivals })
    }
}
