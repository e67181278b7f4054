//! The invariants of Raft, checked on the records and messages of all nodes since the start of the run.
//!
//! Each of them has to be [a step of the specification](super::steps). The checks here concern what that
//! leaves out: the contents of entries, the chunks of snapshots, and restarts.
//!
//! An index and a term identify an entry, because only one leader appends entries in a term. It is thus
//! enough to store the first index and the entries of each term. Log matching then means that every sent or
//! written entry equals the stored one, so each check compares one entry only.

use super::configuration::{Configuration, ConfigurationEntry};
use super::replayed_log::{EntryHasher, LoggedEntry, ReplayedDisk};
use super::steps::{UNSEEN, specification};
use quorate::raft::{Content, Entry, Message, Record, Role, Status};
use quorate::{Batch, Index, NodeId, Position, Term};
use quorate_sim::{At, BrokenInvariant, Check, ensure, node_index};
use quorate_specification::Conformance;
use quorate_specification::raft::Raft;
use serde::Serialize;
use std::hash::{Hash, Hasher};

/// The history of a term.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct TermHistory {
    /// A node has acted as its leader.
    is_led: bool,
    /// The entry before the first one of this term.
    pub(super) previous: Position,
    /// Hash of each entry of this term.
    hashes: Vec<u64>,
    /// The membership changes of this term, if the members can change.
    pub(super) changes: Vec<ConfigurationEntry>,
}

/// The history of a Raft cluster.
#[derive(Clone, Debug, Default)]
pub struct History {
    pub(super) specification: Conformance<Raft>,
    pub(super) disks: Vec<ReplayedDisk>,
    /// The first members, if they can change.
    pub(super) first_members: Option<Configuration>,
    terms: Vec<TermHistory>,
    /// Committed entries, by index.
    pub(super) committed: Vec<LoggedEntry>,
    /// The commit index that each node has reported since its start.
    pub(super) reported_commits: Vec<Index>,
    hasher: EntryHasher,
    pub(crate) catch_ups: super::catch_ups::CatchUps,
    /// The leader of the latest term that has one.
    leader: Option<NodeId>,
    leader_count: u64,
    /// The node that has passed a critical moment, until the simulator asks for it.
    critical_node: Option<NodeId>,
}

/// Covers all that the invariants depend on.
impl Hash for History {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let Self { disks, terms, committed, specification, reported_commits, .. } = self;
        (disks, terms, committed, specification, reported_commits).hash(hasher);
    }
}

impl History {
    /// The history of a cluster that has not started.
    #[must_use]
    pub fn of(nodes: &[NodeId]) -> Self {
        Self {
            disks: nodes.iter().map(|_| ReplayedDisk::default()).collect(),
            specification: specification(nodes.len(), nodes),
            reported_commits: vec![Index::default(); nodes.len()],
            ..Self::default()
        }
    }

    /// Limits the group to these voters.
    #[must_use]
    pub fn among(self, voters: &[NodeId]) -> Self {
        Self { specification: specification(self.disks.len(), voters), ..self }
    }

    /// The greatest commit index that any node has reported.
    #[must_use]
    pub fn committed(&self) -> Index {
        Index::new(self.committed.len() as u64)
    }

    /// The latest leader.
    #[must_use]
    pub const fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// Returns a node that has passed a critical moment since the last call. It was elected, has committed
    /// the first entry of its term, has appended a change of the members, is in the middle of sending a
    /// snapshot, or has received a whole one.
    pub const fn take_critical_node(&mut self) -> Option<NodeId> {
        self.critical_node.take()
    }

    /// Number of leaders up to now.
    #[must_use]
    pub const fn leader_count(&self) -> u64 {
        self.leader_count
    }

    /// Hash of the committed entry at an index.
    #[must_use]
    pub fn hash(&self, index: Index) -> Option<u64> {
        self.committed.get(log_offset(index)?).map(|entry| entry.hash)
    }

    /// Term of the committed entry at an index.
    pub(crate) fn committed_term(&self, index: Index) -> Option<Term> {
        self.committed.get(log_offset(index)?).map(|entry| entry.term)
    }

    /// The last entry that a node has written. Voters compare it (Raft 5.4.1).
    #[must_use]
    pub fn last_log(&self, node: NodeId) -> Position {
        self.disks[node_index(node)].written.last()
    }

