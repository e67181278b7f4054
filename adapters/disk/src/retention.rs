//! Tracks which records each group needs, and so which segments can be deleted.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::batch::RetentionStart;
use crate::format::RecordHeader;
use crate::runs::{Location, Run, Runs};

/// Groups that get a checkpoint request at the same time.
const MAX_CANDIDATES: usize = 64;
/// Segments that a log may have, in addition to twice the size of all needed records.
const MIN_LOG_SEGMENTS: u64 = 4;

/// Checkpoints are cheap if the groups need at most this fraction of a segment in total. Such groups are
/// asked for checkpoints as soon as that frees two segments.
const CHEAP_DIVISOR: u64 = 1024;
/// About the size of a record header with its length.
const HEADER_BYTES: u64 = 14;

/// The needed records of each group. Bounded by the groups of the caller.
#[derive(Debug, Default)]
pub(crate) struct Retention {
    positions: HashMap<u64, usize>,
    groups: Vec<GroupRetention>,
    /// Position of the last group that was looked up, because its next record often follows.
    last_found: usize,
    /// Groups by the oldest segment that they need.
    groups_by_segment: BTreeMap<u64, BTreeSet<u64>>,
    /// Total size of all needed records.
    bytes: u64,
    requested: Option<CheckpointRequest>,
}

#[derive(Debug, Default)]
struct GroupRetention {
    group: u64,
    /// Segment of the first needed record. `None` until it is written.
    segment: Option<u64>,
    /// Batch number of the first needed record, and its position in the batch. Changes when a record is
    /// durable.
    first_record: Option<(u64, u32)>,
    records: u64,
    bytes: u64,
    /// Size of the records before the group's checkpoint that contain retained entries.
    retained_bytes: u64,
    runs: Runs,
}

/// The last checkpoint request to some groups.
#[derive(Debug)]
struct CheckpointRequest {
    groups: Vec<u64>,
    /// The oldest segment at that time.
    oldest: u64,
    /// The newest segment at that time.
    newest: u64,
}

impl Retention {
    /// Counts an appended record. Returns `true` if its location has to be reported as a [`RetentionStart`].
    pub(crate) fn on_append(&mut self, header: RecordHeader, record_bytes: u64) -> bool {
        let at = self.position_of(header.group);
        let group_retention = &mut self.groups[at];
        if header.is_checkpoint() {
            self.bytes -= group_retention.bytes;
            group_retention.records = 0;
            group_retention.bytes = 0;
        }

        let bytes = record_bytes + HEADER_BYTES;
        group_retention.records += 1;
        group_retention.bytes += bytes;
        self.bytes += bytes;

        header.is_checkpoint() || header.first > 0 || group_retention.segment.is_none()
    }

    /// Updates the oldest segment of each group before a batch is written.
    pub(crate) fn on_write(&mut self, retention_starts: &[RetentionStart], location: Location) {
        for start in retention_starts {
            let at = self.position_of(start.header.group);
            let group_retention = &mut self.groups[at];
            if start.header.first > 0 {
                group_retention.runs.add(start.header.first, start.bytes, location);
            }

            let mut segment = location.segment;
            if let Some(retained) = start.header.retained {
                group_retention.runs.retain_from(retained);
                // Rule disk.retained: A segment stays while it has an entry that a checkpoint retains.
                segment = group_retention.runs.oldest_segment().unwrap_or(segment);
                self.bytes -= group_retention.retained_bytes;
                group_retention.retained_bytes = group_retention.runs.older_bytes();
                self.bytes += group_retention.retained_bytes;
            } else if group_retention.segment.is_some() {
                continue;
            }

            let older = group_retention.segment.replace(segment);
            if let Some(older) = older {
                self.release_segment(older, start.header.group);
            }
            self.groups_by_segment.entry(segment).or_default().insert(start.header.group);
        }
    }

    /// Records that `segment` is no longer the oldest one that `group` needs.
    fn release_segment(&mut self, segment: u64, group: u64) {
        let Some(holders) = self.groups_by_segment.get_mut(&segment) else { return };
        holders.remove(&group);
        if holders.is_empty() {
            self.groups_by_segment.remove(&segment);
        }
    }

