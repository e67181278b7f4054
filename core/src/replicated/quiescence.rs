//! Quiescence of a replicated application: when a node in a group has no work.

use super::Replicated;
use super::output::{Message, ReplicatedPlan};
use crate::application::Application;
use crate::cluster::GroupStatus;
use crate::multi_raft::{GroupMachine, QuiescentState};
use crate::raft::{Member, WantedMember};
use crate::space::Window;
use crate::{GroupId, Instant, NodeId, Space};

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize> GroupMachine
    for Replicated<A, S, SESSIONS, REPLIES>
{
    fn node(&self) -> NodeId {
        self.raft.node()
    }

    fn peers(&self) -> &[Member] {
        self.raft.members()
    }

    fn incarnation(&self) -> u64 {
        self.raft.incarnation()
    }

    fn recipient(&self, plan: &ReplicatedPlan<A>) -> Option<NodeId> {
        match plan {
            ReplicatedPlan::Raft(plan) => self.raft.recipient(plan),
            ReplicatedPlan::Forward { to, .. }
            | ReplicatedPlan::Flush { to, .. }
            | ReplicatedPlan::FlushReply { to, .. } => Some(*to),
            ReplicatedPlan::RequestCompleted { .. }
            | ReplicatedPlan::Notification(_)
            | ReplicatedPlan::SnapshotLoaded
            | ReplicatedPlan::SnapshotRefused(_)
            | ReplicatedPlan::WriteSnapshot => None,
        }
    }

    fn quiescent_state(&self, absent: &dyn Fn(NodeId) -> bool) -> Option<QuiescentState> {
        // Rule quiesce.commands: A node with pending commands does not quiesce.
        let idle = self.pending_commands.len() == 0
            && self.expired.is_none()
            && !self.is_snapshot_loaded
            && !self.is_writing_snapshot
            // Rule quiesce.timers: A state machine with a deadline does not quiesce, since its time comes from the log.
            && self.application.deadline().is_none();
        // Rule quiesce.snapshot: A node quiesces only after the snapshot that is due.
        let is_idle =
            |rest: &QuiescentState| idle && rest.last.index == self.applied.index && !self.is_snapshot_due();
        self.raft.quiescent_state(absent).filter(is_idle)
    }

    fn group_status(&self) -> Option<GroupStatus> {
        Some(GroupStatus {
            group: GroupId::default(),
            raft: self.status(),
            members: self.applied_members().to_vec(),
            outdated_followers: self.outdated_followers().collect(),
            has_successor: self.has_successor(),
            has_diverged: self.has_diverged(),
            election_timeout: self.election_timeout(),
        })
    }

    fn shrink_to_fit(&mut self) {
        self.raft.shrink_to_fit();
        self.pending_commands.shrink_to_fit();
        self.pending_queries.shrink_to_fit();
        self.sessions.shrink_to_fit();
    }

    fn wakes(&self, message: &Message<'_, A::Command>) -> bool {
        !matches!(message, Message::Raft(message) if !self.raft.wakes(message))
    }

    fn resume(&mut self, now: Instant, leader_heard_at: Instant) {
        self.advance_clock(now);
        self.raft.resume(now, leader_heard_at);
    }

    fn change_towards(&mut self, now: Instant, wanted: &[WantedMember]) -> bool {
        self.advance_clock(now);
        self.raft.change_towards(now, wanted)
    }

    fn leader(&self) -> Option<NodeId> {
        GroupMachine::leader(&self.raft)
    }

    fn transfer_leadership(&mut self, now: Instant, to: NodeId) -> bool {
        self.advance_clock(now);
        self.raft.transfer_leadership(now, to)
    }

    fn resign(&mut self, now: Instant) {
        self.advance_clock(now);
        self.raft.resign(now);
    }
}
