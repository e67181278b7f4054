//! Outputs of a replicated application, derived from its state.

use super::pending::PendingChange;
use super::{
    Failure, LogOperation, Outcome, OwnSession, RefusedSnapshot, Replicated, StampedOperation, StateSnapshot,
    Ticket,
};
use crate::application::{Application, Timestamp};
use crate::batch::Batch;
use crate::codec::encoded_bytes;
use crate::raft::output::{EventPlan, RaftPlan};
use crate::raft::{self, AbandonedFill, Content, Status};
use crate::space::{HeapOnly, Profile, Standard, Window};
use crate::{Index, NodeId, Output, OutputOf, Position, SnapshotId, Space, SplitPoll};
use core::fmt;

/// A message between peers.
#[derive(Debug)]
pub enum Message<'a, C, P: Profile = Standard> {
    /// A message of Raft.
    Raft(raft::Message<'a, StampedOperation<C, P>>),
    /// Operations that were requested on the sender, for the leader's log.
    Forward {
        /// The version of the application that has to be active before them. 0 if the sender requires none.
        version: u8,
        /// In the order of their session.
        operations: Batch<'a, LogOperation<C>>,
    },
    /// Follows forwarded operations that have made no progress, and asks the leader where its log ends.
    Flush {
        /// Identifies the request.
        id: u64,
    },
    /// Reply to [`Flush`](Self::Flush).
    FlushReply {
        /// The ID of the request.
        id: u64,
        /// The leader's last entry. An operation that was sent before the request is not appended after it.
        last: Index,
    },
}

/// An event for the application.
pub enum Event<'a, A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize> {
    /// A request has completed.
    RequestCompleted {
        /// Identifies the request.
        ticket: Ticket,
        /// Reported once, and only on the node that has accepted the request.
        outcome: Outcome<A>,
    },
    /// The application has emitted a notification. Every node reports it.
    Notification(A::Notification),
    /// The state was loaded from a snapshot. This node skips the notifications of all entries that the
    /// snapshot covers. A client that waits for one must query the state instead.
    SnapshotLoaded {
        /// The last entry that the state covers.
        last_included: Position,
    },
    /// A snapshot was due, but could not have been read back. The node keeps its log, and refuses commands
    /// once that is full. Correct the encoding and restart the node.
    SnapshotRefused(RefusedSnapshot),
    /// The role, the term, the leader or the [version](Replicated::version) changed.
    Status(Status),
    /// Write this snapshot, so that the log can be compacted.
    WriteSnapshot {
        /// The last entry that the snapshot covers.
        last_included: Position,
        /// The state to write.
        snapshot: StateSnapshot<'a, A, S, SESSIONS, REPLIES>,
    },
    /// Read a whole snapshot, from which the application restores its state.
    LoadSnapshot {
        /// The snapshot to read.
        snapshot: SnapshotId,
    },
    /// Read a chunk of a snapshot.
    ReadSnapshot {
        /// The peer that receives the chunk, or this node.
        to: NodeId,
        /// The snapshot to read.
        snapshot: SnapshotId,
        /// Position of the first byte.
        offset: u64,
        /// Number of bytes, at most [`Space::CHUNK`].
        len: usize,
    },
    /// Read entries of a [log on the disk](super::Settings::log_bytes).
    ReadEntries {
        /// Index of the first one.
        first: Index,
    },
    /// A follower that was being filled has to begin again with a new snapshot.
    FillAbandoned(AbandonedFill),
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize> fmt::Debug
    for Event<'_, A, S, SESSIONS, REPLIES>
{
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RequestCompleted { ticket, outcome } => {
                write!(f, "RequestCompleted({ticket:?}, {outcome:?})")
            }
            Self::Notification(notification) => write!(f, "Notification({notification:?})"),
            Self::SnapshotLoaded { last_included } => write!(f, "SnapshotLoaded({last_included})"),
            Self::SnapshotRefused(refused) => write!(f, "SnapshotRefused({refused:?})"),
            Self::Status(status) => write!(f, "{status:?}"),
            Self::WriteSnapshot { last_included, .. } => write!(f, "WriteSnapshot({last_included})"),
            Self::LoadSnapshot { snapshot } => write!(f, "LoadSnapshot({snapshot:?})"),
            Self::ReadSnapshot { to, snapshot, offset, len } => {
                write!(f, "ReadSnapshot({to}, {snapshot:?}, {offset}, {len})")
            }
            Self::ReadEntries { first } => write!(f, "ReadEntries({first})"),
            Self::FillAbandoned(abandoned) => write!(f, "{abandoned:?}"),
        }
    }
}

