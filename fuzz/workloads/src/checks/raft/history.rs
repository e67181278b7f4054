//! The invariants of Raft, checked on the records and messages of all nodes since the start of the run.
//!
//! An index and a term identify an entry, because only one leader appends entries in a term. It is thus
//! enough to store the first index and the entries of each term. Log matching then means that every sent or
//! written entry equals the stored one, so each check compares one entry only.

use super::configuration::{Configuration, ConfigurationEntry};
use super::replayed_log::{EntryHasher, LoggedEntry, ReplayedDisk};
use quorate::raft::{Content, Entry, Message, Record, Role, Status};
use quorate::{Batch, Index, NodeId, Position, Term};
use quorate_sim::{At, BrokenInvariant, Check, ensure};
use serde::Serialize;
use std::hash::{Hash, Hasher};

/// The history of a term.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct TermHistory {
    leader: Option<NodeId>,
    /// The durable vote of each node.
    votes: Vec<Option<NodeId>>,
    /// The entry before the first one of this term.
    pub(super) previous: Position,
    /// The first entry of this term is a placeholder.
    has_placeholder: bool,
    /// Hash of each entry of this term.
    hashes: Vec<u64>,
    /// The membership changes of this term, if the members can change.
    pub(super) changes: Vec<ConfigurationEntry>,
}

/// The history of a Raft cluster.
#[derive(Clone, Debug, Default)]
pub struct History {
    pub(super) disks: Vec<ReplayedDisk>,
    /// Number of voters. The other nodes never take part.
    pub(super) voters: usize,
    /// The first members, if they can change.
    pub(super) first_members: Option<Configuration>,
    terms: Vec<TermHistory>,
    /// Committed entries, by index.
    pub(super) committed: Vec<LoggedEntry>,
    /// The earliest term in which a node reported each entry as committed, by index.
    pub(super) commit_terms: Vec<Term>,
    /// The commit index that each node has reported since its start.
    pub(super) reported_commits: Vec<Index>,
    hasher: EntryHasher,
    pub(crate) fills: super::fills::Fills,
    /// The leader of the latest term that has one.
    leader: Option<NodeId>,
    leader_count: u64,
    /// The node that has passed a critical moment, until the simulator asks for it.
    critical_node: Option<NodeId>,
}

/// Covers all that the invariants depend on.
impl Hash for History {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let Self { disks, terms, committed, commit_terms, reported_commits, .. } = self;
        (disks, terms, committed, commit_terms, reported_commits).hash(hasher);
    }
}

impl History {
    /// The history of a cluster that has not started.
    #[must_use]
    pub fn of(nodes: &[NodeId]) -> Self {
        Self {
            disks: nodes.iter().map(|_| ReplayedDisk::default()).collect(),
            voters: nodes.len(),
            reported_commits: vec![Index::default(); nodes.len()],
            ..Self::default()
        }
    }

