//! Releases disk and memory after the data have shrunk.
//!
//! Only further writes would bring the snapshot that frees deleted data. So a node under *light* load writes
//! snapshots if they free more than they cost. An *idle* node also returns its log to the size of a new one.

use std::time::Duration;

use quorate::cluster::{DiskSpace, DiskState};
use quorate::{DurableMachine, Instant};

use super::store::Task;
use super::{RawNode, Service};
use crate::monitoring::Counters;
use crate::storage::ShrinkStep;

/// The time over which the load is measured.
const PERIOD: Duration = Duration::from_secs(10);
/// The load is light if the records of a period have at most this size.
const LIGHT_BYTES: u64 = 1 << 20;
/// A light period counts towards idleness if it has at most this many syncs.
const IDLE_SYNCS: u64 = 64;
/// The limits of the time after which a node counts as idle.
const MIN_IDLE_DELAY: Duration = Duration::from_secs(30);
const MAX_IDLE_DELAY: Duration = Duration::from_secs(3600);
/// Less space is not worth a snapshot.
const MIN_FREED_BYTES: u64 = 16 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Load {
    Heavy,
    Light,
    Idle,
}

pub(super) struct Shrinking {
    /// The start of the current period, and the counters at that time.
    began_at: Instant,
    counters: Counters,
    /// The end of the last period that had too many writes for an idle node.
    active_at: Instant,
    /// Doubles whenever writes resume after the log has shrunk. Otherwise each of many bursts would pay for
    /// the zeros of new segments.
    idle_delay: Duration,
    /// The log has shrunk since `active_at`.
    has_shrunk: bool,
    /// The log has ended its long segment, and needs checkpoints to delete it. It asks only once.
    are_checkpoints_due: bool,
    /// The largest size of the state since this module last asked for snapshots. `u64::MAX` if it is unknown.
    peak_state_bytes: u64,
}

impl Shrinking {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            began_at: now,
            counters: Counters::default(),
            active_at: now,
            idle_delay: MIN_IDLE_DELAY,
            has_shrunk: false,
            are_checkpoints_due: false,
            peak_state_bytes: u64::MAX,
        }
    }

    /// Ends the current period, and returns its load.
    fn end_period(&mut self, now: Instant, counters: Counters) -> Load {
        let is_heavy = counters.record_bytes - self.counters.record_bytes > LIGHT_BYTES;
        let is_active = is_heavy || counters.syncs - self.counters.syncs > IDLE_SYNCS;
        self.began_at = now;
        self.counters = counters;

        if is_active {
            self.on_active(now);
        }
        if is_heavy {
            self.peak_state_bytes = u64::MAX;
            return Load::Heavy;
        }
        if now.since(self.active_at) >= self.idle_delay { Load::Idle } else { Load::Light }
    }

    fn on_active(&mut self, now: Instant) {
        if now.since(self.active_at) >= MAX_IDLE_DELAY {
            self.idle_delay = MIN_IDLE_DELAY;
        } else if self.has_shrunk {
            self.idle_delay = MAX_IDLE_DELAY.min(2 * self.idle_delay);
        }
        self.active_at = now;
        self.has_shrunk = false;
    }

    /// Returns true if snapshots are due, because they free more than their own size. They would replace
    /// `log_bytes` of the log, and the present snapshots.
    fn plan_snapshots(&mut self, state_bytes: u64, snapshot_bytes: u64, log_bytes: u64) -> bool {
        // A snapshot holds more than the state, such as cached replies, and may always be much larger.
        // A snapshot is expected to shrink only after its state has.
        let has_state_shrunk = state_bytes < self.peak_state_bytes / 2;
        let new_bytes = if has_state_shrunk { state_bytes } else { state_bytes.max(snapshot_bytes) };
        let freed_bytes = log_bytes.saturating_add(snapshot_bytes).saturating_sub(new_bytes);

        let is_due = freed_bytes > new_bytes.max(MIN_FREED_BYTES);
        self.peak_state_bytes = if is_due { state_bytes } else { self.peak_state_bytes.max(state_bytes) };
        is_due
    }
}

