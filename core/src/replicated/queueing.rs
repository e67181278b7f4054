//! Admission control: which requests a node accepts, how it queues them, and when they expire.

use super::pending::PendingQuery;
use super::{
    ENVELOPE_BYTES, LogOperation, OwnSession, Reason, Replicated, Request, Sequence, SessionId, Ticket,
};
use crate::rng::mix;
use crate::space::Window;
use crate::{Application, Instant, Space, codec};

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// Checks whether this node accepts a request. Replaces a command by its decoded encoding, so that this
    /// node applies the same value as the other nodes.
    pub(super) fn admit(&self, request: &mut Request<A>) -> Result<(), Reason> {
        match request {
            // Rule replicated.removed.refuses: A removed node accepts no request.
            _ if self.raft.knows_removal() => Err(Reason::Removed),
            Request::Command(command) => self.admit_command(command),
            Request::Query(_) if !S::READS => Err(Reason::Unsupported),
            Request::Query(_) if self.pending_queries.len() >= S::REQUESTS => Err(Reason::Busy),
            Request::ChangeMembership(_) if self.pending_change.is_some() => Err(Reason::Busy),
            Request::Query(_) | Request::ChangeMembership(_) => Ok(()),
        }
    }

    /// Checks that this node has capacity for a command, and that the command's version, size and encoding
    /// are acceptable. If encodings are checked, replaces the command by its decoded copy.
    fn admit_command(&self, command: &mut A::Command) -> Result<(), Reason> {
        if !S::FORWARDING {
            return Err(Reason::Unsupported);
        }
        if self.is_exhausted() {
            return Err(Reason::Exhausted);
        }
        if self.wall_time.is_none() {
            return Err(Reason::NoWallTime);
        }

        if self.needs_upgrade(command) {
            return Err(Reason::NeedsUpgrade);
        }

        let command_bytes = codec::encoded_bytes(command);
        let limit_bytes = self.max_command_bytes();
        // Rule replicated.command.size: A command that does not fit into a message is refused.
        if command_bytes > limit_bytes {
            return Err(Reason::TooLarge { limit_bytes });
        }
        // The log is full, and stays full because the state cannot be written as a snapshot.
        if let Some((_, refused)) = self.last_refused_snapshot()
            && !self.raft.accepts_command(command_bytes + ENVELOPE_BYTES)
        {
            return Err(Reason::Snapshot(refused));
        }

        // One slot is reserved for the operation that opens the node's own session.
        let is_full = self.pending_commands.len() + 1 >= S::REQUESTS
            || self.pending_commands.size_bytes() + command_bytes as u64 > self.raft.config().window_bytes
            || self.own_in_flight() >= REPLIES;
        // Commands queue behind a slow snapshot. They are refused only when waiting has not helped.
        if self.is_blocked_by_snapshot() && (is_full || self.has_overdue_command()) {
            return Err(Reason::SnapshotPending);
        }
        if is_full {
            return Err(Reason::Busy);
        }

        // Rule replicated.command.decodes: The log holds a command as other nodes decode it, or not at all.
        if S::ENCODING_CHECKS && A::CHECKS_COMMANDS {
            *command = codec::round_trip(command).map_err(Reason::Encoding)?;
        }
        Ok(())
    }

    /// Returns true if further commands may have to wait until the driver answers a snapshot request.
    fn is_blocked_by_snapshot(&self) -> bool {
        self.raft.awaits_stored_snapshot() || (self.is_writing_snapshot && self.is_log_nearly_full())
    }

    /// Returns true if a command is still in flight after its timeout.
    fn has_overdue_command(&self) -> bool {
        let oldest = self.pending_commands.in_flight_since();
        oldest.is_some_and(|requested_at| requested_at.after(self.limits.request_timeout) <= self.now)
    }

    /// Maximum size of a command.
    pub(crate) fn max_command_bytes(&self) -> usize {
        self.raft.config().append_bytes.saturating_sub(ENVELOPE_BYTES)
    }

    pub(super) fn next_ticket(&mut self) -> Ticket {
        self.last_ticket += 1;
        Ticket(self.last_ticket)
    }

    /// Adds a command to the node's own session, which is opened if necessary.
    pub(super) fn enqueue(&mut self, command: A::Command) -> Ticket {
        if self.pending_commands.len() == 0 {
            self.note_progress();
        }
        if self.own_session == OwnSession::Absent {
            self.open_session();
        }

        // The command gets its session and its numbers when it is sent.
        let operation = LogOperation::Apply {
            session: SessionId::default(),
            sequence: Sequence::default(),
            acknowledged: Sequence::default(),
            command: Some(command),
        };

        let ticket = self.next_ticket();
        self.pending_commands.push(self.now, Some(ticket), operation);
        ticket
    }

    /// Queues a query, and asks Raft for a read index.
    #[inline(always)]
    pub(super) fn enqueue_query(&mut self, now: Instant, query: A::Query) -> Ticket {
        let ticket = self.next_ticket();
        let read_ticket = self.raft.request_read_index(now);

        let pending = PendingQuery { ticket, requested_at: self.now, query, read_ticket };
        let fits = self.pending_queries.push_back(pending).is_ok();
        assert!(fits, "the queue has space, as `admit` checked");
        ticket
    }

    /// A random number, which differs between nodes and their starts, and changes with each accepted request.
    pub(crate) fn unique_number(&self) -> u64 {
        mix(self.raft.incarnation() ^ mix(self.last_ticket))
    }

    /// Queues the operation that opens a new session for this node, under a random client ID.
    fn open_session(&mut self) {
        let client_id = self.rng.next();
        self.own_session = OwnSession::Opening(client_id);
        self.own_acknowledged = Sequence::default();
        let ticket = None; // No caller waits for this operation.
        let limits = Self::limits_in(1);
        self.pending_commands.push(self.now, ticket, LogOperation::OpenSession { client_id, limits });
    }

    /// Expires the oldest request that has exceeded its timeout, and returns its ticket.
    #[cfg_attr(target_pointer_width = "32", inline(never))]
    pub(super) fn expire_request(&mut self) -> Option<Ticket> {
        let timeout_micros = crate::time::duration_to_micros(self.limits.request_timeout);
        let expired_before = Instant::from_micros(self.now.as_micros().checked_sub(timeout_micros)?);

        if let Some((position, requested_at)) = self.pending_commands.oldest_awaited()
            && requested_at <= expired_before
        {
            return self.pending_commands.expire(position);
        }
        if S::READS && self.pending_queries.get(0)?.requested_at <= expired_before {
            return self.pending_queries.pop_front().map(|query| query.ticket);
        }

        None
    }
}