    /// Index of the last entry in a node's snapshot.
    pub(crate) fn snapshot(&self, node: NodeId) -> Index {
        self.disks[node_index(node)].written.snapshot()
    }

    /// Returns true if a record removes entries from a node's log.
    pub(crate) fn truncates<C>(&self, node: NodeId, record: &Record<'_, C>) -> bool {
        matches!(
            record,
            Record::Append { after, .. } if *after < self.disks[node_index(node)].written.last().index
        )
    }

    /// Returns true if the entries committed after `known` include one of a term before `term`.
    pub(crate) fn commits_earlier_term(&self, known: Index, term: Term) -> bool {
        self.committed.get(known.get() as usize).is_some_and(|entry| entry.term < term)
    }

    /// What a report shows of a node: its status, its vote, and the end of the log that it has written.
    pub(crate) fn view(&self, node: NodeId, status: &Status) -> quorate_sim::NodeView {
        let log = &self.disks[node_index(node)].written;
        let indexes =
            (log.last().index.get().saturating_sub(7).max(1)..=log.last().index.get()).map(Index::new);
        let entries: Vec<_> =
            indexes.filter_map(|index| Some(Position { term: log.term_at(index)?, index })).collect();
        crate::views::raft(status).field("vote", &log.vote).field("log", &entries)
    }

    pub(super) fn term_history(&self, term: Term) -> Option<&TermHistory> {
        self.terms.get(term.get() as usize)
    }

    pub(super) fn term(&mut self, term: Term) -> &mut TermHistory {
        let at = term.get() as usize;
        if self.terms.len() <= at {
            self.terms.resize_with(at + 1, TermHistory::default);
        }
        &mut self.terms[at]
    }

    /// A node sends a message.
    ///
    /// # Errors
    /// The message violates an invariant.
    pub fn on_sent<C: Serialize>(&mut self, at: At, to: NodeId, message: &Message<'_, C>) -> Check {
        if matches!(message, Message::InstallSnapshot { offset: 1.., .. }) {
            self.critical_node = Some(at.node);
        }
        self.take_message(at.node, to, message)?;
        match *message {
            Message::RequestVote { .. }
            | Message::RequestVoteReply { .. }
            | Message::AppendEntriesReply { .. }
            | Message::AppendEntriesConflict { .. }
            | Message::HeartbeatReply { .. }
            | Message::RequestSnapshot { .. }
            | Message::HigherTerm { .. }
            | Message::CheckMembership
            | Message::Removed { .. }
            | Message::ReadIndex { .. } => Ok(()),
            Message::AppendEntries { term, prev_log, entries, leader_commit, .. } => {
                self.on_leading(at, term)?;
                let committed = self.committed();
                let written = self.disks[node_index(at.node)].written.last();
                ensure(prev_log.index <= written.index, "a leader sends entries of its own log", || {
                    format!("{} sends entries after {prev_log}, its log ends at {written}", at.node)
                })?;
                ensure(
                    leader_commit <= committed.max(written.index),
                    "a commit index refers to an entry",
                    || {
                        format!(
                            "{} reports the commit index {leader_commit}, but its log ends at {written}",
                            at.node
                        )
                    },
                )?;
                self.check_entries(at, prev_log, entries, leader_commit)
            }
            Message::InstallSnapshot { term, snapshot: of, .. } => {
                self.on_leading(at, term)?;
                let known = self
                    .committed
                    .get(log_offset(of.last_included.index).unwrap_or(0))
                    .is_some_and(|slot| slot.term == of.last_included.term);
                ensure(known, "a snapshot contains committed entries only", || {
                    format!("{} sends {:?}", at.node, of)
                })
            }
            Message::Heartbeat { term, .. }
            | Message::ReadIndexReply { term, .. }
            | Message::TimeoutNow { term, .. } => self.on_leading(at, term),
            Message::InstallSnapshotReply { snapshot, offset, .. } => {
                let durable = &self.disks[node_index(at.node)].durable;
                ensure(
                    durable.may_have_chunks(snapshot, offset),
                    "a chunk of a snapshot is durable before it is acknowledged",
                    || format!("{} acknowledges {offset} bytes of {snapshot:?}", at.node),
                )
            }
        }
    }

    fn leads(&self, node: NodeId, term: Term) -> bool {
        self.specification.leader(term.get() as usize) == Some(node.get() as usize)
    }

