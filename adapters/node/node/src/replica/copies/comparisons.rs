//! When a node proposes that all replicas compare their digests.

use std::time::Duration;

use quorate::cluster::{Cluster, Request, Status};
use quorate::exactly_once::sequencer::{Comparison, Operation};
use quorate::{Index, Instant, Machine, NodeId};

use crate::replica::SnapshotCost;
use crate::replica::health::NodeView;
use crate::replica::types::cluster::{Offer, has_difference, propose, voters};
use crate::replica::types::log::CommandLog;

/// The interval between comparisons grows to this many times the duration of one, up to a limit.
const INTERVAL_FACTOR: u32 = 1000;
const MAX_INTERVAL: Duration = Duration::from_secs(600);
/// After all nodes have paused for their hashes, a node proposes no comparison for this many times that
/// pause, up to a limit.
const REST_FACTOR: u32 = 100;
const MAX_REST: Duration = Duration::from_secs(5);
/// The shortest time between two proposals of a node.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A comparison is due some time after a command. Another is due soon after a node starts, because replaying
/// the log may give a different state than the first run did.
#[derive(Default)]
pub(super) struct Comparisons {
    pub(super) interval: Duration,
    pub(super) rests_until: Instant,
    retry_at: Instant,
    /// The time of the first command after the last hash of the state.
    changed_at: Option<Instant>,
    /// The time of a start, a restore or the beginning of a dispute, until this node proposes a comparison.
    wanted_at: Option<Instant>,
    /// The last comparison in the log names a node that serves while the others hash.
    pub(super) spares_a_node: bool,
    /// That node has skipped its state, so the comparison may lack the digest that decides a difference.
    is_partial: bool,
    /// This node has skipped its state, so it proposes a comparison that spares another.
    was_spared: bool,
}

impl Comparisons {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { interval: timeout.saturating_mul(2), ..Self::default() }
    }

    pub(super) const fn want_soon(&mut self, now: Instant) {
        self.wanted_at = Some(now);
    }

    pub(super) fn on_changed(&mut self, now: Instant) {
        self.changed_at.get_or_insert(now);
    }

    pub(super) const fn on_entry(&mut self, comparison: Comparison) {
        self.spares_a_node = matches!(comparison, Comparison::Sparing(_));
        self.is_partial = false;
    }

    /// Starts the interval again, so that this node does not hash while the others still do.
    pub(super) fn on_spared(&mut self, now: Instant) {
        if !self.was_spared {
            self.changed_at = self.changed_at.and(Some(now));
        }
        self.was_spared = true;
    }

    /// Adapts the schedule to the hash of the state after the entry `index`, which has needed the time
    /// `took`.
    pub(super) fn on_hashed(&mut self, node: NodeView<'_>, index: Index, cost: SnapshotCost, took: Duration) {
        self.changed_at = (node.log.last_command > index).then_some(node.now);
        self.was_spared = false;
        self.is_partial = cost == SnapshotCost::LongPause && self.spares_a_node;
        if cost != SnapshotCost::Background && !self.is_partial {
            self.rests_until = node.now.after(took.saturating_mul(REST_FACTOR).min(MAX_REST));
        }

        // It takes two partial comparisons to cover all nodes.
        let limit = if self.is_partial { MAX_INTERVAL / 2 } else { MAX_INTERVAL };
        // One job may have been slow for another reason, so the interval at most doubles.
        let longest = limit.min(self.interval.saturating_mul(2));
        let shortest = node.health.timeout.saturating_mul(2);
        self.interval = took.saturating_mul(INTERVAL_FACTOR).min(longest).max(shortest);
    }

    /// The time of the next proposal for which the replay of the log waits, or a snapshot since
    /// `snapshot_at`.
    pub(super) fn awaited_at(&self, node: NodeView<'_>, snapshot_at: Option<Instant>) -> Option<Instant> {
        let at = if node.applier.gate.awaits_peers() { node.now } else { snapshot_at?.max(self.rests_until) };
        node.can_submit().then(|| at.max(self.retry_at))
    }

    /// Proposes a comparison that is awaited or scheduled. While `is_any_busy`, a scheduled one could pause
    /// all other nodes.
    pub(super) fn propose_if_due(
        &mut self,
        node: NodeView<'_>,
        snapshot_at: Option<Instant>,
        is_any_busy: bool,
        machine: &mut Cluster<CommandLog>,
    ) {
        let NodeView { now, log, applier, health, .. } = node;
        // No command enters the log during a dispute, and only a later comparison ends it.
        let is_disputed = applier.is_disputed();
        if is_disputed {
            self.on_changed(now);
        }

        // A node that has just started first connects to all its peers.
        let is_wanted = self.wanted_at.is_some_and(|at| now.since(at) >= health.timeout / 2);
        let has_changed = self.changed_at.is_some_and(|at| now.since(at) >= self.interval);
        let is_scheduled = is_wanted || has_changed && (log.is_leader() || self.was_spared || is_disputed);
        let is_due = is_scheduled && now >= self.rests_until && (is_disputed || !is_any_busy)
            || self.awaited_at(node, snapshot_at).is_some_and(|at| now >= at)
            // An idle cluster would never append the first entry, for which reads wait.
            || log.is_leader() && log.awaits_first_entry()
            // If the nodes that have hashed differ, the spared one decides at once.
            || self.is_partial && has_difference(machine.status());
        if !is_due || now < self.retry_at || !node.can_submit() {
            return;
        }

        self.retry_at = now.after(RETRY_DELAY);
        // A voter that is behind could decide, from the snapshot of another leader.
        if is_scheduled
            && machine.machine().is_some_and(|log| log.owes_snapshot() && applier.withholds_snapshot(log))
        {
            let _ = machine.request(now, Request::HandOver);
        }

        let spared = peer_to_spare(node, machine.status());
        if let Offer::Accepted(_) = propose(machine, now, Operation::Compare { spared }) {
            // The proposal may be lost, so a change stays recorded. Only its interval starts again.
            self.wanted_at = None;
            self.changed_at = self.changed_at.and(Some(now));
        }
    }
}

/// Chooses the peer that serves while the others hash their states, preferably the leader. Replicas hash
/// after the same entry, so they cannot take turns at that. No peer is spared if a quorum needs its digest,
/// or if replicas differ.
fn peer_to_spare(node: NodeView<'_>, status: &Status) -> Option<NodeId> {
    let peers = || node.log.serving_voters(status).map(|peer| peer.row.id);
    // This node hashes in the place of the peer that is spared.
    let is_voter = voters(status).any(|voter| voter.row.id == node.log.own_id());
    let hashing = (peers().count() + usize::from(is_voter)).saturating_sub(1);
    if hashing <= voters(status).count() / 2 || has_difference(status) {
        return None;
    }
    peers().max_by_key(|id| Some(*id) == node.log.leader)
}
