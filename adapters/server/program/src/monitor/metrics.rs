//! The metrics that only the server has.

use prometheus_client::metrics::MetricType::{Counter as Total, Gauge, Histogram as Times};
use quorate_frontend::{Counters, RequestKind, Value};
use quorate_kv::keyspace::Stats;
use quorate_node::prometheus::{Metric, Sample, one, optional};
use quorate_node::{Counter, Durations, Histogram};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// The clients and the keys of a node.
#[derive(Debug)]
pub struct ServerFigures {
    /// `None` while the node is not a member.
    pub(super) keyspace: Option<Stats>,
    pub(super) keyspace_limit_bytes: Option<u64>,
    pub(super) frontend: Counters,
    pub(super) refuses_data: bool,
    pub(super) clients: Arc<ClientMetrics>,
    pub(super) max_connections: usize,
}

/// The metrics that the server adds to those of the library.
#[rustfmt::skip]
pub static SERVER_METRICS: &[Metric<ServerFigures>] = &[
    Metric::new("quorate_build_info", "version", Gauge,
        "Always 1. The label is the version of the node.",
        |_| vec![(env!("CARGO_PKG_VERSION").to_owned(), Sample::Number(1.0))]),
    Metric::new("quorate_request_seconds", "kind", Times,
        "Time from the arrival of a request to its reply. `wait`: requests that wait for a lock or a task; \
         `local`: those that need no other node.",
        |all| all.clients.requests().map(|(kind, times)| (kind.into(), Sample::Durations(times))).collect()),
    Metric::new("quorate_request_errors_total", "error", Total,
        "Error replies, by their first word. `ERR` includes all that the client caused.",
        |all| all.clients.errors()
            .map(|(error, count)| (error.into(), Sample::Number(count as f64))).collect()),
    Metric::new("quorate_data_refused", "", Gauge,
        "1 while writes that add data are refused, since the voters that run and have space on their disks \
         are no majority.",
        |all| one(all.refuses_data.into())),
    Metric::new("quorate_lock_longest_wait_seconds", "", Gauge,
        "Longest current wait of a client of this node for a lock.",
        |all| vec![(String::new(), Sample::Number(all.frontend.longest_wait.as_secs_f64()))]),
    Metric::new("quorate_lock_sessions_expired_total", "", Total,
        "Lock sessions that were not renewed in time, and have lost their locks.",
        |all| one(all.frontend.expired_sessions)),
    Metric::new("quorate_keyspace_keys", "", Gauge,
        "Keys.",
        |all| optional(all.keyspace.map(|stats| stats.keys))),
    Metric::new("quorate_keyspace_bytes", "", Gauge,
        "Size of all keys and values, with 128 bytes extra for each key.",
        |all| optional(all.keyspace.map(|stats| stats.bytes))),
    Metric::new("quorate_keyspace_limit_bytes", "", Gauge,
        "The limit of that size.",
        |all| optional(all.keyspace_limit_bytes)),
    Metric::new("quorate_connections", "", Gauge,
        "Clients that are connected.",
        |all| one(all.clients.connected())),
    Metric::new("quorate_connections_limit", "", Gauge,
        "Maximum number of clients.",
        |all| one(all.max_connections as u64)),
    Metric::new("quorate_connections_refused_total", "", Total,
        "Clients that were refused because of this limit.",
        |all| one(all.clients.refused_connections.read())),
    Metric::new("quorate_log_lines_dropped_total", "", Total,
        "Lines of the log that were dropped, because their reader did not keep up or a write failed.",
        |_| one(quorate_node::output::dropped_lines())),
];

/// The label of each [`RequestKind`].
const KINDS: [&str; 5] = ["read", "write", "transaction", "wait", "local"];
/// The error codes that have their own counters. All other errors are counted as `ERR`, the last code.
const ERRORS: [&str; 4] = ["TRYAGAIN", "CLUSTERDOWN", "OOM", "ERR"];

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

    pub(super) fn connected(&self) -> u64 {
        self.connections.load(Ordering::Relaxed) as u64
    }

    pub(super) fn requests(&self) -> impl Iterator<Item = (&'static str, Durations)> {
        KINDS.into_iter().zip(self.requests.iter().map(Histogram::read))
    }

    fn errors(&self) -> impl Iterator<Item = (&'static str, u64)> {
        ERRORS.into_iter().zip(self.errors.iter().map(Counter::read))
    }
}
