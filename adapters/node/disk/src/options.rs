//! Options and identifiers of a log.

use quorate::{ClusterId, GroupId, Index, NodeId, Position, Term};

use crate::error::Error;
use crate::format::{
    FIRST_RECORD_OFFSET, LENGTH_BYTES, MAX_RECORD_HEADER_BYTES, SECTOR_BYTES, SEGMENT_HEADER_BYTES, padded,
};

/// Batches up to this size take one write and one sync.
const USUAL_BATCH_BYTES: u64 = 1 << 20;
/// The size of a sync from which allocating a segment is faster than writing zeros into it.
const LARGE_SYNC_BYTES: u64 = 64 << 10;
/// Segments grow until they are this many times as long as the first segment.
const MAX_GROWTH: u64 = 8;

/// Sizes and limits of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Maximum size of a segment file in bytes.
    ///
    /// Segments are preallocated, and reused when no group needs their records. The log keeps one ready for
    /// the next records, and space for a checkpoint. It keeps further obsolete segments for reuse, up to four
    /// times this size in total.
    pub segment_bytes: u64,
    /// Size of the first segment in bytes. Each further segment is twice as long, up to eight times this
    /// size. A segment is longer than that only if a record needs it.
    ///
    /// With its preallocated segments, a new log occupies seven times this size. The growth ensures that a
    /// busy log seldom begins a new segment.
    pub first_segment_bytes: u64,
    /// Maximum length of a record in bytes. A record must fit into a segment.
    pub max_record_bytes: u32,
    /// Reserved bytes, which are released for a snapshot if the disk is full.
    pub reserve_bytes: u64,
    /// Maximum total size of all files in the directory. The log treats the disk as full when it is reached.
    pub max_bytes: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            first_segment_bytes: 4 << 20,
            max_record_bytes: 16 << 20,
            reserve_bytes: 16 << 20,
            max_bytes: u64::MAX,
        }
    }
}

impl Options {
    /// Options for a machine that keeps up to `window_bytes` of its log in memory. A checkpoint may store all
    /// these bytes in one record, so records and segments may become that large. A segment grows to that size
    /// only when such a record is written. A new directory takes 44 MiB.
    #[must_use]
    pub fn for_window(window_bytes: u64) -> Self {
        const FRAMING_BYTES: u64 = 16 << 20;
        let record_bytes = window_bytes + FRAMING_BYTES;
        Self {
            max_record_bytes: u32::try_from(record_bytes).unwrap_or(u32::MAX),
            segment_bytes: record_bytes + FRAMING_BYTES,
            ..Self::default()
        }
    }

    /// Maximum length of a batch with its header and padding.
    pub(crate) fn max_batch_bytes(&self) -> u64 {
        self.max_record_frame_bytes()
            .max(USUAL_BATCH_BYTES)
            .min(u64::from(u32::MAX))
            .min(self.segment_bytes - SEGMENT_HEADER_BYTES)
    }

    /// Size of the first segment, which has space for a header and a batch at least.
    pub(crate) fn first_segment_bytes(&self) -> u64 {
        self.first_segment_bytes.max(SEGMENT_HEADER_BYTES + SECTOR_BYTES).min(self.segment_bytes)
    }

    /// Size at which segments stop growing. The size is limited because zeroing a new segment competes with
    /// log writes for the disk, and because shorter segments can be reused sooner.
    pub(crate) fn usual_segment_bytes(&self) -> u64 {
        self.first_segment_bytes().saturating_mul(MAX_GROWTH).min(self.segment_bytes)
    }

    /// Size from which a sync counts as large. It is lower for a log with tiny segments, so that simulated
    /// logs have large syncs too.
    pub(crate) fn large_sync_bytes(&self) -> u64 {
        LARGE_SYNC_BYTES.min(self.first_segment_bytes() / 4)
    }

    /// Length of a batch that contains only the longest record.
    fn max_record_frame_bytes(&self) -> u64 {
        padded(
            FIRST_RECORD_OFFSET + LENGTH_BYTES + MAX_RECORD_HEADER_BYTES + u64::from(self.max_record_bytes),
        )
    }

    pub(crate) fn validate(&self) -> Result<(), Error> {
        let longest = self.max_record_frame_bytes();
        if longest > u64::from(u32::MAX) {
            return Err(Error::Options("max_record_bytes must be some KiB below 4 GiB"));
        }
        if self.segment_bytes < SEGMENT_HEADER_BYTES + longest {
            return Err(Error::Options(
                "segment_bytes is too small: choose 8,260 more than max_record_bytes",
            ));
        }
        Ok(())
    }
}

/// Owner of a log. The files of the log record their owner, and a log does not open for another owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Any number that all nodes of the cluster share.
    pub cluster: u64,
    /// Node ID within the cluster.
    pub node: u64,
}

impl Identity {
    /// The owner with these IDs.
    pub const fn new(cluster: ClusterId, node: NodeId) -> Self {
        Self { cluster: cluster.get(), node: node.get() }
    }
}

/// The entries and snapshots that a [partial checkpoint](crate::RecordLog::partial_checkpoint) retains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retained {
    /// Indexes of the entries that stay in earlier records. The entries of the checkpoint follow them.
    pub entries: std::ops::Range<u64>,
    /// Snapshots whose last index is at least this index are retained.
    pub snapshots_from: u64,
}

/// Identifies a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotId {
    /// Group whose state the snapshot contains.
    pub group: u64,
    /// Term of the last entry that the snapshot includes.
    pub term: u64,
    /// Index of the last entry that the snapshot includes.
    pub index: u64,
    /// Size of the snapshot in bytes.
    pub size: u64,
    /// Digest of the contents, which the caller computes. Snapshots with different digests are stored
    /// separately.
    pub digest: u64,
}

impl From<quorate::SnapshotId> for SnapshotId {
    fn from(snapshot: quorate::SnapshotId) -> Self {
        let quorate::SnapshotId { group, last_included: Position { term, index }, size_bytes, digest } =
            snapshot;
        Self { group: group.get(), term: term.get(), index: index.get(), size: size_bytes, digest }
    }
}

impl From<SnapshotId> for quorate::SnapshotId {
    fn from(SnapshotId { group, term, index, size, digest }: SnapshotId) -> Self {
        let last_included = Position { term: Term::new(term), index: Index::new(index) };
        Self { group: GroupId::new(group), last_included, size_bytes: size, digest }
    }
}
