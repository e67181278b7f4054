//! Timeouts that follow the network and the disk, and what a leader does about a slow disk.
//!
//! The election timeout of a node is three round trips plus two syncs, within the limits of its
//! [`Config`](super::Config). Each node times its own syncs. The leader times its heartbeats, and passes the
//! round trip of its farthest voter on with them. Without a leader nobody measures the network, so an election
//! that fails doubles the timeout.
//!
//! Followers report the duration of their syncs. A leader hands over if a quorum without it is much faster, and it
//! does not hand over to a follower that is much slower.
//!
//! All of this decides when a node acts, and never what it may do. Safety does not depend on it.

use super::Raft;
use super::role::RoleState;
use crate::durable::{Epoch, Ledger};
use crate::quorum::NodeSet;
use crate::{Command, Instant, Space, time};
use core::time::Duration;

/// Round trips and syncs in an election timeout. A candidate waits for one round trip and one sync of a voter,
/// which may have to finish another sync first.
const ROUND_TRIPS: u32 = 3;
const SYNCS: u32 = 2;

/// With each heartbeat, the estimate of the round trip falls by at most an eighth.
const DECAY_DIVISOR: u32 = 8;

/// A sync is much slower than another one if it takes four times as long, plus a tenth of a second.
const SLOW_FACTOR: u32 = 4;
const SLOW_MARGIN_MICROS: u32 = 100_000;

/// The time for which a leader waits for a much slower disk before it hands over. A follower's disk that
/// takes as long counts as hanging.
pub(super) const MAX_DISK_LAG_MICROS: u32 = 2_000_000;

/// What a node knows about the speed of the network and of its disk.
#[derive(Debug, Default)]
pub(super) struct Timing {
    /// The election timeout, as of the last heartbeat or restart of the election timer.
    pub(super) timeout_micros: u64,
    /// The estimate of the round trip between voters.
    pub(super) round_trip_micros: u32,
    /// On a leader: the timeout is still much longer than its measurements require.
    pub(super) is_shrinking: bool,
    /// On a leader: the time for which it has waited for its disk, since that became much slower than a quorum.
    disk_lag_micros: u32,
    /// The durations of the latest timed write, and of the one before.
    last_sync_micros: u32,
    previous_sync_micros: u32,
    /// The write that is being timed, and when it was issued.
    timed_write: Option<(Epoch, Instant)>,
}

impl Timing {
    /// Times the latest write, unless an earlier one is being timed.
    pub(super) const fn on_write(&mut self, ledger: &Ledger, now: Instant) {
        if self.timed_write.is_none() {
            self.timed_write = Some((ledger.epoch(), now));
        }
    }

    pub(super) fn on_receipt(&mut self, ledger: &Ledger, now: Instant) {
        if let Some((_, issued_at)) = self.timed_write.take_if(|(epoch, _)| ledger.is_durable(*epoch)) {
            self.previous_sync_micros = self.last_sync_micros;
            self.last_sync_micros = micros_between(issued_at, now);
        }
    }

    /// The duration of the latest sync, or the age of a pending write if that is more.
    pub(super) fn sync_micros(&mut self, ledger: &Ledger, now: Instant) -> u32 {
        if !ledger.is_durable(ledger.epoch()) {
            self.on_write(ledger, now);
        }
        let pending_micros = self.timed_write.map_or(0, |(_, issued_at)| micros_between(issued_at, now));
        self.last_sync_micros.max(pending_micros)
    }

    /// Doubles the timeout after an election that has failed.
    pub(super) fn back_off(&mut self) {
        self.round_trip_micros = (saturate(self.timeout_micros) / ROUND_TRIPS).saturating_mul(2);
    }

    /// An election that was won in this time is the first measurement of a leader. It includes a sync.
    pub(super) fn on_elected(&mut self, requested_at: Instant, now: Instant) {
        self.round_trip_micros = self.round_trip_micros.max(micros_between(requested_at, now) / 2);
        self.disk_lag_micros = 0;
    }
}

