//! Paces commands while a follower receives a snapshot, and until a learner votes.
//!
//! The follower then needs all entries after that snapshot. If the log fills first, the next snapshot
//! restarts the transfer, maybe for ever. So the leader spreads the free slots of its log over the transfer:
//!
//! ```text
//!  0         3/16                          11/16            1
//!  |-- free ---|-- released chunk by chunk --|-- installing --|
//! ```
//!
//! A learner could still fall out of the log while it fetches those entries. So once its promotion has been
//! refused, commands also wait while it lacks a quarter of the log, or too much to be promoted. That ends
//! when nobody asks for the promotion any more. A log on the disk [retains](super::retention) the entries
//! instead.
//!
//! Commands never stop. In each *interval*, they may fill 1/64 of the log, and at least one slot. Each
//! follower that forwards commands adds as much. The log therefore overtakes a slower transfer, which is
//! [reported](super::FollowerStatus::is_too_slow). No command waits for a follower that is silent or removed,
//! or that has stored nothing for a whole interval.

use super::progress::Progress;
use super::role::RoleState;
use super::{Raft, SnapshotState};
use crate::space::{HeapOnly, Profile};
use crate::time::duration_to_micros;
use crate::{Command, Index, Instant, NodeId, Space};

/// An interval lasts one election timeout, and at least this long: a quarter of a usual request timeout.
const MIN_INTERVAL_MICROS: u64 = 1_250_000;
/// At the minimum rate, the log fills in this many intervals.
const INTERVALS_PER_LOG: usize = 64;

/// A leader's current interval.
#[derive(Debug, Default)]
pub(super) struct PacingInterval {
    ends_at: Instant,
    /// The entries after this one count towards the minimum rate.
    after: Index,
}

/// How a follower that catches up keeps up with the log.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Commands wait for the follower in this many intervals, including the current one.
    intervals_left: u8,
    /// The follower counts as a learner that is about to vote in this many intervals.
    promotion_intervals_left: u8,
    /// The transfers that have restarted although they advanced.
    overtaken: u8,
    /// The commands that the follower forwards have had their turn in this interval.
    has_had_turn: bool,
}

impl Pace {
    pub(super) const fn on_progress(&mut self) {
        self.intervals_left = 2;
    }

    pub(super) const fn on_entries_stored(&mut self) {
        if self.awaits_promotion() {
            self.on_progress();
        }
    }

    pub(super) const fn on_silence(&mut self) {
        self.intervals_left = 0;
    }

    pub(super) const fn on_overtaken(&mut self) {
        if self.is_awaited() {
            self.overtaken = self.overtaken.saturating_add(1);
        }
    }

    /// The first transfer does not count, because it may have begun with an almost full log.
    pub(super) const fn is_too_slow(&self) -> bool {
        self.overtaken > 1
    }

    const fn is_awaited(&self) -> bool {
        self.intervals_left > 0
    }

