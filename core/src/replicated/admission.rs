//! Admission control: which requests a node accepts, how it queues them, and when they expire.

use super::pending::{PendingCommand, PendingState};
use super::{ENVELOPE_BYTES, LogOperation, OwnSession, Reason, Replicated, Request, SessionId, Ticket};
use crate::space::Window;
use crate::{Application, Instant, Space, codec};

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// Checks a request. Its command is replaced by the one that other nodes decode, so that all apply the
    /// same.
    pub(super) fn admit(&self, request: &mut Request<A>) -> Result<(), Reason> {
        let (command, is_own) = match request {
            Request::Query(_) if !S::READS => return Err(Reason::Unsupported),
            Request::Command(command) => (Some(command), true),
            Request::Submit { command, .. } => (Some(command), false),
            Request::OpenSession { .. } | Request::CloseSession { .. } => (None, false),
            Request::Query(_) if self.pending_queries.len() >= S::REQUESTS => return Err(Reason::Busy),
            Request::ChangeMembership(_) if self.pending_change.is_some() => return Err(Reason::Busy),
            Request::Query(_) | Request::ChangeMembership(_) => return Ok(()),
        };
        if !S::FORWARDING {
            return Err(Reason::Unsupported);
        }
        if self.is_exhausted() {
            return Err(Reason::Exhausted);
        }
        let command_bytes = command.as_deref().map_or(0, codec::encoded_bytes);
        let limit_bytes = self.max_command_bytes();
        // Rule replicated.command.size: A command that does not fit into a message is refused.
        if command_bytes > limit_bytes {
            return Err(Reason::TooLarge { limit_bytes });
        }
        if let Some((_, refused)) = self.last_refused_snapshot()
            && !self.raft.accepts_command(command_bytes + ENVELOPE_BYTES)
        {
            return Err(Reason::Snapshot(refused));
        }
        // One place is reserved for opening the node's own session.
        let is_full = self.pending_commands.len() + 1 >= S::REQUESTS
            || self.pending_commands.size_bytes() + command_bytes as u64 > self.raft.config().window_bytes
            || is_own && self.own_in_flight() >= REPLIES as u64;
        if is_full {
            return Err(Reason::Busy);
        }
        // Rule replicated.command.decodes: The log holds a command as other nodes decode it, or not at all.
        if let Some(command) = command.filter(|_| S::ENCODING_CHECKS && A::CHECKS_COMMANDS) {
            *command = codec::round_trip(command).map_err(Reason::Encoding)?;
        }
        Ok(())
    }

    /// Maximum size of a command.
    pub(crate) fn max_command_bytes(&self) -> usize {
        self.raft.config().append_bytes.saturating_sub(ENVELOPE_BYTES)
    }

    /// Returns true if more than a quarter of the capacity for such requests is free.
    #[cfg(feature = "alloc")]
    pub(crate) fn has_spare_capacity(&self, request: &Request<A>) -> bool {
        let is_spare = |in_use: u64, capacity: u64| in_use < capacity - capacity / 4;
        if let Request::Query(_) = request {
            return is_spare(self.pending_queries.len() as u64, S::REQUESTS as u64);
        }
        is_spare(self.own_in_flight(), REPLIES as u64)
            && is_spare(self.pending_commands.len() as u64, S::REQUESTS as u64)
            && is_spare(self.pending_commands.size_bytes(), self.raft.config().window_bytes)
    }

    pub(super) fn next_ticket(&mut self) -> Ticket {
        self.last_ticket += 1;
        Ticket(self.last_ticket)
    }

    /// Adds a pending command or session operation.
    pub(super) fn enqueue(&mut self, is_own: bool, operation: LogOperation<A::Command>) -> Ticket {
        let ticket = self.next_ticket();
        if self.pending_commands.len() == 0 {
            self.note_progress();
        }
        self.pending_commands.push(
            PendingCommand {
                ticket,
                requested_at: self.now,
                is_own_session: is_own,
                state: PendingState::InFlight,
            },
            operation,
        );
        ticket
    }

    /// Adds a command of the node's own session, which is opened if necessary.
    pub(super) fn enqueue_own(&mut self, command: A::Command) -> Ticket {
        if let OwnSession::Absent = self.own_session {
            let client_id = self.rng.next();
            self.own_session = OwnSession::Opening(client_id);
            (self.own_sequence, self.own_acknowledged) = Default::default();
            self.pending_commands.push(
                PendingCommand {
                    ticket: Ticket(0),
                    requested_at: self.now,
                    is_own_session: true,
                    state: PendingState::Detached,
                },
                LogOperation::OpenSession { client_id },
            );
        }
        self.own_sequence = self.own_sequence.next();
        let session = match self.own_session {
            OwnSession::Open(session) => session,
            OwnSession::Absent | OwnSession::Opening(_) => SessionId::default(),
        };
        let (sequence, acknowledged) = (self.own_sequence, self.own_acknowledged);
        self.enqueue(true, LogOperation::Apply { session, sequence, acknowledged, command: Some(command) })
    }

    /// Removes the oldest request that has exceeded its timeout. Its outcome is unknown.
    #[cfg_attr(target_pointer_width = "32", inline(never))]
    pub(super) fn expire_requests(&mut self) {
        let micros =
            self.now.as_micros().checked_sub(crate::time::duration_to_micros(self.limits.request_timeout));
        let Some(expired_before) = micros.map(Instant::from_micros) else { return };
        if self.expired.is_none() {
            self.expired = self
                .pending_commands
                .first_requested_before(expired_before)
                .and_then(|at| self.pending_commands.expire(at));
        }
        if S::READS
            && self.expired.is_none()
            && self.pending_queries.get(0).is_some_and(|query| query.requested_at <= expired_before)
        {
            self.expired = self.pending_queries.pop_front().map(|query| query.ticket);
        }
    }
}
