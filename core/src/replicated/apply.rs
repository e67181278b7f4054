//! Application of entries: the only place where the replicated state changes.

use super::pending::CommandOutcome;
use super::session::{CachedReply, Dedup};
use super::{Failure, LogOperation, OwnSession, Pace, Replicated, SessionId, StampedOperation};
use crate::application::{Application, EntryMeta};
use crate::{Index, Position, Space};

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// Applies the next committed entry. Returns whether there was one.
    pub(super) fn apply_next(&mut self) -> bool {
        if S::IS_ON_HEAP && self.pace == Pace::Paused {
            return false;
        }
        let Some((at, content)) = self.next_entry() else { return false };
        let upgrade = match content {
            Some(StampedOperation { operation: LogOperation::Upgrade { version }, .. }) if S::UPGRADES => {
                version
            }
            Some(_) | None => 0,
        };
        // Rule replicated.upgrade.outdated: A release applies nothing under a version that it does not know.
        if upgrade > A::VERSION {
            self.is_outdated = true;
            return false;
        }
        if S::IS_ON_HEAP && self.pace == Pace::One {
            self.pace = Pace::Paused;
        }
        let stamp = content.as_ref().map(|stamped| stamped.time);
        let entry = EntryMeta::new(at.index, self.clock.on_applied(at.term, stamp, self.now));
        self.migrate(entry, upgrade);
        let entry = EntryMeta { version: self.version(), ..entry };
        self.applied = at;
        if let Some(StampedOperation { operation, .. }) = content {
            self.application.tick(entry);
            if S::FORWARDING {
                self.apply(entry, &operation);
            } else {
                self.apply_call(entry, &operation);
            }
            // Nobody reads these events. Only a `Replica` has watchers, and it applies commands outside this
            // machine.
            #[cfg(feature = "alloc")]
            drop(self.application.take_events());
        }
        self.clock.on_role(self.raft.status().term, self.raft.leader_first_index(), at.index, self.now);
        true
    }

    fn apply(&mut self, entry: EntryMeta, operation: &LogOperation<A::Command>) {
        match operation {
            LogOperation::Tick | LogOperation::Upgrade { .. } => {}
            LogOperation::OpenSession { client_id } => {
                let session = self.sessions.open(*client_id, entry.index);
                self.on_session_opened(*client_id, session);
                self.forget_evicted_session();
            }
            LogOperation::CloseSession { session } => {
                let closed = self.sessions.close(*session).is_some();
                let outcome = || {
                    if closed {
                        CommandOutcome::Closed
                    } else {
                        CommandOutcome::Failed(Failure::SessionExpired)
                    }
                };
                let is_match = |pending: &LogOperation<_>| match pending {
                    LogOperation::CloseSession { session: closing } => closing == session,
                    LogOperation::Tick
                    | LogOperation::OpenSession { .. }
                    | LogOperation::Upgrade { .. }
                    | LogOperation::Apply { .. } => false,
                };
                self.complete_commands(usize::MAX, &outcome, &is_match);
            }
            LogOperation::Apply { session, command: Some(command), .. }
                if A::IS_STAMPED && *session == SessionId::default() =>
            {
                self.application.apply(entry, command);
            }
            LogOperation::Apply { session, sequence: _, acknowledged, command } => {
                let dedup = self.sessions.deduplicate(operation);
                self.sessions.record_use(*session, *acknowledged, entry.index);
                // Rule session.once: A command takes effect once, even if its client retries it.
                if let Dedup::New = dedup {
                    let reply = command.as_ref().map(|command| self.application.apply(entry, command));
                    self.sessions.cache_reply(*session, reply.clone(), entry);
                    self.complete_command(
                        operation,
                        Dedup::Duplicate(CachedReply { reply, index: entry.index, time: entry.time }),
                    );
                } else {
                    self.complete_command(operation, dedup);
                }
            }
        }
    }

    /// Returns true if an operation was executed before, so that it needs no new log entry.
    pub(super) fn is_applied(&self, operation: &LogOperation<A::Command>) -> bool {
        matches!(self.sessions.deduplicate(operation), Dedup::Duplicate(_))
    }

    fn on_session_opened(&mut self, client_id: u64, session: SessionId) {
        if matches!(self.own_session, OwnSession::Opening(number) if number == client_id) {
            self.own_session = OwnSession::Open(session);
            self.pending_commands.set_own_session(session);
        }
        let is_match = |pending: &LogOperation<_>| match pending {
            LogOperation::OpenSession { client_id: opening } => *opening == client_id,
            LogOperation::Tick
            | LogOperation::CloseSession { .. }
            | LogOperation::Upgrade { .. }
            | LogOperation::Apply { .. } => false,
        };
        self.complete_commands(usize::MAX, &|| CommandOutcome::Opened(session), &is_match);
    }

    fn complete_commands(
        &mut self,
        max_count: usize,
        outcome: &dyn Fn() -> CommandOutcome<A::Reply>,
        is_match: &dyn Fn(&LogOperation<A::Command>) -> bool,
    ) {
        // Only the oldest command counts as progress. If others complete before it, it may be lost.
        if self.pending_commands.complete(max_count, outcome, is_match) {
            self.note_progress();
        }
    }

    /// Completes the requests for a command that was executed or rejected, if they were made on this node.
    fn complete_command(&mut self, operation: &LogOperation<A::Command>, dedup: Dedup<A::Reply>) {
        let &LogOperation::Apply { session, sequence, .. } = operation else { return };
        if matches!(dedup, Dedup::Gap | Dedup::New) {
            // An earlier command of the session is still in flight. This one is sent again.
            self.is_out_of_order = true;
            return;
        }
        let is_own = matches!(self.own_session, OwnSession::Open(own) if own == session);
        if is_own && matches!(dedup, Dedup::Failed(Failure::SessionExpired)) {
            return self.on_own_session_expired(session);
        }
        if is_own && sequence <= self.own_acknowledged
            || !is_own && !self.pending_commands.has_client_sessions()
        {
            return;
        }
        let outcome = || match &dedup {
            Dedup::Duplicate(CachedReply { reply: Some(reply), index, time }) => {
                CommandOutcome::Applied { reply: reply.clone(), index: *index, time: *time }
            }
            Dedup::Failed(failure) => CommandOutcome::Failed(*failure),
            // The entry has no command. Either the request has expired, and then it has its outcome already,
            // or the leader found the command too large.
            Dedup::Duplicate(CachedReply { reply: None, .. }) => CommandOutcome::Failed(Failure::TooLarge),
            Dedup::Gap | Dedup::New => CommandOutcome::Failed(Failure::TimedOut),
        };
        let is_match = |pending: &LogOperation<A::Command>| pending.command_id() == Some((session, sequence));
        if is_own {
            self.own_acknowledged = sequence.min(self.own_sequence);
        }
        // A command of the node's own session has one request. A client may have submitted its command
        // several times.
        self.complete_commands(if is_own { 1 } else { usize::MAX }, &outcome, &is_match);
    }

    /// An idle node whose session has made room for newer ones opens another with its next command.
    fn forget_evicted_session(&mut self) {
        // Rule session.evicted: Restarts of other nodes leave no command of an idle node in doubt.
        if let OwnSession::Open(own) = self.own_session
            && self.own_in_flight() == 0
            && !self.sessions.contains(own)
        {
            self.own_session = OwnSession::Absent;
        }
    }

    /// The node's own session was removed in favour of newer ones. The outcome of its commands in flight is
    /// unknown.
    fn on_own_session_expired(&mut self, session: SessionId) {
        self.own_session = OwnSession::Absent;
        (self.own_sequence, self.own_acknowledged) = Default::default();
        let outcome = || CommandOutcome::Failed(Failure::SessionExpired);
        let is_match = |pending: &LogOperation<A::Command>| {
            pending.command_id().is_some_and(|(pending_session, _)| pending_session == session)
        };
        self.complete_commands(usize::MAX, &outcome, &is_match);
    }

    /// Continues from a state that was loaded from a snapshot. The snapshot may cover pending commands of
    /// this node.
    pub(super) fn on_snapshot_loaded(&mut self, last_included: Position) {
        self.applied = last_included;
        self.commit_index = self.commit_index.max(last_included.index);
        self.is_snapshot_loaded = true;
        self.refused_snapshot = None;
        if !S::FORWARDING {
            return;
        }
        if let OwnSession::Opening(client) = self.own_session
            && let Some(session) = self.sessions.find_by_client(client)
        {
            self.on_session_opened(client, session);
        }
        self.forget_evicted_session();
        let mut place = 0;
        while place < self.pending_commands.len() {
            let before = self.pending_commands.len();
            self.complete_if_applied(place);
            // Completed commands at the front were removed, so the next one has moved forward.
            place = (place + 1).saturating_sub(before - self.pending_commands.len());
        }
    }

    /// Completes a pending command if its session has cached the reply.
    pub(super) fn complete_if_applied(&mut self, place: usize) {
        let Some((_, operation)) = self.pending_commands.get(place) else { return };
        let dedup = self.sessions.deduplicate(operation);
        if let Dedup::Duplicate(_) = dedup {
            let operation = operation.clone();
            self.complete_command(&operation, dedup);
        }
    }

    /// Index of the last applied entry.
    pub const fn applied(&self) -> Index {
        self.applied.index
    }

    /// The commands that this node has in memory and has not applied, the latest first. They may never
    /// commit. After a restart they follow the snapshot, until a leader is known.
    pub fn unapplied(&self) -> impl Iterator<Item = &A::Command> {
        self.raft.unapplied().filter_map(|entry| {
            if let LogOperation::Apply { command, .. } = &entry.operation { command.as_ref() } else { None }
        })
    }
}
