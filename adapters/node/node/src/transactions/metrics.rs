//! The metrics of a node with a resource.

use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType::{Counter, Gauge};
use quorate::two_phase::xa::{Counters, Participant};

use super::Transactions;
use super::worker::Worker;
use crate::prometheus::{Metric, one};

static METRICS: &[Metric<Counters>] = &[
    Metric::new(
        "quorate_resource_commits_total",
        "",
        Counter,
        "Transactions that the resource has committed.",
        |all| one(all.commits),
    ),
    Metric::new(
        "quorate_resource_aborts_total",
        "",
        Counter,
        "Transactions that the resource has aborted.",
        |all| one(all.aborts),
    ),
    Metric::new(
        "quorate_resource_failures_total",
        "",
        Counter,
        "Calls to commit, abort or list that have failed.",
        |all| one(all.failures),
    ),
    Metric::new(
        "quorate_resource_unfinished",
        "",
        Gauge,
        "Transactions that the resource has not finished.",
        |all| one(all.unfinished),
    ),
    Metric::new("quorate_resource_in_doubt", "", Gauge, "Transactions that wait for an operator.", |all| {
        one(all.in_doubt)
    }),
];

#[derive(Debug)]
struct Metrics(Arc<Worker>);

impl<T, R> Transactions<T, R> {
    /// The metrics of the replica and of its resource, for `Registry::register_collector` of
    /// `prometheus-client`. `docs/server/reference/metrics.md` lists them.
    #[must_use]
    pub fn metrics(&self) -> Box<dyn Collector> {
        Box::new(Metrics(Arc::clone(&self.worker)))
    }
}

impl Collector for Metrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        encode(&self.0, &mut encoder)?;
        self.0.handle.encode(encoder)
    }
}

/// Writes the metrics of the resource.
pub(super) fn encode(worker: &Worker, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let counters = worker.participant.read(Participant::counters);
    METRICS.iter().try_for_each(|metric| metric.encode(&counters, encoder))
}
