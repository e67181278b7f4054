//! Timeouts that adapt to the network and the disk.
//!
//! The election timeout of a node is three round trips plus two syncs, within the limits of its
//! [`Config`](super::Config). Each node times its own syncs. The leader times its heartbeats, and tells the
//! followers the round trip in which it reaches a quorum. A follower that is farther away is told its own
//! round trip. Without a leader nobody measures the network, so a failed election doubles the timeout.
//!
//! A sync is *old* after the longest election timeout, and then does not count.
//!
//! All of this decides when a node acts, and never what it may do, so safety does not depend on it. Without
//! [`Space::ADAPTIVE_TIMING`], only a node's own elections lengthen its timeout, and following a leader
//! resets it.

use super::role::RoleState;
use super::{Raft, SnapshotState};
use crate::machine::durable::{Epoch, Ledger};
use crate::{Command, Instant, Space, time};
use core::cmp::Reverse;
use core::time::Duration;

/// Round trips and syncs in an election timeout. A candidate waits for one round trip and one sync of a
/// voter, which may have to finish another sync first.
const ROUND_TRIPS: u32 = 3;
const SYNCS: u32 = 2;

/// With each heartbeat, the estimate of the round trip falls by at most an eighth.
const DECAY_DIVISOR: u32 = 8;

/// A sync is much slower than another one if it takes four times as long, plus a tenth of a second.
const SLOW_FACTOR: u32 = 4;
const SLOW_MARGIN_MICROS: u32 = 100_000;

/// What a node knows about the speed of the network and of its disk.
#[derive(Debug, Default)]
pub(super) struct Timing {
    /// The election timeout, as of the last heartbeat or restart of the election timer.
    pub(super) timeout_micros: u64,
    /// The estimate of the round trip between voters.
    pub(super) round_trip_micros: u32,
    pub(super) votes_requested_at: Instant,
    /// The durations of the latest timed write, and of the one before.
    last_sync_micros: u32,
    previous_sync_micros: u32,
    /// When the latest timed write became durable.
    synced_at: Instant,
    /// The write that is being timed, and when it was issued.
    timed_write: Option<(Epoch, Instant)>,
    /// The latest write. It is timed next, if it is still pending when `timed_write` completes.
    latest_write: (Epoch, Instant),
}

impl Timing {
    /// Times a write, unless an earlier one is being timed.
    pub(super) fn on_write(&mut self, ledger: &Ledger, now: Instant) {
        self.latest_write = (ledger.epoch(), now);
        self.timed_write.get_or_insert(self.latest_write);
    }

    /// Takes a sample if the timed write has become durable.
    pub(super) fn on_receipt(&mut self, ledger: &Ledger, now: Instant) {
        let Some((epoch, issued_at)) = self.timed_write else { return };
        if !ledger.is_durable(epoch) {
            return;
        }

        self.previous_sync_micros = self.last_sync_micros;
        self.last_sync_micros = micros_between(issued_at, now);
        self.synced_at = now;

        // If a later write is still pending, that write is timed next, so that a hung disk is always noticed.
        let (latest_epoch, _) = self.latest_write;
        self.timed_write = if ledger.is_durable(latest_epoch) { None } else { Some(self.latest_write) };
    }

    pub(super) const fn is_writing(&self) -> bool {
        self.timed_write.is_some()
    }

    /// The age of the write that is being timed.
    pub(super) fn pending_micros(&self, now: Instant) -> u32 {
        self.timed_write.map_or(0, |(_, issued_at)| micros_between(issued_at, now))
    }

    /// The duration of the latest sync, or the age of a pending write if that is more.
    pub(super) fn sync_micros(&self, now: Instant) -> u32 {
        self.last_sync_micros.max(self.pending_micros(now))
    }

    /// Returns true if no sync has ended for an election timeout.
    pub(super) fn is_disk_idle(&self, now: Instant) -> bool {
        now >= self.synced_at.after_micros(self.timeout_micros)
    }

    /// Doubles the timeout after an election that has failed.
    pub(super) fn back_off(&mut self) {
        // The timeout is derived from the round trip, so this sets the round trip that yields twice the
        // timeout.
        self.round_trip_micros = (saturate(self.timeout_micros) / ROUND_TRIPS).saturating_mul(2);
    }

    /// Estimates the round trip from the time that a vote took, which is the only measurement without a
    /// leader. That time includes a sync of the voter, so only half of it counts.
    pub(super) fn on_vote(&mut self, now: Instant) {
        self.round_trip_micros = self.round_trip_micros.max(micros_between(self.votes_requested_at, now) / 2);
    }
}

