//! Describes metrics for `prometheus-client`, and defines the ones that every node has.

use std::fmt;
use std::sync::atomic::Ordering;
use std::time::{SystemTime, UNIX_EPOCH};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::MetricType::{Counter, Gauge, Histogram};
use quorate::cluster::{DiskReport, NodeState, NodeStatus, Status};
use quorate::{CommandIndex, NodeId, raft};

use crate::admin::{LimitsReport, TableUsage};
use crate::event_loop::Handle;
use crate::monitoring::{Counters, Durations, PeerLag};
use crate::node::Service;
use crate::problem::{Kind, Problems};

/// A metric whose values are read from an observation of the type `T`.
#[derive(Debug)]
pub struct Metric<T> {
    /// Name in Prometheus.
    pub name: &'static str,
    /// Name of the label, or empty if the metric has none.
    pub label: &'static str,
    /// The text of its `# HELP` line.
    pub help: &'static str,
    kind: MetricType,
    read: fn(&T) -> Samples,
}

/// The samples of a metric, each paired with the value of the label.
pub type Samples = Vec<(String, Sample)>;

/// A value of a metric.
#[derive(Clone, Copy, Debug)]
#[allow(clippy::large_enum_variant, reason = "there are few, and only during a scrape")]
pub enum Sample {
    /// The value of a counter or a gauge.
    Number(f64),
    /// The buckets of a histogram.
    Durations(Durations),
}

/// The figures that every node has. The public fields are for its service to fill in.
#[derive(Clone, Debug, Default)]
pub struct NodeFigures {
    /// Changes of the leader.
    pub leader_changes: u64,
    /// The durations of commands.
    pub commits: Durations,
    /// `None` without TLS.
    pub certificate_expires_at: Option<SystemTime>,
    /// `None` while the node has no state.
    pub limits: Option<LimitsReport>,
    pub(crate) cluster: Status,
    pub(crate) problems: Problems,
    /// The problems of shards, which have their own lists.
    pub(crate) other_problems: usize,
    pub(crate) raft: Option<raft::Status>,
    /// Committed work that a state outside the machine has not applied yet.
    pub(crate) backlog: u64,
    /// The work of a state outside the machine. `None` for a node without one.
    pub(crate) state: Option<StateFigures>,
    /// Empty unless this node leads.
    pub(crate) lags: Vec<PeerLag>,
    pub(crate) snapshot_times: Durations,
    pub(crate) snapshot_bytes: u64,
    pub(crate) counters: Counters,
    pub(crate) syncs: Durations,
    pub(crate) disk: Option<DiskReport>,
}

/// The figures of a state that a node keeps outside its machine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StateFigures {
    /// `None` once the node has stopped.
    pub(crate) applied: Option<CommandIndex>,
    pub(crate) apply_times: Durations,
    pub(crate) copy_times: Durations,
}

impl NodeFigures {
    /// Reads the figures that need neither the machine nor the service.
    pub(crate) fn of(node: &Handle<impl Service>) -> Self {
        Self {
            cluster: node.status(),
            problems: node.metrics().problems.clone(),
            counters: node.metrics().read(),
            syncs: node.metrics().sync_timer.finished.read(),
            snapshot_times: node.metrics().snapshot_times.read(),
            snapshot_bytes: node.metrics().snapshot_bytes.load(Ordering::Relaxed),
            disk: node.disk_report(),
            ..Self::default()
        }
    }

    pub(crate) fn members(&self) -> impl Iterator<Item = &NodeStatus> {
        self.cluster.nodes.iter().filter(|node| node.state != NodeState::Removed)
    }

    /// The lag of a peer. It is zero unless this node leads.
    pub(crate) fn lag_of(&self, peer: NodeId) -> PeerLag {
        self.lags.iter().find(|lag| lag.node == peer).copied().unwrap_or_default()
    }

    fn peer_lags(&self, read: fn(PeerLag) -> u64) -> Samples {
        let own_id = self.cluster.member.map(|(_, id)| id);
        let peers = self.members().map(|node| node.row.id).filter(|id| Some(*id) != own_id);
        peers.map(|id| (id.get().to_string(), Sample::Number(read(self.lag_of(id)) as f64))).collect()
    }

    fn applied_index(&self) -> Option<u64> {
        match &self.state {
            Some(state) => state.applied.map(CommandIndex::get),
            None => self.raft.map(|raft| raft.applied.get()),
        }
    }

    fn apply_lag(&self) -> Option<u64> {
        self.raft.map(|raft| raft.commit.get().saturating_sub(raft.applied.get()) + self.backlog)
    }

    fn state_differences(&self) -> u64 {
        self.problems.present().iter().filter(|problem| problem.kind == Some(Kind::Divergence)).count() as u64
    }

    /// Every code has a sample, because Prometheus sees no increase in the first value of a series.
    fn logged_problems(&self) -> Samples {
        let count = |kind| self.problems.count(kind) + Problems::of_process().count(kind);
        let sample = |kind: &Kind| (kind.to_string(), Sample::Number(count(*kind) as f64));
        Kind::ALL.iter().map(sample).collect()
    }

