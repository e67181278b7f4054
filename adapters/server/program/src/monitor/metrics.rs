//! The metrics of a node, in the format of Prometheus.

use super::observation::Observation;
use super::observed_node::ObservedGroup;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType::{Counter as Total, Gauge, Histogram as Times};
use quorate_driver::http::ObservedPeer;
use quorate_driver::prometheus::{Metric, Sample, Samples, one};
use quorate_driver::{Counter, Durations, Histogram};
use quorate_frontend::{RequestKind, Value};
use quorate_kv::keyspace::limits::STATE_BYTES;
use std::fmt;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

/// All metrics, as `quorate metrics` and docs/server/reference/metrics.md list them.
#[rustfmt::skip]
pub static METRICS: &[Metric<Observation>] = &[
    Metric::new("quorate_build_info", "version", Gauge,
        "Always 1. The label is the version of the node.",
        |_| vec![(env!("CARGO_PKG_VERSION").to_owned(), Sample::Number(1.0))]),
    Metric::new("quorate_group_readable", "group", Gauge,
        "1 if a majority confirmed a read on this node within a second, 0 if not.",
        |all| all.readable.iter()
            .map(|(group, readable)| (group.to_string(), Sample::Number((*readable).into()))).collect()),
    Metric::LEADER,
    Metric::LEADER_CHANGES,
    Metric::APPLY_LAG,
    Metric::new("quorate_request_seconds", "kind", Times,
        "Time from the arrival of a request to its reply. `wait`: requests that wait for a lock or a task; \
         `local`: those that need no group.",
        |all| all.requests.iter()
            .map(|(kind, times)| ((*kind).to_owned(), Sample::Durations(*times))).collect()),
    Metric::new("quorate_request_errors_total", "error", Total,
        "Error replies, by their first word. `ERR` includes all that the client caused.",
        |all| all.errors.iter()
            .map(|(error, count)| ((*error).to_owned(), Sample::Number(*count as f64))).collect()),
    Metric::COMMIT,
    Metric::DISK_SYNC,
    Metric::DISK_WRITTEN,
    Metric::DISK_FREE,
    Metric::DISK_SIZE,
    Metric::DISK_ALMOST_FULL,
    Metric::new("quorate_data_refused", "", Gauge,
        "1 while writes that add data are refused, since the voters that run and have space on their disks \
         are no majority.",
        |all| one(all.refuses_data.into())),
    Metric::new("quorate_peer_silent_seconds", "peer", Gauge,
        "Time for which a node has left messages unanswered.",
        |all| peers(all, |peer| Some(peer.silent_for.as_secs_f64()))),
    Metric::new("quorate_peer_round_trip_seconds", "peer", Times,
        "Round trips to a node in the groups that this node leads, measured once a second while a \
         group is in use.",
        |all| all.node.peers.iter()
            .map(|peer| (peer.node.to_string(), Sample::Durations(peer.round_trips))).collect()),
    Metric::new("quorate_peer_missing_entries", "peer", Gauge,
        "Log entries that a node has not stored yet, in the groups that this node leads.",
        |all| peers(all, |peer| Some(peer.missing_entries as f64))),
    Metric::new("quorate_peer_missing_snapshot_bytes", "peer", Gauge,
        "Bytes of snapshots that a node still has to receive from this one.",
        |all| peers(all, |peer| Some(peer.missing_snapshot_bytes as f64))),
    Metric::SENT,
    Metric::RECEIVED,
    Metric::new("quorate_state_differences", "", Gauge,
        "Groups and nodes whose data differ from those of this node.",
        |all| one(all.differences)),
    Metric::new("quorate_locks_held", "group", Gauge,
        "Locks with a session that are held.",
        |all| groups(all, |group| group.locks as f64)),
    Metric::new("quorate_lock_waiters", "group", Gauge,
        "Sessions that wait for a lock.",
        |all| groups(all, |group| group.lock_waiters.into())),
    Metric::new("quorate_lock_longest_wait_seconds", "", Gauge,
        "Longest current wait of a client of this node for a lock.",
        |all| vec![(String::new(), Sample::Number(all.node.longest_wait.as_secs_f64()))]),
    Metric::new("quorate_lock_sessions", "group", Gauge,
        "Open lock sessions. One with locks in several groups counts in each.",
        |all| groups(all, |group| group.lock_sessions.into())),
    Metric::new("quorate_lock_sessions_expired_total", "", Total,
        "Lock sessions that were not renewed in time, and have lost their locks.",
        |all| one(all.node.counters.expired_sessions)),
    Metric::new("quorate_keyspace_keys", "group", Gauge,
        "Keys.",
        |all| groups(all, |group| group.keys as f64)),
    Metric::new("quorate_keyspace_bytes", "group", Gauge,
        "Size of all keys and values, with 128 bytes extra for each key.",
        |all| groups(all, |group| group.bytes as f64)),
    Metric::new("quorate_keyspace_limit_bytes", "", Gauge,
        "Highest possible size of a group.",
        |_| one(STATE_BYTES)),
    Metric::CERTIFICATE_EXPIRY,
    Metric::new("quorate_connections", "", Gauge, "Clients that are connected.", |all| one(all.connections)),
    Metric::new("quorate_connections_limit", "", Gauge,
        "Maximum number of clients.",
        |all| one(all.max_connections)),
    Metric::new("quorate_connections_refused_total", "", Total,
        "Clients that were refused because of this limit.",
        |all| one(all.refused_connections)),
];

fn groups(observation: &Observation, read: impl Fn(&ObservedGroup) -> f64) -> Samples {
    let groups = observation.node.groups.iter();
    groups.map(|group| (group.status.group.to_string(), Sample::Number(read(group)))).collect()
}

fn peers(observation: &Observation, read: impl Fn(&ObservedPeer) -> Option<f64>) -> Samples {
    let peers = observation.node.peers.iter();
    peers.filter_map(|peer| Some((peer.node.to_string(), Sample::Number(read(peer)?)))).collect()
}

impl Collector for Observation {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for metric in METRICS {
            metric.encode(self, &mut encoder)?;
        }
        Ok(())
    }
}

/// The label of each [`RequestKind`].
const KINDS: [&str; 5] = ["read", "write", "transaction", "wait", "local"];
/// The error codes that have their own counters. All other errors are counted as `ERR`, the last code.
const ERRORS: [&str; 4] = ["TRYAGAIN", "CLUSTERDOWN", "OOM", "ERR"];

/// The live metrics of the clients of a node.
#[derive(Debug, Default)]
pub(crate) struct ClientMetrics {
    requests: [Histogram; KINDS.len()],
    errors: [Counter; ERRORS.len()],
    /// The times for which commands and transactions were in flight.
    pub(crate) commits: Histogram,
    pub(crate) connections: AtomicUsize,
    pub(crate) refused_connections: Counter,
}

impl ClientMetrics {
    /// Counts a reply, and the time since its request arrived.
    pub(crate) fn on_reply(&self, kind: RequestKind, time: Duration, reply: &Value) {
        self.requests[kind as usize].record(time);
        if let Value::Error(text) = reply {
            let error_index = ERRORS.iter().position(|error| text.starts_with(error));
            self.errors[error_index.unwrap_or(ERRORS.len() - 1)].add(1);
        }
    }

    pub(crate) fn requests(&self) -> Vec<(&'static str, Durations)> {
        KINDS.into_iter().zip(self.requests.iter().map(Histogram::read)).collect()
    }

    pub(crate) fn errors(&self) -> Vec<(&'static str, u64)> {
        ERRORS.into_iter().zip(self.errors.iter().map(Counter::read)).collect()
    }
}