    /// Updates the first needed record of each group after a batch became durable.
    pub(crate) fn on_durable(&mut self, retention_starts: &[RetentionStart], batch: u64) {
        for start in retention_starts {
            let at = self.position_of(start.header.group);
            let from = &mut self.groups[at].first_record;
            if start.header.is_checkpoint() || from.is_none() {
                *from = Some((batch, start.ordinal));
            }
        }
    }

    /// The oldest segment that any group needs.
    pub(crate) fn oldest_segment(&self) -> Option<u64> {
        self.groups_by_segment.keys().next().copied()
    }

    /// Returns `true` if the group of a durable record still needs it.
    pub(crate) fn needs(&self, group: u64, batch: u64, ordinal: u32) -> bool {
        let group_retention = self.positions.get(&group).and_then(|at| self.groups.get(*at));
        group_retention
            .and_then(|retention| retention.first_record)
            .is_some_and(|from| from <= (batch, ordinal))
    }

    /// The batches with the entries of a group from `index` on.
    pub(crate) fn runs_from(&self, group: u64, index: u64) -> impl Iterator<Item = &Run> {
        let group_retention = self.positions.get(&group).and_then(|at| self.groups.get(*at));
        group_retention.into_iter().flat_map(move |retention| retention.runs.starting_at(index))
    }

    /// Returns `true` if the entries of a group from `index` on begin after the oldest segment that the group
    /// needs. The group can then give that segment up.
    pub(crate) fn leaves_segment(&self, group: u64, index: u64) -> bool {
        let oldest = self.positions.get(&group).and_then(|at| self.groups.get(*at)?.segment);
        self.runs_from(group, index).next().map(|run| run.start.segment) > oldest
    }

    /// Number of needed records.
    pub(crate) fn retained_records(&self) -> u64 {
        self.groups.iter().map(|group_retention| group_retention.records).sum()
    }

    /// Returns groups that need the oldest segment of a log that is too long, or that is cheap to free.
    ///
    /// Returns no groups while those of the last request still need that segment, unless the log has grown
    /// since. A checkpoint may cost a snapshot of up to `snapshot_bytes`, which raises both thresholds.
    pub(crate) fn checkpoint_candidates(
        &mut self,
        newest: u64,
        segment_capacity: u64,
        snapshot_bytes: u64,
    ) -> Vec<u64> {
        let Some((&oldest, holders)) = self.groups_by_segment.first_key_value() else { return Vec::new() };
        let snapshot_segments = snapshot_bytes / segment_capacity;
        let allowed_segments =
            MIN_LOG_SEGMENTS + 2 * self.bytes.div_ceil(segment_capacity) + snapshot_segments;
        let is_too_long = newest.saturating_sub(oldest) >= allowed_segments;

        // Segments that are freed a few at a time are reused, which saves writing zeros.
        let is_cheap = self.groups_by_segment.keys().nth(1).is_some_and(|next| {
            let held = holders.iter().filter_map(|group| self.groups.get(*self.positions.get(group)?));
            let held_bytes = held.map(|group| group.bytes + group.retained_bytes);
            next - oldest >= 2 + snapshot_segments
                && holders.len() <= MAX_CANDIDATES
                && held_bytes.sum::<u64>() <= segment_capacity / CHEAP_DIVISOR
        });
        if !is_too_long && !is_cheap {
            return Vec::new();
        }

        let is_pending = |requested: &CheckpointRequest| {
            requested.newest == newest
                && requested.oldest == oldest
                && requested.groups.iter().any(|group| holders.contains(group))
        };
        if self.requested.as_ref().is_some_and(is_pending) {
            return Vec::new();
        }

        let groups: Vec<u64> = holders.iter().copied().take(MAX_CANDIDATES).collect();
        self.requested = Some(CheckpointRequest { groups: groups.clone(), oldest, newest });
        groups
    }

    /// The position of a group in `groups`. Adds the group if it is new.
    fn position_of(&mut self, group: u64) -> usize {
        if self.groups.get(self.last_found).is_none_or(|group_retention| group_retention.group != group) {
            let next = self.groups.len();
            self.last_found = *self.positions.entry(group).or_insert(next);
            if self.last_found == next {
                self.groups.push(GroupRetention { group, ..GroupRetention::default() });
            }
        }
        self.last_found
    }
}
