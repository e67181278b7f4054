//! Finds out whether forwarded commands were lost, or merely take long.
//!
//! On a narrow link a large command takes longer than any timeout, and each copy would delay it further. So a
//! follower whose commands make no progress first sends a `Flush` behind them. The leader answers with the
//! end of its log. A command that is still pending when the follower has applied that entry was lost or
//! refused, and is sent again.

use super::Replicated;
use super::output::ReplicatedPlan;
use crate::application::Application;
use crate::{Index, Instant, NodeId, Space};

/// What a node does about commands that it has sent.
#[derive(Clone, Copy, Debug)]
pub(super) enum Delivery {
    /// The commands were sent at this time, or the oldest one completed.
    Progressing { since: Instant },
    /// The follower repeats a `Flush` with this ID until the leader answers.
    Flushing { id: u64, sent_at: Instant },
    /// The commands that the leader has accepted are in its log up to here.
    Flushed { last: Index },
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// Restarts the wait for the pending commands.
    pub(super) const fn note_progress(&mut self) {
        if S::FORWARDING {
            self.delivery = Delivery::Progressing { since: self.now };
        }
    }

    /// The time at which to check on the commands that were sent. A leader repeats only commands that arrived
    /// out of order, since its own log loses none.
    pub(super) fn delivery_deadline(&self) -> Option<Instant> {
        let may_be_lost = self.raft.leader_first_index().is_none() || self.is_out_of_order;
        if !S::FORWARDING || !self.pending_commands.awaits_leader() || !may_be_lost {
            return None;
        }
        let (since, default_timeout) = match self.delivery {
            Delivery::Progressing { since } => (since, self.raft.election_timeout()),
            Delivery::Flushing { sent_at, .. } => (sent_at, self.raft.config().heartbeat_interval),
            Delivery::Flushed { .. } => return None,
        };
        Some(since.after(self.limits.forward_timeout.unwrap_or(default_timeout)))
    }

    /// Schedules the pending commands again if they were lost. Returns whether it did.
    pub(super) fn resend_if_lost(&mut self) -> bool {
        if !S::FORWARDING {
            return false;
        }
        let is_lost = match self.delivery {
            // Rule replicated.forward.slow: A follower sends a command again only if the leader has not
            // appended it.
            Delivery::Flushed { last } => last <= self.applied.index,
            Delivery::Progressing { .. } | Delivery::Flushing { .. } => {
                self.raft.leader_first_index().is_some() && self.is_delivery_overdue()
            }
        };
        if is_lost {
            self.pending_commands.resend();
            self.is_out_of_order = false;
            self.note_progress();
        }
        is_lost
    }

    fn is_delivery_overdue(&self) -> bool {
        self.delivery_deadline().is_some_and(|deadline| deadline <= self.now)
    }

    /// The leader's answer to a `Flush`, or the next `Flush` of a follower.
    pub(super) fn plan_flush(&mut self) -> Option<ReplicatedPlan<A>> {
        if !S::FORWARDING {
            return None;
        }
        if let Some((to, id)) = self.pending_flush.take() {
            return Some(ReplicatedPlan::FlushReply { to, id });
        }
        let to = self.leader_route.0.filter(|_| self.is_delivery_overdue())?;
        let id = match self.delivery {
            Delivery::Flushing { id, .. } => id,
            Delivery::Progressing { .. } | Delivery::Flushed { .. } => self.now.as_micros(),
        };
        self.delivery = Delivery::Flushing { id, sent_at: self.now };
        Some(ReplicatedPlan::Flush { to, id })
    }

    /// A request of another follower replaces this one, which is the same as a lost message.
    pub(super) fn on_flush(&mut self, from: NodeId, id: u64) {
        let is_its_leader = self.raft.leader_first_index().is_some() && self.raft.is_peer(from);
        // The answer promises that the log has all commands which have arrived.
        if is_its_leader && (!Self::DEFERS || self.propose_deferred()) {
            self.pending_flush = Some((from, id));
        }
    }

    pub(super) fn on_flush_reply(&mut self, from: NodeId, answered: u64, last: Index) {
        let is_awaited = matches!(self.delivery, Delivery::Flushing { id, .. } if id == answered);
        if is_awaited && self.leader_route.0 == Some(from) {
            self.delivery = Delivery::Flushed { last };
        }
    }
}
