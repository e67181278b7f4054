//! The state of a node and its clients at one moment, which metrics and the status page show.

use crate::members;
use crate::observed_node::{ObservedNode, as_seconds};
use crate::server::Server;
use crate::store::{Store, Unavailable};
use futures_util::future::join_all;
use quorate::cluster::Problem;
use quorate_kv::keyspace::Query;
use quorate_tokio::Durations;
use quorate_tokio::prometheus::NodeFigures;
use serde::Serialize;
use std::sync::atomic::Ordering;
use std::time::{Duration, UNIX_EPOCH};
use tokio::time::timeout;

/// Time in which a majority has to confirm a read.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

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
    /// Groups and nodes whose data differ.
    pub(crate) differences: u64,
    pub(crate) in_doubt: u64,
    #[serde(serialize_with = "as_seconds")]
    pub(crate) longest_in_doubt: Duration,
    pub(crate) disk: Option<DiskStatus>,
    pub(crate) refuses_data: bool,
    /// Unix time from which the certificate of the node is not valid any more, in seconds.
    pub(crate) certificate_ends_at: Option<u64>,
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

/// Space on the disk of a data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DiskStatus {
    /// Size of the disk.
    pub total_bytes: u64,
    /// Free space.
    pub free_bytes: u64,
    /// The next snapshots may not fit.
    pub almost_full: bool,
}

impl<S: Store> Server<S> {
    /// The groups, and whether a majority confirms a read in each within a second.
    pub(crate) async fn readable_groups(&self) -> Vec<(u64, bool)> {
        join_all(self.store.placement().groups().map(async |group| {
            let read = timeout(READ_TIMEOUT, self.store.query(group, Query::Stats)).await;
            (group.get(), matches!(read, Ok(Ok(_))))
        }))
        .await
    }

    pub(crate) async fn observe(&self) -> Result<Observation, Unavailable> {
        // These reads also measure the round trips to the peers.
        let readable = self.readable_groups().await;
        let (node, in_doubt) = (self.store.observe().await?, self.store.in_doubt().await?);
        let cluster = self.store.cluster();
        let differs = |problem: &&Problem| matches!(problem, Problem::Differs { .. } | Problem::Diverged(_));
        let (disk, counters) = (self.store.disk(), &node.counters);
        let certificate_ends_at = self
            .tls
            .as_ref()
            .map(|tls| tls.ends_at().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());
        let groups = node.groups.iter().map(|group| &group.status);
        let figures = NodeFigures {
            groups: groups
                .map(|one| (one.group, one.role == "leader", one.commit.saturating_sub(one.applied)))
                .collect(),
            leader_changes: counters.leader_changes,
            counters: counters.driver,
            commits: counters.commits,
            syncs: counters.syncs,
            disk: disk.as_ref().map(|disk| (disk.total_bytes, disk.free_bytes, disk.almost_full)),
            certificate_ends_at,
        };
        Ok(Observation {
            figures,
            id: members::own_id(&cluster).get(),
            node,
            readable,
            addresses: members::addresses(&cluster).map(|(id, address)| (id.get(), address)).collect(),
            differences: cluster.problems.iter().filter(differs).count() as u64,
            in_doubt: in_doubt.len() as u64,
            longest_in_doubt: in_doubt.iter().map(|one| one.in_doubt_for).max().unwrap_or_default(),
            disk,
            refuses_data: cluster.refuses_data,
            certificate_ends_at,
            connections: self.metrics.connections.load(Ordering::Relaxed) as u64,
            max_connections: self.max_connections as u64,
            refused_connections: self.metrics.refused_connections.read(),
            requests: self.metrics.requests(),
            errors: self.metrics.errors(),
        })
    }
}
