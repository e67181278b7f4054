//! The leader's side: appends operations to the log, each with its header.

use super::{ENVELOPE_BYTES, LogOperation, OwnSession, Replicated, Route, StampedOperation};
use crate::{Application, Space, Timestamp};

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// Reacts to a change of the leader or the term: pending commands are sent again, and a new leader sets
    /// its clock.
    pub(super) fn update_route(&mut self) {
        let status = self.raft.status();
        let route = Route { leader: status.leader, term: status.term };
        let is_new_route = self.leader_route != route;
        if is_new_route {
            self.leader_route = route;
            self.notice_requests = Default::default();
            self.deferred = Default::default();
            // Rule replicated.upgrade.again: An upgrade that was lost with a leadership is appended again.
            self.required_version.appended = 0;
            // The next leader may lack any entry that is not committed. If it has the entry, the session
            // discards the second copy.
            // Rule session.resend: Pending commands are sent again when the leader changes.
            self.resend_commands();
            self.propose_unlogged_time();
        }

        self.clock.on_role(status.term, self.raft.leader_first_index(), self.applied.index, self.now);
        if !self.is_leader() {
            self.last_stamp = Timestamp::default();
            self.record_tick(Timestamp::default());
        } else if !S::FORWARDING && is_new_route && self.sessions.is_empty() {
            // No entry opens the session of a call, so an upgrade to the active version names the limits.
            self.propose(Self::upgrade_to(self.version()));
        }
    }

    /// On a leader, appends all operations that are due.
    #[inline(always)]
    pub(super) fn propose_due(&mut self) {
        // Rule replicated.upgrade.idle: An upgrade takes effect without a command.
        if self.is_leader() {
            self.propose_required_version();
        }
        self.propose_pending();
        self.propose_tick();
        if Self::DEFERS {
            self.propose_if_due();
        }
    }

    /// On a leader, appends the pending commands of this node, as long as the log has space.
    pub(super) fn propose_pending(&mut self) {
        if !S::FORWARDING || !self.is_leader() {
            return;
        }

        // Commands that have expired in front of a full log would delay the later ones. They stay until the
        // log has space, because they show that further commands would wait in vain.
        if self.pending_commands.has_expired_new() && matches!(self.own_session, OwnSession::Open(_)) {
            if !self.raft.accepts_command(ENVELOPE_BYTES) {
                return;
            }
            self.pending_commands.withdraw_expired();
            self.forget_evicted_session();
        }

        for position in self.pending_commands.sent_count()..self.sendable_end() {
            let Some(operation) =
                self.pending_commands.prepare(position, self.own_session, self.own_acknowledged)
            else {
                return;
            };
            let operation = operation.clone();

            let is_proposed = self.propose_or_defer(operation);
            if !is_proposed {
                return;
            }
            self.pending_commands.mark_sent(position + 1);
        }
    }

    /// Appends an operation to the leader's log, after an upgrade if one is required. Returns whether there
    /// was space.
    pub(super) fn propose(&mut self, operation: LogOperation<A::Command>) -> bool {
        // Rule replicated.upgrade.first: The required version precedes each operation in the log.
        // Otherwise a command of a new version could be applied to a state that has not been migrated.
        let has_version = self.propose_required_version();
        has_version && self.append(operation)
    }

    /// Appends an operation with its header. Returns whether there was space.
    pub(super) fn append(&mut self, mut operation: LogOperation<A::Command>) -> bool {
        // Rule replicated.wall-time: No entry is dated 1970 because the host has left out a call.
        let Some(wall_time) = self.wall_time else { return false };

        // A follower with other limits must not impose them on a new cluster.
        if S::FORWARDING
            && let LogOperation::OpenSession { limits, .. } = &mut operation
        {
            *limits = Self::limits_in(1);
        }

        let is_tick = matches!(operation, LogOperation::Tick);
        let time = self.clock.stamp(self.now).max(self.last_stamp);
        let entry = StampedOperation { time, wall_time, operation };

        let is_appended = self.raft.propose(self.now, entry).is_ok();
        if !is_appended {
            return false;
        }

        self.last_stamp = time;
        self.ends_with_command = !is_tick;
        if is_tick {
            self.record_tick(time);
            self.last_tick_wall_time = wall_time;
        }
        true
    }

    /// On a new leader, logs the time that has passed under its predecessor since the last entry. Otherwise
    /// cluster time would stand still while leaders change more often than ticks are due.
    #[cold]
    fn propose_unlogged_time(&mut self) {
        let Some(first_index) = self.raft.leader_first_index() else { return };
        let reading = self.clock_reading();

        // The reading counts from the last timestamp up to its entry, so it is safe only if the log has no
        // later timestamp. A later entry may have renewed a lease, which the added time would shorten.
        if reading.time > self.clock.applied()
            // Rule clock.unlogged: A new leader adds time only if it counts from its last timestamp.
            && !self.may_have_timestamp_between(reading.index, first_index)
            // After a restart, the entry that has started a timer may not be applied yet.
            && (self.has_deadline() || reading.index > self.applied.index)
            && !self.are_timers_paused()
        {
            self.last_stamp = self.last_stamp.max(reading.time);
            self.propose(LogOperation::Tick);
        }
    }
}
