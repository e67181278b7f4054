//! The snapshot of a state in memory replaces the log only once a quorum has the same state.
//!
//! A wrong snapshot would do lasting harm: it replaces the commands that a corrected program would have to
//! replay, and peers copy it. So the job that hashes the state for a comparison also copies it, and only that
//! comparison confirms the copy. A state that pauses its node for long is copied first, and confirmed by the
//! next comparison, because one job would add the two pauses.
//!
//! A snapshot proceeds unconfirmed if no majority runs, or after a timeout, because peers may run another
//! release. A node that knows of a difference writes one only if its log or its disk is full.

use std::io;
use std::time::Duration;

use quorate::cluster::Cluster;
use quorate::{Index, Instant};

use super::turn::Permit;
use crate::replica::health::NodeView;
use crate::replica::types::cluster::{lacks_majority, needs_space};
use crate::replica::types::log::CommandLog;
use crate::storage::Body;

/// The longest wait for a confirmation, apart from the time for hashing.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Snapshots add entries to the log. If few entries make a snapshot due, those of an idle cluster would cause
/// each other forever. After this delay, they share one comparison.
const IDLE_DELAY: Duration = Duration::from_secs(2);
/// Followers need a snapshot at about the same entry as their leader, whose comparison serves them too.
const FOLLOWER_DELAY: Duration = Duration::from_millis(250);

/// A snapshot that waits for a comparison.
pub(super) struct Unconfirmed {
    /// The copy, and the first entry at which a comparison confirms it. `None` until the state is copied.
    pub(super) copy: Option<(Body, Index)>,
    pub(super) permit: Option<Permit>,
    /// The time at which this node proposes a comparison for the snapshot.
    pub(super) compare_at: Instant,
    expires_at: Instant,
}

impl Unconfirmed {
    pub(super) fn new(compare_at: Instant, copy: Option<(Body, Index)>, permit: Option<Permit>) -> Self {
        Self { copy, permit, compare_at, expires_at: compare_at.after(TIMEOUT) }
    }

    /// Gives the peers as much time for their hashes as this node has needed. A peer may have missed the
    /// comparison, so another one follows.
    pub(super) fn on_hashed(&mut self, now: Instant, took: Duration) {
        self.compare_at = now.after(took + TIMEOUT / 2);
        self.expires_at = self.expires_at.max(now.after(TIMEOUT / 5)).after(took);
    }

    /// Returns whether the snapshot may replace the log, once its wait has ended.
    pub(super) fn outcome(
        &mut self,
        node: NodeView<'_>,
        is_hashing: bool,
        machine: &Cluster<CommandLog>,
    ) -> Option<io::Result<()>> {
        if needs_space(machine) {
            return Some(Ok(()));
        }
        if let Some(difference) = node.applier.difference() {
            return Some(Err(io::Error::other(difference.error())));
        }

        // The peers get their time only once this node's application keeps up, and can take part.
        if node.log.leader.is_some() && !node.can_submit() {
            self.expires_at = self.expires_at.max(node.now.after(TIMEOUT));
        }

        let is_confirmed = self.copy.as_ref().is_some_and(|(_, index)| machine.confirmed() >= *index);
        let has_expired = node.now >= self.expires_at && (!is_hashing || node.health.is_hung);
        // A new cluster accepts no comparison before its nodes have joined, for which they need this
        // snapshot.
        let is_hopeless = has_expired || lacks_majority(machine.status()) || node.log.awaits_list;
        let is_contested = machine.machine().is_some_and(CommandLog::is_state_doubted);
        (is_confirmed || is_hopeless && !is_contested).then_some(Ok(()))
    }
}

/// The time for which a snapshot waits for the comparison of another node. It `is_idle` if no command has
/// followed the last one, and no follower needs it.
pub(super) fn delay(node: NodeView<'_>, is_idle: bool, has_turn: bool) -> Duration {
    if is_idle {
        IDLE_DELAY
    } else if has_turn || node.log.is_leader() {
        Duration::ZERO
    } else {
        FOLLOWER_DELAY
    }
}