/// The next action, without borrowed contents.
pub enum ReplicatedPlan<A: Application> {
    Raft(RaftPlan),
    Forward { to: NodeId, from: usize, until: usize },
    Flush { to: NodeId, id: u64 },
    FlushReply { to: NodeId, id: u64 },
    RequestCompleted { ticket: Ticket, outcome: Outcome<A> },
    Notification(A::Notification),
    SnapshotLoaded,
    SnapshotRefused(RefusedSnapshot),
    WriteSnapshot,
    ReadEntries(Index),
    FillAbandoned(AbandonedFill),
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize> SplitPoll
    for Replicated<A, S, SESSIONS, REPLIES>
{
    type Plan = ReplicatedPlan<A>;

    fn plan_output(&mut self) -> Option<ReplicatedPlan<A>> {
        self.update_route();
        // Rule replicated.upgrade.idle: An upgrade takes effect without a command.
        if self.raft.leader_first_index().is_some() {
            self.propose_required_version();
        }
        self.propose_pending();
        self.propose_tick();
        if Self::DEFERS {
            self.propose_if_due();
        }
        loop {
            if let Some(plan) = self.plan_raft() {
                return Some(plan);
            }
            if let Some(plan) = self.plan_forward() {
                return Some(plan);
            }
            if core::mem::take(&mut self.is_snapshot_loaded) {
                return Some(ReplicatedPlan::SnapshotLoaded);
            }
            if let Some(notification) = self.application.next_notification() {
                // Rule replicated.notice.notification: A client on any node may wait for a notification.
                if A::NOTIFIES_CLIENTS {
                    self.raft.announce_commit_to_all();
                }
                return Some(ReplicatedPlan::Notification(notification));
            }
            if let Some((ticket, outcome)) = self.pending_commands.take_completed() {
                return Some(ReplicatedPlan::RequestCompleted { ticket, outcome: outcome.into() });
            }
            if !self.apply_next() && !self.resend_if_lost() {
                break;
            }
            if Self::DEFERS {
                self.propose_urgent();
            }
            // The entry may have opened the node's own session, for which commands wait. Lost ones are due as
            // well.
            self.propose_pending();
        }
        self.plan_flush()
            .or_else(|| self.plan_change_outcome())
            .or_else(|| self.plan_query_reply())
            .or_else(|| self.plan_expired())
            .or_else(|| {
                if self.raft.is_log_on_disk() { self.plan_log_on_disk() } else { self.plan_write_snapshot() }
            })
    }

    fn build_output(&self, plan: ReplicatedPlan<A>) -> OutputOf<'_, Self> {
        match plan {
            ReplicatedPlan::Raft(plan) => match self.raft.build_output(plan) {
                Output::Save(write) => Output::Save(write),
                Output::Send { to, message } => Output::Send { to, message: Message::Raft(message) },
                Output::Event(event) => Output::Event(self.build_event(event)),
            },
            ReplicatedPlan::Forward { to, from, until } if S::FORWARDING => {
                let version = self.required_version.latest;
                let operations = self.pending_commands.operations(from, until);
                Output::Send { to, message: Message::Forward { version, operations } }
            }
            ReplicatedPlan::Flush { to, id } if S::FORWARDING => {
                Output::Send { to, message: Message::Flush { id } }
            }
            ReplicatedPlan::FlushReply { to, id } if S::FORWARDING => {
                Output::Send { to, message: Message::FlushReply { id, last: self.raft.last_entry().index } }
            }
            ReplicatedPlan::RequestCompleted { ticket, outcome } => {
                Output::Event(Event::RequestCompleted { ticket, outcome })
            }
            ReplicatedPlan::Notification(notification) => Output::Event(Event::Notification(notification)),
            ReplicatedPlan::ReadEntries(first) if S::IS_ON_HEAP => {
                Output::Event(Event::ReadEntries { first })
            }
            ReplicatedPlan::FillAbandoned(fill) if S::IS_ON_HEAP => Output::Event(Event::FillAbandoned(fill)),
            // Outputs of features that the profile lacks are never planned.
            ReplicatedPlan::SnapshotLoaded
            | ReplicatedPlan::Forward { .. }
            | ReplicatedPlan::Flush { .. }
            | ReplicatedPlan::FlushReply { .. }
            | ReplicatedPlan::ReadEntries(_)
            | ReplicatedPlan::FillAbandoned(_) => {
                Output::Event(Event::SnapshotLoaded { last_included: self.applied })
            }
            ReplicatedPlan::SnapshotRefused(refused) => Output::Event(Event::SnapshotRefused(refused)),
            ReplicatedPlan::WriteSnapshot => {
                Output::Event(Event::WriteSnapshot { last_included: self.applied, snapshot: self.snapshot() })
            }
        }
    }
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// The next action of Raft, except events that this layer handles itself.
    pub(super) fn plan_raft(&mut self) -> Option<ReplicatedPlan<A>> {
        loop {
            let plan = self.raft.plan_output()?;
            match plan {
                RaftPlan::Event(EventPlan::Committed { to, .. }) => self.commit_index = to,
                RaftPlan::Event(EventPlan::Readable { through, read_index }) => {
                    self.confirmed = (through, read_index);
                }
                RaftPlan::Save(_) | RaftPlan::Send { .. } | RaftPlan::Event(_) => {
                    return Some(ReplicatedPlan::Raft(plan));
                }
            }
        }
    }

