//! The state of a node and its clients at one moment, which metrics and the status page show.

use super::metrics::ClientMetrics;
use super::observed_node::{NodeCounters, ObservedNode};
use super::round_trips::RoundTrips;
use prometheus_client::collector::Collector;
use quorate::NodeId;
use quorate::cluster::{DiskReport, Problem};
use quorate_driver::http::{Check, Monitored, READ_TIMEOUT, Traffic};
use quorate_driver::prometheus::NodeFigures;
use quorate_driver::{Durations, Handle, Histogram, Service};
use quorate_frontend::{Frontend, Unavailable, client_addresses};
use quorate_kv::numbering::Numbering;
use quorate_tokio::tls::Tls;
use serde::Serialize;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, UNIX_EPOCH};
use tokio::time::timeout;

/// A node at one moment.
#[derive(Debug, Serialize)]
pub struct Observation {
    pub(crate) id: u64,
    #[serde(flatten)]
    pub(crate) node: ObservedNode,
    /// The groups, and whether a majority has confirmed a read in time.
    pub(crate) readable: Vec<(u64, bool)>,
    /// Client addresses of all members, if known.
    pub(crate) addresses: Vec<(u64, Option<String>)>,
    /// The members to which clients are sent.
    serving: Vec<u64>,
    problems: Vec<String>,
    /// Number of reported problems in which the data of replicas differ.
    pub(crate) differences: u64,
    pub(crate) disk: Option<DiskReport>,
    pub(crate) refuses_data: bool,
    /// Unix time at which the node's certificate expires, in seconds.
    pub(crate) certificate_expires_at: Option<u64>,
    pub(crate) connections: u64,
    pub(crate) max_connections: u64,
    pub(crate) refused_connections: u64,
    #[serde(skip)]
    pub(crate) requests: Vec<(&'static str, Durations)>,
    #[serde(skip)]
    pub(crate) errors: Vec<(&'static str, u64)>,
    #[serde(skip)]
    figures: NodeFigures,
}

impl AsRef<NodeFigures> for Observation {
    fn as_ref(&self) -> &NodeFigures {
        &self.figures
    }
}

/// The sources of observations.
pub(crate) struct Monitor<S: Service> {
    pub(crate) frontend: Arc<Frontend>,
    pub(crate) node: Handle<S>,
    pub(crate) metrics: Arc<ClientMetrics>,
    pub(crate) round_trips: RoundTrips,
    pub(crate) traffic: Traffic,
    pub(crate) tls: Option<Arc<Tls>>,
    pub(crate) max_connections: usize,
}

impl<S: Service> Monitored for Monitor<S> {
    async fn status(&self, shows_locks: bool) -> Result<serde_json::Value, String> {
        let mut observation = self.observe().await.map_err(|error| error.to_string())?;
        if !shows_locks {
            observation.node.locks.clear();
        }

        let mut page = serde_json::json!(observation);
        page["traffic"] = serde_json::json!(self.traffic);
        Ok(page)
    }

    async fn metrics(&self) -> Result<Box<dyn Collector>, String> {
        Ok(Box::new(self.observe().await.map_err(|error| error.to_string())?))
    }

    async fn sync_running_for(&self) -> Result<Duration, String> {
        Ok(self.observe_node().await.map_err(|error| error.to_string())?.counters.sync_running_for)
    }

    /// Checks that a majority confirms a read in each group, and that this node can serve writes.
    async fn readiness(&self) -> Vec<Check> {
        let mut checks = Vec::new();
        for (group, is_readable) in self.readable_groups().await {
            let failure = (!is_readable).then(|| "no majority confirmed a read within 1 s".to_owned());
            checks.push((format!("group {group}"), failure));
        }

        // Reads are not enough: a node whose disk hangs still confirms reads of the entries that it has
        // applied.
        let cluster = self.frontend.cluster();
        if !self.frontend.can_serve() {
            let stall = cluster.problems.iter().find(|problem| matches!(problem, Problem::Stalled { .. }));
            let cause = match stall {
                Some(stall) => stall.to_string(),
                None => "this node joins, leaves or is behind the others".to_owned(),
            };
            checks.push(("writes".to_owned(), Some(cause)));
        }

        if cluster.problems.contains(&Problem::CertificateExpired) {
            checks.push(("certificate".to_owned(), Some(Problem::CertificateExpired.to_string())));
        }
        checks
    }
}

impl<S: Service> Monitor<S> {
    /// The groups, and whether a majority confirms a read in each within a second.
    pub(crate) async fn readable_groups(&self) -> Vec<(u64, bool)> {
        let confirmed = timeout(READ_TIMEOUT, self.frontend.confirm_read()).await;
        vec![(0, matches!(confirmed, Ok(Ok(()))))]
    }

    /// The groups and peers of this node and its counters, without contacting other nodes.
    pub(crate) async fn observe_node(&self) -> Result<ObservedNode, Unavailable> {
        let metrics = self.node.metrics();
        let frontend = self.frontend.counters();
        let counters = NodeCounters {
            driver: metrics.read(),
            syncs: metrics.sync_timer.finished.read(),
            sync_running_for: metrics.sync_timer.running_for(),
            commits: self.metrics.commits.read(),
            leader_changes: frontend.leader_changes,
            expired_sessions: frontend.expired_sessions,
        };

        let mut observed = self.frontend.inspect(ObservedNode::of).await?;
        let round_trips = self.round_trips.lock().unwrap_or_else(PoisonError::into_inner);
        for peer in &mut observed.peers {
            let id = NodeId::new(peer.node);
            peer.round_trips = round_trips.get(&id).map(Histogram::read).unwrap_or_default();
            peer.is_connected = self.node.is_connected(id);
        }

        Ok(ObservedNode { longest_wait: frontend.longest_wait, counters, ..observed })
    }

    /// Collects everything that the metrics and the status page show. Performs a linearizable read in each
    /// group.
    pub(crate) async fn observe(&self) -> Result<Observation, Unavailable> {
        // These reads also measure the round trips to the peers.
        let readable = self.readable_groups().await;
        let mut node = self.observe_node().await?;
        let cluster = self.frontend.cluster();

        let numbering = cluster.member.map(|(cluster, _)| Numbering::of(cluster)).unwrap_or_default();
        for session in node.locks.iter_mut().filter_map(|lock| lock.session.as_mut()) {
            *session = numbering.to_client(*session);
        }

        let differs = |problem: &&Problem| {
            problem.distrusts_state() || matches!(problem, Problem::Differs { .. } | Problem::Diverged(_))
        };
        let disk = self.node.disk_report();
        let counters = &node.counters;
        let certificate_expires_at = self
            .tls
            .as_ref()
            .map(|tls| tls.expires_at().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());
        let group_figures = node.groups.iter().map(|group| {
            let status = &group.status;
            (status.group, status.role == "leader", status.commit.saturating_sub(status.applied))
        });
        let figures = NodeFigures {
            groups: group_figures.collect(),
            leader_changes: counters.leader_changes,
            counters: counters.driver,
            commits: counters.commits,
            syncs: counters.syncs,
            disk: disk.as_ref().map(|disk| (disk.total_bytes, disk.free_bytes, disk.almost_full)),
            certificate_expires_at,
        };

        Ok(Observation {
            figures,
            id: cluster.member.map_or(0, |(_, id)| id.get()),
            node,
            readable,
            addresses: client_addresses(&cluster).map(|(id, address)| (id.get(), address)).collect(),
            serving: cluster
                .nodes
                .iter()
                .filter(|node| node.can_serve)
                .map(|node| node.row.id.get())
                .collect(),
            problems: cluster.problems.iter().map(ToString::to_string).collect(),
            differences: cluster.problems.iter().filter(differs).count() as u64,
            disk,
            refuses_data: cluster.refuses_data,
            certificate_expires_at,
            connections: self.metrics.connections.load(Ordering::Relaxed) as u64,
            max_connections: self.max_connections as u64,
            refused_connections: self.metrics.refused_connections.read(),
            requests: self.metrics.requests(),
            errors: self.metrics.errors(),
        })
    }
}
