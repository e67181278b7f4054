//! Compaction (Raft 7): a snapshot of this node replaces the start of its log, and a checkpoint its records.

use super::progress::{Progress, ProgressState};
use super::role::RoleState;
use super::{Raft, Reason};
use crate::{Command, Index, Instant, SnapshotId, Space};

/// A follower's disk hangs if a sync takes this long.
const HANGING_SYNC_MICROS: u32 = 2_000_000;

impl<C: Command, S: Space> Raft<C, S> {
    /// Removes the entries that a durable snapshot covers. A log on the disk keeps up to `trailing_bytes` of
    /// them, and may evict later ones that the application has `applied`.
    pub(crate) fn compact(
        &mut self,
        now: Instant,
        snapshot: SnapshotId,
        applied: Index,
        trailing_bytes: u64,
    ) -> Result<(), Reason> {
        self.advance_clock(now);
        let is_new = snapshot.last_included.index > self.compacted().index
            || self.is_snapshot_withheld() && snapshot.last_included == self.compacted();
        // Rule raft.compact.applied: Only applied entries are compacted.
        let is_compactable = is_new
            && snapshot.last_included.index <= self.last_applied
            && self.log.contains(snapshot.last_included);
        if !is_compactable || self.pending_load.is_some() {
            return Err(Reason::NotCompactable);
        }
        if S::MEMBERSHIP_CHANGES {
            self.base_members = self.members_at(snapshot.last_included.index);
        }
        (self.snapshot, self.withholds_snapshot) = (Some(snapshot), false);
        if self.is_log_on_disk() {
            self.compact_on_disk(snapshot.last_included, applied, trailing_bytes);
        } else {
            self.log.compact(snapshot.last_included, self.trailing_limits());
            self.restart_transfers(snapshot);
        }
        self.on_window_freed();
        Ok(())
    }

    /// The number and the size of the entries that stay in memory behind the window.
    pub(super) const fn trailing_limits(&self) -> (usize, u64) {
        (self.config.trailing_entries as usize, self.config.window_bytes / 4)
    }

    /// Restarts all transfers with the new snapshot, since a whole checkpoint deletes the others from the
    /// store.
    fn restart_transfers(&mut self, snapshot: SnapshotId) {
        self.incoming = None;
        if let RoleState::Leader(leader) = &mut self.state {
            for progress in leader.progress.iter_mut() {
                if matches!(progress.state, ProgressState::Snapshot { .. }) {
                    progress.state = ProgressState::Snapshot { snapshot, received_bytes: 0 };
                }
                if let Some(refill) = progress.refill.as_mut().filter(|_| S::IS_ON_HEAP) {
                    refill.transfer = None;
                }
            }
        }
        self.retry_chunk_reads();
    }

    pub(super) fn on_window_freed(&mut self) {
        // Rule raft.notice.compact: Followers need the commit index to free their logs as the leader has.
        self.announce_commit_to_all();
        self.follow_placeholder();
        self.stage_checkpoint();
    }

    /// Keeps the current snapshot from followers, because it lacks the state: the application stores that
    /// itself. Call this after such a snapshot has compacted the log, and after a restart. When a follower
    /// needs the state, [`awaits_snapshot`](Self::awaits_snapshot) asks for a snapshot that has it. Has an
    /// effect only on the heap.
    pub fn withhold_snapshot(&mut self) {
        self.withholds_snapshot = self.snapshot.is_some();
        let RoleState::Leader(leader) = &mut self.state else { return };
        for progress in leader.progress.iter_mut() {
            // Rule raft.snapshot.withheld.transfer: A transfer does not go on with a snapshot that lacks the
            // state.
            if matches!(progress.state, ProgressState::Snapshot { snapshot, .. }
                if Some(snapshot) == self.snapshot)
            {
                progress.state = ProgressState::Probe { sent: false };
            }
        }
    }

    pub(crate) const fn is_snapshot_withheld(&self) -> bool {
        S::IS_ON_HEAP && self.withholds_snapshot
    }

    /// Returns true if this node leads, and a member that answers has to start from the next snapshot.
    pub fn is_snapshot_needed(&self) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let is_member = |at: usize| self.members.get(at).is_some_and(|member| member.role.is_member());
        let is_behind = |at: usize| {
            leader.progress.get(at).is_some_and(|peer| {
                // Rule raft.fill.copy: A log on the disk keeps the copy that a follower receives, which needs
                // no other.
                let has_copy = self.is_log_on_disk() && peer.transfer::<S>().is_some();
                !peer.has_lost_entries
                    && !has_copy
                    && (self.needs_snapshot(at, peer) || peer.lacks_state::<S>())
            })
        };
        self.other_peers()
            .iter()
            .any(|at| leader.active_peers().contains(at) && is_member(at) && is_behind(at))
    }

    pub(super) fn stage_checkpoint(&mut self) {
        self.unsaved.checkpoint = true;
        self.checkpoint_epoch = self.ledger.stage();
    }

    /// Replaces the stored log with a single record, so that the store can delete earlier ones.
    pub fn checkpoint(&mut self, now: Instant) {
        self.advance_clock(now);
        if self.is_checkpointing() {
            return;
        }
        // The store keeps a single snapshot, so the incoming transfer starts again.
        self.incoming = None;
        if self.is_log_on_disk() && self.log.base() == self.compacted() {
            self.log.forget_older();
        }
        // Rule raft.checkpoint.written: A checkpoint record replaces all records before it.
        self.stage_checkpoint();
        self.assert_invariants();
    }

    /// Returns true while a checkpoint is not durable.
    pub(crate) const fn is_checkpointing(&self) -> bool {
        !self.ledger.is_durable(self.checkpoint_epoch)
    }

    /// Returns true if this node leads, and has yet to send entries up to `index` to a follower that answers
    /// and can store them. If the log is compacted up to there, that follower has to receive a whole
    /// snapshot, maybe once more.
    pub fn is_log_needed(&self, index: Index) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let mut followers = self.other_peers().iter().filter(|&at| leader.active_peers().contains(at));
        let can_store = |peer: &Progress| !peer.has_lost_entries && peer.sync_micros < HANGING_SYNC_MICROS;
        let is_behind = |peer: &Progress| peer.next <= index || peer.lacks_state::<S>();
        followers.any(|at| leader.progress.get(at).is_some_and(|peer| is_behind(peer) && can_store(peer)))
    }

    /// Returns true if a follower receives the snapshot, and the log with `reserved` more entries is a little
    /// longer than its progress allows. That allowance grows from 3/16 to 11/16 of the window. The remainder
    /// is for the time in which the follower installs the snapshot.
    pub(crate) fn is_log_just_ahead_of_transfer(&self, reserved: usize) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        leader.progress.iter().enumerate().any(|(at, progress)| {
            let ProgressState::Snapshot { snapshot, received_bytes } = progress.state else { return false };
            let bytes_per_entry = snapshot.size_bytes as usize / S::WINDOW.div_ceil(2) + 1;
            let allowed = S::WINDOW * 3 / 16 + received_bytes as usize / bytes_per_entry;
            // Rule raft.pace.active: No command waits for a follower that is silent, or has stored nothing.
            let is_receiving = received_bytes > 0 && leader.active_peers().contains(at);
            is_receiving
                && (allowed.saturating_sub(reserved)..allowed + S::WINDOW / 4).contains(&self.log.len())
        })
    }
}