    const fn awaits_promotion(&self) -> bool {
        self.promotion_intervals_left > 0
    }
}

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// Returns true if the next command has to wait for a follower, when `reserved_slots` count as used. A
    /// reply of the follower or a heartbeat ends the wait.
    #[cfg_attr(target_pointer_width = "64", inline(always))]
    pub(crate) fn is_pacing(&self, reserved_slots: usize) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        if leader.may_pace.get() == Some(&false) {
            return false;
        }

        let holds_back = |(peer, progress): (usize, &Progress)| {
            progress.pace.is_awaited()
                && self.is_member(peer)
                && self.is_log_ahead_of(progress, reserved_slots)
        };

        leader.progress.iter().enumerate().any(holds_back)
            && self.slots_after(leader.pacing.after) >= S::WINDOW.div_ceil(INTERVALS_PER_LOG)
    }

    /// Grants the minimum rate once more, to the commands that this peer has just forwarded. The leader's
    /// own commands take each slot as it is released, so forwarded ones would never find one.
    pub(crate) fn give_turn_to(&mut self, peer: usize) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(peer) else { return };

        if !progress.pace.has_had_turn {
            progress.pace.has_had_turn = true;
            leader.pacing.after = self.log.last().index;
        }
    }

    /// Lets commands wait for a learner that is too far behind to be promoted.
    pub(super) fn pace_for_promotion(&mut self, learner: NodeId) {
        let Some(peer) = self.peer_index(learner).filter(|_| !self.is_log_on_disk()) else { return };
        let RoleState::Leader(leader) = &mut self.state else { return };
        let is_responsive = leader.active_peers().contains(peer);
        let Some(progress) = leader.progress.get_mut(peer).filter(|_| is_responsive) else { return };

        // On a saturated link, the learner stores nothing until the commands wait.
        if !progress.pace.awaits_promotion() {
            progress.pace.on_progress();
        }
        progress.pace.promotion_intervals_left = 2;
        leader.may_pace.as_mut().fill(true);
    }

    /// Begins the next interval if it is due. Runs with each heartbeat of a leader.
    pub(super) fn renew_pacing(&mut self) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        if self.now < leader.pacing.ends_at {
            return;
        }

        let interval_micros = duration_to_micros(self.config.election_timeout).max(MIN_INTERVAL_MICROS);
        leader.pacing =
            PacingInterval { ends_at: self.now.after_micros(interval_micros), after: self.log.last().index };

        for progress in leader.progress.iter_mut() {
            progress.pace.intervals_left = progress.pace.intervals_left.saturating_sub(1);
            progress.pace.promotion_intervals_left = progress.pace.promotion_intervals_left.saturating_sub(1);
            progress.pace.has_had_turn = false;
            if !progress.awaits_chunks::<S>() {
                progress.pace.overtaken = 0;
            }
        }

        if let Some(may_pace) = leader.may_pace.get_mut() {
            *may_pace = leader.progress.iter().any(|progress| {
                progress.snapshot_transfer::<S>().is_some() || progress.pace.awaits_promotion()
            });
        }
    }

    /// A removed node may still receive a snapshot, from which it learns of its removal.
    fn is_member(&self, peer: usize) -> bool {
        !S::MEMBERSHIP_CHANGES || self.members.get(peer).is_some_and(|member| member.role.is_member())
    }

    #[cfg_attr(target_pointer_width = "64", cold)]
    fn is_log_ahead_of(&self, progress: &Progress, reserved_slots: usize) -> bool {
        let Some((snapshot, received_bytes)) = progress.snapshot_transfer::<S>() else {
            return S::MEMBERSHIP_CHANGES
                && progress.pace.awaits_promotion()
                && self.is_log_ahead_of_learner(progress, reserved_slots);
        };
        let free_slots = S::WINDOW * 3 / 16;
        // The 1 avoids a division by zero.
        let bytes_per_slot = snapshot.size_bytes as usize / S::WINDOW.div_ceil(2) + 1;
        let allowed_slots = free_slots + received_bytes as usize / bytes_per_slot;

        let start = if self.is_log_on_disk() { progress.needs_log_after() } else { self.log.base().index };
        let used_slots = self.slots_after(start);
        if used_slots < allowed_slots + S::WINDOW / 4 {
            return used_slots + reserved_slots >= allowed_slots;
        }

        // This transfer is too far behind, and will restart. The next one begins with the entries that are
        // not applied by then, so those must stay few.
        self.slots_after(self.last_applied) > free_slots
    }

    fn is_log_ahead_of_learner(&self, progress: &Progress, reserved_slots: usize) -> bool {
        self.slots_after(progress.matched) + reserved_slots >= S::WINDOW / 4
            || self.log.bytes_between(progress.matched, self.log.last().index) > self.config.inflight_bytes
    }

    /// The share of the log's capacity that the entries after `index` take, in slots of the window. The
    /// compact profile counts no bytes, because its entries are small.
    fn slots_after(&self, index: Index) -> usize {
        let last = self.log.last().index;
        let entries = (last.get() - index.get()) as usize;
        if S::Profile::IS_COMPACT {
            return entries;
        }

        let bytes = self.log.bytes_between(index, last);
        match self.disk_usage() {
            Some((_, limit_bytes)) => slots_of::<S>(bytes, limit_bytes),
            // A log counts as full once it has no space for the largest command.
            None => {
                entries.max(slots_of::<S>(bytes, self.config.window_bytes - self.config.append_bytes as u64))
            }
        }
    }
}

/// The slots that are to the window as `bytes` are to the capacity.
fn slots_of<S: Space>(bytes: u64, capacity_bytes: u64) -> usize {
    (bytes.saturating_mul(S::WINDOW as u64) / capacity_bytes.max(1)) as usize
}
