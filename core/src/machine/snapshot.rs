//! Snapshots: their IDs, the work on them that a machine requests, and its results.

use crate::codec::{self, BufferFull, Sink};
use crate::{GroupId, Index, NodeId, Position};
use core::fmt;
use serde::{Deserialize, Serialize};

/// Identifies a snapshot: the state of a group after the entry at `last_included`, in one encoding.
///
/// Two nodes may encode the same state to different bytes, as they do with a hash map. The digest prevents a
/// follower from mixing chunks of two encodings. A store keeps the whole ID with a snapshot.
///
/// ```
/// use quorate::{Position, SnapshotId};
///
/// let snapshot = SnapshotId::of(Position::ORIGIN, b"ab");
/// assert!(snapshot.matches(b"ab") && !snapshot.matches(b"ba"));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SnapshotId {
    /// The group whose state the snapshot holds. This field is not encoded, because each record and message
    /// belongs to one group, and the enclosing layer names that group.
    #[serde(skip)]
    pub group: GroupId,
    /// The last entry that the snapshot covers.
    pub last_included: Position,
    /// Size of the stored bytes.
    pub size_bytes: u64,
    /// CRC-64/ECMA-182 of the stored bytes, or 0 if they are unknown.
    pub digest: u64,
}

impl SnapshotId {
    /// The ID of a snapshot with these stored bytes, for a machine with a single group.
    pub fn of(last_included: Position, bytes: &[u8]) -> Self {
        Self::new(last_included, 0).followed_by(bytes)
    }

    /// The ID of a snapshot without a digest. Prefer [`of`](Self::of). Without a digest, a follower cannot
    /// verify the bytes, and the transfer starts again after a restart or a change of leader.
    pub const fn new(last_included: Position, size_bytes: u64) -> Self {
        Self { group: GroupId::new(0), last_included, size_bytes, digest: 0 }
    }

    /// Returns this ID with its size and digest extended by `bytes`. A store that writes a snapshot in parts
    /// starts with the ID of an empty snapshot, and calls this method for each part.
    #[must_use]
    pub fn followed_by(self, bytes: &[u8]) -> Self {
        let size_bytes = self.size_bytes + bytes.len() as u64;
        let digest = codec::continue_digest(self.digest, bytes);
        Self { size_bytes, digest, ..self }
    }

    /// Returns true if `bytes` have the size of this snapshot, and its digest if the ID has one. A driver
    /// checks this before it returns [`SnapshotResult::Loaded`].
    pub fn matches(&self, bytes: &[u8]) -> bool {
        bytes.len() as u64 == self.size_bytes
            && (!self.has_digest() || codec::continue_digest(0, bytes) == self.digest)
    }

    pub(crate) const fn has_digest(&self) -> bool {
        self.digest != 0
    }

    /// The same snapshot, labelled with `group`.
    #[must_use]
    pub const fn in_group(self, group: GroupId) -> Self {
        Self { group, ..self }
    }
}

impl fmt::Debug for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("SnapshotId");
        if self.group != GroupId::default() {
            debug.field("group", &self.group);
        }
        debug.field("last_included", &self.last_included);
        debug.field("size_bytes", &self.size_bytes);
        debug.field("digest", &format_args!("{:016x}", self.digest));
        debug.finish()
    }
}

/// State that can be encoded as a snapshot.
pub trait Snapshot {
    /// Encodes the state.
    ///
    /// # Errors
    /// The sink is full.
    fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull>;

    /// Returns false if the snapshot may leave out a state that the application stores itself. Such a
    /// snapshot is never sent to a follower.
    fn needs_state(&self) -> bool {
        true
    }

    /// A copy that another thread can encode while the machine continues. `None` if a copy would take as long
    /// as encoding the state.
    #[cfg(feature = "alloc")]
    fn freeze(&self) -> Option<FrozenSnapshot> {
        None
    }
}

/// A copy of a state, for another thread.
#[cfg(feature = "alloc")]
pub type FrozenSnapshot = alloc::boxed::Box<dyn Snapshot + Send>;

/// Computes the digest of a copy of a state, on another thread.
#[cfg(feature = "alloc")]
pub type FrozenDigest = alloc::boxed::Box<dyn FnOnce() -> Option<u64> + Send>;

/// A copy of the state `S` for another thread, such as `Box::new(state.clone())`.
#[cfg(feature = "alloc")]
pub type Frozen<S> = alloc::boxed::Box<dyn core::borrow::Borrow<S> + Send>;

