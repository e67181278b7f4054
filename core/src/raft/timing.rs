//! Timeouts that follow the network and the disk.
//!
//! The election timeout of a node is three round trips plus two syncs, within the limits of its
//! [`Config`](super::Config). Each node times its own syncs. The leader times its heartbeats, and passes on
//! the round trip in which it reaches a quorum. A follower that is farther away gets its own. Without a
//! leader nobody measures the network, so an election that fails doubles the timeout.
//!
//! A sample ages after the longest election timeout. An old sync does not count. A round trip ages only in a
//! quiescent group, where it then does not delay the election after the leader's node has gone silent.
//!
//! All of this decides when a node acts, and never what it may do. Safety does not depend on it.
//! Without [`Space::ADAPTIVE_TIMING`], only its own elections lengthen the timeout of a node, until it
//! follows.

use super::Raft;
use super::role::RoleState;
use crate::durable::{Epoch, Ledger};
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
    /// On a leader: the timeout is still much longer than its measurements require.
    pub(super) is_shrinking: bool,
    /// The time at which this node last requested votes.
    pub(super) votes_requested_at: Instant,
    /// The durations of the latest timed write, and of the one before.
    last_sync_micros: u32,
    previous_sync_micros: u32,
    /// The end of the latest one.
    synced_at: Instant,
    /// The write that is being timed, and when it was issued.
    timed_write: Option<(Epoch, Instant)>,
    /// The write that is timed next, if it is still pending then.
    latest_write: (Epoch, Instant),
}

impl Timing {
    /// Times a write, unless an earlier one is being timed.
    pub(super) fn on_write(&mut self, ledger: &Ledger, now: Instant) {
        self.latest_write = (ledger.epoch(), now);
        self.timed_write.get_or_insert(self.latest_write);
    }

    pub(super) fn on_receipt(&mut self, ledger: &Ledger, now: Instant) {
        if let Some((_, issued_at)) = self.timed_write.take_if(|(epoch, _)| ledger.is_durable(*epoch)) {
            self.previous_sync_micros = self.last_sync_micros;
            self.last_sync_micros = micros_between(issued_at, now);
            self.synced_at = now;
            // A disk is timed as long as any write is pending.
            self.timed_write = Some(self.latest_write).filter(|(epoch, _)| !ledger.is_durable(*epoch));
        }
    }

    /// Returns true while a write is being timed.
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
        self.round_trip_micros = (saturate(self.timeout_micros) / ROUND_TRIPS).saturating_mul(2);
    }

    /// The time that a vote has taken is a measurement without a leader. It includes a sync.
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

/// Compares the durations of two syncs.
pub(super) const fn is_much_slower(sync_micros: u32, other_micros: u32) -> bool {
    sync_micros.saturating_sub(SLOW_MARGIN_MICROS) / SLOW_FACTOR > other_micros
}

impl<C: Command, S: Space> Raft<C, S> {
    /// The current election timeout. A follower waits between one and two of them for its leader.
    ///
    /// It follows the measured round trips and syncs, from
    /// [`election_timeout`](super::Config::election_timeout) to
    /// [`max_election_timeout`](super::Config::max_election_timeout).
    pub const fn election_timeout(&self) -> Duration {
        time::duration_from_micros(self.timing.timeout_micros)
    }

    /// The duration of a sync on this node; 0 if it measures none.
    pub(super) fn sync_micros(&self) -> u32 {
        if S::ADAPTIVE_TIMING { self.timing.sync_micros(self.now) } else { 0 }
    }

    /// The election timeout for this round trip and sync.
    pub(super) fn timeout_micros_for(&self, round_trip_micros: u32, sync_micros: u32) -> u64 {
        let needed =
            round_trip_micros.saturating_mul(ROUND_TRIPS).saturating_add(sync_micros.saturating_mul(SYNCS));
        let max = time::duration_to_micros(self.config.max_election_timeout);
        // The election timeout stays within its configured limits.
        u64::from(needed).min(max).max(time::duration_to_micros(self.config.election_timeout))
    }

    /// On a leader, the election timeout for the round trip to one follower and for its syncs.
    pub(super) fn timeout_micros_with(&self, at: usize) -> u64 {
        let RoleState::Leader(leader) = &self.state else { return 0 };
        leader
            .progress
            .get(at)
            .map_or(0, |peer| self.timeout_micros_for(peer.round_trip_micros, peer.sync_micros))
    }

    /// Derives the election timeout from the latest estimates.
    pub(super) fn update_timeout(&mut self) {
        let Timing { last_sync_micros, previous_sync_micros, synced_at, round_trip_micros, .. } = self.timing;
        // Rule raft.timeout.old-sync: An old sync does not count.
        let is_recent = S::ADAPTIVE_TIMING && !self.has_aged(synced_at);
        // The election timeout follows the syncs, but a single slow one does not count.
        let sync_micros = if is_recent { last_sync_micros.min(previous_sync_micros) } else { 0 };
        self.timing.timeout_micros = self.timeout_micros_for(round_trip_micros, sync_micros);
    }

    /// Returns true if a sample of this time is old.
    pub(super) fn has_aged(&self, sampled_at: Instant) -> bool {
        self.now >= sampled_at.after(self.config.max_election_timeout)
    }

    /// Updates the leader's estimate of the round trip, before each heartbeat. It rises at once, and falls
    /// slowly.
    pub(super) fn estimate_round_trip(&mut self) {
        if !S::ADAPTIVE_TIMING {
            return;
        }
        let RoleState::Leader(leader) = &self.state else { return };
        let round_trip = |at: usize| {
            let micros = leader.progress.get(at)?.round_trip_micros;
            (at == self.me || micros > 0 && leader.active_peers().contains(at)).then_some(Reverse(micros))
        };
        // Rule raft.timeout.quorum: The nearest quorum sets the round trip, and not the farthest voter.
        let measured = self.quorum.highest_agreed(round_trip).map(|Reverse(micros)| micros);
        // The estimate holds until a quorum has answered a heartbeat.
        if let Some(measured) = measured {
            let (estimate, limit) = (self.timing.round_trip_micros, self.timeout_micros_for(u32::MAX, 0));
            let micros =
                measured.max(estimate - estimate / DECAY_DIVISOR).min(saturate(limit) / ROUND_TRIPS + 1);
            // Rule raft.timeout.round-trip: The election timeout follows the round trip.
            self.timing.round_trip_micros = micros;
        }
        let measured = measured.unwrap_or(0);
        self.timing.is_shrinking = self.timeout_micros_for(self.timing.round_trip_micros, 0)
            > self.timeout_micros_for(measured.saturating_add(measured / 4), 0);
        self.update_timeout();
    }
}
