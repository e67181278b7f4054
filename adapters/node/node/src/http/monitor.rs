//! Observes a node for the pages of its HTTP port.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text;
use prometheus_client::registry::Registry;
use quorate::NodeId;
use quorate::cluster::{NodeState, Role, Row};
use quorate::raft::{self, FollowerStatus};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::locks::ObservedLocks;
use super::observation::{Observation, ObservedPeer, PORT_METRICS};
use super::traffic::Traffic;
use crate::admin::{Health, LimitsReport, READ_TIMEOUT, Verdict};
use crate::event_loop::Handle;
use crate::monitoring::{Durations, Histogram, PeerLag};
use crate::node::{Service, StopReason};
use crate::prometheus::{NODE_METRICS, NodeFigures, collector_of_shards};
use crate::sync::lock;

/// Time within which a healthy node answers, and a healthy disk completes a sync.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between two samples of the peers. The round trips themselves come from heartbeats and reads.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The name of a health check, and the reason for its failure if it has failed.
pub(super) type Check = (String, Option<String>);

type MachineOf<N> = <<N as Monitored>::Service as Service>::Machine;

/// A node that supplies metrics and health checks to its HTTP port.
pub trait Monitored: Sized + Send + Sync + 'static {
    /// The service that the node runs.
    type Service: Service;

    /// The running node.
    fn handle(&self) -> &Handle<Self::Service>;

    /// The status of the log, and that of the followers if this node leads.
    fn replication(machine: &MachineOf<Self>) -> (raft::Status, Vec<FollowerStatus>);

    /// The locks that this node has applied. This blocks the machine.
    fn locks(machine: &MachineOf<Self>) -> ObservedLocks;

    /// The limits that this node has applied, unless [`complete`](Self::complete) adds them.
    fn limits(_machine: &MachineOf<Self>) -> Option<LimitsReport> {
        None
    }

    /// Adds the figures that the service measures itself.
    fn complete(&self, figures: &mut NodeFigures);

    /// The replicas of shards that run beside this node, by number. Their metrics and their liveness count
    /// too.
    fn shards(&self) -> Vec<(usize, Self)> {
        Vec::new()
    }

    /// The cumulative durations of each kind of request.
    fn requests(&self) -> Vec<(&'static str, Durations)>;

    /// Returns true once a majority has confirmed a read of this node, and false if the read fails.
    fn confirm_read(&self) -> impl Future<Output = bool> + Send;

    /// Judges the node, within [`READ_TIMEOUT`] of its own timers.
    fn verdict(&self) -> impl Future<Output = Verdict> + Send;

    /// Adds the service's own values to those of the status page.
    fn extend_page(&self, page: &mut Value) -> impl Future<Output = ()> + Send;

    /// The metrics that only this service has.
    fn own_metrics(&self) -> impl Future<Output = Box<dyn Collector>> + Send;
}

/// A node, and what was measured since its port opened.
pub(super) struct Monitor<N> {
    pub(super) node: N,
    traffic: Traffic,
    /// The peers of the node itself, and those of each shard.
    peers: Mutex<BTreeMap<Option<usize>, BTreeMap<NodeId, PeerHistory>>>,
}

struct PeerHistory {
    /// The last sample in which the peer was live, or else the first sample.
    heard_at: Instant,
    round_trips: Histogram,
    /// The status whose round trip was recorded last.
    recorded: Option<FollowerStatus>,
}

impl<N: Monitored> Monitor<N> {
    pub(super) fn new(node: N) -> Self {
        Self { node, traffic: Traffic::default(), peers: Mutex::default() }
    }

    /// Samples the requests and the peers until the future is dropped.
    pub(super) async fn measure(&self) {
        let sample_peers = async {
            loop {
                let shards = self.node.shards();
                join_all(self.with_shards(&shards).map(|(shard, node)| self.sample_peers(shard, node))).await;
                sleep(SAMPLE_INTERVAL).await;
            }
        };
        tokio::join!(self.traffic.record(|| self.node.requests()), sample_peers);
    }

