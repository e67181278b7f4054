//! Which nodes and links are free of faults, and since when.

use crate::world::World;
use crate::world::driver::node_index;
use crate::world::faults::MicrosRange;
use crate::world::node::Pace;
use crate::world::workload::Workload;
use quorate::{DurableMachine, Instant, NodeId};

/// The longest delay of a poll with [`Faults::partial_polls`](crate::Faults::partial_polls).
pub(crate) const MAX_POLL_DELAY_MICROS: u64 = 5_000;

/// The nodes and links that no fault affects. [`Workload::on_health`] receives it after each change.
///
/// All times are simulated times. A time lies in the future if the end of a fault is known, or if its
/// effects last until then.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    nodes: Vec<Option<Instant>>,
    links: Vec<Option<Instant>>,
    /// The duration of a round trip on intact links between healthy nodes.
    pub round_trip: MicrosRange,
    /// The time from a write to its receipt on a healthy node.
    pub sync: MicrosRange,
    /// The end of the latest idle time, in which no timer of the workload expires.
    pub idle_until: Instant,
}

impl Default for Health {
    /// No node is healthy.
    fn default() -> Self {
        let (round_trip, sync) = (MicrosRange::new(0, 0), MicrosRange::new(0, 0));
        Self { nodes: Vec::new(), links: Vec::new(), round_trip, sync, idle_until: Instant::default() }
    }
}

impl Health {
    /// For tests of checks: the first `nodes` nodes and their links have never had a fault. Further nodes are
    /// not healthy.
    #[doc(hidden)]
    #[must_use]
    pub fn without_faults(nodes: usize, round_trip: MicrosRange, sync: MicrosRange) -> Self {
        let since = Some(Instant::default());
        Self {
            nodes: vec![since; nodes],
            links: vec![since; nodes * nodes],
            round_trip,
            sync,
            ..Self::default()
        }
    }

    /// The time since which a node runs at its normal speed, with a steady clock and a disk that neither
    /// hangs, crawls nor is full.
    #[must_use]
    pub fn healthy_since(&self, node: NodeId) -> Option<Instant> {
        *self.nodes.get(node_index(node))?
    }

    /// The time since which a link delivers frames of all kinds and sizes without extra delay, and loses at
    /// most one in a thousand.
    #[must_use]
    pub fn intact_since(&self, from: NodeId, to: NodeId) -> Option<Instant> {
        *self.links.get(node_index(from) * self.nodes.len() + node_index(to))?
    }

    /// The time since which all these nodes are healthy, and all links among them are intact.
    #[must_use]
    pub fn connected_since(&self, nodes: &[NodeId]) -> Option<Instant> {
        nodes.iter().try_fold(Instant::default(), |since, &from| {
            let since = since.max(self.healthy_since(from)?);
            let mut others = nodes.iter().filter(|to| **to != from);
            others.try_fold(since, |since, &to| Some(since.max(self.intact_since(from, to)?)))
        })
    }

    /// The earliest time since which a majority of the voters is [connected](Self::connected_since).
    #[must_use]
    pub fn majority_since(&self, voters: &[NodeId]) -> Option<Instant> {
        self.best_since(&mut Vec::new(), voters, voters.len() / 2 + 1)
    }

    /// The earliest time since which `chosen` and some of the `candidates`, `size` nodes in all, are
    /// connected.
    pub fn best_since(
        &self,
        chosen: &mut Vec<NodeId>,
        candidates: &[NodeId],
        size: usize,
    ) -> Option<Instant> {
        let since = self.connected_since(chosen)?;
        if chosen.len() >= size {
            return Some(since);
        }
        let with_each = candidates.iter().enumerate().filter_map(|(at, &candidate)| {
            chosen.push(candidate);
            let since = self.best_since(chosen, &candidates[at + 1..], size);
            chosen.pop();
            since
        });
        with_each.min()
    }
}

impl<M: DurableMachine + 'static, S: Workload<M>> World<M, S> {
    /// Informs the workload if a fault has begun or ended.
    pub(crate) fn update_health(&mut self) {
        let Self { nodes, environment, workload, health: before, .. } = self;
        let (faults, now) = (&environment.faults, environment.queue.now_micros());
        let (latency, disk) = (faults.network.latency, faults.disk);
        // A poll loop that stops early is delayed again.
        let poll = faults.max_batch_micros + u64::from(faults.partial_polls > 0) * 4 * MAX_POLL_DELAY_MICROS;
        let round_trip = MicrosRange::new(2 * latency.min, 2 * (latency.max + poll));
        // A write may join a sync that is about to end, or wait for the sync before its own.
        let shortest = if disk.batched { 0 } else { disk.sync_time.min };
        let sync = MicrosRange::new(shortest, 2 * disk.sync_time.max + disk.receipt_delay.max + poll);
        let is_as_fast = (round_trip, sync) == (before.round_trip, before.sync);
        // `ends` is the end of the known faults, and `drains` that of the work which earlier ones have
        // delayed.
        let since = |before: Option<&Option<Instant>>, ends: u64, drains: u64| {
            let before = before.copied().flatten().filter(|_| is_as_fast);
            before.unwrap_or(Instant::from_micros(now.max(drains))).max(Instant::from_micros(ends))
        };
        let node_health = nodes.iter().enumerate().map(|(at, node)| {
            let disk = &node.sync_state;
            let is_sound = node.is_up() && node.pace == Pace::Normal && !disk.is_paused;
            let ends = (disk.stalled_until_micros.max(disk.full_until_micros))
                .max(environment.slow_disks.until_micros + environment.slow_disks.extra_micros)
                .max(environment.clocks[at].behind_until_micros());
            (is_sound && disk.crawl_micros == 0)
                .then(|| since(before.nodes.get(at), ends, disk.busy_until_micros))
        });
        let link_health =
            environment.network.link_conditions().enumerate().map(|(at, condition)| {
                condition.map(|(ends, drains)| since(before.links.get(at), ends, drains))
            });
        let idle_until = Instant::from_micros(environment.idle.end);
        let health = Health {
            nodes: node_health.collect(),
            links: link_health.collect(),
            round_trip,
            sync,
            idle_until,
        };
        if health != *before {
            workload.on_health(&health);
            *before = health;
        }
    }
}
