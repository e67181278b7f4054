//! Leases: a leader confirms reads without any message, as long as no other node can be elected (thesis
//! 6.4.1).
//!
//! A follower that answers a heartbeat *promises* not to vote or campaign for the length of its shortest
//! election timeout. The leader measures each promise from the start of that heartbeat round, and holds a
//! lease while the promises of a quorum last. Without a lease, reads wait for a round of heartbeats as usual.
//!
//! **Assumes** that the clock of each node keeps its [bound](super::Config::lease_drift_percent), also while
//! the node is paused or suspended, and that the driver reads the clock after it has received an input.
//! Otherwise a read can be stale. The log never depends on a lease.
//!
//! ```text
//!  leader    round starts |------------------ lease ------------------|
//!                          \      /                                    : drift and errors of both clocks
//!  follower                 reply |------------------ promise ------------------|
//! ```
//!
//! Each reply states the length of its promise, so nodes need not have equal settings or timeouts.

use super::message::Round;
use super::role::RoleState;
use super::{Raft, SnapshotState};
use crate::machine::quorum::NodeSet;
use crate::space::HeapOnly;
use crate::{Command, Index, Instant, Space, time};
use core::time::Duration;

/// The error that a clock may make in measuring an interval, in addition to its drift. It covers, for
/// example, a short suspension of the host.
pub const MAX_CLOCK_ERROR: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(super) struct Lease {
    expires_at: Instant,
    /// The lease is void until this entry is committed.
    awaited: Index,
    renewal: Option<Renewal>,
}

/// A heartbeat round that a quorum has not answered with promises yet.
#[derive(Debug)]
struct Renewal {
    round: Round,
    started_at: Instant,
    promised: NodeSet,
    shortest_micros: u32,
}

impl Lease {
    /// Suspends the lease, because the election that `TimeoutNow` starts ignores all promises.
    ///
    /// `TimeoutNow` may be delayed for any time, so no timeout makes the lease safe again. The lease resumes
    /// once the entry after `last` is committed, because the recipient can then no longer win.
    pub(super) const fn on_timeout_now(&mut self, last: Index) {
        self.awaited = last.next();
    }
}

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// Returns true if this node leads, and no other node can have been elected.
    pub(super) fn has_lease(&self) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        leader.lease.get().is_some_and(|lease| {
            // Rule raft.lease.expiry: A lease expires before the promises that it rests on.
            let is_current = self.now < lease.expires_at;
            is_current && self.commit_index >= lease.awaited.max(leader.first_index)
        })
    }

    /// Starts a renewal with the next heartbeats, unless the previous renewal still waits for promises.
    pub(super) fn renew_lease(&mut self) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let Some(lease) = leader.lease.get_mut() else { return };
        if self.config.lease_drift_percent.is_none() || lease.renewal.is_some() {
            return;
        }

        // The lease is measured from now, so the renewal starts a new round. A delayed reply to an earlier
        // round carries a promise that started earlier, and that would expire before the lease.
        // Rule raft.lease.round: Only replies to messages that were sent after the start of a renewal count.
        leader.round = Round(leader.round.0 + 1);

        let mut promised = NodeSet::EMPTY;
        promised.insert(self.me);
        lease.renewal =
            Some(Renewal { round: leader.round, started_at: self.now, promised, shortest_micros: u32::MAX });
    }

    /// Counts the promise in a heartbeat reply, and extends the lease once a quorum has promised.
    #[cold]
    pub(super) fn on_promise(&mut self, from: usize, round: Round, promise_micros: u32) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let Some(lease) = leader.lease.get_mut() else { return };
        let Some(renewal) = &mut lease.renewal else { return };
        let is_for_renewal = (renewal.round..=leader.round).contains(&round);
        if promise_micros == 0 || !is_for_renewal {
            return;
        }

        renewal.promised.insert(from);
        // Rule raft.lease.shortest: The shortest promise limits the lease.
        renewal.shortest_micros = renewal.shortest_micros.min(promise_micros);

        // Rule raft.lease.quorum: A lease needs the promises of a quorum.
        if self.quorum.is_met(renewal.promised) {
            let lease_micros = discount(renewal.shortest_micros.into(), self.config.lease_drift_percent);
            lease.expires_at = renewal.started_at.after_micros(lease_micros.into());
            lease.renewal = None;
        }
    }

    /// Ends the lease, and forgets the promises so far.
    pub(super) fn revoke_lease(&mut self) {
        if let RoleState::Leader(leader) = &mut self.state
            && let Some(lease) = leader.lease.get_mut()
        {
            lease.expires_at = self.now;
            lease.renewal = None;
        }
    }

    /// Promises not to vote or campaign for the shortest election timeout, if leases are enabled. The
    /// election timer runs at least as long, so a promise delays no election.
    pub(super) fn start_promise(&mut self) {
        if let Some(until) = self.promised_until.get_mut()
            && self.config.lease_drift_percent.is_some()
        {
            *until = self.now.after(self.config.election_timeout);
        }
    }

    /// The minimum length of this node's promises in real time, or 0 if it makes none.
    pub(super) fn promise_micros(&self) -> u32 {
        let drift_percent = if S::IS_ON_HEAP { self.config.lease_drift_percent } else { None };
        discount(time::duration_to_micros(self.config.election_timeout), drift_percent)
    }

    /// Returns true if a leader may rely on this node not to vote or campaign.
    pub(super) fn has_promised(&self) -> bool {
        self.promised_until.get().is_some_and(|until| self.now < *until)
    }
}

/// Shortens an interval by the possible drift and error of a clock. The result is a lower bound, whether the
/// interval is converted from a node's clock to real time or back. Returns 0 without `drift_percent`, because
/// leases are then disabled.
fn discount(micros: u64, drift_percent: Option<u8>) -> u32 {
    let Some(drift_percent) = drift_percent else { return 0 };
    // Rule raft.lease.drift: Each node allows for the drift of its own clock.
    let remaining_percent = 100_u32.saturating_sub(drift_percent.into());
    let without_drift = u32::try_from(micros).unwrap_or(u32::MAX) / 100 * remaining_percent;
    without_drift.saturating_sub(MAX_CLOCK_ERROR.subsec_micros())
}
