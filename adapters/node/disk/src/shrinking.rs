//! Returns an idle log to the size of a new one.
//!
//! A busy log grows its segments, and keeps obsolete ones for reuse. An idle log needs neither. It ends its
//! tail early and continues in a short segment, where checkpoints make all earlier segments obsolete.

use crate::log::RecordLog;

/// What a log needs from its groups in order to [shrink](RecordLog::shrink).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShrinkStep {
    /// Nothing for now: the log is small, or is preparing its segments.
    Nothing,
    /// Snapshots, because the needed records do not fit into a short segment.
    Snapshots {
        /// The log would then free at least this much space.
        freed_bytes: u64,
    },
    /// A checkpoint of each group, which completes the shrinking.
    Checkpoints,
}

impl RecordLog {
    /// Takes the next step towards the size of a new log. Call this every few seconds while little is written
    /// and the disk has space. Growing again costs the zeros of new segments.
    pub fn shrink(&mut self) -> ShrinkStep {
        let sizes @ [first_bytes, _, longest_bytes] = self.preallocated.initial_sizes();
        let do_segments_grow = longest_bytes < self.options.usual_segment_bytes();
        if !do_segments_grow || self.poisoned || !self.batch.frames.is_empty() {
            return ShrinkStep::Nothing;
        }

        // A log that has shrunk may have a second segment of the first size.
        let small_bytes = first_bytes + sizes.iter().sum::<u64>();
        let allocated_bytes = self.tail.length_bytes + self.preallocated.ready_bytes();
        let freed_bytes = allocated_bytes.saturating_sub(small_bytes);
        // Each sync takes a sector, so even rare writes would make the log grow in the end.
        let is_about_to_grow = self.tail_end > first_bytes / 4 * 3;
        if freed_bytes == 0 && !is_about_to_grow {
            return ShrinkStep::Nothing;
        }

        // Rule disk.shrink.needed: The segment for a checkpoint stays longer than the records that it copies.
        if self.retention.needed_bytes() > first_bytes / 4 {
            return ShrinkStep::Snapshots { freed_bytes };
        }

        let has_short_segments = self.preallocated.shrink(self.tail.header.number);
        if !has_short_segments {
            return ShrinkStep::Nothing;
        }
        // The next record finds no space in the tail, and begins a segment.
        self.tail.length_bytes = self.tail_end;
        ShrinkStep::Checkpoints
    }
}