    fn tables(&self, read: fn(TableUsage) -> u64) -> Samples {
        let tables = self.limits.iter().flat_map(LimitsReport::tables);
        tables.map(|(limit, usage)| (limit.to_string(), Sample::Number(read(usage) as f64))).collect()
    }

    fn certificate_expiry_seconds(&self) -> Option<u64> {
        Some(self.certificate_expires_at?.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs())
    }
}

/// The metrics of every node.
#[rustfmt::skip]
pub static NODE_METRICS: &[Metric<NodeFigures>] = &[
    Metric::new("quorate_has_leader", "", Gauge,
        "1 if this node knows a leader, 0 if not.",
        |all| one(all.raft.is_some_and(|raft| raft.leader.is_some()).into())),
    Metric::new("quorate_is_leader", "", Gauge,
        "1 if this node leads, 0 if not.",
        |all| one(all.raft.is_some_and(|raft| raft.role == raft::Role::Leader).into())),
    Metric::new("quorate_term", "", Gauge,
        "The current term of Raft on this node.",
        |all| optional(all.raft.map(|raft| raft.term.get()))),
    Metric::new("quorate_leader_changes_total", "", Counter,
        "Changes of the leader, as this node has seen them.",
        |all| one(all.leader_changes)),
    Metric::new("quorate_members", "", Gauge,
        "Members of the cluster.",
        |all| one(all.members().count() as u64)),
    Metric::new("quorate_members_silent", "", Gauge,
        "Members that this node has not heard for two seconds.",
        |all| one(all.members().filter(|member| !member.is_live).count() as u64)),
    Metric::new("quorate_problems", "", Gauge,
        "Present problems, which need the attention of a person.",
        |all| one((all.problems.present().len() + all.other_problems) as u64)),
    Metric::new("quorate_logged_problems_total", "code", Counter,
        "Problems that this node has logged, including those that have ended.",
        NodeFigures::logged_problems),
    Metric::new("quorate_state_differences", "", Gauge,
        "Present problems in which the data of nodes differ.",
        |all| one(all.state_differences())),
    Metric::new("quorate_divergences_total", "", Counter,
        "Logged problems in which the data of nodes differed, including those that were repaired.",
        |all| one(all.problems.count(Kind::Divergence))),
    Metric::new("quorate_applied_index", "", Gauge,
        "Index of the last entry that the state of this node has applied.",
        |all| optional(all.applied_index())),
    Metric::new("quorate_apply_lag_entries", "", Gauge,
        "Committed log entries that this node has not applied yet.",
        |all| optional(all.apply_lag())),
    Metric::new("quorate_apply_seconds", "", Histogram,
        "Time for which a batch of entries occupies the state. Only a replica has samples.",
        |all| all.state.map(|state| histogram(state.apply_times)).unwrap_or_default()),
    Metric::new("quorate_commit_seconds", "", Histogram,
        "Time from the submission of a command until it is durable on a majority and applied.",
        |all| histogram(all.commits)),
    Metric::new("quorate_table_used", "table", Gauge,
        "Use of a table whose limit is a setting: `locks`, `waiters`, `sessions` or `key-bytes`.",
        |all| all.tables(|usage| usage.used)),
    Metric::new("quorate_table_limit", "table", Gauge,
        "The use at which this table refuses new entries. `quorate limits` changes it.",
        |all| all.tables(|usage| usage.limit)),
    Metric::new("quorate_snapshot_bytes", "", Gauge,
        "Stored size of the last snapshot that this node has written since its start.",
        |all| optional(Some(all.snapshot_bytes).filter(|bytes| *bytes > 0))),
    Metric::new("quorate_snapshot_seconds", "", Histogram,
        "Time in which another thread encodes and writes a snapshot.",
        |all| histogram(all.snapshot_times)),
    Metric::new("quorate_snapshot_pause_seconds", "", Histogram,
        "Time for which commands wait while the state is copied or hashed. Only a replica has samples.",
        |all| all.state.map(|state| histogram(state.copy_times)).unwrap_or_default()),
    Metric::new("quorate_disk_sync_seconds", "", Histogram,
        "Time of a sync, which also writes the records.",
        |all| histogram(all.syncs)),
    Metric::new("quorate_disk_written_bytes_total", "", Counter,
        "Bytes of durable log records, without snapshots.",
        |all| one(all.counters.record_bytes)),
    Metric::new("quorate_disk_free_bytes", "", Gauge,
        "Free space on the disk of the data directory.",
        |all| optional(all.disk.as_ref().map(|disk| disk.free_bytes))),
    Metric::new("quorate_disk_size_bytes", "", Gauge,
        "Size of this disk.",
        |all| optional(all.disk.as_ref().map(|disk| disk.total_bytes))),
    Metric::new("quorate_disk_almost_full", "", Gauge,
        "1 if the next snapshot may not fit on this disk, 0 if it does.",
        |all| optional(all.disk.as_ref().map(|disk| disk.almost_full.into()))),
    Metric::new("quorate_peer_missing_entries", "peer", Gauge,
        "Log entries that a node has not stored yet, while this node leads.",
        |all| all.peer_lags(|lag| lag.entries)),
    Metric::new("quorate_peer_missing_snapshot_bytes", "peer", Gauge,
        "Bytes of a snapshot that a node still has to receive from this one.",
        |all| all.peer_lags(|lag| lag.snapshot_bytes)),
    Metric::new("quorate_peer_sent_bytes_total", "", Counter,
        "Bytes sent to other nodes.",
        |all| one(all.counters.bytes_out)),
    Metric::new("quorate_peer_received_bytes_total", "", Counter,
        "Bytes received from other nodes.",
        |all| one(all.counters.bytes_in)),
    Metric::new("quorate_certificate_expiry_timestamp_seconds", "", Gauge,
        "Unix time from which the certificate of this node is not valid any more.",
        |all| optional(all.certificate_expiry_seconds())),
];

