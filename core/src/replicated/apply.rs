//! Application of entries: the only place where the replicated state changes.

use super::pending::CommandOutcome;
use super::session::{CachedReply, Dedup};
use super::{Failure, LogOperation, OwnSession, Pace, Replicated, Sequence, SessionId, StampedOperation};
use crate::application::{Application, EntryMeta};
use crate::raft::Content;
use crate::space::Profile;
use crate::{CommandIndex, Index, Position, Space};

type Stamped<A, S> = StampedOperation<<A as Application>::Command, <S as Space>::Profile>;

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// Applies the next committed entry. Returns false if there is none in memory, if the driver has paused
    /// the application, or if the entry activates an unknown version or other limits.
    pub(super) fn apply_next(&mut self) -> bool {
        if S::IS_ON_HEAP && self.pace == Pace::Paused {
            return false;
        }
        let Some((position, stamped_operation)) = self.next_entry() else { return false };

        let new_version = match stamped_operation {
            Some(StampedOperation { operation: LogOperation::Upgrade { version, .. }, .. }) => version,
            Some(_) | None => 0, // The entry is not an upgrade.
        };
        // Rule replicated.upgrade.outdated: A release applies nothing under a version that it does not know.
        if new_version > A::VERSION {
            self.is_outdated = true;
            return false;
        }
        if stamped_operation.as_ref().is_some_and(|stamped| self.sets_other_limits(&stamped.operation)) {
            self.has_other_limits = true;
            return false;
        }

        if S::IS_ON_HEAP && self.pace == Pace::One {
            self.pace = Pace::Paused;
        }
        self.applied = position;
        let stamp = stamped_operation.as_ref().map(|stamped| stamped.time);
        let time = self.clock.on_applied(position.term, stamp, self.now);

        if let Some(StampedOperation { wall_time, operation, .. }) = &stamped_operation {
            let wall_time = S::Profile::from_logged(*wall_time);
            let mut meta =
                EntryMeta { wall_time, ..EntryMeta::new(CommandIndex::from_log(position.index), time) };
            self.migrate(meta, new_version);
            meta.version = self.version();

            self.application.tick(meta);
            self.apply(meta, operation);
            if S::IS_ON_HEAP
                && let Some(command) = operation.command()
            {
                self.batched.add(A::batch_len(command));
            }
            if S::IS_ON_HEAP {
                self.note_overdue_timers(meta);
            }

            #[cfg(feature = "alloc")]
            {
                self.emitted = self.application.take_events().into();
            }
        }

        self.clock.on_role(self.raft.status().term, self.raft.leader_first_index(), position.index, self.now);
        true
    }

    /// The position of the next committed entry to apply, and its operation. An entry that Raft has appended
    /// for its own purposes has no operation.
    fn next_entry(&self) -> Option<(Position, Option<Stamped<A, S>>)> {
        if self.applied.index >= self.commit_index {
            return None;
        }

        let index = self.applied.index.next();
        let entry = self.raft.entry(index)?;
        let content = match &entry.content {
            Content::Noop | Content::Placeholder | Content::Membership(_) | Content::LeaveJoint => None,
            Content::Command(stamped) => Some(stamped.clone()),
        };
        Some((Position { term: entry.term, index }, content))
    }

    /// Executes the operation of a committed entry: opens a session, or executes a command unless it is a
    /// duplicate.
    fn apply(&mut self, entry: EntryMeta, operation: &LogOperation<A::Command>) {
        match operation {
            LogOperation::OpenSession { client_id, .. } if S::FORWARDING => {
                let session = self.sessions.open(*client_id, entry.index.to_log());
                self.on_session_opened(*client_id, session);
                self.forget_evicted_session();
            }
            LogOperation::Apply { session, sequence, acknowledged, command } if S::FORWARDING => {
                let mut dedup = self.sessions.deduplicate(operation);
                self.sessions.record_use(*session, *acknowledged, entry.index.to_log());

                // Rule session.once: A command takes effect once, even if its node sends it again.
                if let Dedup::New = dedup {
                    let reply =
                        command.as_ref().map(|command| self.application.apply_as_root(entry, command));
                    let cached = CachedReply { reply, index: entry.index.to_log(), time: entry.time };
                    self.sessions.cache_reply(*session, cached.clone());
                    dedup = Dedup::Executed(cached);
                }

                if self.own_session == OwnSession::Open(*session) {
                    self.on_own_command(*sequence, dedup);
                }
            }
            LogOperation::Call { call, command } if !S::FORWARDING => {
                self.apply_call(entry, call, command.as_ref())
            }
            // The tick and the migrations have run already.
            LogOperation::Tick | LogOperation::Upgrade { .. } => {}
            // These operations belong to a profile that this cluster does not use, so no leader appends them.
            LogOperation::OpenSession { .. } | LogOperation::Apply { .. } | LogOperation::Call { .. } => {}
        }
    }

    /// Returns true if an operation was executed before, so that it needs no new log entry.
    pub(super) fn is_applied(&self, operation: &LogOperation<A::Command>) -> bool {
        matches!(self.sessions.deduplicate(operation), Dedup::Executed(_))
    }

    /// Adopts a newly opened session if this node has requested it, so that the pending commands can be sent.
    fn on_session_opened(&mut self, client_id: u64, session: SessionId) {
        if self.own_session != OwnSession::Opening(client_id) {
            return;
        }

        self.own_session = OwnSession::Open(session);
        self.pending_commands.complete_oldest(None);
        self.resend_commands();
    }

    /// Handles an applied entry with a command of this node.
    fn on_own_command(&mut self, sequence: Sequence, dedup: Dedup<A::Reply>) {
        match dedup {
            Dedup::Executed(cached) => self.complete_command(sequence, cached),
            // An earlier command is missing from the log, so this one has to be sent again after it.
            Dedup::Gap => self.is_out_of_order = true,
            Dedup::SessionExpired => self.on_own_session_expired(),
            Dedup::New | Dedup::OutOfRange => {}
        }
    }

    /// Completes the oldest command in flight with the `cached` reply. Does nothing if `sequence` belongs to
    /// another command, such as a late duplicate of a completed one.
    fn complete_command(&mut self, sequence: Sequence, cached: CachedReply<A::Reply>) {
        let is_oldest = self.pending_commands.in_flight() > 0 && sequence == self.own_acknowledged.next();
        if !is_oldest {
            return;
        }

        let outcome = match cached.reply {
            Some(reply) => CommandOutcome::Applied { reply, index: cached.index, time: cached.time },
            // The entry has no command, because the leader found the command too large, or because the
            // request has expired. After an expiry, no caller waits for this outcome.
            None => CommandOutcome::Failed(Failure::TooLarge),
        };
        self.pending_commands.complete_oldest(Some(outcome));
        self.own_acknowledged = sequence;
        self.note_progress();
    }

    /// Forgets the node's own session if it was evicted while idle, so that the next command opens a new one.
    /// A command that was sent in the evicted session would fail with an unknown outcome.
    pub(super) fn forget_evicted_session(&mut self) {
        // Rule session.evicted: Restarts of other nodes leave no command of an idle node in doubt.
        if let OwnSession::Open(session) = self.own_session
            && self.pending_commands.in_flight() == 0
            && !self.sessions.contains(session)
        {
            self.own_session = OwnSession::Absent;
        }
    }

    /// Fails all commands in flight, because this node's session was evicted together with its cached
    /// replies. The node cannot tell whether those commands were executed, so it must not send them again in
    /// a new session.
    fn on_own_session_expired(&mut self) {
        for _ in 0..self.pending_commands.in_flight() {
            self.pending_commands.complete_oldest(Some(CommandOutcome::Failed(Failure::SessionExpired)));
        }

        self.own_session = OwnSession::Absent;
        self.note_progress();
    }

    /// Continues from a state that was loaded from a snapshot. The snapshot may cover pending commands of
    /// this node.
    pub(super) fn on_snapshot_loaded(&mut self, last_included: Position) {
        self.applied = last_included;
        self.commit_index = self.commit_index.max(last_included.index);
        self.is_snapshot_loaded = true;
        #[cfg(feature = "alloc")]
        self.emitted.clear();
        self.refused_snapshot = None;
        if S::IS_ON_HEAP {
            self.batched = Default::default();
        }
        if !S::FORWARDING {
            return;
        }

        if let OwnSession::Opening(client) = self.own_session
            && let Some(session) = self.sessions.find_by_client(client)
        {
            self.on_session_opened(client, session);
        }
        self.forget_evicted_session();

        // This node never applies the entries in the snapshot, so it takes their replies from the session.
        for _ in 0..self.pending_commands.in_flight() {
            let oldest = self.pending_commands.completed_count();
            let Some(operation @ &LogOperation::Apply { sequence, .. }) =
                self.pending_commands.prepare(oldest, self.own_session, self.own_acknowledged)
            else {
                break;
            };
            let Dedup::Executed(cached) = self.sessions.deduplicate(operation) else { break };
            self.complete_command(sequence, cached);
        }
    }

    /// Index of the last applied entry.
    pub const fn applied(&self) -> Index {
        self.applied.index
    }

    /// The number of commands that are committed but not applied, with each command of a
    /// [batch](Application::batch_len). The count is extrapolated if more than 256 entries wait, or if some
    /// are only on the disk.
    pub fn committed_backlog(&self) -> u64 {
        const MAX_SAMPLES: u64 = 256;

        let waiting = self.raft.status().commit.get().saturating_sub(self.applied.index.get());
        let stride = waiting.div_ceil(MAX_SAMPLES).max(1);
        let indexes = (1..=waiting / stride).map(|step| Index::new(self.applied.index.get() + step * stride));

        let mut entries = 0;
        let mut commands = 0;
        for entry in indexes.filter_map(|index| self.raft.entry(index)) {
            entries += 1;
            if let Content::Command(stamped) = &entry.content {
                commands += stamped.operation.command().map_or(0, A::batch_len) as u64;
            }
        }
        waiting.saturating_mul(commands).checked_div(entries).unwrap_or(waiting)
    }

    /// The unapplied commands that this node has in memory, newest first. They may never commit. After a
    /// restart, these are all commands after the snapshot until a leader is known.
    pub fn unapplied(&self) -> impl Iterator<Item = &A::Command> {
        self.raft.unapplied().filter_map(|entry| entry.operation.command())
    }
}
