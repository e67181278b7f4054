//! Tracks which records each group needs, and so which segments can be deleted.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::batch::RetentionStart;
use crate::format::RecordHeader;
use crate::runs::{Location, Run, Runs};

/// Maximum number of groups that are asked for a checkpoint at the same time.
const MAX_CANDIDATES: usize = 64;
/// Checkpoints are requested once the log exceeds twice the size of all checkpoints and needed entries by
/// this many segments.
const MIN_LOG_SEGMENTS: u64 = 4;

/// Checkpoints count as cheap if the groups in the oldest segment together need at most a segment's capacity
/// divided by this number. Cheap checkpoints are requested as soon as they would free two segments.
const CHEAP_DIVISOR: u64 = 1024;
/// About the size of a record header with its length.
const HEADER_BYTES: u64 = 14;

/// Tracks the records that each group still needs. There is one item for each group that has written to the
/// log.
#[derive(Debug, Default)]
pub(crate) struct Retention {
    positions: HashMap<u64, usize>,
    groups: Vec<GroupRetention>,
    /// Cached position in `groups` of the last group that was looked up. Consecutive records often belong to
    /// the same group.
    last_found: usize,
    /// Groups by the oldest segment that they need.
    groups_by_segment: BTreeMap<u64, BTreeSet<u64>>,
    /// Total size of all needed records.
    bytes: u64,
    /// The part of `bytes` that is in plain records: neither checkpoints nor entries.
    plain_bytes: u64,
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
    plain_bytes: u64,
    /// Size of the records before the group's checkpoint that contain retained entries.
    retained_bytes: u64,
    runs: Runs,
}

/// The last checkpoint request to some groups.
#[derive(Debug)]
struct CheckpointRequest {
    groups: Vec<u64>,
    /// The oldest needed segment at the time of the request.
    oldest: u64,
    /// The newest segment at the time of the request.
    newest: u64,
}

impl Retention {
    /// Counts an appended record. Returns `true` if its location has to be reported as a [`RetentionStart`].
    pub(crate) fn on_append(&mut self, header: RecordHeader, record_bytes: u64) -> bool {
        let position = self.position_of(header.group);
        let group_retention = &mut self.groups[position];
        if header.is_checkpoint() {
            self.bytes -= group_retention.bytes;
            self.plain_bytes -= group_retention.plain_bytes;
            group_retention.records = 0;
            group_retention.bytes = 0;
            group_retention.plain_bytes = 0;
        }

        let bytes = record_bytes + HEADER_BYTES;
        group_retention.records += 1;
        group_retention.bytes += bytes;
        self.bytes += bytes;

        let is_plain = !header.is_checkpoint() && header.first == 0;
        if is_plain {
            group_retention.plain_bytes += bytes;
            self.plain_bytes += bytes;
        }
        !is_plain || group_retention.segment.is_none()
    }

