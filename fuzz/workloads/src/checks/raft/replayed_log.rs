//! The log of a node, reconstructed from its records: once as written, and once as durable.

use quorate::codec;
use quorate::raft::{Entry, Record};
use quorate::{Index, NodeId, Position, SnapshotId, Term};
use quorate_sim::internals::Trace;
use serde::Serialize;
use std::collections::VecDeque;

/// Identifies an entry. Equal values mean equal entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct LoggedEntry {
    pub(super) term: Term,
    /// Hash of the content.
    pub(super) hash: u64,
}

/// Computes [`LoggedEntry`] values. The buffer is reused.
#[derive(Clone, Debug, Default)]
pub(super) struct EntryHasher(Vec<u8>);

impl EntryHasher {
    pub(super) fn hash_entry<C: Serialize>(&mut self, entry: &Entry<C>) -> LoggedEntry {
        self.0.clear();
        codec::encode(&entry.content, &mut self.0).expect("a vector is never full");
        let mut hash = Trace::default();
        hash.mix_bytes(&self.0);
        LoggedEntry { term: entry.term, hash: hash.digest() }
    }
}

/// The effect of a record on the log. Its entries are stored separately.
#[derive(Clone, Copy, Debug, Hash)]
enum LogChange {
    State { term: Term, vote: Option<NodeId> },
    Append { after: Index, count: usize },
    Checkpoint { term: Term, vote: Option<NodeId>, base: Position, count: usize },
    PartialCheckpoint { term: Term, vote: Option<NodeId>, base: Position, after: Index, count: usize },
    Chunk { of: SnapshotId, end: u64 },
}

/// Term, vote and log of a node.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct ReplayedLog {
    pub(super) term: Term,
    pub(super) vote: Option<NodeId>,
    pub(super) base: Position,
    entries: VecDeque<LoggedEntry>,
    /// The snapshot that the node is receiving, and the number of bytes received.
    incoming: Option<(SnapshotId, u64)>,
    /// The most bytes that it had of each snapshot since the last checkpoint.
    received: Vec<(SnapshotId, u64)>,
    /// True if the node has received a complete snapshot since the last checkpoint. It can still have it
    /// while it receives another.
    pub(super) had_complete_snapshot: bool,
}

impl ReplayedLog {
    pub(super) fn last(&self) -> Position {
        let index = Index::new(self.base.index.get() + self.entries.len() as u64);
        Position { term: self.entries.back().map_or(self.base.term, |entry| entry.term), index }
    }

    /// Index of the last entry in a snapshot: the one at the start of the log, or a complete received one.
    pub(super) fn snapshot(&self) -> Index {
        self.base.index.max(self.complete_snapshot().unwrap_or_default())
    }

    /// Returns true if the node has received a whole snapshot with this entry since the last checkpoint.
    pub(super) fn has_received(&self, index: Index) -> bool {
        self.received.iter().any(|(of, bytes)| of.size_bytes == *bytes && index <= of.last_included.index)
    }

    pub(super) fn entry(&self, index: Index) -> Option<LoggedEntry> {
        let place = index.get().checked_sub(self.base.index.get() + 1)?;
        self.entries.get(place as usize).copied()
    }

    pub(super) fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.base.index {
            Some(self.base.term)
        } else {
            self.entry(index).map(|entry| entry.term)
        }
    }

    /// Returns true if the log or its snapshot contains the entry at this position.
    pub(super) fn covers(&self, at: Position) -> bool {
        at.index <= self.snapshot() || self.term_at(at.index) == Some(at.term)
    }

    /// Index of the last entry in a complete received snapshot. The node always installs it.
    pub(super) fn complete_snapshot(&self) -> Option<Index> {
        self.incoming.filter(|(of, end)| of.size_bytes == *end).map(|(of, _)| of.last_included.index)
    }

    /// Returns false if the node cannot have this many bytes of a snapshot. A restarted node may continue an
    /// earlier transfer than the last one.
    pub(super) fn may_have_chunks(&self, snapshot: SnapshotId, bytes: u64) -> bool {
        bytes == 0 || self.received.iter().any(|(of, most)| *of == snapshot && bytes <= *most)
    }

    fn apply(&mut self, effect: LogChange, slots: impl Iterator<Item = LoggedEntry>) {
        match effect {
            LogChange::State { term, vote } => (self.term, self.vote) = (term, vote),
            LogChange::Append { after, .. } => {
                self.entries.truncate(after.get().saturating_sub(self.base.index.get()) as usize);
                self.entries.extend(slots);
                self.term = self.term.max(self.last().term);
            }
            LogChange::Checkpoint { term, vote, base, .. } => {
                (self.term, self.vote, self.base, self.incoming) = (term, vote, base, None);
                self.received.clear();
                self.had_complete_snapshot = false;
                self.entries.clear();
                self.entries.extend(slots);
            }
            LogChange::PartialCheckpoint { term, vote, base, after, count } => {
                self.apply(LogChange::Append { after, count }, slots);
                self.entries.drain(..(base.index.get() - self.base.index.get()) as usize);
                (self.term, self.vote, self.base) = (term, vote, base);
                self.incoming.take_if(|(of, _)| of.last_included.index <= base.index);
                self.received.retain(|(of, _)| of.last_included.index >= base.index);
                self.had_complete_snapshot = self.complete_snapshot().is_some();
            }
            LogChange::Chunk { of, end } => {
                self.incoming = Some((of, end));
                match self.received.iter_mut().find(|(known, _)| *known == of) {
                    Some((_, most)) => *most = end.max(*most),
                    None => self.received.push((of, end)),
                }
                self.had_complete_snapshot |= of.size_bytes == end;
            }
        }
    }
}