    /// Limits the group to the first `voters` nodes.
    #[must_use]
    pub fn among(self, voters: usize) -> Self {
        Self { voters, ..self }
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

    /// Returns a node that has passed a critical moment since the last call. It was elected, has committed the
    /// first entry of its term, has appended a change of the members, is in the middle of sending a snapshot, or
    /// has received a whole one.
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
        matches!(record, Record::Append { after, .. } if *after < self.disks[node_index(node)].written.last().index)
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
        match *message {
            Message::RequestVote { .. }
            | Message::AppendEntriesConflict { .. }
            | Message::HeartbeatReply { .. }
            | Message::RequestSnapshot { .. }
            | Message::HigherTerm { .. }
            | Message::ReadIndex { .. } => Ok(()),
            Message::RequestVoteReply { term, granted: true, pre_vote: false } => {
                let voted = self.term(term).votes.get(node_index(at.node)).copied().flatten();
                ensure(voted == Some(to), "a vote is durable before it is sent", || {
                    format!("{} gives {to} its vote of {term}, its disk holds {voted:?}", at.node)
                })
            }
            Message::RequestVoteReply { .. } => Ok(()),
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
                self.check_entries(at, prev_log, entries)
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
            Message::AppendEntriesReply { term, matched, .. } => self.on_accepted(at, to, term, matched),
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

    /// A node acts as the leader of a term.
    fn on_leading(&mut self, at: At, term: Term) -> Check {
        let term_history = self.term(term);
        if let Some(leader) = term_history.leader {
            return ensure(leader == at.node, "at most one leader a term", || {
                format!("{} leads in {term}, and so did {leader}", at.node)
            });
        }
        term_history.leader = Some(at.node);
        // The outputs of a slow node may show its leadership only after a later term has a leader.
        if self.terms.iter().skip(term.get() as usize + 1).all(|later| later.leader.is_none()) {
            self.leader = Some(at.node);
        }
        self.leader_count += 1;
        self.critical_node = Some(at.node);
        self.check_leader_votes(at)?;
        // Raft 5.4: a leader has all entries committed in earlier terms. An old leader may lack later ones.
        let count = self.commit_terms.partition_point(|&committed| committed < term);
        let Some(last) = count.checked_sub(1).and_then(|place| self.committed.get(place)) else {
            return Ok(());
        };
        let last = Position { term: last.term, index: Index::new(count as u64) };
        let log = &self.disks[node_index(at.node)].written;
        ensure(log.covers(last), "a leader has all committed entries", || {
            format!("{} leads in {term}, its log ends at {}, {last} is committed", at.node, log.last())
        })
    }

    /// A follower reports that its durable log matches the leader's.
    fn on_accepted(&mut self, at: At, to: NodeId, term: Term, matched: Index) -> Check {
        let durable = &self.disks[node_index(at.node)].durable;
        ensure(
            durable.last_restorable() >= matched,
            "an entry is durable before it is acknowledged",
            || format!("{} acknowledges {matched}, its disk holds up to {}", at.node, durable.last()),
        )?;
        let leaders = &self.disks[node_index(to)].written;
        let leads = leaders.term == term && self.terms[term.get() as usize].leader == Some(to);
        if !leads || durable.snapshot() >= matched {
            return Ok(());
        }
        let (Some(ours), Some(theirs)) = (durable.term_at(matched), leaders.term_at(matched)) else {
            return Ok(());
        };
        ensure(ours == theirs, "an acknowledged log matches the leader's", || {
            format!("{} acknowledges {matched} of {ours} to {to}, which has it of {theirs}", at.node)
        })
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
                let leads = self.term(term).leader == Some(at.node) && last.term == term;
                ensure(
                    !leads || after >= last.index,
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
            Record::Checkpoint { snapshot, entries, term, .. } => {
                let base = snapshot.map_or(Position::ORIGIN, |of| of.last_included);
                if base.index > self.committed() {
                    // The machine reported this commit index in a poll loop that is not over yet.
                    self.on_commit(at, base.index, term)?;
                }
                (base, entries)
            }
            Record::PartialCheckpoint { spans, entries, term, .. } => {
                let (log, mut last) = (&self.disks[node_index(at.node)].written, Position::ORIGIN);
                spans.try_for_each(|span| {
                    last = span.last;
                    ensure(log.covers(last), "spans end at entries of the log", || {
                        format!("{} has {last}", at.node)
                    })
                })?;
                if last.index > self.committed() {
                    self.on_commit(at, last.index, term)?;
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
        self.check_entries(at, prev, entries)?;
        self.disks[node_index(at.node)].write(record, &mut self.hasher);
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
    fn check_entries<C: Serialize>(&mut self, at: At, prev: Position, entries: Batch<'_, Entry<C>>) -> Check {
        let mut prev = prev;
        entries.try_for_each(|entry| {
            let seen = self.hasher.hash_entry(entry);
            let position = Position { term: seen.term, index: prev.index.next() };
            self.term(seen.term).has_placeholder |= matches!(entry.content, Content::Placeholder);
            if self.check_entry(at, prev, seen)? && self.first_members.is_some() {
                self.on_new_entry(at, prev, position, &entry.content)?;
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
    /// The node voted twice in a term.
    pub fn on_durable(&mut self, at: At, count: usize) -> Check {
        for _ in 0..count {
            let disk = &mut self.disks[node_index(at.node)];
            let before = disk.durable.term;
            disk.make_next_durable();
            let (term, vote) = (disk.durable.term, disk.durable.vote);
            ensure(term >= before, "a term never decreases", || {
                format!("{} goes from {before} to {term}", at.node)
            })?;
            if term > before || vote.is_some() {
                self.on_vote(at, term, vote)?;
            }
        }
        Ok(())
    }

    fn on_vote(&mut self, at: At, term: Term, vote: Option<NodeId>) -> Check {
        let nodes = self.disks.len();
        let term_history = self.term(term);
        term_history.votes.resize(nodes, None);
        let voted = &mut term_history.votes[node_index(at.node)];
        let before = *voted;
        *voted = before.or(vote);
        ensure(vote.is_none() || *voted == vote, "at most one vote a term", || {
            format!("{} votes for {vote:?} in {term}, and voted for {before:?}", at.node)
        })
    }

    /// A node crashes.
    pub fn on_crash(&mut self, at: At) {
        self.disks[node_index(at.node)].crash();
        self.reported_commits[node_index(at.node)] = Index::default();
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
        let before = self.reported_commits[node_index(at.node)];
        if status.role == Role::Leader {
            self.on_leading(at, status.term)?;
        }
        if status.commit == before {
            return Ok(());
        }
        ensure(status.commit > before, "a commit index never decreases", || {
            format!("{} goes from {before} to {}", at.node, status.commit)
        })?;
        let known = self.committed();
        self.on_commit(at, status.commit, status.term)?;
        if status.role == Role::Leader && self.first_members.is_some() {
            self.check_commit_quorum(at, before, status.commit)?;
        }
        let of = self.disks[node_index(at.node)].written.term_at(status.commit).unwrap_or_default();
        let counts = status.role == Role::Leader && status.commit > known;
        if counts && known <= self.term(status.term).previous.index {
            self.critical_node = Some(at.node);
        }
        // A placeholder commits the entries before it, and only a later entry commits it.
        let TermHistory { has_placeholder, previous, .. } = *self.term(status.term);
        let is_counted = if has_placeholder && status.commit <= previous.index.next() {
            status.commit == previous.index
        } else {
            of == status.term
        };
        ensure(!counts || is_counted, "a leader commits by counting only entries of its own term", || {
            format!("{} leads in {} and commits {} of {of}", at.node, status.term, status.commit)
        })
    }
}

pub(super) const fn node_index(node: NodeId) -> usize {
    node.get() as usize - 1
}

pub(super) fn log_offset(index: Index) -> Option<usize> {
    index.get().checked_sub(1).map(|place| place as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_of_an_earlier_term_that_shows_late_is_not_the_latest() {
        let nodes = [1, 2, 3].map(NodeId::new);
        let mut history = History::of(&nodes);
        for (node, term) in [(nodes[1], 5), (nodes[0], 2)] {
            let at = At { now: quorate::Instant::default(), node, clock: None };
            assert_eq!(history.on_leading(at, Term::new(term)), Ok(()));
        }
        assert_eq!(history.leader(), Some(nodes[1]));
    }
}
