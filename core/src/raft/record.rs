//! The records that a Raft node stores. A restart replays them.

use super::Entry;
use crate::{Batch, Index, NodeId, SnapshotId, Term};

/// A change to the persistent state (Raft, figure 2). Replaying all records in order restores this state.
#[derive(Clone, Copy, Debug)]
pub enum Record<'a, C> {
    /// The term and the vote, always in a single record. With two records, a crash between them would allow a
    /// second vote in the same term.
    HardState {
        /// The current term.
        term: Term,
        /// The candidate that received this node's vote in this term.
        vote: Option<NodeId>,
    },
    /// Replaces all entries after `after` with these. Without entries, it only saves the commit index.
    Append {
        /// Index of the entry before the first one.
        after: Index,
        /// The log is committed up to here, which is not beyond these entries.
        commit: Index,
        /// The new entries.
        entries: Batch<'a, Entry<C>>,
    },
    /// The complete persistent state. Earlier records are obsolete.
    Checkpoint {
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
}