/// The time as a heartbeat carries it: in microseconds, modulo 2³².
pub(super) const fn stamp(now: Instant) -> u32 {
    now.as_micros() as u32
}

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
    /// It follows the measured round trips and syncs, from [`election_timeout`](super::Config::election_timeout)
    /// to [`max_election_timeout`](super::Config::max_election_timeout).
    pub const fn election_timeout(&self) -> Duration {
        time::duration_from_micros(self.timing.timeout_micros)
    }

    /// The election timeout for this round trip and sync.
    pub(super) fn timeout_micros_for(&self, round_trip_micros: u32, sync_micros: u32) -> u64 {
        let needed =
            round_trip_micros.saturating_mul(ROUND_TRIPS).saturating_add(sync_micros.saturating_mul(SYNCS));
        let max = time::duration_to_micros(self.config.max_election_timeout);
        // The election timeout stays within its configured limits.
        u64::from(needed).min(max).max(time::duration_to_micros(self.config.election_timeout))
    }

    /// Derives the election timeout from the latest estimates.
    pub(super) fn update_timeout(&mut self) {
        // The election timeout follows the syncs, but a single slow one does not count.
        let sync_micros = self.timing.last_sync_micros.min(self.timing.previous_sync_micros);
        self.timing.timeout_micros = self.timeout_micros_for(self.timing.round_trip_micros, sync_micros);
    }

    /// Updates the leader's estimate of the round trip, before each heartbeat. It rises at once, and falls slowly.
    pub(super) fn estimate_round_trip(&mut self) {
        let RoleState::Leader(leader) = &self.state else { return };
        let voters = leader.active_peers().intersection(self.other_voters());
        let measured =
            voters.iter().filter_map(|at| leader.progress.get(at)).map(|peer| peer.round_trip_micros);
        let (measured, estimate) = (measured.max().unwrap_or(0), self.timing.round_trip_micros);
        // The estimate of the election holds until a voter has answered a heartbeat.
        if measured > 0 || self.other_voters().is_empty() {
            let limit = saturate(self.timeout_micros_for(u32::MAX, 0)) / ROUND_TRIPS + 1;
            // Rule raft.timeout.round-trip: The election timeout follows the round trip to the farthest voter.
            self.timing.round_trip_micros = measured.max(estimate - estimate / DECAY_DIVISOR).min(limit);
        }
        self.timing.is_shrinking = self.timeout_micros_for(self.timing.round_trip_micros, 0)
            > self.timeout_micros_for(measured.saturating_add(measured / 4), 0);
        self.update_timeout();
    }

    /// Gives up the leadership if the disk of this node has been much slower than those of a quorum for a while.
    /// A leader does this before each heartbeat.
    pub(super) fn check_disk(&mut self) {
        let own_micros = self.timing.sync_micros(&self.ledger, self.now);
        let RoleState::Leader(leader) = &self.state else { return };
        let mut faster = NodeSet::EMPTY;
        for at in leader.active_peers().iter() {
            // Rule raft.disk.equal: A leader does not hand over to disks that are as slow as its own.
            if leader.progress.get(at).is_some_and(|peer| is_much_slower(own_micros, peer.sync_micros)) {
                faster.insert(at);
            }
        }
        let has_tried_transfer = self.timing.disk_lag_micros >= MAX_DISK_LAG_MICROS;
        if !self.quorum.is_met(faster) {
            self.timing.disk_lag_micros = 0;
        } else if self.timing.timed_write.is_some() {
            let waited_micros = saturate(self.config.heartbeat_interval_micros());
            self.timing.disk_lag_micros = self.timing.disk_lag_micros.saturating_add(waited_micros);
        }
        // Rule raft.disk.leader: A leader whose disk hangs or crawls hands over.
        if self.timing.disk_lag_micros < MAX_DISK_LAG_MICROS {
            return;
        }
        if !has_tried_transfer {
            self.transfer_to_any(self.now, |_| true);
        }
        // A leader with a slow disk steps down if its transfer cannot start, or fails.
        if !self.is_transferring() {
            self.become_follower(self.term, None);
        }
    }

    /// Writes a small record unless a write is pending, so that a disk which hangs is noticed without new entries.
    pub(crate) fn probe_disk(&mut self) {
        if self.ledger.is_durable(self.ledger.epoch()) {
            self.stage_hard_state();
        }
    }
}
