//! The records that a Raft node stores. A restart replays them.

use super::{Entry, Span};
use crate::{Batch, Index, NodeId, SnapshotId, StoreOwner, Term};

/// A change to the persistent state (Raft, figure 2). Replaying all records in order restores this state.
#[derive(Clone, Copy, Debug)]
// On a chip, an explicit tag takes less code than a tag that is packed into a niche.
#[repr(u8)]
pub enum Record<'a, C> {
    /// The term and the vote, always in a single record. With two records, a crash between them would allow a
    /// second vote in the same term.
    HardState {
        /// The ID and the first voters with which this node has started.
        owner: StoreOwner,
        /// The current term.
        term: Term,
        /// The candidate that received this node's vote in this term.
        vote: Option<NodeId>,
    },
    /// Replaces all entries after `after` with `entries`. A record without entries only saves the commit
    /// index.
    Append {
        /// Index of the entry before the first one.
        after: Index,
        /// The log is committed up to this index. It never exceeds the index of the last entry in `entries`.
        commit: Index,
        /// The new entries.
        entries: Batch<'a, Entry<C>>,
    },
    /// The complete persistent state. Earlier records are obsolete.
    Checkpoint {
        /// The ID and the first voters with which this node has started.
        owner: StoreOwner,
        /// The current term.
        term: Term,
        /// The candidate that received this node's vote in this term.
        vote: Option<NodeId>,
        /// The snapshot that precedes the log.
        snapshot: Option<SnapshotId>,
        /// All entries after the snapshot.
        entries: Batch<'a, Entry<C>>,
    },
    /// A chunk of a snapshot from the leader. It is stored beside the log.
    SnapshotChunk {
        /// The snapshot that is being received.
        snapshot: SnapshotId,
        /// Position of the first byte.
        offset: u64,
        /// The contents of this chunk.
        bytes: &'a [u8],
    },
    /// The complete persistent state, except for older entries, which stay in earlier records. Only a node
    /// whose log is on the disk writes this record.
    PartialCheckpoint {
        /// The ID and the first voters with which this node has started.
        owner: StoreOwner,
        /// The current term.
        term: Term,
        /// The candidate that received this node's vote in this term.
        vote: Option<NodeId>,
        /// The latest snapshot, if there is one. Its last entry lies within `spans`. This is a batch of at
        /// most one item because an `Option` would enlarge all records, also on a chip.
        snapshot: Batch<'a, SnapshotId>,
        /// The end of the oldest snapshot that the node still sends.
        snapshots_from: Index,
        /// The older entries, which are committed. The first span only marks the entry before them.
        spans: Batch<'a, Span>,
        /// All entries after the spans.
        entries: Batch<'a, Entry<C>>,
    },
}

impl<'a, C> Record<'a, C> {
    /// The entries in this record, and the index that precedes them. They replace all entries after that
    /// index.
    pub fn entries(&self) -> Option<(Index, Batch<'a, Entry<C>>)> {
        match *self {
            Self::Append { after, entries, .. } => Some((after, entries)),
            Self::Checkpoint { snapshot, entries, .. } => {
                let after = snapshot.map_or(Index::default(), |snapshot| snapshot.last_included.index);
                Some((after, entries))
            }
            Self::PartialCheckpoint { spans, entries, .. } => {
                let mut after = Index::default();
                spans.for_each(|span| after = span.last.index);
                Some((after, entries))
            }
            Self::HardState { .. } | Self::SnapshotChunk { .. } => None,
        }
    }
}
