//! What a cluster needs from the Raft groups of its machine.

use crate::multi_raft::{GroupMachine, MultiRaft};
use crate::raft::{self, Member, MemberRole, WantedMember};
use crate::{Application, GroupId, Instant, NodeId, Replicated, Space};
use alloc::vec::Vec;
use core::time::Duration;

/// The Raft groups of a machine: one, or many.
pub trait Groups {
    /// The state of each group on this node.
    fn statuses(&self) -> Vec<GroupStatus>;

    /// Steers the groups that this node leads towards these members. Leaders that are spread over the nodes are
    /// spread over `leaders`. The cluster repeats the call.
    fn steer(&mut self, now: Instant, wanted: &[WantedMember], leaders: &[NodeId]);

    /// Transfers all leaderships to a node. Without one, this node [resigns](crate::Raft::resign).
    fn hand_over(&mut self, now: Instant, to: Option<NodeId>);
}

/// One group, as this node sees it.
#[derive(Clone, Debug)]
pub struct GroupStatus {
    /// The group.
    pub group: GroupId,
    /// The role of this node and the progress of its log.
    pub raft: raft::Status,
    /// The members after the last applied entry. Empty while this node does not know them.
    pub members: Vec<Member>,
    /// See [`Raft::outdated_followers`](crate::Raft::outdated_followers).
    pub outdated_followers: Vec<NodeId>,
    /// See [`Raft::has_successor`](crate::Raft::has_successor).
    pub has_successor: bool,
    /// See [`Raft::has_diverged`](crate::Raft::has_diverged).
    pub has_diverged: bool,
    /// The current election timeout.
    pub election_timeout: Duration,
}

impl GroupStatus {
    pub(super) fn role_of(&self, id: NodeId) -> MemberRole {
        self.members.iter().find(|member| member.id == id).map_or(MemberRole::Stranger, |member| member.role)
    }

    /// Returns true if a node that once was a member has left for good.
    pub(super) fn has_left(&self, id: NodeId) -> bool {
        // Rule cluster.removed.lag: A replica that has not applied the addition of a node knows nothing of its removal.
        self.members.iter().any(|member| member.id >= id) && !self.role_of(id).is_member()
    }
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize> Groups
    for Replicated<A, S, SESSIONS, REPLIES>
{
    fn statuses(&self) -> Vec<GroupStatus> {
        self.group_status().into_iter().collect()
    }

    fn steer(&mut self, now: Instant, wanted: &[WantedMember], _: &[NodeId]) {
        self.change_towards(now, wanted);
    }

    fn hand_over(&mut self, now: Instant, to: Option<NodeId>) {
        match to {
            Some(to) => _ = self.transfer_leadership(now, to),
            None => self.resign(now),
        }
    }
}

impl<M: GroupMachine> Groups for MultiRaft<M> {
    fn statuses(&self) -> Vec<GroupStatus> {
        self.iter()
            .filter_map(|(group, machine)| Some(GroupStatus { group, ..machine.group_status()? }))
            .collect()
    }

    fn steer(&mut self, now: Instant, wanted: &[WantedMember], leaders: &[NodeId]) {
        self.set_wanted_members(now, wanted.to_vec());
        self.spread_leaders(leaders);
    }

    fn hand_over(&mut self, now: Instant, to: Option<NodeId>) {
        self.transfer_leaderships(now, to);
    }
}
