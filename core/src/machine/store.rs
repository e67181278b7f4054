//! The store of a machine: where it puts each record, and what a restart reads from it.

#[cfg(feature = "alloc")]
use crate::GroupId;
use crate::codec::Malformed;
use crate::{Index, NodeId, SnapshotId, Term};
use core::fmt;

/// The place where a record is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordKind<'a> {
    /// Append the record to the log.
    Log,
    /// Append the record to the log. The record replaces the entries of its group from `first` on. So the
    /// entry at an index is in the last record whose `first` is at most that index. In a checkpoint, the
    /// entries begin after the snapshot.
    Entries {
        /// Index of the first entry in the record. For a record without entries, the index of the next entry.
        first: Index,
    },
    /// Append the record to the log. Once it is durable, a restart replays no earlier record of this group,
    /// and the store may delete everything except the entries and snapshots that [`Retained`] names.
    PartialCheckpoint(Retained),
    /// Append the record to the log. Once it is durable, the store may delete all earlier records of this
    /// group, and all its snapshots except `snapshot`.
    Checkpoint {
        /// The snapshot that precedes the entries in this record.
        snapshot: Option<SnapshotId>,
    },
    /// Write the bytes to a snapshot beside the log. They become durable with the next sync, like other
    /// records.
    SnapshotChunk {
        /// The snapshot that is being received.
        snapshot: SnapshotId,
        /// Position of the first byte, at most the number of bytes written so far. A chunk at offset 0
        /// restarts an incomplete snapshot: the store discards the earlier bytes of that snapshot.
        offset: u64,
        /// The contents of this chunk.
        bytes: &'a [u8],
    },
}

/// What a [partial checkpoint](RecordKind::PartialCheckpoint) leaves in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Retained {
    /// The first entry that the store must retain in the records before the checkpoint.
    pub entries_from: Index,
    /// The index after the last entry that is retained in earlier records. The entries of the checkpoint
    /// begin here.
    pub entries_until: Index,
    /// The store retains each snapshot that includes this entry, even one that is still being written or
    /// received.
    pub snapshots_from: Index,
}

#[cfg(feature = "alloc")]
impl RecordKind<'_> {
    /// The same place, with its snapshot labelled with `group`.
    pub(crate) fn in_group(self, group: GroupId) -> Self {
        match self {
            Self::Log | Self::Entries { .. } | Self::PartialCheckpoint(_) => self,
            // Rule groups.checkpoint: A checkpoint names the snapshot of its own group.
            Self::Checkpoint { snapshot } => {
                Self::Checkpoint { snapshot: snapshot.map(|snapshot| snapshot.in_group(group)) }
            }
            Self::SnapshotChunk { snapshot, offset, bytes } => {
                Self::SnapshotChunk { snapshot: snapshot.in_group(group), offset, bytes }
            }
        }
    }
}

/// Records in order, passed one at a time, so a store needs memory for a single one.
///
/// Every iterator of byte slices implements this trait.
pub trait Records {
    /// Calls `visit` with each record until it returns an error.
    ///
    /// # Errors
    /// The error that `visit` returned.
    fn try_for_each_record(
        self,
        visit: impl FnMut(&[u8]) -> Result<(), RestoreError>,
    ) -> Result<(), RestoreError>;
}

impl<'r, I: Iterator<Item = &'r [u8]>> Records for I {
    fn try_for_each_record(
        mut self,
        visit: impl FnMut(&[u8]) -> Result<(), RestoreError>,
    ) -> Result<(), RestoreError> {
        self.try_for_each(visit)
    }
}

/// The contents of a store, from which a machine is restored.
#[derive(Clone, Copy, Debug)]
pub struct StoredState<'s, R> {
    /// The log in order, from the last durable checkpoint on, partial or not. A store with many groups starts
    /// at the checkpoint of each group, and keeps the common order.
    pub records: R,
    /// The snapshots, each with the number of its bytes that are stored.
    pub snapshots: &'s [(SnapshotId, u64)],
}

