//! Identifiers as distinct types without arithmetic, so that a term is never added to an index.

use core::fmt;
use serde::{Deserialize, Serialize};

/// Holds the ID of a node, a term or an index: see [`Space::NUMBER_BITS`](crate::Space::NUMBER_BITS).
#[cfg(not(quorate_narrow))]
pub(crate) type Word = u64;
#[cfg(quorate_narrow)]
pub(crate) type Word = u32;

#[cfg(all(quorate_narrow, feature = "alloc"))]
compile_error!("the feature `alloc` needs numbers of 64 bits: build without `--cfg quorate_narrow`");

macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $show:literal) => {
        name! { $(#[$doc])* $name, $show, u64 }
    };
    ($(#[$doc:meta])* $name:ident, $show:literal, $word:ty) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name($word);

        impl $name {
            /// Wraps a number from a configuration, a frame or a record.
            pub const fn new(number: u64) -> Self {
                // With a narrow word, a number that does not fit saturates. Raft refuses the maximum value.
                Self(if number < <$word>::MAX as u64 { number as $word } else { <$word>::MAX })
            }

            /// The plain number, for encoding and display.
            pub const fn get(self) -> u64 {
                self.0 as u64
            }

            /// The next number. Saturates at the maximum, which no real sequence reaches.
            #[must_use]
            #[cfg_attr(target_pointer_width = "32", inline(never))]
            pub const fn next(self) -> Self {
                Self(self.0.saturating_add(1))
            }
        }

        impl core::fmt::Display for $name {
            fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
                write!(f, concat!($show, "{}"), self.0)
            }
        }
    };
}

pub(crate) use name;

name! {
    /// A node of a cluster. A node that lost its disk must not return under its old ID.
    NodeId, "n", Word
}
name! {
    /// A Raft term (Raft 5.1). Term 0 precedes the first election.
    Term, "t", Word
}
name! {
    /// The index of a log entry, from 1. Index 0 precedes the first entry.
    Index, "i", Word
}
name! {
    /// The number of a command in the order in which an application executes them. Ticks have one too.
    /// Command indexes rise, with gaps, and are never reused.
    ///
    /// The commands of a `Replica` share log entries, so their indexes run ahead of the log's [`Index`].
    /// [`Replicated`](crate::Replicated) has one command in each entry, and gives it the number of that
    /// entry.
    CommandIndex, "i", Word
}
name! {
    /// A cluster. Nodes reject frames of other clusters.
    ClusterId, "c"
}
name! {
    /// One of the logs that share the store of a node, such as the application's and the member table's.
    GroupId, "g", Word
}
name! {
    /// The wound-wait timestamp of a transaction: a Lamport time, where smaller is older. [`TxId`] breaks
    /// ties. A transaction keeps its timestamp when it is retried.
    TxTimestamp, "a"
}

/// A position in the sequence of a machine's writes.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Epoch(pub(crate) u64);

/// The flag `-` adds a prefix, by which the model checker tells this type from a user's type of this name.
impl fmt::Debug for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple(if f.sign_minus() { "quorate_Epoch" } else { "Epoch" }).field(&self.0).finish()
    }
}

/// Identifies a transaction. Never reused.
///
/// ```
/// use quorate::{NodeId, TxId};
///
/// let tx = TxId { coordinator: NodeId::new(1), number: 17 };
/// assert_eq!((tx.to_string(), "n1.17".parse()), ("n1.17".into(), Ok(tx)));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TxId {
    /// The coordinator of the transaction. If the coordinator is replicated, this is a random number that
    /// identifies the process which began the transaction.
    pub coordinator: NodeId,
    /// The coordinator's own sequence number.
    pub number: u64,
}

impl fmt::Display for TxId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.coordinator, self.number)
    }
}

impl core::str::FromStr for TxId {
    type Err = crate::codec::Malformed;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (node, number) = text.strip_prefix('n')?.split_once('.')?;
            Some(Self { coordinator: NodeId::new(node.parse().ok()?), number: number.parse().ok()? })
        };
        parse().ok_or(crate::codec::Malformed::Content)
    }
}

impl Index {
    /// The previous index, or `None` for index 0.
    pub(crate) const fn prev(self) -> Option<Self> {
        match self.0.checked_sub(1) {
            Some(number) => Some(Self(number)),
            None => None,
        }
    }

    /// Number of entries after `earlier`, up to and including this index; 0 if this index is not greater.
    pub(crate) const fn since(self, earlier: Self) -> u64 {
        Self(self.0.saturating_sub(earlier.0)).get()
    }

    pub(crate) const fn forward(self, count: u64) -> Self {
        Self(self.0.saturating_add(Self::new(count).0))
    }
}

impl CommandIndex {
    /// The command index with the number of a log index. No command of that entry has a lower one.
    pub const fn from_log(index: Index) -> Self {
        Self(index.0)
    }

    /// The log index with the same number. It is the entry of this command only if commands do not share
    /// entries. Otherwise it is an upper bound.
    pub const fn to_log(self) -> Index {
        Index(self.0)
    }
}

/// Identifies a log entry. If two logs contain an entry with the same position, they are identical up to it
/// (Raft 5.3).
///
/// Positions are ordered by term, then by index: the order in which Raft 5.4.1 compares logs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Position {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The index of the entry.
    pub index: Index,
}

impl Position {
    /// The position before the first entry.
    pub const ORIGIN: Self = Self { term: Term::new(0), index: Index::new(0) };
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.term, self.index)
    }
}