    /// Follows a change of the leader: pending commands are sent again, and a new leader sets its clock.
    pub(super) fn update_route(&mut self) {
        let status = self.raft.status();
        let route = (status.leader, status.term);
        if self.leader_route != route {
            self.leader_route = route;
            self.deferred = Default::default();
            // Rule replicated.upgrade.again: An upgrade that was lost with a leadership is appended again.
            self.required_version.appended = 0;
            // Rule session.resend: Pending commands are sent again when the leader changes.
            self.pending_commands.resend();
            self.note_progress();
            self.propose_unlogged_time();
        }
        self.clock.on_role(status.term, self.raft.leader_first_index(), self.applied.index, self.now);
        if self.raft.leader_first_index().is_none() {
            self.last_stamp = Timestamp::default();
            self.record_tick(Timestamp::default());
        }
    }

    /// The end of the operations that can be sent. Commands wait until their session is open.
    fn sendable_end(&self) -> usize {
        match self.own_session {
            OwnSession::Open(_) => self.pending_commands.len(),
            OwnSession::Absent | OwnSession::Opening(_) => self.pending_commands.after_oldest(),
        }
    }

    /// On a leader, appends pending commands to the log.
    fn propose_pending(&mut self) {
        if !S::FORWARDING || self.raft.leader_first_index().is_none() {
            return;
        }

        for at in self.pending_commands.sent_count()..self.sendable_end() {
            let Some(operation) = self.pending_commands.prepare(at, self.own_acknowledged) else { return };
            let operation = operation.clone();

            let is_proposed = !self.is_waiting_for_transfer() && self.propose_or_defer(operation);
            if !is_proposed {
                return;
            }
            self.pending_commands.mark_sent(at + 1);
        }
    }

    /// Appends an operation to the leader's log. Returns whether there was space.
    pub(super) fn propose(&mut self, operation: LogOperation<A::Command>) -> bool {
        // Rule replicated.upgrade.first: The required version precedes each operation in the log.
        let has_version = self.propose_required_version();
        has_version && self.append(operation)
    }

    /// Appends an operation with its header. Returns whether there was space.
    pub(super) fn append(&mut self, operation: LogOperation<A::Command>) -> bool {
        let is_tick = matches!(operation, LogOperation::Tick);
        let time = self.clock.stamp(self.now).max(self.last_stamp);
        let entry = StampedOperation { time, wall_time: self.wall_time, operation };
        if self.raft.propose(self.now, entry).is_err() {
            return false;
        }

        self.last_stamp = time;
        self.ends_with_command = !is_tick;
        if is_tick {
            self.record_tick(time);
        }
        true
    }

    fn record_tick(&mut self, time: Timestamp) {
        if let Some(timer) = self.host_timer.get_mut() {
            timer.last_tick = time;
        }
    }

    /// On a new leader, logs the time that has passed under its predecessor since the last entry.
    #[cold]
    fn propose_unlogged_time(&mut self) {
        let Some(first) = self.raft.leader_first_index() else { return };
        let is_stamped = |count| {
            let entry = self.raft.entry(self.applied.index.forward(count));
            entry.is_none_or(|entry| matches!(entry.content, Content::Command(_)))
        };
        // Rule clock.unlogged: A new leader adds time only if it has applied all timestamps in its log.
        let is_current = !(1..first.since(self.applied.index)).any(is_stamped);
        if let Some(time) = self.clock.unlogged_time()
            && is_current
            && self.has_deadline()
        {
            self.last_stamp = self.last_stamp.max(time);
            self.propose(LogOperation::Tick);
        }
    }