    /// Updates the oldest segment of each group before a batch is written.
    pub(crate) fn on_write(&mut self, retention_starts: &[RetentionStart], location: Location) {
        for start in retention_starts {
            let position = self.position_of(start.header.group);
            let group_retention = &mut self.groups[position];
            if start.header.first > 0 {
                group_retention.runs.add(start.header.first, start.bytes, location);
            }

            let mut segment = location.segment;
            if let Some(first_retained) = start.header.retained {
                group_retention.runs.retain_from(first_retained);
                // Rule disk.retained: A segment is not deleted while it contains an entry that a checkpoint
                // retains.
                segment = group_retention.runs.oldest_segment().unwrap_or(segment);
                self.bytes -= group_retention.retained_bytes;
                group_retention.retained_bytes = group_retention.runs.older_bytes();
                self.bytes += group_retention.retained_bytes;
            } else if group_retention.segment.is_some() {
                continue;
            }

            let previous_segment = group_retention.segment.replace(segment);
            if let Some(previous_segment) = previous_segment {
                self.release_segment(previous_segment, start.header.group);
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
            let position = self.position_of(start.header.group);
            let first_record = &mut self.groups[position].first_record;
            if start.header.is_checkpoint() || first_record.is_none() {
                *first_record = Some((batch, start.ordinal));
            }
        }
    }

    /// The oldest segment that any group needs.
    pub(crate) fn oldest_segment(&self) -> Option<u64> {
        self.groups_by_segment.keys().next().copied()
    }

    /// Returns `true` if the group of a durable record still needs it.
    pub(crate) fn needs(&self, group: u64, batch: u64, ordinal: u32) -> bool {
        let group_retention = self.positions.get(&group).and_then(|position| self.groups.get(*position));
        group_retention
            .and_then(|retention| retention.first_record)
            .is_some_and(|first_needed| first_needed <= (batch, ordinal))
    }

    /// The batches with the entries of a group from `index` on.
    pub(crate) fn runs_from(&self, group: u64, index: u64) -> impl Iterator<Item = &Run> {
        let group_retention = self.positions.get(&group).and_then(|position| self.groups.get(*position));
        group_retention.into_iter().flat_map(move |retention| retention.runs.starting_at(index))
    }

    /// Returns `true` if the entries of a group from `index` on begin after the oldest segment that the group
    /// needs. A checkpoint that retains only these entries then releases the oldest segment.
    pub(crate) fn leaves_segment(&self, group: u64, index: u64) -> bool {
        let oldest = self.positions.get(&group).and_then(|position| self.groups.get(*position)?.segment);
        self.runs_from(group, index).next().map(|run| run.start.segment) > oldest
    }

    /// Total size of the needed records.
    pub(crate) const fn needed_bytes(&self) -> u64 {
        self.bytes
    }

    /// Number of needed records.
    pub(crate) fn retained_records(&self) -> u64 {
        self.groups.iter().map(|group_retention| group_retention.records).sum()
    }

    /// Returns the groups that should write a checkpoint to free the oldest segment. Groups are returned only
    /// if the log is too long, or if their checkpoints are cheap.
    ///
    /// Returns no groups while a group of the previous request still needs the oldest segment, unless the log
    /// has grown since. A checkpoint may cost a snapshot of up to `snapshot_bytes`, which raises both
    /// thresholds.
    pub(crate) fn checkpoint_candidates(
        &mut self,
        newest: u64,
        segment_capacity: u64,
        snapshot_bytes: u64,
    ) -> Vec<u64> {
        let Some((&oldest, holders)) = self.groups_by_segment.first_key_value() else { return Vec::new() };
        let snapshot_segments = snapshot_bytes / segment_capacity;
        // Raft compacts its entries by itself. Machines such as registers write plain records until they are
        // asked for a checkpoint, so a limit that grew with those records would never be reached.
        let kept_segments = (self.bytes - self.plain_bytes).div_ceil(segment_capacity);
        let allowed_segments = MIN_LOG_SEGMENTS + 2 * kept_segments + snapshot_segments;
        let is_too_long = newest.saturating_sub(oldest) >= allowed_segments;

        // Cheap checkpoints are requested early, so that segments become obsolete a few at a time. Those few
        // can be reused, which saves filling new segments with zeros.
        let is_cheap = self.groups_by_segment.keys().nth(1).is_some_and(|second_oldest| {
            let holder_retentions =
                holders.iter().filter_map(|group| self.groups.get(*self.positions.get(group)?));
            let needed_bytes = holder_retentions.map(|group| group.bytes + group.retained_bytes);
            second_oldest - oldest >= 2 + snapshot_segments
                && holders.len() <= MAX_CANDIDATES
                && needed_bytes.sum::<u64>() <= segment_capacity / CHEAP_DIVISOR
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
            let new_position = self.groups.len();
            self.last_found = *self.positions.entry(group).or_insert(new_position);
            if self.last_found == new_position {
                self.groups.push(GroupRetention { group, ..GroupRetention::default() });
            }
        }
        self.last_found
    }
}
