//! The metrics of a replica.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use quorate::raft::Role;

use super::node_port::NodePort;
use crate::prometheus::{NODE_METRICS, NodeFigures, StateFigures, collector};
use crate::replica::{ReplicaHandle, StateMachine};
use crate::sync::lock;

impl<S: StateMachine> ReplicaHandle<S> {
    /// The metrics of this node, for `Registry::register_collector` of `prometheus-client`.
    /// `docs/server/reference/metrics.md` lists them.
    #[must_use]
    pub fn metrics(&self) -> Box<dyn Collector> {
        Box::new(self.clone())
    }
}

impl<S: StateMachine> Collector for ReplicaHandle<S> {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut figures = NodeFigures::of(&self.port.node);
        complete(&self.port, &mut figures);
        // The last lags of a former leader are not replaced at once.
        if figures.raft.is_some_and(|raft| raft.role == Role::Leader) {
            figures.lags = lock(&self.port.published.lags).clone();
        }
        collector(NODE_METRICS, figures).encode(encoder)
    }
}

/// Adds the figures that the service has published. They are available even while the application hangs.
pub(super) fn complete(port: &NodePort, figures: &mut NodeFigures) {
    let progress = *lock(&port.published.progress);
    figures.raft = progress.raft;
    figures.limits = progress.limits;
    figures.backlog = progress.backlog as u64;
    figures.leader_changes = progress.leader_changes;
    figures.commits = port.published.commits.read();
    figures.state = Some(StateFigures {
        applied: port.published.applied.read(|applied| *applied),
        apply_times: port.published.apply_times.read(),
        copy_times: port.published.copy_times.read(),
    });
    #[cfg(feature = "tls")]
    {
        figures.certificate_expires_at = port.shared.tls.as_ref().map(|tls| tls.expires_at());
    }
}
