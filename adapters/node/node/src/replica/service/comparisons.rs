//! When a node proposes that all replicas compare their digests.

use std::time::Duration;

use quorate::cluster::Cluster;
use quorate::exactly_once::sequencer::{Comparison, Operation};
use quorate::{Index, Instant, NodeId};

use super::StateService;
use crate::replica::SnapshotCost;
use crate::replica::types::cluster::{Offer, has_difference, propose};
use crate::replica::types::log::CommandLog;

/// The interval between comparisons grows to at least this many times the duration of one comparison, up to a
/// limit.
const INTERVAL_FACTOR: u32 = 1000;
/// After hashing, a node does not hash again for this many times that duration, up to half an interval.
const PAUSE_FACTOR: u32 = 100;
const MAX_INTERVAL: Duration = Duration::from_secs(600);

/// Schedules the comparisons of digests between replicas. A comparison is due some time after a command.
/// Another is due soon after a node starts, because replaying the log may give a different state than the
/// first run did.
pub(super) struct Comparisons {
    /// The timeout of requests.
    timeout: Duration,
    interval: Duration,
    /// The time of the first command after the last comparison.
    changed_at: Option<Instant>,
    /// The time at which this node has opened or restored its state. Cleared when the node proposes a
    /// comparison.
    opened_at: Option<Instant>,
    /// The state is not hashed before this time, however often other nodes start.
    hash_paused_until: Option<Instant>,
    /// The last comparison in the log names a node that serves while the others hash.
    pub(super) spares_a_node: bool,
    /// That node has skipped its state, so the comparison may lack the digest that decides a difference.
    pub(super) is_partial: bool,
    /// The last entry after which this node has hashed its state.
    hashed: Index,
    /// The time at which a comparison has first spared this node, although its state had changed.
    spared_at: Option<Instant>,
}

impl Comparisons {
    pub(super) const fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            interval: timeout.saturating_mul(2),
            changed_at: None,
            opened_at: None,
            hash_paused_until: None,
            spares_a_node: false,
            is_partial: false,
            hashed: Index::new(0),
            spared_at: None,
        }
    }

    pub(super) const fn on_opened(&mut self, now: Instant) {
        self.opened_at = Some(now);
    }

    pub(super) fn on_command(&mut self, now: Instant) {
        self.changed_at.get_or_insert(now);
    }

    /// Handles a comparison entry in the log. Returns which digests this node computes: all of them, or only
    /// the digest of the replies while hashing is paused.
    pub(super) fn on_compared(&mut self, now: Instant, asked: Comparison, own_id: NodeId) -> Comparison {
        self.spares_a_node = matches!(asked, Comparison::Sparing(_));
        self.is_partial = false;

        if asked == Comparison::Replies || self.hash_paused_until.is_some_and(|until| now < until) {
            // The state is not hashed now, so another comparison stays due.
            self.changed_at = Some(now);
            return Comparison::Replies;
        }
        self.changed_at = None;
        if asked == Comparison::Sparing(own_id) { asked } else { Comparison::All }
    }

    /// Notes that this node has skipped its state. If that state has changed, the node later proposes a
    /// comparison that spares another node.
    pub(super) fn on_spared(&mut self, now: Instant, last_command: Index) {
        // A node that was spared is compared later.
        if last_command > self.hashed {
            self.spared_at.get_or_insert(now);
        }
    }

    /// Adapts the schedule to the cost of hashing. A job has hashed the state after the entry `index`, in the
    /// time `took`.
    pub(super) fn on_hashed(&mut self, now: Instant, index: Index, cost: SnapshotCost, took: Duration) {
        self.hashed = index;
        self.spared_at = None;
        self.is_partial = cost == SnapshotCost::LongPause && self.spares_a_node;

        // Other nodes can propose comparisons at any time. The pause limits how often all nodes stop.
        let stops_all_nodes = cost != SnapshotCost::Background && !self.is_partial;
        let pause = took.saturating_mul(PAUSE_FACTOR).min(self.interval / 2);
        self.hash_paused_until = stops_all_nodes.then_some(now.after(pause));

        // It takes two partial comparisons to cover all nodes.
        let limit = if self.is_partial { MAX_INTERVAL / 2 } else { MAX_INTERVAL };
        // One job may have been slow for another reason, so the interval at most doubles.
        let longest = limit.min(self.interval.saturating_mul(2));
        let shortest = self.timeout.saturating_mul(2);
        self.interval = took.saturating_mul(INTERVAL_FACTOR).min(longest).max(shortest);
    }

    /// Returns true if this node should propose a comparison. Each node proposes one after it has opened or
    /// restored its state. Periodic comparisons need `proposes_periodically`, which is true for the leader
    /// and for a node whose state is disputed.
    pub(super) fn is_due(&self, now: Instant, proposes_periodically: bool) -> bool {
        // A node that has just started waits for half a timeout, so that it can connect to all its peers
        // first.
        self.opened_at.is_some_and(|at| now.since(at) >= self.timeout / 2)
            || self.spared_at.is_some_and(|at| now.since(at) >= self.interval)
            || proposes_periodically && self.changed_at.is_some_and(|at| now.since(at) >= self.interval)
    }

    pub(super) fn on_proposed(&mut self, now: Instant) {
        self.opened_at = None;
        // The proposal may be lost, so the change stays recorded. Only the interval starts again.
        if self.changed_at.is_some() {
            self.changed_at = Some(now);
        }
        if self.spared_at.is_some() {
            self.spared_at = Some(now);
        }
    }
}

impl StateService {
    /// Proposes a comparison of digests when one is due, or when reads wait for the first entry of the
    /// cluster.
    pub(super) fn propose_due_comparisons(&mut self, machine: &mut Cluster<CommandLog>) {
        let is_leader = self.log.is_leader();
        let can_submit = self.view().can_submit();

        // An idle cluster would never append the first entry, for which reads wait. A comparison serves as
        // that entry, because it changes no state.
        if can_submit && is_leader && self.log.awaits_first_entry() {
            propose(machine, self.now, Operation::Compare { spared: None });
        }

        // A dispute (the replicas' digests differ) ends only with a later comparison. Normally a command
        // makes a comparison due, but no command enters the log during a dispute. So the node acts as if it
        // had seen a command.
        let is_disputed = self.applier.is_disputed();
        if is_disputed {
            self.comparisons.on_command(self.now);
        }
        // While one node pauses for its turn, a comparison could pause all the others.
        let is_scheduled = self.comparisons.is_due(self.now, is_leader || is_disputed)
            && (is_disputed || !self.turns.is_taken());
        // If the nodes that have hashed differ, the spared one decides at once.
        let is_undecided = self.comparisons.is_partial && has_difference(machine.status());
        let is_due = is_scheduled
            || is_undecided
            || self.needs_confirmation(machine)
            || self.applier.gate.needs_comparison(self.now);
        // Replicas compare their digests now and then.
        if can_submit && is_due {
            self.propose_comparison(machine);
        }
    }

    fn propose_comparison(&mut self, machine: &mut Cluster<CommandLog>) {
        let spared = self.peer_to_spare(machine.status());
        if let Offer::Accepted(_) = propose(machine, self.now, Operation::Compare { spared }) {
            self.comparisons.on_proposed(self.now);
            self.applier.gate.on_proposed(self.now);
            self.snapshots.on_comparison(self.now);
        }
    }
}