    /// A node acts as the leader of a term.
    fn on_leading(&mut self, at: At, term: Term) -> Check {
        ensure(self.leads(at.node, term), "at most one leader a term", || {
            format!("{} leads in {term}, which is no step of the specification", at.node)
        })?;
        if std::mem::replace(&mut self.term(term).is_led, true) {
            return Ok(());
        }
        // The outputs of a slow node may show its leadership only after a later term has a leader.
        if self.terms.iter().skip(term.get() as usize + 1).all(|later| !later.is_led) {
            self.leader = Some(at.node);
        }
        self.leader_count += 1;
        self.critical_node = Some(at.node);
        self.check_leader_votes(at)
    }

    /// A node writes a record.
    ///
    /// # Errors
    /// The record violates an invariant.
    pub fn on_record<C: Serialize>(&mut self, at: At, record: &Record<'_, C>) -> Check {
        let (prev, entries) = match *record {
            Record::Append { after, entries, .. } => {
                let log = &self.disks[node_index(at.node)].written;
                let (term, last) = (log.term, log.last());
                // The first entry of a leader may replace a placeholder.
                let leads = self.leads(at.node, term) && last.term == term;
                // The step `Withdraw` of the specification checks a record that only removes entries.
                ensure(
                    !leads || entries.is_empty() || after >= last.index,
                    "a leader never changes its log except at the end",
                    || format!("{} writes entries after {after}, its log ends at {last}", at.node),
                )?;
                let log = &self.disks[node_index(at.node)].written;
                let prev = log.term_at(after).map(|term| Position { term, index: after });
                let prev = prev.ok_or_else(|| {
                    BrokenInvariant::new(
                        "a log has no gaps",
                        format!("{} writes after {after}, {last} is last", at.node),
                    )
                })?;
                self.on_truncation(at, after)?;
                (prev, entries)
            }
            Record::Checkpoint { snapshot, entries, .. } => {
                let base = snapshot.map_or(Position::ORIGIN, |of| of.last_included);
                if base.index > self.committed() {
                    // The machine reported this commit index in a poll loop that is not over yet.
                    self.on_commit(at, base.index)?;
                }
                (base, entries)
            }
            Record::PartialCheckpoint { spans, entries, .. } => {
                let (log, mut last) = (&self.disks[node_index(at.node)].written, Position::ORIGIN);
                spans.try_for_each(|span| {
                    last = span.last;
                    ensure(log.covers(last), "spans end at entries of the log", || {
                        format!("{} has {last}", at.node)
                    })
                })?;
                if last.index > self.committed() {
                    self.on_commit(at, last.index)?;
                }
                (last, entries)
            }
            Record::SnapshotChunk { snapshot, offset, bytes } => {
                if offset + bytes.len() as u64 == snapshot.size_bytes {
                    self.critical_node = Some(at.node);
                }
                (Position::ORIGIN, Batch::empty())
            }
            Record::HardState { .. } => (Position::ORIGIN, Batch::empty()),
        };
        let commit = if let Record::Append { commit, .. } = *record { Some(commit) } else { None };
        self.check_entries(at, prev, entries, commit.unwrap_or(UNSEEN))?;
        self.disks[node_index(at.node)].write(record, &mut self.hasher);
        commit.map_or(Ok(()), |commit| self.on_stored_commit(at, commit))
    }

    /// A node may crash before it reports a commit index that it has stored, and use it after its restart.
    fn on_stored_commit(&mut self, at: At, commit: Index) -> Check {
        self.count_up_to(at.node.get() as usize, commit)?;
        let log = &self.disks[node_index(at.node)].written;
        let term = log.term;
        let stored = commit.min(log.last().index);
        if stored <= self.committed() {
            return Ok(());
        }
        self.on_later_commit(at, self.leads(at.node, term).then_some(term), stored)
    }

    /// The commit index of a node has advanced. `led` is the term in which it leads.
    fn on_later_commit(&mut self, at: At, led: Option<Term>, commit: Index) -> Check {
        let known = self.committed();
        self.on_commit(at, commit)?;
        if commit > known && led.is_some_and(|term| known <= self.term(term).previous.index) {
            self.critical_node = Some(at.node);
        }
        Ok(())
    }

    /// A node never removes an entry that it has reported as committed.
    fn on_truncation(&self, at: At, after: Index) -> Check {
        let reported = self.reported_commits[node_index(at.node)];
        ensure(after >= reported, "committed entries are never overwritten", || {
            format!("{} overwrites what is after {after}, up to {reported} is committed", at.node)
        })
    }

