//! Finds the records with the entries of a Raft log.
//!
//! A record replaces all entries from its first index on. An entry is therefore in the last record whose
//! first index is at most the entry's index. The lookup table is sparse, with one item for each *run* of
//! consecutive batches. The table is not stored on disk: recovery rebuilds it.

use std::collections::VecDeque;

/// The batches of a run begin within this many bytes.
const RUN_BYTES: u64 = 1 << 20;

/// The location of a batch in the log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Location {
    pub(crate) segment: u64,
    pub(crate) offset: u64,
    pub(crate) batch: u64,
}

/// Consecutive batches of one segment.
#[derive(Debug)]
pub(crate) struct Run {
    /// Index of the first entry in the run.
    first: u64,
    pub(crate) start: Location,
    pub(crate) last_batch: u64,
    /// Size of the group's records in the run.
    bytes: u64,
}

/// The runs of a group, in ascending order of their entries. Bounded by the segments that the group needs.
#[derive(Debug, Default)]
pub(crate) struct Runs(VecDeque<Run>);

impl Runs {
    /// Adds a record that replaces the entries from `first` on.
    pub(crate) fn add(&mut self, first: u64, bytes: u64, location: Location) {
        // Rule disk.runs.replaced: No entry is looked up in a run whose entries a later record has replaced.
        self.0.truncate(self.0.partition_point(|run| run.first < first));

        match self.0.back_mut() {
            Some(run)
                if run.start.segment == location.segment
                    && location.offset < run.start.offset + RUN_BYTES =>
            {
                run.last_batch = location.batch;
                run.bytes += bytes;
            }
            Some(_) | None => {
                self.0.push_back(Run { first, start: location, last_batch: location.batch, bytes })
            }
        }
    }

    /// Removes the runs before the run that contains the entry at `index`.
    pub(crate) fn retain_from(&mut self, index: u64) {
        self.0.drain(..self.position_of(index).unwrap_or(0));
    }

    /// The run that contains the entry at `index`, and all later runs.
    pub(crate) fn starting_at(&self, index: u64) -> impl Iterator<Item = &Run> {
        self.0.range(self.position_of(index).unwrap_or(self.0.len())..)
    }

    pub(crate) fn oldest_segment(&self) -> Option<u64> {
        self.0.front().map(|run| run.start.segment)
    }

    /// Size of the records in all runs but the newest.
    pub(crate) fn older_bytes(&self) -> u64 {
        self.0.iter().rev().skip(1).map(|run| run.bytes).sum()
    }

    fn position_of(&self, index: u64) -> Option<usize> {
        self.0.partition_point(|run| run.first <= index).checked_sub(1)
    }
}
