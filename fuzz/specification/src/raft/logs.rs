//! Sequences of entries and sets of nodes, in forms that are cheap to copy and to compare.

use super::{Index, NodeNumber, Term};
use crate::require;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// A log, named by its last entry. A greater one is more up to date (Raft 5.4.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Log {
    /// The term of the last entry.
    pub term: Term,
    /// The number of entries.
    pub len: Index,
}

impl Log {
    pub(super) const EMPTY: Self = Self { term: 0, len: 0 };
}

/// The kind of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Kind {
    /// A command, an empty entry, or a change of the learners.
    Plain,
    /// The first entry of a leader whose log is full.
    Placeholder,
    /// A change of the voters.
    Change,
}

#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Entry {
    pub(super) kind: Kind,
    pub(super) old: Nodes,
    pub(super) new: Nodes,
}

impl Entry {
    pub(super) fn is_joint(self) -> bool {
        self.old != self.new
    }

    pub(super) fn is_quorum(self, nodes: Nodes) -> bool {
        [self.old, self.new].iter().all(|of| 2 * (nodes.0 & of.0).count_ones() > of.0.count_ones())
    }
}

/// All logs, as a tree. Each term has a branch: the log before it, and its entries.
#[derive(Clone, Debug, Hash)]
pub(super) struct Logs {
    origin: Entry,
    branches: BTreeMap<Term, (Log, Vec<Entry>)>,
}

impl Logs {
    pub(super) const fn new(voters: Nodes) -> Self {
        Self { origin: Entry { kind: Kind::Plain, old: voters, new: voters }, branches: BTreeMap::new() }
    }

    pub(super) fn append(&mut self, log: Log, term: Term, entry: Entry) {
        self.branches.entry(term).or_insert((log, Vec::new())).1.push(entry);
    }

    pub(super) fn of_leader(&self, term: Term) -> Log {
        self.branches
            .get(&term)
            .map_or(Log::EMPTY, |(base, entries)| Log { term, len: base.len + entries.len() })
    }

    pub(super) fn last(&self, log: Log) -> Entry {
        self.branches.get(&log.term).map_or(self.origin, |(base, entries)| entries[log.len - base.len - 1])
    }

    pub(super) fn entry_after(&self, log: Log, kind: Kind) -> Entry {
        Entry { kind, ..self.last(log) }
    }

    /// The first `len` entries of a log.
    pub(super) fn upto(&self, mut log: Log, len: Index) -> Result<Log, &'static str> {
        require(len <= log.len, "an index refers to an entry")?;
        while let Some(&(base, _)) = self.branches.get(&log.term).filter(|(base, _)| len <= base.len) {
            log = base;
        }
        Ok(Log { len, ..log })
    }
}

/// A set of nodes. Other numbers than 1 to 63 are never in it.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "Vec<NodeNumber>", into = "Vec<NodeNumber>")]
pub struct Nodes(u64);

impl Nodes {
    /// Returns true if the node is in the set.
    #[must_use]
    pub const fn contains(self, node: NodeNumber) -> bool {
        node < 64 && self.0 >> node & 1 == 1
    }

    pub(super) const fn with(self, node: NodeNumber) -> Self {
        if matches!(node, 1..64) { Self(self.0 | 1 << node) } else { self }
    }

    pub(super) fn iter(self) -> impl Iterator<Item = NodeNumber> {
        (1..64 - self.0.leading_zeros() as NodeNumber).filter(move |&node| self.contains(node))
    }
}

impl FromIterator<NodeNumber> for Nodes {
    fn from_iter<I: IntoIterator<Item = NodeNumber>>(nodes: I) -> Self {
        nodes.into_iter().fold(Self::default(), Self::with)
    }
}

impl From<Vec<NodeNumber>> for Nodes {
    fn from(nodes: Vec<NodeNumber>) -> Self {
        nodes.into_iter().collect()
    }
}

impl From<Nodes> for Vec<NodeNumber> {
    fn from(nodes: Nodes) -> Self {
        nodes.iter().collect()
    }
}

impl fmt::Debug for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}
