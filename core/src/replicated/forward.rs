//! Forwards the commands of a follower to the leader, and finds out whether they were lost or are only slow.
//!
//! On a narrow link a large command takes longer than any timeout, and each copy would delay it further. So a
//! follower whose commands make no progress first sends a `Flush` behind them. The leader answers with the
//! end of its log. A command that is still pending when the follower has applied that entry was lost or
//! refused, and is sent again.

use super::awaited::AWAITED_ENTRIES;
use super::output::ReplicatedPlan;
use super::{LogOperation, OwnSession, Replicated};
use crate::application::Application;
use crate::batch::Batch;
use crate::codec::encoded_bytes;
use crate::{Index, Instant, NodeId, Space};

/// A node's knowledge of the commands that it has sent.
#[derive(Clone, Copy, Debug)]
pub(super) enum Delivery {
    /// No loss is suspected. `since` is the time at which the commands were sent, or the last one completed.
    Progressing { since: Instant },
    /// The follower repeats a `Flush` with this ID until the leader answers.
    Flushing { id: u64, sent_at: Instant },
    /// The leader has answered the `Flush`. All commands that it has accepted are in its log at or before
    /// `last`.
    Flushed { last: Index },
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// The position after the last pending operation that can be sent. Commands wait until their session is
    /// open.
    pub(super) fn sendable_end(&self) -> usize {
        match self.own_session {
            OwnSession::Open(_) => self.pending_commands.len(),
            OwnSession::Absent | OwnSession::Opening(_) => self.pending_commands.after_oldest(),
        }
    }

    /// On a follower, sends pending commands to the leader.
    pub(super) fn plan_forward(&mut self) -> Option<ReplicatedPlan<A>> {
        let to = self.leader_route.leader?;
        if !S::FORWARDING || self.is_leader() {
            return None;
        }

        let from = self.pending_commands.sent_count();
        let sendable_end = self.sendable_end();
        if from >= sendable_end {
            return None;
        }

        let until = self.pending_commands.batch_end(sendable_end, self.raft.config().append_bytes as u64);
        for position in from..until {
            self.pending_commands.prepare(position, self.own_session, self.own_acknowledged);
        }
        self.pending_commands.mark_sent(until);

        Some(ReplicatedPlan::Forward { to, from, until })
    }

    /// On a leader, appends the operations of a follower, as long as the log has space. The follower repeats
    /// the remaining ones. A message without operations [asks for commit notices](super::awaited).
    pub(super) fn on_forward(
        &mut self,
        from: NodeId,
        version: u8,
        operations: Batch<'_, LogOperation<A::Command>>,
    ) {
        let Some(peer) = self.raft.other_peer(from) else { return };
        if !self.is_leader() || version > A::VERSION {
            return;
        }
        if operations.is_empty() {
            self.raft.announce_commit_to(peer, AWAITED_ENTRIES);
            return;
        }

        // Rule replicated.upgrade.forward: A leader adopts the version that a follower requires.
        self.require_version(version);
        // Rule clock.batch: A leader that was elected since the last poll sets its clock before it stamps an
        // entry.
        self.update_route();
        // Rule replicated.forward.turn: Forwarded commands get slots while the leader paces its log.
        self.raft.give_turn_to(peer);

        // The error only stops the iteration at the first operation that the log cannot accept.
        let _ = operations.try_for_each_owned(|operation| {
            let is_accepted = self.accept_forwarded(operation);
            if is_accepted { Ok(()) } else { Err(()) }
        });

        // A follower learns at once that its commands are committed.
        self.raft.announce_commit_to(peer, 0);
    }

    /// Appends a forwarded operation, unless it was applied before. Returns false if the log cannot accept it
    /// now.
    #[inline(always)]
    fn accept_forwarded(&mut self, mut operation: LogOperation<A::Command>) -> bool {
        // The session executes commands in order, so dropping the whole operation would block all later
        // commands of the sender. With an empty operation, the sender reports `TooLarge` and continues.
        // Rule replicated.forward.size: The leader skips the number of a command that is too large for it.
        if let LogOperation::Apply { command, .. } = &mut operation
            && command.as_ref().is_some_and(|command| encoded_bytes(command) > self.max_command_bytes())
        {
            *command = None;
        }

        if self.is_applied(&operation) {
            return true;
        }
        self.propose_or_defer(operation)
    }

    /// Restarts the wait for the pending commands.
    pub(super) const fn note_progress(&mut self) {
        if S::FORWARDING {
            self.delivery = Delivery::Progressing { since: self.now };
        }
    }

    /// The time at which this node suspects that the commands it has sent were lost. A leader has this
    /// deadline only if commands have reached the log out of order, because it appends its own commands
    /// directly.
    pub(super) fn delivery_deadline(&self) -> Option<Instant> {
        let may_be_lost = !self.is_leader() || self.is_out_of_order;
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
            // A follower sends a command again only if the leader has not appended it.
            Delivery::Flushed { last } => last <= self.applied.index,
            Delivery::Progressing { .. } | Delivery::Flushing { .. } => {
                self.is_leader() && self.is_delivery_overdue()
            }
        };
        if is_lost {
            self.resend_commands();
            self.is_out_of_order = false;
        }
        is_lost
    }

    /// Schedules the pending commands again, except those that have expired before they were sent. After an
    /// outage each of those would take an entry, and delay the commands whose callers still wait.
    pub(super) fn resend_commands(&mut self) {
        if !S::FORWARDING {
            return;
        }

        self.pending_commands.resend();
        self.note_progress();

        if let OwnSession::Open(_) = self.own_session {
            self.pending_commands.withdraw_expired();
            self.forget_evicted_session();
        }
    }

    fn is_delivery_overdue(&self) -> bool {
        self.delivery_deadline().is_some_and(|deadline| deadline <= self.now)
    }

    /// The leader's reply to a `Flush`, or the next `Flush` of a follower.
    pub(super) fn plan_flush(&mut self) -> Option<ReplicatedPlan<A>> {
        if !S::FORWARDING {
            return None;
        }
        if let Some((to, id)) = self.pending_flush.take() {
            return Some(ReplicatedPlan::FlushReply { to, id });
        }

        let to = self.leader_route.leader?;
        if !self.is_delivery_overdue() {
            return None;
        }

        let id = match self.delivery {
            Delivery::Flushing { id, .. } => id,
            // A new `Flush` uses the current time as its ID.
            Delivery::Progressing { .. } | Delivery::Flushed { .. } => self.now.as_micros(),
        };
        self.delivery = Delivery::Flushing { id, sent_at: self.now };
        Some(ReplicatedPlan::Flush { to, id })
    }

    /// Schedules the reply to a `Flush`. The leader remembers one request only. If a later request replaces
    /// an earlier one, the earlier sender asks again, as after a lost message.
    pub(super) fn on_flush(&mut self, from: NodeId, id: u64) {
        if !self.is_leader() || self.raft.other_peer(from).is_none() {
            return;
        }

        // The reply promises that the log has all commands which have arrived, so none may stay deferred.
        let is_log_complete = !Self::DEFERS || self.propose_deferred();
        if is_log_complete {
            self.pending_flush = Some((from, id));
        }
    }

    /// Records the end of the leader's log, if the reply answers the pending `Flush` and comes from the
    /// current leader.
    pub(super) fn on_flush_reply(&mut self, from: NodeId, reply_id: u64, last: Index) {
        let is_awaited = matches!(self.delivery, Delivery::Flushing { id, .. } if id == reply_id);
        if is_awaited && self.leader_route.leader == Some(from) {
            self.delivery = Delivery::Flushed { last };
        }
    }
}