impl<S: Service> RawNode<S> {
    /// Releases space at the end of a period, as far as its load allows.
    pub(super) fn shrink_if_due(&mut self, space: &DiskSpace) {
        if self.now.since(self.shrinking.began_at) < PERIOD {
            return;
        }
        let load = self.shrinking.end_period(self.now, self.outputs.metrics.read());
        if load == Load::Heavy || !self.may_shrink() {
            return;
        }

        self.checkpoint_if_due();
        self.compact_if_worthwhile(space, 0);
        if let Some(state) = self.outputs.service.state() {
            state.on_light_load(self.now, space);
        }

        if load == Load::Idle {
            self.machine.release_memory();
            // The short segments are created before the long ones are deleted.
            if self.machine.status().disk == DiskState::Ample {
                self.outputs.store.add(Task::Shrink);
            }
        }
    }

    /// Provides what the storage needs in order to shrink.
    pub(super) fn on_shrink_step(&mut self, step: ShrinkStep) {
        // Checkpoints that a node cannot write now follow in a later period.
        if step == ShrinkStep::Checkpoints {
            self.shrinking.are_checkpoints_due = true;
        }

        let Some(space) = self.disk else { return };
        if !self.may_shrink() {
            return;
        }

        match step {
            ShrinkStep::Nothing => {}
            ShrinkStep::Snapshots { freed_bytes } => self.compact_if_worthwhile(&space, freed_bytes),
            ShrinkStep::Checkpoints => self.checkpoint_if_due(),
        }
    }

    fn checkpoint_if_due(&mut self) {
        if self.shrinking.are_checkpoints_due {
            self.shrinking.are_checkpoints_due = false;
            self.shrinking.has_shrunk = true;
            self.machine.checkpoint(self.now);
        }
    }

    fn may_shrink(&mut self) -> bool {
        !self.outputs.store.snapshots.is_writing() && self.machine.may_shrink()
    }

    /// Replaces the log by snapshots if that frees enough. It frees `spare_bytes` besides the old segments.
    fn compact_if_worthwhile(&mut self, space: &DiskSpace, spare_bytes: u64) {
        let state_bytes =
            self.outputs.service.state().map_or(Some(space.state_bytes), |state| state.state_bytes());
        let Some(state_bytes) = state_bytes else { return };

        let log_bytes = space.old_log_bytes.saturating_add(spare_bytes);
        let is_due = self.shrinking.plan_snapshots(state_bytes, space.snapshot_bytes, log_bytes);
        if is_due {
            self.machine.free_storage(self.now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn period_with(shrinking: &mut Shrinking, syncs: u64, record_bytes: u64) -> Load {
        let mut counters = shrinking.counters;
        counters.syncs += syncs;
        counters.record_bytes += record_bytes;
        shrinking.end_period(shrinking.began_at.after(PERIOD), counters)
    }

    #[test]
    fn log_shrinks_later_after_each_burst() {
        let mut shrinking = Shrinking::new(Instant::default());
        for periods in [3, 6, 12] {
            assert_eq!(period_with(&mut shrinking, 10, 2 * MIB), Load::Heavy);
            assert_eq!(period_with(&mut shrinking, 500, 50_000), Load::Light);
            assert_eq!((1..20).find(|_| period_with(&mut shrinking, 10, 500) == Load::Idle), Some(periods));
            shrinking.has_shrunk = true;
        }
    }

    #[test]
    fn snapshot_has_to_free_more_than_it_writes() {
        let mut shrinking = Shrinking::new(Instant::default());
        assert!(!shrinking.plan_snapshots(0, 0, 12 * MIB));
        assert!(!shrinking.plan_snapshots(100 * MIB, 100 * MIB, 90 * MIB));
        assert!(shrinking.plan_snapshots(100 * MIB, 100 * MIB, 110 * MIB));
        assert!(shrinking.plan_snapshots(40 * MIB, 100 * MIB, 0));
    }

    #[test]
    fn snapshot_that_stays_larger_than_its_state_is_not_repeated() {
        let mut shrinking = Shrinking::new(Instant::default());
        assert!(shrinking.plan_snapshots(MIB, 32 * MIB, 0));
        assert!(!shrinking.plan_snapshots(MIB, 32 * MIB, 0));
    }
}