    /// The node itself, and then the replicas of these shards.
    fn with_shards<'n>(&'n self, shards: &'n [(usize, N)]) -> impl Iterator<Item = (Option<usize>, &'n N)> {
        [(None, &self.node)].into_iter().chain(shards.iter().map(|(shard, node)| (Some(*shard), node)))
    }

    async fn sample_peers(&self, shard: Option<usize>, node: &N) {
        let handle = node.handle();
        let replication = timeout(READ_TIMEOUT, handle.inspect(N::replication)).await;
        let followers = if let Ok(Ok((_, followers))) = replication { followers } else { Vec::new() };

        let mut nodes = handle.status().nodes;
        nodes.retain(|node| node.state != NodeState::Removed && node.row.id != handle.id());

        let now = Instant::now();
        let mut all_peers = lock(&self.peers);
        let peers = all_peers.entry(shard).or_default();
        peers.retain(|id, _| nodes.iter().any(|node| node.row.id == *id));
        for node in nodes {
            let new = || PeerHistory { heard_at: now, round_trips: Histogram::default(), recorded: None };
            let peer = peers.entry(node.row.id).or_insert_with(new);
            if node.is_live {
                peer.heard_at = now;
            }

            // A silent follower keeps its latest round trip, which counts only once.
            if let Some(follower) = followers.iter().find(|follower| follower.id == node.row.id)
                && let Some(time) = follower.round_trip
                && peer.recorded.is_none_or(|recorded| recorded.round != follower.round)
            {
                peer.round_trips.record(time);
                peer.recorded = Some(*follower);
            }
        }
    }

    /// The verdict of the node, also if the node is too busy to run its timers.
    pub(super) async fn verdict(&self) -> Verdict {
        let busy = |_| Verdict { health: Health::Unavailable, reasons: vec!["the node is busy".into()] };
        timeout(2 * READ_TIMEOUT, self.node.verdict()).await.unwrap_or_else(busy)
    }

    /// The values of the status page. The names and holders of locks are left out unless `shows_locks`. A
    /// node that is no member, or is busy, has only a verdict.
    pub(super) async fn page(&self, shows_locks: bool) -> Result<Value, Verdict> {
        let (verdict, (figures, Observation { peers, locks, .. })) =
            tokio::join!(self.verdict(), self.observe(None, &self.node));
        let cluster = &figures.cluster;
        let Some(locks) = locks.filter(|_| cluster.member.is_some()) else { return Err(verdict) };

        let voters =
            figures.members().filter(|node| node.row.role == Role::Voter && node.state != NodeState::Joining);
        let serving = figures.members().filter(|node| node.can_serve);
        let mut page = json!({
            "id": self.node.handle().id(),
            "version": cluster.version,
            "level": cluster.level,
            "leader": figures.raft.and_then(|raft| raft.leader),
            "term": figures.raft.map(|raft| raft.term),
            "applied": figures.raft.map(|raft| raft.applied),
            "verdict": verdict,
            "addresses": Vec::from_iter(figures.members().map(|node| (node.row.id, address(&node.row)))),
            "voters": Vec::from_iter(voters.map(|node| node.row.id)),
            "serving": Vec::from_iter(serving.map(|node| node.row.id)),
            "peers": peers,
            "disk": figures.disk,
            "traffic": self.traffic,
            "limits": figures.limits,
            "locks_held": locks.held,
            "lock_waiters": locks.waiters,
            "locks": if shows_locks { locks.shown } else { Vec::new() },
        });
        self.node.extend_page(&mut page).await;
        Ok(page)
    }

    /// The metrics in the text format of OpenMetrics.
    pub(super) async fn exposition(&self) -> Result<String, fmt::Error> {
        let observe = async |(shard, node)| {
            let (figures, observation) = self.observe(shard, node).await;
            ((shard, figures), (shard, observation))
        };
        let shards = self.node.shards();
        let (figures, observations) =
            join_all(self.with_shards(&shards).map(observe)).await.into_iter().unzip();

        let mut registry = Registry::default();
        registry.register_collector(collector_of_shards(NODE_METRICS, figures));
        registry.register_collector(collector_of_shards(PORT_METRICS, observations));
        registry.register_collector(self.node.own_metrics().await);

        let mut text = String::new();
        text::encode(&mut text, &registry)?;
        Ok(text)
    }

    /// Checks that the node responds and that its disk does not hang. Liveness does not depend on other
    /// nodes, because a restart of this node would not bring back a majority.
    pub(super) async fn liveness(&self) -> Vec<Check> {
        let shards = self.node.shards();
        let checks = self.with_shards(&shards).map(|(shard, node)| check_liveness(shard, node.handle()));
        join_all(checks).await.concat()
    }

    /// Performs a linearizable read, and collects the values. Those of the machine are missing if the node is
    /// not a member, or does not answer in time.
    async fn observe(&self, shard: Option<usize>, node: &N) -> (NodeFigures, Observation) {
        let handle = node.handle();
        let is_readable = timeout(READ_TIMEOUT, node.confirm_read()).await.unwrap_or(false);
        let inspected =
            handle.inspect(|machine| (N::replication(machine), (N::locks(machine), N::limits(machine))));
        let (replication, tables) = timeout(READ_TIMEOUT, inspected).await.ok().and_then(Result::ok).unzip();
        let (locks, limits) = tables.unzip();
        let (raft, followers) = replication.unzip();
        let followers = followers.unwrap_or_default();
        let lags = raft.iter().flat_map(|raft| followers.iter().map(|it| PeerLag::of(raft, it))).collect();

        let mut figures = NodeFigures { raft, lags, limits: limits.flatten(), ..NodeFigures::of(handle) };
        node.complete(&mut figures);
        let peers = self.observe_peers(shard, handle, &figures, &followers);
        (figures, Observation { is_readable, peers, locks })
    }

    fn observe_peers(
        &self,
        shard: Option<usize>,
        handle: &Handle<N::Service>,
        figures: &NodeFigures,
        followers: &[FollowerStatus],
    ) -> Vec<ObservedPeer> {
        let mut all_histories = lock(&self.peers);
        let histories = all_histories.entry(shard).or_default();

        let mut peers = Vec::new();
        for node in figures.members().filter(|node| node.row.id != handle.id()) {
            let id = node.row.id;
            let is_live = node.is_live && handle.is_connected(id);
            let mut peer = ObservedPeer { node: id, is_live, ..ObservedPeer::default() };

            if let Some(history) = histories.get(&id) {
                peer.round_trips = history.round_trips.read();
                peer.silent_for = if is_live { Duration::ZERO } else { history.heard_at.elapsed() };
            }
            if let Some(follower) = followers.iter().find(|follower| follower.id == id) {
                peer.round_trip = follower.round_trip.filter(|_| is_live).unwrap_or_default();
            }
            let lag = figures.lag_of(id);
            peer.missing_entries = lag.entries;
            peer.missing_snapshot_bytes = lag.snapshot_bytes;
            peers.push(peer);
        }
        peers
    }
}

async fn check_liveness(shard: Option<usize>, handle: &Handle<impl Service>) -> [Check; 2] {
    let node_failure = match timeout(LIVENESS_TIMEOUT, handle.inspect(|_| ())).await {
        // A restart would not help a node that waits for its cluster.
        Ok(Ok(()) | Err(StopReason::NotMember)) => None,
        // The host restarts the replica of a shard by itself, without disturbing the other shards.
        Ok(Err(reason)) => shard.is_none().then(|| reason.to_string()),
        Err(_) => Some(format!("no answer within {} s", LIVENESS_TIMEOUT.as_secs())),
    };

    let sync_duration = handle.metrics().sync_timer.running_for();
    let disk_failure = (sync_duration > LIVENESS_TIMEOUT)
        .then(|| format!("a sync has taken {} s so far", sync_duration.as_secs()));

    let suffix = shard.map(|shard| format!(" of shard {shard}")).unwrap_or_default();
    [(format!("node{suffix}"), node_failure), (format!("disk{suffix}"), disk_failure)]
}

/// The address for clients. A replica serves them at its address for peers.
fn address(Row { node, .. }: &Row) -> &str {
    if node.client_address.is_empty() { &node.address } else { &node.client_address }
}