    /// Appends the operations of another node to the leader's log, as long as there is space. The other node
    /// repeats the remaining ones.
    pub(super) fn on_forward(
        &mut self,
        from: NodeId,
        version: u8,
        operations: Batch<'_, LogOperation<A::Command>>,
    ) {
        if self.raft.leader_first_index().is_none() || !self.raft.is_peer(from) || version > A::VERSION {
            return;
        }

        // Rule replicated.upgrade.forward: A leader adopts the version that a follower requires.
        self.require_version(version);
        // Rule clock.batch: A leader that was elected since the last poll sets its clock before it stamps an
        // entry.
        self.update_route();
        let _ = operations.try_for_each_owned(|mut operation| {
            if let LogOperation::Apply { command, .. } = &mut operation {
                // Rule replicated.forward.size: The leader skips the number of a command that is too large
                // for it. The sender then reports that, and its later commands go on.
                command.take_if(|command| encoded_bytes(command) > self.max_command_bytes());
            }
            if self.is_applied(&operation)
                || !self.is_waiting_for_transfer() && self.propose_or_defer(operation)
            {
                Ok(())
            } else {
                Err(())
            }
        });
        // Rule replicated.notice.forward: A follower learns at once that its commands are committed.
        self.raft.announce_commit_to(from);
    }

    /// On a follower, sends pending commands to the leader.
    fn plan_forward(&mut self) -> Option<ReplicatedPlan<A>> {
        let to = self.leader_route.0.filter(|_| S::FORWARDING && self.raft.leader_first_index().is_none())?;
        let from = self.pending_commands.sent_count();
        let sendable_end = self.sendable_end();
        if from >= sendable_end {
            return None;
        }

        let until = self.pending_commands.batch_end(sendable_end, self.raft.config().append_bytes as u64);
        for at in from..until {
            self.pending_commands.prepare(at, self.own_acknowledged);
        }
        self.pending_commands.mark_sent(until);

        Some(ReplicatedPlan::Forward { to, from, until })
    }

    /// The reply to the oldest query, once the state includes its read index.
    fn plan_query_reply(&mut self) -> Option<ReplicatedPlan<A>> {
        let first =
            self.pending_queries.get(0).filter(|first| S::READS && first.read_ticket <= self.confirmed.0)?;
        // Rule read.steady: Later reads do not raise the index for which a query waits.
        if first.read_ticket > self.readable.0 {
            self.readable = self.confirmed;
        }
        // Rule read.applied: A query is answered only after the state reaches its read index.
        if self.readable.1 > self.applied.index {
            return None;
        }
        let (ticket, reply) =
            (first.ticket, self.application.query(self.clock.estimate(self.now), &first.query));
        self.pending_queries.pop_front();
        Some(ReplicatedPlan::RequestCompleted { ticket, outcome: Outcome::Queried(reply) })
    }

    fn plan_expired(&mut self) -> Option<ReplicatedPlan<A>> {
        if !S::FORWARDING && !S::READS {
            return None;
        }

        let ticket = self.expire_request()?;
        Some(ReplicatedPlan::RequestCompleted { ticket, outcome: Outcome::Failed(super::Failure::TimedOut) })
    }

    /// Reports that a membership change was committed, replaced by another entry, or not committed in time.
    fn plan_change_outcome(&mut self) -> Option<ReplicatedPlan<A>> {
        let PendingChange { ticket, requested_at, entry } =
            self.pending_change.filter(|_| S::MEMBERSHIP_CHANGES)?;
        let outcome = if self.applied.index < entry.index {
            if self.now < requested_at.after(self.limits.request_timeout) {
                return None;
            }
            Outcome::Failed(Failure::TimedOut)
        } else if self.raft.contains(entry) {
            Outcome::MembersChanged
        } else {
            Outcome::Failed(Failure::TimedOut)
        };
        self.pending_change = None;
        Some(ReplicatedPlan::RequestCompleted { ticket, outcome })
    }

    fn build_event(
        &self,
        event: raft::Event<'_, StampedOperation<A::Command, S::Profile>>,
    ) -> Event<'_, A, S, SESSIONS, REPLIES> {
        match event {
            raft::Event::Status(_) | raft::Event::Committed { .. } | raft::Event::Readable { .. } => {
                Event::Status(self.status())
            }
            raft::Event::LoadSnapshot { snapshot } => Event::LoadSnapshot { snapshot },
            raft::Event::ReadSnapshot { to, snapshot, offset, len } => {
                Event::ReadSnapshot { to, snapshot, offset, len }
            }
        }
    }

    /// The next committed entry that is not applied: its position, and its operation unless it is empty.
    pub(super) fn next_entry(&self) -> Option<(Position, Option<StampedOperation<A::Command, S::Profile>>)> {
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
}
