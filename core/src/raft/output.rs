//! The outputs of Raft, derived from its state.
//!
//! `poll` has two halves. `plan_output` chooses the next output and updates the state. `build_output` then
//! borrows the entries or bytes that the output carries.

use super::message::{Campaign, Content, Entry, Message, Round};
use super::read::ReadIndex;
use super::record::Record;
use super::role::{RoleState, Status};
use super::{NoState, Raft, SnapshotState, timing};
use crate::machine::quorum::NodeSet;
use crate::{
    Batch, Command, Index, NodeId, Output, Position, SnapshotRequest, Space, SplitPoll, Term, Write,
};

/// The number of a read. Later reads have greater numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadTicket(pub(super) u64);

/// An event for the application.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a, C, A = NoState> {
    /// These entries are committed and durable on this node. Events cover the log in order and without gaps.
    Committed {
        /// Index of the first entry.
        first_index: Index,
        /// The entries, at least one. Not all of them are commands.
        entries: Batch<'a, Entry<C>>,
    },
    /// The reads up to `through` may be answered now. Earlier events have delivered all entries that were
    /// committed when those reads were requested (Raft 8).
    Readable {
        /// The latest read that this event confirms.
        through: ReadTicket,
    },
    /// The role, the term or the leader has changed. The event is also emitted whenever the members may have
    /// changed, and when this node [is removed](Status::is_removed).
    Status(Status),
    /// The application has to replace its state with this one. This happens after a restart, and on a
    /// follower that has missed compacted entries.
    SnapshotLoaded {
        /// The last entry that the state includes. The next committed entries follow it.
        last_included: Position,
        /// The state of a [`Request::Compact`](super::Request::Compact), on this node or another.
        state: &'a A,
    },
}

impl<C: Command, A: Clone> Event<'_, C, A> {
    /// Brings the application's state up to date: calls `apply` with each committed command and its index and
    /// term, or replaces the state with that of a snapshot. Other events change nothing.
    ///
    /// A command has the position of its [ticket](super::Ticket::Proposed). If
    /// [`applied`](Raft::applied) passes that index without such a call, the command was overwritten, or a
    /// snapshot includes it.
    pub fn apply_to(&self, state: &mut A, mut apply: impl FnMut(&mut A, Position, &C)) {
        match self {
            Self::Committed { first_index, entries } => {
                let mut index = *first_index;
                entries.for_each(|entry| {
                    if let Content::Command(command) = &entry.content {
                        apply(state, Position { term: entry.term, index }, command);
                    }
                    index = index.next();
                });
            }
            Self::SnapshotLoaded { state: loaded, .. } => state.clone_from(loaded),
            Self::Readable { .. } | Self::Status(_) => {}
        }
    }
}

/// The next action, without borrowed contents.
pub enum RaftPlan {
    Save(Write<RecordPlan>),
    Send { to: usize, message: MessagePlan },
    Snapshot(SnapshotRequest),
    Event(EventPlan),
}

/// A record without its borrowed contents.
#[derive(Clone, Copy)]
pub enum RecordPlan {
    HardState,
    Append { after: Index, to: Index },
    Checkpoint { to: Index },
    SnapshotChunk,
}

/// A message without its term and borrowed contents. It is kept small, since it is moved several times.
pub enum MessagePlan {
    RequestVote { term: Term, last_log: Position, campaign: Campaign },
    RequestVoteReply { term: Term, granted: bool, pre_vote: bool },
    AppendEntries { prev_log: Position, to: Index, round: Round, reply_now: bool },
    AppendEntriesReply { matched: Index, round: Round },
    AppendEntriesConflict { prev_index: Index, hint: Position, round: Round },
    HigherTerm,
    InstallSnapshot { round: Round },
    InstallSnapshotReply { round: Round },
    ReadIndex { id: u64 },
    ReadIndexReply { id: u64, index: Index },
    TimeoutNow { last: Index },
    Heartbeat { matched: Position, round: Round, round_trip_micros: u32 },
    HeartbeatReply { round: Round, sent_at: u32, sync_micros: u32 },
    RequestSnapshot,
    CheckMembership,
    Removed { node: NodeId, committed: Position },
}

