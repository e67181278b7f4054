//! The end of a node that was removed from its cluster.

use super::output::ReplicatedPlan;
use super::{Failure, Outcome, Replicated, Ticket};
use crate::space::Window;
use crate::{Application, Space};

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// Returns true if this node [was removed](crate::Raft::is_removed) from its cluster.
    ///
    /// The node applies the entries that it knows to be committed, and ends its other requests with
    /// [`Failure::Removed`]. It then reports [`Event::Removed`](super::Event::Removed).
    pub fn is_removed(&self) -> bool {
        self.raft.is_removed()
    }

    /// On a removed node, the failure of the next pending request, and at last the removal itself.
    #[inline]
    pub(super) fn plan_removal(&mut self) -> Option<ReplicatedPlan<A>> {
        if !self.is_removed() || self.has_reported_removal {
            return None;
        }
        // Rule replicated.removed.applied: A command that a removed node can still apply gets its reply.
        if self.applied.index < self.commit_index {
            return None;
        }

        let Some(ticket) = self.abandon_request() else {
            self.has_reported_removal = true;
            return Some(ReplicatedPlan::Removed);
        };
        Some(ReplicatedPlan::RequestCompleted { ticket, outcome: Outcome::Failed(Failure::Removed) })
    }

    /// Gives up a pending request of any kind, and returns its ticket.
    #[cold]
    fn abandon_request(&mut self) -> Option<Ticket> {
        if let Some((position, _)) = self.pending_commands.oldest_awaited() {
            return self.pending_commands.expire(position);
        }
        if S::READS
            && let Some(query) = self.pending_queries.pop_front()
        {
            return Some(query.ticket);
        }
        self.pending_change.take().map(|change| change.ticket)
    }
}
