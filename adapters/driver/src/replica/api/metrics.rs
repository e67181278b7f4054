//! The metrics of a replica.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType::Gauge;
use quorate::raft::Role;

use super::node_port::NodePort;
use crate::prometheus::{Metric, NodeFigures, one};
use crate::replica::{ReplicaHandle, StateMachine, Status};
use crate::sync::lock;

struct Observation {
    node: NodeFigures,
    status: Status,
}

static METRICS: &[Metric<Observation>] = &[
    Metric::new("quorate_has_leader", "", Gauge, "1 if this node knows a leader, 0 if not.", |all| {
        one(all.status.leader.is_some().into())
    }),
    Metric::new("quorate_members", "", Gauge, "Members of the cluster.", |all| {
        one(all.status.members.len() as u64)
    }),
    Metric::new(
        "quorate_members_silent",
        "",
        Gauge,
        "Members that this node has not heard for two seconds.",
        |all| one(all.status.members.iter().filter(|member| !member.is_live).count() as u64),
    ),
    Metric::new(
        "quorate_problems",
        "",
        Gauge,
        "Problems in the status, which need the attention of a person.",
        |all| one(all.status.problems.len() as u64),
    ),
    Metric::LEADER,
    Metric::LEADER_CHANGES,
    Metric::APPLY_LAG,
    Metric::COMMIT,
    Metric::DISK_SYNC,
    Metric::DISK_WRITTEN,
    Metric::DISK_FREE,
    Metric::DISK_SIZE,
    Metric::DISK_ALMOST_FULL,
    Metric::SENT,
    Metric::RECEIVED,
    Metric::CERTIFICATE_EXPIRY,
];

impl AsRef<NodeFigures> for Observation {
    fn as_ref(&self) -> &NodeFigures {
        &self.node
    }
}

impl<S: StateMachine> ReplicaHandle<S> {
    /// The metrics of this node, for `Registry::register_collector` of `prometheus-client`.
    /// `docs/server/reference/metrics.md` lists them.
    #[must_use]
    pub fn metrics(&self) -> Box<dyn Collector> {
        Box::new(self.clone())
    }
}

impl<S: StateMachine> Collector for ReplicaHandle<S> {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        encode(&self.port, &mut encoder)
    }
}

pub(super) fn encode(port: &NodePort, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let observation =
        Observation { node: node_figures(port), status: port.report(|report| report.status.clone()) };
    METRICS.iter().try_for_each(|metric| metric.encode(&observation, encoder))
}

fn node_figures(port: &NodePort) -> NodeFigures {
    let progress = *lock(&port.published.progress);
    let metrics = port.node.metrics();
    let applied = port.published.applied.read(|applied| applied.unwrap_or(progress.delivered).get());
    // The lag has two parts: committed entries that the log has not applied, and delivered entries that the
    // application has not applied. The log does not deliver every entry, so comparing the commit index with
    // the application's index would overstate the lag.
    let lag = |raft: quorate::raft::Status| {
        raft.commit.get().saturating_sub(raft.applied.get())
            + progress.delivered.get().saturating_sub(applied)
    };

    NodeFigures {
        groups: progress.raft.into_iter().map(|raft| (0, raft.role == Role::Leader, lag(raft))).collect(),
        leader_changes: progress.leader_changes,
        counters: metrics.read(),
        commits: port.published.commits.read(),
        syncs: metrics.sync_timer.finished.read(),
        disk: port.node.disk_report().map(|disk| (disk.total_bytes, disk.free_bytes, disk.almost_full)),
        #[cfg(feature = "tls")]
        certificate_expires_at: port
            .shared
            .tls
            .as_ref()
            .and_then(|tls| Some(tls.expires_at().duration_since(std::time::UNIX_EPOCH).ok()?.as_secs())),
        #[cfg(not(feature = "tls"))]
        certificate_expires_at: None,
    }
}
