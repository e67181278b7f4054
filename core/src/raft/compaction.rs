//! Log compaction (Raft 7). A snapshot replaces the start of the log, and a checkpoint replaces the stored
//! records.

use super::progress::{Progress, ProgressState};
use super::role::RoleState;
use super::{Raft, Reason, SnapshotState};
use crate::{Command, Index, Instant, Position, SnapshotId, Space};

/// A follower's disk counts as hung if a sync takes this long.
const HANGING_SYNC_MICROS: u32 = 2_000_000;

/// The followers to which a leader may send its current snapshot. Without the heap, it is always `Members`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recipients {
    /// The snapshot lacks the state of the application, or that state may be wrong.
    Nobody,
    /// The members that the snapshot names.
    Members,
    /// Also the members that have joined since.
    #[cfg_attr(not(feature = "alloc"), expect(dead_code, reason = "only a cluster compares replicas"))]
    All,
}

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// Removes the entries that a durable snapshot covers.
    ///
    /// A log on the disk retains up to `trailing_bytes` of the covered entries. It may also evict later
    /// entries from memory, usually up to `applied`, the last entry that the application has applied.
    pub(crate) fn compact(
        &mut self,
        now: Instant,
        snapshot: SnapshotId,
        applied: Index,
        trailing_bytes: u64,
    ) -> Result<(), Reason> {
        self.advance_clock(now);

        if !self.is_compactable(snapshot.last_included) {
            return Err(Reason::NotCompactable);
        }

        if S::MEMBERSHIP_CHANGES {
            self.base_members = self.members_at(snapshot.last_included.index);
        }
        self.snapshot = Some(snapshot);
        self.recipients = Recipients::Members;

        if self.is_log_on_disk() {
            self.compact_on_disk(snapshot.last_included, applied, trailing_bytes);
        } else {
            self.log.compact(snapshot.last_included, self.trailing_limits());
            self.restart_snapshot_transfers(snapshot);
        }
        self.on_window_freed();
        Ok(())
    }

    /// Returns true if a snapshot that ends with this entry can replace the log.
    pub(super) fn is_compactable(&self, last_included: Position) -> bool {
        // A snapshot must normally end after the current one. But if the current snapshot is withheld from
        // followers, a new snapshot that ends at the same entry may replace it.
        let is_new = last_included.index > self.compacted().index
            || (self.is_snapshot_withheld() && last_included == self.compacted());
        is_new
            // Rule raft.compact.applied: Only applied entries are compacted.
            && last_included.index <= self.last_applied
            && self.log.contains(last_included)
            && self.pending_load.is_none()
    }

    /// The maximum number and total size of the compacted entries that stay in memory.
    pub(super) const fn trailing_limits(&self) -> (usize, u64) {
        (self.config.trailing_entries as usize, self.config.window_bytes / 4)
    }

    /// Restarts all transfers with the new snapshot, because the coming checkpoint deletes the other
    /// snapshots from the store.
    fn restart_snapshot_transfers(&mut self, snapshot: SnapshotId) {
        self.incoming = None;
        if let RoleState::Leader(leader) = &mut self.state {
            for progress in leader.progress.iter_mut() {
                if progress.snapshot_transfer::<S>().is_some() {
                    progress.pace.on_overtaken();
                }
                if matches!(progress.state, ProgressState::Snapshot { .. }) {
                    progress.state = ProgressState::Snapshot { snapshot, received_bytes: 0 };
                }
                if S::IS_ON_HEAP
                    && let Some(refill) = &mut progress.refill
                {
                    refill.transfer = None;
                }
            }
        }
        self.retry_chunk_reads();
    }

    /// Runs after compaction or eviction has removed entries from memory.
    pub(super) fn on_window_freed(&mut self) {
        // Followers can compact only entries that they know to be committed. Without the commit index, their
        // logs would stay full, and they would reject the leader's next entries.
        self.announce_commit_to_all();
        self.follow_placeholder();
        self.stage_checkpoint();
    }

    /// Keeps the current snapshot from being sent to followers. This is for an application that stores its
    /// state itself, and omits that state from its snapshots.
    ///
    /// Call this after such a snapshot has compacted the log, and after a restart. When a follower needs the
    /// state, [`awaits_snapshot`](Self::awaits_snapshot) asks for a complete snapshot. The call has an effect
    /// only on the heap.
    pub fn withhold_snapshot(&mut self) {
        self.recipients = if self.snapshot.is_some() { Recipients::Nobody } else { Recipients::Members };

        let RoleState::Leader(leader) = &mut self.state else { return };
        for progress in leader.progress.iter_mut() {
            // Rule raft.snapshot.withheld.transfer: A transfer does not continue with a snapshot that lacks
            // the state.
            if let ProgressState::Snapshot { snapshot, .. } = progress.state
                && Some(snapshot) == self.snapshot
            {
                progress.state = ProgressState::Probe { sent: false };
            }
        }
    }

    pub(super) const fn is_snapshot_offered_to_all(&self) -> bool {
        S::IS_ON_HEAP && matches!(self.recipients, Recipients::All)
    }

    pub(crate) const fn is_snapshot_withheld(&self) -> bool {
        S::IS_ON_HEAP && matches!(self.recipients, Recipients::Nobody)
    }

    /// Returns true if this node is the leader, and a responsive member needs the next snapshot: the member
    /// cannot catch up from the log, or has lost the state of its application.
    pub fn is_snapshot_needed(&self) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let is_member = |peer: usize| self.members.get(peer).is_some_and(|member| member.role.is_member());
        let needs_next_snapshot = |peer: usize| {
            let Some(progress) = leader.progress.get(peer) else { return false };
            // A log on the disk retains the snapshot that a follower is receiving, so that follower needs no
            // other.
            let is_receiving_snapshot = self.is_log_on_disk() && progress.snapshot_transfer::<S>().is_some();
            !progress.has_lost_entries
                && !is_receiving_snapshot
                && (self.needs_snapshot(peer, progress) || progress.lacks_state::<S>())
        };

        let responsive_peers = self.other_peers().intersection(leader.active_peers());
        responsive_peers.iter().any(|peer| is_member(peer) && needs_next_snapshot(peer))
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

        // Rule raft.state.checkpoint: A checkpoint does not delete a snapshot that is being written.
        // Completing that snapshot writes a checkpoint as well.
        if self.is_writing_snapshot() {
            return;
        }

        // The checkpoint lets the store delete a partly received snapshot, so that transfer has to start
        // again.
        self.incoming = None;
        // If no entry after the snapshot is evicted, the checkpoint needs none of the older entries.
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

    /// Returns true if this node is the leader, and a follower still needs entries up to `index`. Compacting
    /// that far would force the follower to receive a whole snapshot, perhaps for the second time.
    ///
    /// Followers that are silent, or that cannot store entries, do not count.
    pub fn is_log_needed(&self, index: Index) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let needs_log = |progress: &Progress| {
            let is_behind = progress.next <= index || progress.lacks_state::<S>();
            let can_store = !progress.has_lost_entries && progress.sync_micros < HANGING_SYNC_MICROS;
            is_behind && can_store
        };

        let responsive_peers = self.other_peers().intersection(leader.active_peers());
        let mut peers = leader.progress.iter().enumerate();
        peers.any(|(peer, progress)| responsive_peers.contains(peer) && needs_log(progress))
    }
}
