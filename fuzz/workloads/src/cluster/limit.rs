//! The limit of the protocol: the voters that have lost data, and are not replaced yet, are a minority.

use quorate::NodeId;
use quorate::cluster::{NodeState, Role, Status};
use quorate::raft::{Member, MemberRole};
use std::collections::BTreeSet;

/// A cautious count of the voters. It holds for each group, and for each configuration that may still come.
#[derive(Debug, Default)]
pub(super) struct Limit {
    /// IDs that have had a vote in both groups.
    voters: BTreeSet<NodeId>,
    /// IDs that may lose their vote.
    leaving: BTreeSet<NodeId>,
    /// IDs whose data are gone.
    lost: BTreeSet<NodeId>,
    /// IDs that have left both groups.
    removed: BTreeSet<NodeId>,
    pub(super) is_exceeded: bool,
    /// An old copy was put back that some peers cannot notice.
    pub(super) has_unnoticed_copy: bool,
    /// A copy was put back that has run at the addresses of the originals. These may take themselves for old
    /// copies.
    pub(super) has_ambiguous_copy: bool,
}

impl Limit {
    pub(super) fn new(first_voters: &[NodeId]) -> Self {
        Self { voters: first_voters.iter().copied().collect(), ..Self::default() }
    }

    /// `applied_members` are those of the application's group. A node that has just restarted reports only
    /// the votes in the table's group.
    pub(super) fn on_status(&mut self, status: &Status, applied_members: &[Member]) {
        for node in &status.nodes {
            let id = node.row.id;
            let votes = applied_members.iter().any(|it| it.id == id && it.role == MemberRole::Voter);
            match node.state {
                NodeState::Active if node.row.role == Role::Voter && votes => _ = self.voters.insert(id),
                NodeState::Active | NodeState::Joining => {}
                NodeState::Leaving => _ = self.leaving.insert(id),
                NodeState::Removed => _ = self.removed.insert(id),
            }
        }
    }

    /// Notes the loss of an ID's data, if the limit allows it.
    pub(super) fn try_lose(&mut self, id: NodeId) -> bool {
        let is_allowed = self.removed.contains(&id) || self.holds(id, true);
        self.lost.extend(is_allowed.then_some(id));
        is_allowed
    }

    /// Notes the loss of an ID's data that the operator has not caused, or that no cluster can need yet.
    pub(super) fn lose(&mut self, id: NodeId) {
        self.lost.insert(id);
    }

    /// Notes that an ID may lose its vote, if the limit allows it.
    pub(super) fn try_dismiss(&mut self, id: NodeId) -> bool {
        let is_allowed = self.holds(id, false);
        self.leaving.extend(is_allowed.then_some(id));
        is_allowed
    }

    /// A directory has the data of an ID, after all.
    pub(super) fn on_found(&mut self, id: NodeId, may_be_replaced: bool) {
        self.lost.remove(&id);
        self.leaving.extend(may_be_replaced.then_some(id));
    }

    pub(super) fn is_removed(&self, id: NodeId) -> bool {
        self.removed.contains(&id)
    }

    /// Returns true if no other voter is sure to have a vote in both groups.
    pub(super) fn may_be_only_voter(&self, id: NodeId) -> bool {
        self.voters
            .iter()
            .all(|other| *other == id || self.leaving.contains(other) || self.removed.contains(other))
    }

    /// Returns true if the other voters that are sure to stay outnumber the IDs without data.
    fn holds(&self, without: NodeId, loses_data: bool) -> bool {
        let is_doubtful = |id| [&self.leaving, &self.lost, &self.removed].iter().any(|ids| ids.contains(id));
        let sure = self.voters.iter().filter(|id| **id != without && !is_doubtful(*id)).count();
        let further = usize::from(loses_data && !self.lost.contains(&without));
        sure > self.lost.difference(&self.removed).count() + further
    }
}
