//! The choice among several clusters that answer at the addresses of the seed nodes.

use super::message::MemberGreeting;
use super::peers::Peer;
use super::settings::{FOUNDER, Identity, Stage};
use super::status::Problem;
use crate::{ClusterId, NodeId};
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;

/// A seed node that is a member of any cluster.
#[derive(Clone, Copy)]
pub(super) struct Contender<'a> {
    address: &'a str,
    cluster: ClusterId,
    id: NodeId,
    stage: Stage,
    can_serve: bool,
}

/// The contenders, divided into the best cluster and its *rivals*. A cluster is better if it serves, or else
/// if it has more to lose. All nodes that hear the same members give the same advice.
pub(super) struct Rivalry<'a> {
    best: Contender<'a>,
    rivals: Vec<Contender<'a>>,
}

impl<'a> Contender<'a> {
    pub(super) fn of((peer, member): (&'a Peer, &MemberGreeting)) -> Self {
        let MemberGreeting { cluster, id, stage, condition, .. } = *member;
        Self { address: &peer.address, cluster, id, stage, can_serve: condition.can_serve }
    }

    /// A member that waits for its seed nodes.
    pub(super) const fn of_waiting(address: &'a str, identity: &Identity, stage: Stage) -> Self {
        Self { address, cluster: identity.cluster, id: identity.id, stage, can_serve: false }
    }

    /// Orders the members, the best one first.
    fn rank(&self) -> impl Ord + use<'a> {
        // The order of two empty founders does not depend on who else is heard, so they never both yield. A
        // member without its founder is about to yield itself.
        let among_empty = (self.stage == Stage::Initialized).then_some((self.id != FOUNDER, self.cluster));
        (Reverse((self.can_serve, self.stage)), among_empty, self.address)
    }
}

impl<'a> Rivalry<'a> {
    /// `None` if there is no member.
    pub(super) fn among(members: impl Iterator<Item = Contender<'a>>) -> Option<Self> {
        let mut members = Vec::from_iter(members);
        members.sort_by_key(Contender::rank);
        let best = *members.first()?;

        // A restored directory that is copied to each node makes several clusters with one cluster ID.
        let is_copy = |member: &Contender<'_>| {
            let first = members.iter().find(|other| (other.cluster, other.id) == (member.cluster, member.id));
            member.stage != Stage::Established && first.is_some_and(|first| first.address != member.address)
        };
        let rivals = members
            .iter()
            .copied()
            .filter(|member| member.cluster != best.cluster || is_copy(member))
            .collect();
        Some(Self { best, rivals })
    }

    /// The only cluster that answers, or else the only one that serves.
    pub(super) fn winner(&self) -> Option<ClusterId> {
        // Rule cluster.join.only: An empty node does not choose between two clusters that are alike.
        let is_clear = self.rivals.iter().all(|rival| self.best.can_serve && !rival.can_serve);
        is_clear.then_some(self.best.cluster)
    }

    pub(super) fn has_rival_at(&self, address: &str) -> bool {
        self.rivals.iter().any(|rival| rival.address == address)
    }

    /// `None` if there is only one cluster. Empty rivals usually yield, so they count only after a wait.
    pub(super) fn problem(&self, has_waited: bool) -> Option<Problem> {
        // A rival that waits for its seed nodes may have served before it was given any.
        let is_doubtful = self.rivals.iter().any(|rival| rival.stage != Stage::Initialized);
        let rivals: Vec<String> = self.rivals.iter().map(|rival| rival.address.into()).collect();
        (is_doubtful || has_waited && !rivals.is_empty()).then(|| Problem::SeveralClusters {
            best: self.best.address.into(),
            rivals,
            is_doubtful,
        })
    }
}