    /// Compares sent or written entries with all earlier ones of the same index and term.
    fn check_entries<C: Serialize>(
        &mut self,
        at: At,
        prev: Position,
        entries: Batch<'_, Entry<C>>,
        commit: Index,
    ) -> Check {
        let mut prev = prev;
        entries.try_for_each(|entry| {
            let seen = self.hasher.hash_entry(entry);
            let position = Position { term: seen.term, index: prev.index.next() };
            if self.check_entry(at, prev, seen)? {
                self.on_new_entry(at, prev, position, &entry.content)?;
                self.take_entry(at.node, position, &entry.content, commit)?;
                if !matches!(entry.content, Content::Noop | Content::Placeholder | Content::Command(_)) {
                    self.critical_node = Some(at.node);
                }
            }
            prev = position;
            Ok(())
        })
    }

    /// Returns whether the entry was not seen before.
    fn check_entry(&mut self, at: At, prev: Position, seen: LoggedEntry) -> Result<bool, BrokenInvariant> {
        let term_history = self.term(seen.term);
        if term_history.hashes.is_empty() {
            term_history.previous = prev;
        }
        let place =
            prev.index.get().checked_sub(term_history.previous.index.get()).map(|place| place as usize);
        let follows = match place {
            Some(0) => prev == term_history.previous,
            Some(_) => prev.term == seen.term,
            None => false,
        };
        let known = place.and_then(|place| term_history.hashes.get(place)).copied();
        let is_next = place == Some(term_history.hashes.len());
        if is_next {
            term_history.hashes.push(seen.hash);
        }
        let agrees = known.map_or(is_next, |print| print == seen.hash);
        ensure(follows && agrees, "logs with an equal entry are equal up to it", || {
            format!("{} has another entry of {} after {prev} than was seen before", at.node, seen.term)
        })?;
        Ok(is_next)
    }

    /// The next records of a node become durable.
    ///
    /// # Errors
    /// The specification does not allow what they store.
    pub fn on_durable(&mut self, at: At, count: usize) -> Check {
        self.take_synced(at.node, count)
    }

    /// A node crashes.
    ///
    /// # Errors
    /// The specification does not allow what it has stored.
    pub fn on_crash(&mut self, at: At) -> Check {
        self.take_deferred(at.node)?;
        self.disks[node_index(at.node)].crash();
        self.reported_commits[node_index(at.node)] = Index::default();
        Ok(())
    }

    /// A node started from its disk.
    ///
    /// # Errors
    /// The restored state differs from the node's records.
    pub fn on_restored(&mut self, at: At, status: &Status) -> Check {
        let durable = &self.disks[node_index(at.node)].durable;
        let vote_is_kept = status.term >= durable.term;
        ensure(vote_is_kept, "a term never decreases, even across restarts", || {
            format!("{} comes up in {}, its disk is of {}", at.node, status.term, durable.term)
        })?;
        let last = durable.last();
        ensure(
            durable.had_complete_snapshot || status.last == last.index,
            "a restored log equals the log on disk",
            || format!("{} comes up with a log that ends at {}, its disk holds {last}", at.node, status.last),
        )
    }

    /// No node of the simulator loses durable data and keeps its ID, so none meets another history.
    ///
    /// # Errors
    /// The node has raised a false alarm.
    pub fn check_one_history(at: At, has_diverged: bool) -> Check {
        ensure(!has_diverged, "no node diverges unless data are lost", || format!("{} has diverged", at.node))
    }

    /// A machine has no more outputs.
    ///
    /// # Errors
    /// The reported commit index violates an invariant.
    pub fn after_step(&mut self, at: At, status: &Status) -> Check {
        self.take_deferred(at.node)?;
        let before = self.reported_commits[node_index(at.node)];
        if status.role == Role::Leader {
            self.on_leading(at, status.term)?;
        }
        ensure(status.commit >= before, "a commit index never decreases", || {
            format!("{} goes from {before} to {}", at.node, status.commit)
        })?;
        if status.commit > before {
            self.on_later_commit(at, (status.role == Role::Leader).then_some(status.term), status.commit)?;
        }
        self.take_applied(at.node, status.applied)
    }
}

pub(super) fn log_offset(index: Index) -> Option<usize> {
    index.get().checked_sub(1).map(|place| place as usize)
}