/// The records of a node: the written state, the durable state, and the changes between them.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct ReplayedDisk {
    pub(super) written: ReplayedLog,
    pub(super) durable: ReplayedLog,
    pending: VecDeque<LogChange>,
    unsynced_entries: VecDeque<LoggedEntry>,
    /// So many pending changes are synced, and [wait](super::steps) for the outputs of an earlier term.
    pub(super) deferred: usize,
}

impl ReplayedDisk {
    /// The node writes a record.
    pub(super) fn write<C: Serialize>(&mut self, record: &Record<'_, C>, printer: &mut EntryHasher) {
        let before = self.unsynced_entries.len();
        let effect = match *record {
            Record::HardState { term, vote, .. } => LogChange::State { term, vote },
            Record::Append { after, entries, .. } => {
                entries.for_each(|entry| self.unsynced_entries.push_back(printer.hash_entry(entry)));
                LogChange::Append { after, count: entries.len() }
            }
            Record::Checkpoint { term, vote, snapshot, entries, .. } => {
                entries.for_each(|entry| self.unsynced_entries.push_back(printer.hash_entry(entry)));
                let base = snapshot.map_or(Position::ORIGIN, |of| of.last_included);
                LogChange::Checkpoint { term, vote, base, count: entries.len() }
            }
            Record::PartialCheckpoint { term, vote, snapshot, entries, .. } => {
                entries.for_each(|entry| self.unsynced_entries.push_back(printer.hash_entry(entry)));
                let base = snapshot.first().map_or(Position::ORIGIN, |of| of.last_included);
                let after = record.entries().map_or(base.index, |(after, _)| after);
                LogChange::PartialCheckpoint { term, vote, base, after, count: entries.len() }
            }
            Record::SnapshotChunk { snapshot: of, offset, bytes } => {
                LogChange::Chunk { of, end: offset + bytes.len() as u64 }
            }
        };
        self.pending.push_back(effect);
        self.written.apply(effect, self.unsynced_entries.range(before..).copied());
    }

    /// Returns true if the next pending change is a later term alone, which may overtake entries.
    pub(super) fn is_new_term_next(&self) -> bool {
        matches!(self.pending.front(), Some(LogChange::State { term, .. }) if *term > self.durable.term)
    }

    /// The oldest deferred change becomes durable.
    pub(super) fn make_next_durable(&mut self) {
        self.deferred -= 1;
        let Some(effect) = self.pending.pop_front() else { return };
        let count = match effect {
            LogChange::Append { count, .. }
            | LogChange::Checkpoint { count, .. }
            | LogChange::PartialCheckpoint { count, .. } => count,
            LogChange::State { .. } | LogChange::Chunk { .. } => 0,
        };
        self.durable.apply(effect, self.unsynced_entries.drain(..count));
    }

    /// Discards the records that are not durable.
    pub(super) fn crash(&mut self) {
        self.pending.clear();
        self.unsynced_entries.clear();
        let ReplayedLog { term, vote, base, ref entries, incoming, ref received, had_complete_snapshot } =
            self.durable;
        (self.written.term, self.written.vote) = (term, vote);
        (self.written.base, self.written.incoming, self.written.had_complete_snapshot) =
            (base, incoming, had_complete_snapshot);
        self.written.entries.clone_from(entries);
        self.written.received.clone_from(received);
    }
}