/// The reason why a node cannot be restored. If its data [are damaged](Self::is_damaged), replace it with
/// a new node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RestoreError {
    /// A record or a snapshot cannot be decoded, although its checksum matches.
    Malformed(Malformed),
    /// Entries are missing between two records.
    LogGap {
        /// The last entry before the gap.
        last_before: Index,
        /// The first entry after the gap.
        first_after: Index,
    },
    /// A record has an earlier term than its predecessor.
    TermDecreased {
        /// The term of the predecessor.
        from: Term,
        /// The earlier term that follows it.
        to: Term,
    },
    /// The log starts after a snapshot that is missing or incomplete.
    SnapshotMissing(SnapshotId),
    /// The driver has reported a snapshot that the machine did not request.
    SnapshotUnrequested,
    /// The stored log has more entries than the window holds.
    LogTooLong {
        /// Capacity of the window.
        window_entries: usize,
    },
    /// A setting is invalid. The text names it.
    InvalidSettings(&'static str),
    /// The store belongs to the node with this ID.
    OtherNode(NodeId),
    /// The store was written with another list of nodes, or of first voters.
    OtherList,
    /// The log or a snapshot was written with other [limits](crate::Application::limits).
    OtherLimits,
    /// The loop has not [given the time of day](crate::DurableMachine::set_wall_time).
    NoWallTime,
}

impl RestoreError {
    /// Returns true if records or snapshots are damaged or missing, so that the node needs the data of its
    /// peers.
    pub const fn is_damaged(&self) -> bool {
        match self {
            Self::Malformed(Malformed::Version(_))
            | Self::LogTooLong { .. }
            | Self::SnapshotUnrequested
            | Self::InvalidSettings(_)
            | Self::OtherNode(_)
            | Self::OtherList
            | Self::OtherLimits
            | Self::NoWallTime => false,
            Self::Malformed(_)
            | Self::LogGap { .. }
            | Self::TermDecreased { .. }
            | Self::SnapshotMissing(_) => true,
        }
    }
}

impl From<Malformed> for RestoreError {
    fn from(malformed: Malformed) -> Self {
        Self::Malformed(malformed)
    }
}

impl fmt::Display for RestoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // This message omits the advice to replace the node. The data are intact, and all nodes have the
            // same format, so following that advice on each node would destroy the cluster's data.
            Self::Malformed(malformed @ Malformed::Version(_)) => {
                return write!(f, "a stored record cannot be decoded ({malformed})");
            }
            Self::Malformed(malformed) => write!(f, "a stored record cannot be decoded ({malformed})")?,
            Self::LogGap { last_before, first_after } => {
                write!(f, "log entries are missing between {last_before} and {first_after}")?
            }
            Self::TermDecreased { from, to } => {
                write!(f, "a record of term {to} follows one of term {from}")?
            }
            Self::SnapshotMissing(id) => {
                write!(f, "the snapshot at {} is missing or incomplete", id.last_included)?
            }
            Self::LogTooLong { window_entries } => {
                return write!(
                    f,
                    "the stored log has more than {window_entries} entries: enlarge the window"
                );
            }
            Self::SnapshotUnrequested => {
                return f.write_str("the snapshot was not requested: answer each request once");
            }
            Self::InvalidSettings(why) => return write!(f, "invalid settings: {why}"),
            Self::OtherNode(id) => {
                return write!(
                    f,
                    "the store belongs to node {}: start with that ID, or with this node's store",
                    id.get()
                );
            }
            Self::OtherLimits => {
                return f.write_str(
                    "the log was written with other limits of the application or its sessions: start with \
                     those; a lock table grows with `lock_service::Enlarged`, and `SESSIONS` and \
                     `REPLIES` of `Replicated` never change",
                );
            }
            Self::NoWallTime => {
                return f.write_str(
                    "the node lacks the time of day for its entries: call `set_wall_time` after the start, \
                     with `WallTime::UNIX_EPOCH` if the host has no clock",
                );
            }
            Self::OtherList => {
                return f.write_str(
                    "the store was written with another list of nodes: start with that list; the voters of \
                     Raft change only through a membership change",
                );
            }
        }
        f.write_str(": replace this node with a new one, which needs another ID and an empty store")
    }
}

impl core::error::Error for RestoreError {}

#[cfg(test)]
mod tests {
    use super::*;
    use std::string::ToString;

    #[test]
    fn only_damage_advises_replacing_the_node() {
        for error in [Malformed::Version(1), Malformed::Content].map(RestoreError::from) {
            assert_eq!(error.to_string().contains("replace this node"), error.is_damaged(), "{error}");
        }
    }
}