/// The time as a heartbeat carries it: in microseconds, modulo 2³².
pub(super) const fn stamp(now: Instant) -> u32 {
    now.as_micros() as u32
}

#[cfg_attr(target_pointer_width = "32", inline(never))]
fn micros_between(earlier: Instant, later: Instant) -> u32 {
    saturate(later.as_micros().saturating_sub(earlier.as_micros()))
}

fn saturate(micros: u64) -> u32 {
    u32::try_from(micros).unwrap_or(u32::MAX)
}

pub(super) const fn is_much_slower(sync_micros: u32, other_micros: u32) -> bool {
    sync_micros.saturating_sub(SLOW_MARGIN_MICROS) / SLOW_FACTOR > other_micros
}

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// The current election timeout. A follower waits between one and two of them for its leader.
    ///
    /// It follows the measured round trips and syncs, from
    /// [`election_timeout`](super::Config::election_timeout) to
    /// [`max_election_timeout`](super::Config::max_election_timeout).
    pub const fn election_timeout(&self) -> Duration {
        Duration::from_micros(self.timing.timeout_micros)
    }

    /// The duration of a sync on this node; 0 if it measures none.
    pub(super) fn sync_micros(&self) -> u32 {
        if S::ADAPTIVE_TIMING { self.timing.sync_micros(self.now) } else { 0 }
    }

    pub(super) fn timeout_micros_for(&self, round_trip_micros: u32, sync_micros: u32) -> u64 {
        let needed_micros =
            round_trip_micros.saturating_mul(ROUND_TRIPS).saturating_add(sync_micros.saturating_mul(SYNCS));
        let max_micros = time::duration_to_micros(self.config.max_election_timeout);
        // The minimum applies last, so it wins if the limits contradict each other.
        u64::from(needed_micros).min(max_micros).max(time::duration_to_micros(self.config.election_timeout))
    }

    /// On a leader, the election timeout that suits the round trip and the syncs of one follower.
    pub(super) fn timeout_micros_with(&self, peer: usize) -> u64 {
        let RoleState::Leader(leader) = &self.state else { return 0 };
        let Some(progress) = leader.progress.get(peer) else { return 0 };
        self.timeout_micros_for(progress.round_trip_micros, progress.sync_micros)
    }

    /// Derives the election timeout from the latest estimates.
    pub(super) fn update_timeout(&mut self) {
        let Timing { last_sync_micros, previous_sync_micros, synced_at, round_trip_micros, .. } = self.timing;
        let is_recent = S::ADAPTIVE_TIMING && !self.has_aged(synced_at);
        // The faster of the last two syncs counts, so that a single slow one does not lengthen the timeout.
        let sync_micros = if is_recent { last_sync_micros.min(previous_sync_micros) } else { 0 };
        self.timing.timeout_micros = self.timeout_micros_for(round_trip_micros, sync_micros);
    }

    /// Returns true if a sample that was taken at `sampled_at` is old.
    fn has_aged(&self, sampled_at: Instant) -> bool {
        self.now >= sampled_at.after(self.config.max_election_timeout)
    }

    /// Updates the leader's estimate of the round trip before each heartbeat. The estimate rises at once, and
    /// falls slowly.
    pub(super) fn estimate_round_trip(&mut self) {
        if !S::ADAPTIVE_TIMING {
            return;
        }
        let RoleState::Leader(leader) = &self.state else { return };

        // `Reverse` inverts the order, so `highest_agreed` returns the shortest round trip within which a
        // quorum replies.
        let round_trip_of = |peer: usize| {
            let micros = leader.progress.get(peer)?.round_trip_micros;
            let is_measured = peer == self.me || (micros > 0 && leader.active_peers().contains(peer));
            is_measured.then_some(Reverse(micros))
        };
        // The nearest quorum sets the round trip, and not the farthest voter.
        let measured = self.quorum.highest_agreed(round_trip_of).map(|Reverse(micros)| micros);

        // The estimate stays unchanged until a quorum has answered a heartbeat.
        if let Some(measured) = measured {
            let estimate = self.timing.round_trip_micros;
            let decayed = estimate - estimate / DECAY_DIVISOR;
            let longest_timeout = self.timeout_micros_for(u32::MAX, 0);
            // A greater estimate would not lengthen the timeout, and would take longer to decay.
            let max_estimate = saturate(longest_timeout) / ROUND_TRIPS + 1;
            let micros = measured.max(decayed).min(max_estimate);
            self.timing.round_trip_micros = micros;
        }

        self.update_timeout();
    }
}