/// A collector of the values that some metrics have in one observation.
pub fn collector<T: fmt::Debug + Send + Sync>(
    metrics: &'static [Metric<T>],
    observation: T,
) -> Box<dyn Collector> {
    collector_of_shards(metrics, vec![(None, observation)])
}

/// The same for several observations. Those of a shard get its number as the label `shard`.
pub(crate) fn collector_of_shards<T: fmt::Debug + Send + Sync>(
    metrics: &'static [Metric<T>],
    observations: Vec<(Option<usize>, T)>,
) -> Box<dyn Collector> {
    Box::new(Scrape { metrics, observations })
}

#[derive(Debug)]
struct Scrape<T: 'static> {
    metrics: &'static [Metric<T>],
    observations: Vec<(Option<usize>, T)>,
}

impl<T: fmt::Debug + Send + Sync> Collector for Scrape<T> {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for metric in self.metrics {
            let mut encoder = metric.describe(&mut encoder)?;
            for (shard, observation) in &self.observations {
                metric.encode_samples(*shard, observation, &mut encoder)?;
            }
        }
        Ok(())
    }
}

impl<T> Metric<T> {
    /// Describes a metric. `read` takes its values from an observation, at each scrape.
    pub const fn new(
        name: &'static str,
        label: &'static str,
        kind: MetricType,
        help: &'static str,
        read: fn(&T) -> Samples,
    ) -> Self {
        Self { name, label, help, kind, read }
    }

    /// `counter`, `gauge` or `histogram`.
    #[must_use]
    pub fn kind(&self) -> &str {
        self.kind.as_str()
    }

    /// Encodes the values of this metric in an observation.
    ///
    /// # Errors
    /// The encoder fails.
    pub fn encode(&self, observation: &T, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        self.encode_samples(None, observation, &mut self.describe(encoder)?)
    }

    fn describe<'e>(
        &'e self,
        encoder: &'e mut DescriptorEncoder<'_>,
    ) -> Result<MetricEncoder<'e>, fmt::Error> {
        // The encoder appends the suffix of counters.
        let name = self.name.strip_suffix("_total").unwrap_or(self.name);
        encoder.encode_descriptor(name, self.help, None, self.kind)
    }

    fn encode_samples(
        &self,
        shard: Option<usize>,
        observation: &T,
        encoder: &mut MetricEncoder<'_>,
    ) -> fmt::Result {
        for (label_value, sample) in (self.read)(observation) {
            let mut labels = Vec::from_iter(shard.map(|shard| ("shard", shard.to_string())));
            if !self.label.is_empty() {
                labels.push((self.label, label_value));
            }

            if labels.is_empty() {
                sample.encode(self.kind, encoder)?;
            } else {
                sample.encode(self.kind, &mut encoder.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}

impl Sample {
    fn encode(&self, kind: MetricType, encoder: &mut MetricEncoder<'_>) -> fmt::Result {
        match self {
            Self::Number(value) if matches!(kind, Counter) => {
                encoder.encode_counter::<NoLabelSet, _, f64>(value, None)
            }
            Self::Number(value) => encoder.encode_gauge(value),
            Self::Durations(Durations { counts, sum }) => {
                let limit = |bucket| Durations::limit(bucket).map_or(f64::MAX, |limit| limit.as_secs_f64());
                let buckets: Vec<_> =
                    counts.iter().enumerate().map(|(bucket, count)| (limit(bucket), *count)).collect();
                encoder.encode_histogram::<NoLabelSet>(sum.as_secs_f64(), counts.iter().sum(), &buckets, None)
            }
        }
    }
}

/// The samples of a metric that has a single value and no label.
#[must_use]
pub fn one(value: u64) -> Samples {
    optional(Some(value))
}

/// The samples of a metric without a label: one sample, or none if the value is unknown.
#[must_use]
pub fn optional(value: Option<u64>) -> Samples {
    value.into_iter().map(|value| (String::new(), Sample::Number(value as f64))).collect()
}

fn histogram(durations: Durations) -> Samples {
    vec![(String::new(), Sample::Durations(durations))]
}
