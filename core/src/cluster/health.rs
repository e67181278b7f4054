//! Replicas that fall behind, and disks that fill up.

use crate::machine::group::GroupStatus;
use crate::{Index, Instant};
use core::time::Duration;

/// The bounds of the space that is reserved for the log. Within the bounds, the reserve is 1/32 of the disk.
const MIN_LOG_BYTES: u64 = 16 << 20;
const MAX_LOG_BYTES: u64 = 512 << 20;
/// A node whose state is older than this cannot serve clients. An ordinary election is over sooner.
const MAX_STALENESS: Duration = Duration::from_secs(2);

/// Measures how far this node's state lags behind its leader, as a time. The number of unapplied entries
/// would be a poor measure, because a busy node always has some.
#[derive(Debug, Default)]
pub(super) struct Freshness {
    /// This node has applied all entries that it knew to be committed at this time.
    current_at: Option<Instant>,
    /// The next value for `current_at`, and the commit index at that time.
    target: Option<(Instant, Index)>,
}

impl Freshness {
    /// Returns true if this node has applied everything that was committed at some time within the last
    /// `MAX_STALENESS`.
    pub(super) fn update(&mut self, now: Instant, group: &GroupStatus) -> bool {
        self.check_target(group);

        // A node that cannot commit does not know how far behind it is.
        if group.stall.is_none() {
            self.target.get_or_insert((now, group.commit));
            self.check_target(group);
        }

        self.current_at.is_some_and(|current_at| now < current_at.after(MAX_STALENESS))
    }

    /// Advances `current_at` to the time of the target, once this node has applied the entries that were
    /// committed at that time.
    fn check_target(&mut self, group: &GroupStatus) {
        let Some((sampled_at, commit)) = self.target else { return };
        if group.applied >= commit {
            self.current_at = Some(sampled_at);
            self.target = None;
        }
    }
}

/// A measurement of the disk of this node, and of the state that it has to hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpace {
    /// The size of the disk.
    pub total_bytes: u64,
    /// The space that this node may still use.
    pub free_bytes: u64,
    /// The size of the stored snapshots.
    pub snapshot_bytes: u64,
    /// The part of the log that new snapshots would free.
    pub old_log_bytes: u64,
    /// The size of new snapshots.
    pub state_bytes: u64,
    /// The size of the largest of these new snapshots.
    pub largest_state_bytes: u64,
    /// A write has failed for lack of space since the last measurement.
    pub has_rejected_write: bool,
}

/// How full a disk is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskState {
    /// The next snapshots fit.
    #[default]
    Ample,
    /// The next snapshots may not fit.
    AlmostFull,
    /// Records wait for space. The node hands over its leaderships.
    Full,
}

impl DiskSpace {
    /// The free space below which the disk is almost full.
    pub fn needed_bytes(&self) -> u64 {
        // The log shrinks only after the application and the table of members have written snapshots. Each
        // deletes its previous snapshot only afterwards. So the disk needs space for the growth of the
        // states, a second copy of the largest state, and the log.
        let log_bytes = (self.total_bytes / 32).clamp(MIN_LOG_BYTES, MAX_LOG_BYTES);
        let growth_bytes = self.state_bytes.saturating_sub(self.snapshot_bytes);
        growth_bytes.saturating_add(self.largest_state_bytes).saturating_add(log_bytes)
    }

    /// Returns the new disk state, given the `previous` one, and whether the node should now replace its log
    /// with snapshots. While a follower is catching up, the node keeps its log until the disk is almost full.
    pub(super) fn assess(
        &self,
        previous: DiskState,
        has_catch_up: impl FnOnce() -> bool,
    ) -> (DiskState, bool) {
        let needed_bytes = self.needed_bytes();
        // Free space near the limit would switch the state with each measurement. So a disk returns to
        // `Ample` only when its free space exceeds `needed_bytes` by a quarter.
        let margin_bytes = if previous == DiskState::Ample { 0 } else { needed_bytes / 4 };
        let state = if self.has_rejected_write {
            DiskState::Full
        } else if self.free_bytes.saturating_sub(margin_bytes) < needed_bytes {
            DiskState::AlmostFull
        } else {
            DiskState::Ample
        };

        let freed_bytes =
            self.old_log_bytes.saturating_add(self.snapshot_bytes.saturating_sub(self.state_bytes));
        // While space is ample, snapshots are written only if they free more than half of their own size.
        let cost_bytes = if state == DiskState::Ample { self.state_bytes / 2 } else { 0 };
        let is_running_low = self.free_bytes / 2 < needed_bytes;
        let is_worthwhile = is_running_low
            && freed_bytes > cost_bytes.max(MIN_LOG_BYTES)
            && (state != DiskState::Ample || !has_catch_up());
        let has_become_full = state == DiskState::Full && previous != DiskState::Full;

        (state, is_worthwhile || has_become_full)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catch_up_continues_until_the_disk_is_almost_full() {
        let with_log = |old_log_bytes: u64| DiskSpace {
            total_bytes: 6 << 30,
            free_bytes: (4 << 30) - old_log_bytes,
            snapshot_bytes: 2 << 30,
            old_log_bytes,
            state_bytes: 2 << 30,
            largest_state_bytes: 2 << 30,
            has_rejected_write: false,
        };

        assert_eq!(with_log(1500 << 20).assess(DiskState::Ample, || false), (DiskState::Ample, true));
        assert_eq!(with_log(1500 << 20).assess(DiskState::Ample, || true), (DiskState::Ample, false));
        assert_eq!(with_log(1900 << 20).assess(DiskState::Ample, || true), (DiskState::AlmostFull, true));
    }
}