/// An event without its borrowed contents.
pub enum EventPlan {
    Committed { after: Index, to: Index },
    Readable(ReadIndex),
    Status,
    SnapshotLoaded,
}

impl<C: Command, S: Space, A: SnapshotState> SplitPoll for Raft<C, S, A> {
    type Plan = RaftPlan;

    fn plan_output(&mut self) -> Option<RaftPlan> {
        if self.ledger.has_unsaved() {
            return Some(RaftPlan::Save(self.plan_save()));
        }

        self.start_heartbeat_round();
        if !self.peers_due.is_empty()
            && let Some(plan) = self.plan_send()
        {
            return Some(plan);
        }

        self.plan_event()
    }

    fn build_output(&self, plan: RaftPlan) -> Output<Message<'_, C>, Record<'_, C>, Event<'_, C, A>> {
        match plan {
            RaftPlan::Save(write) => Output::Save(write.map(|record| self.build_record(record))),
            RaftPlan::Send { to, message } => {
                let to = self.peer_id(to).unwrap_or(self.config.id);
                Output::Send { to, message: self.build_message(message) }
            }
            RaftPlan::Snapshot(request) => Output::Snapshot(request),
            RaftPlan::Event(event) => Output::Event(self.build_event(event)),
        }
    }
}

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// Chooses the next record to save, in this order: a checkpoint, a withdrawal, the term and vote,
    /// entries, a snapshot chunk. The record that leaves nothing unsaved closes the epoch, so its receipt
    /// releases the messages that wait.
    fn plan_save(&mut self) -> Write<RecordPlan> {
        let has_unsaved_chunk = self.incoming.as_ref().is_some_and(|incoming| !incoming.is_chunk_saved);
        let saved_index = self.log.saved();
        let last_index = self.log.last().index;
        let withdrawn_after = if S::WITHDRAWALS { self.unsaved.withdrawn_after.take() } else { None };

        let record = if self.unsaved.checkpoint {
            self.unsaved.checkpoint = false;
            self.unsaved.hard_state = false;
            self.log.set_saved(last_index);
            // A checkpoint has no commit index.
            self.stored_commit.saved = Index::default();
            RecordPlan::Checkpoint { to: last_index }
        } else if let Some(after) = withdrawn_after {
            RecordPlan::Append { after, to: after }
        } else if self.unsaved.hard_state {
            self.unsaved.hard_state = false;
            RecordPlan::HardState
        } else if saved_index < last_index || self.unsaved.commit {
            let to = self.log.batch_end(saved_index, self.config.record_bytes as u64);
            self.log.set_saved(to);
            self.unsaved.commit = false;
            self.stored_commit.saved = self.known_commit().min(to);
            self.stored_commit.saved_at = self.now;
            RecordPlan::Append { after: saved_index, to }
        } else {
            if let Some(incoming) = &mut self.incoming {
                incoming.is_chunk_saved = true;
            }
            RecordPlan::SnapshotChunk
        };

        let closes_epoch = self.log.saved() == last_index
            && !self.unsaved.commit
            && !(S::WITHDRAWALS && self.unsaved.hard_state)
            && (matches!(record, RecordPlan::SnapshotChunk) || !has_unsaved_chunk);
        if S::ADAPTIVE_TIMING {
            self.timing.on_write(&self.ledger, self.now);
        }
        self.ledger.write(record, closes_epoch)
    }

    /// Chooses the next message. The peers take turns, so that a long backlog for one does not starve the
    /// others.
    #[cfg_attr(target_pointer_width = "32", inline(never))]
    fn plan_send(&mut self) -> Option<RaftPlan> {
        while let Some(to) = self.peers_due.next_wrapping(self.next_peer) {
            let message = match (self.plan_reply(to), &self.state) {
                (Some(reply), _) => Some(reply),
                (None, RoleState::Follower(follower)) if follower.leader == Some(to) => {
                    self.plan_follower_reply(to)
                }
                (None, RoleState::Follower(_)) => None,
                (None, RoleState::Candidate(_)) => self.plan_request_vote(to),
                (None, RoleState::Leader(_)) => self.plan_append_entries(to),
            };

            if let Some(message) = message {
                self.next_peer = (to + 1) % NodeSet::MAX_NODES;
                return Some(RaftPlan::Send { to, message });
            }
            self.peers_due.remove(to);
        }
        None
    }

    /// Returns true if the next output is a write.
    pub(crate) const fn has_unsaved(&self) -> bool {
        self.ledger.has_unsaved()
    }

    pub(crate) const fn report_status(&mut self) {
        self.status_due = true;
    }

    /// Chooses the next event, in this order: a loaded state, a status, a snapshot to load, committed
    /// entries, confirmed reads, a snapshot to write, a chunk to read. A pending snapshot load blocks the
    /// entries and the reads.
    fn plan_event(&mut self) -> Option<RaftPlan> {
        if self.status_due {
            // Loading a snapshot makes a status due, so the common path needs no check for a state.
            if self.plan_loaded_state() {
                return Some(RaftPlan::Event(EventPlan::SnapshotLoaded));
            }
            self.check_own_removal();
            self.status_due = false;
            return Some(RaftPlan::Event(EventPlan::Status));
        }
        if self.pending_load.is_some() {
            return self.plan_load_snapshot().map(RaftPlan::Snapshot);
        }

        let after = self.last_applied;
        // Rule raft.apply.durable: An entry is applied only after it is durable on this node, so a crash
        // cannot undo it.
        let to = self.commit_index.min(self.log.durable());
        // Rule raft.apply.term: An entry is applied only after the current term is durable.
        // Otherwise a crash could erase the term, but leave a snapshot of the applied entries. The node would
        // restart in an earlier term, and the leader of that term does not know that those entries are
        // committed.
        if after < to && self.ledger.is_durable(self.hard_state_epoch) {
            self.last_applied = to;
            self.check_own_removal();
            return Some(RaftPlan::Event(EventPlan::Committed { after, to }));
        }

        if let Some(read_index) = self.reads.take_readable(self.last_applied) {
            return Some(RaftPlan::Event(EventPlan::Readable(read_index)));
        }
        if self.unwritten_snapshot.is_some()
            && let Some(request) = self.plan_write_snapshot()
        {
            return Some(RaftPlan::Snapshot(request));
        }
        self.plan_read_snapshot().map(RaftPlan::Snapshot)
    }

    /// Turns a planned record into a record that borrows its entries or bytes from this node.
    fn build_record(&self, record: RecordPlan) -> Record<'_, C> {
        let Self { term, vote, snapshot, .. } = *self;
        match record {
            RecordPlan::HardState => Record::HardState { owner: self.owner(), term, vote },
            RecordPlan::Append { after, to } => Record::Append {
                after,
                commit: self.stored_commit.saved,
                entries: self.log.entries(after, to),
            },
            RecordPlan::Checkpoint { to } if S::IS_ON_HEAP && !self.log.spans().is_empty() => {
                Record::PartialCheckpoint {
                    owner: self.owner(),
                    term,
                    vote,
                    snapshot: Batch::from_slice(self.snapshot.as_slice()),
                    snapshots_from: self.oldest_snapshot(),
                    spans: Batch::from_slice(self.log.spans()),
                    entries: self.log.entries(self.log.base().index, to),
                }
            }
            RecordPlan::Checkpoint { to } => Record::Checkpoint {
                owner: self.owner(),
                term,
                vote,
                snapshot,
                entries: self.log.entries(self.log.base().index, to),
            },
            RecordPlan::SnapshotChunk => match &self.incoming {
                Some(incoming) => Record::SnapshotChunk {
                    snapshot: incoming.id,
                    offset: incoming.offset,
                    bytes: &incoming.chunk,
                },
                // The incoming snapshot was dropped after its chunk was staged. The epoch still needs a write
                // to close it, and repeating the term and vote is harmless.
                None => Record::HardState { owner: self.owner(), term, vote },
            },
        }
    }

    /// Turns a planned message into a message with its term and its borrowed contents.
    fn build_message(&self, message: MessagePlan) -> Message<'_, C> {
        let term = self.term;
        match message {
            MessagePlan::RequestVote { term, last_log, campaign } => {
                Message::RequestVote { term, last_log, campaign }
            }
            MessagePlan::RequestVoteReply { term, granted, pre_vote } => {
                Message::RequestVoteReply { term, granted, pre_vote }
            }
            MessagePlan::AppendEntries { prev_log, to, round, reply_now } => {
                let entries = self.log.entries(prev_log.index, to);
                Message::AppendEntries {
                    term,
                    prev_log,
                    entries,
                    leader_commit: self.commit_index,
                    round,
                    reply_now,
                }
            }
            MessagePlan::AppendEntriesReply { matched, round } => {
                Message::AppendEntriesReply { term, matched, round }
            }
            MessagePlan::AppendEntriesConflict { prev_index, hint, round } => {
                Message::AppendEntriesConflict { term, prev_index, hint, round }
            }
            MessagePlan::InstallSnapshot { round } => self.build_install_snapshot(round),
            MessagePlan::InstallSnapshotReply { round } => self.build_install_snapshot_reply(round),
            MessagePlan::ReadIndex { id } => Message::ReadIndex { term, id },
            MessagePlan::ReadIndexReply { id, index } => Message::ReadIndexReply { term, id, index },
            MessagePlan::TimeoutNow { last } => Message::TimeoutNow { term, last },
            MessagePlan::Heartbeat { matched, round, round_trip_micros } => {
                let leader_commit = self.commit_index;
                let sent_at = if S::ADAPTIVE_TIMING { timing::stamp(self.now) } else { 0 };
                // Without adaptive timing, the leader sends 0, because its estimate of the round trip never
                // falls. Sending the estimate would lengthen the timeouts of all followers permanently.
                let round_trip_micros = if S::ADAPTIVE_TIMING { round_trip_micros } else { 0 };
                Message::Heartbeat { term, matched, leader_commit, round, sent_at, round_trip_micros }
            }
            MessagePlan::HeartbeatReply { round, sent_at, sync_micros } => Message::HeartbeatReply {
                term,
                round,
                sent_at,
                sync_micros,
                promise_micros: self.promise_micros(),
            },
            MessagePlan::RequestSnapshot => Message::RequestSnapshot {
                term,
                applied: self.applied(),
                round: self.snapshot_request_round(),
            },
            MessagePlan::HigherTerm => Message::HigherTerm { term },
            MessagePlan::CheckMembership => Message::CheckMembership,
            MessagePlan::Removed { node, committed } => Message::Removed { node, committed },
        }
    }

    fn build_event(&self, event: EventPlan) -> Event<'_, C, A> {
        match event {
            EventPlan::Committed { after, to } => {
                Event::Committed { first_index: after.next(), entries: self.log.entries(after, to) }
            }
            EventPlan::Readable(read_index) => Event::Readable { through: read_index.through },
            EventPlan::Status => Event::Status(self.status()),
            EventPlan::SnapshotLoaded => match &self.loaded_state {
                Some(loaded) => {
                    Event::SnapshotLoaded { last_included: loaded.last_included, state: &loaded.state }
                }
                // The state stays until the next plan, so this is only a placeholder.
                None => Event::Status(self.status()),
            },
        }
    }

    /// The recipient of a planned message.
    #[cfg(feature = "alloc")]
    pub(crate) fn recipient(&self, plan: &RaftPlan) -> Option<NodeId> {
        match *plan {
            RaftPlan::Send { to, .. } => self.peer_id(to),
            RaftPlan::Save(_) | RaftPlan::Snapshot(_) | RaftPlan::Event(_) => None,
        }
    }
}
