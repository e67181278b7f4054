//! Quiescence: tells `MultiRaft` when a replicated application has no work.

use super::output::ReplicatedPlan;
use super::{Replicated, StampedOperation};
use crate::raft::QuiescentState;
use crate::space::Window;
use crate::{Application, Instant, NodeId, Raft, Space};

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    pub(crate) const fn raft(&self) -> &Raft<StampedOperation<A::Command, S::Profile>, S> {
        &self.raft
    }

    /// The Raft node, for a call at the time `now`.
    pub(crate) fn raft_at(&mut self, now: Instant) -> &mut Raft<StampedOperation<A::Command, S::Profile>, S> {
        self.advance_clock(now);
        &mut self.raft
    }

    pub(crate) fn recipient(&self, plan: &ReplicatedPlan<A>) -> Option<NodeId> {
        match plan {
            ReplicatedPlan::Raft(plan) => self.raft.recipient(plan),
            ReplicatedPlan::Forward { to, .. }
            | ReplicatedPlan::Flush { to, .. }
            | ReplicatedPlan::FlushReply { to, .. } => Some(*to),
            ReplicatedPlan::RequestCompleted { .. }
            | ReplicatedPlan::Notification(_)
            | ReplicatedPlan::SnapshotLoaded
            | ReplicatedPlan::SnapshotRefused(_)
            | ReplicatedPlan::ReadEntries(_)
            | ReplicatedPlan::CatchUpAbandoned(_)
            | ReplicatedPlan::WriteSnapshot => None,
        }
    }

    /// The state in which this node can quiesce, or `None` if it has work.
    pub(crate) fn quiescent_state(&self, is_absent: &dyn Fn(NodeId) -> bool) -> Option<QuiescentState> {
        // Rule quiesce.commands: A node with pending commands does not quiesce.
        let is_idle = self.pending_commands.len() == 0
            && self.deferred(0).is_none()
            && !self.is_snapshot_loaded
            && !self.is_writing_snapshot
            // Rule quiesce.timers: A state machine with a deadline does not quiesce, since its time comes
            // from the log.
            && !self.has_deadline();

        // Rule quiesce.snapshot: A node quiesces only after the snapshot that is due.
        let can_quiesce = |state: &QuiescentState| {
            is_idle && state.last.index == self.applied.index && !self.is_snapshot_due()
        };
        self.raft.quiescent_state(is_absent).filter(can_quiesce)
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        self.raft.shrink_to_fit();
        self.shrink_queues();
    }

    pub(super) fn shrink_queues(&mut self) {
        self.pending_commands.shrink_to_fit();
        self.pending_queries.shrink_to_fit();
        self.sessions.shrink_to_fit();
    }
}