/// Work on a snapshot that the machine requests from its driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SnapshotRequest {
    /// Encode [`snapshot_to_write`](crate::DurableMachine::snapshot_to_write) before the next call that
    /// changes the machine. Make the bytes durable, and return [`SnapshotResult::Written`]. If the driver
    /// does not complete the write, it returns [`SnapshotResult::Abandoned`].
    ///
    /// The request is not repeated. Until one of the two results arrives, the machine keeps its log and
    /// requests no other snapshot of this group.
    Write {
        /// The group whose state the snapshot holds.
        group: GroupId,
        /// The last entry that the snapshot covers.
        last_included: Position,
    },
    /// Read `len` bytes of a snapshot, and return [`SnapshotResult::Read`].
    Read {
        /// The peer that receives the bytes. After a restart, a node names itself here, to verify the part of
        /// a snapshot that it had already received.
        to: NodeId,
        /// The snapshot to read.
        snapshot: SnapshotId,
        /// Position of the first byte.
        offset: u64,
        /// Number of bytes.
        len: usize,
    },
    /// Read a whole snapshot and return [`SnapshotResult::Loaded`]. The application restores its state from
    /// it.
    Load {
        /// The snapshot to read.
        snapshot: SnapshotId,
    },
    /// Read the record with an [entry](crate::RecordKind::Entries), and return [`SnapshotResult::Entries`].
    /// The driver should return the following records of the group as well, up to about 4 MiB.
    ReadEntries {
        /// The group whose log has the entry.
        group: GroupId,
        /// Index of the entry, which is durable.
        first: Index,
    },
}

impl SnapshotRequest {
    /// The group whose snapshot or log the request concerns.
    pub const fn group(&self) -> GroupId {
        match self {
            Self::Write { group, .. } | Self::ReadEntries { group, .. } => *group,
            Self::Read { snapshot, .. } | Self::Load { snapshot } => snapshot.group,
        }
    }

    #[cfg(feature = "alloc")]
    pub(crate) const fn in_group(self, group: GroupId) -> Self {
        match self {
            // Rule groups.snapshot.write: A request to write a snapshot names its group.
            Self::Write { last_included, .. } => Self::Write { group, last_included },
            Self::Read { to, snapshot, offset, len } => {
                Self::Read { to, snapshot: snapshot.in_group(group), offset, len }
            }
            Self::Load { snapshot } => Self::Load { snapshot: snapshot.in_group(group) },
            Self::ReadEntries { first, .. } => Self::ReadEntries { group, first },
        }
    }
}

/// The result of a [`SnapshotRequest`].
#[derive(Clone, Copy, Debug)]
pub enum SnapshotResult<'d> {
    /// The snapshot is durable.
    Written(SnapshotId),
    /// The requested snapshot of this group was not written: the store was busy, or the write failed. The
    /// machine repeats its request at once if its log is still long, so a busy driver delays this result.
    Abandoned(GroupId),
    /// Bytes of a snapshot for a peer.
    Read {
        /// The peer that receives the bytes.
        to: NodeId,
        /// The snapshot that was read.
        snapshot: SnapshotId,
        /// Position of the first byte.
        offset: u64,
        /// The bytes, as many as were requested.
        bytes: &'d [u8],
    },
    /// A whole snapshot was read.
    Loaded {
        /// The snapshot that was read.
        snapshot: SnapshotId,
        /// The complete contents of the snapshot, as the machine encoded them. A driver may store them in
        /// another form.
        bytes: &'d [u8],
    },
    /// A record with entries was read. The machine skips entries that it does not need, and entries that a
    /// later record has replaced.
    Entries {
        /// The group of the record.
        group: GroupId,
        /// The record, as the machine encoded it.
        record: &'d [u8],
    },
}

#[cfg(feature = "alloc")]
impl SnapshotResult<'_> {
    /// Returns the group of this result, and the result relabelled with group 0. The machine of a single
    /// group uses group 0, whatever its real group is.
    pub(crate) const fn split_group(self) -> (GroupId, Self) {
        let single = GroupId::new(0);
        match self {
            Self::Written(snapshot) => (snapshot.group, Self::Written(snapshot.in_group(single))),
            Self::Abandoned(group) => (group, Self::Abandoned(single)),
            Self::Read { to, snapshot, offset, bytes } => {
                (snapshot.group, Self::Read { to, snapshot: snapshot.in_group(single), offset, bytes })
            }
            Self::Loaded { snapshot, bytes } => {
                (snapshot.group, Self::Loaded { snapshot: snapshot.in_group(single), bytes })
            }
            Self::Entries { group, record } => (group, Self::Entries { group: single, record }),
        }
    }
}
