//! The values that only the HTTP port has, because it can wait for the machine and for a majority.

use std::time::Duration;

use prometheus_client::metrics::MetricType::{Gauge, Histogram};
use quorate::NodeId;
use serde::Serialize;

use super::locks::{ObservedLocks, as_seconds};
use crate::monitoring::Durations;
use crate::prometheus::{Metric, Sample, Samples, one, optional};

/// The peers and the locks of a node at one moment.
#[derive(Debug)]
pub struct Observation {
    pub(super) is_readable: bool,
    pub(super) peers: Vec<ObservedPeer>,
    pub(super) locks: Option<ObservedLocks>,
}

/// Another member, as this node sees it. Only a leader knows its round trip and its progress.
#[derive(Debug, Default, Serialize)]
pub(super) struct ObservedPeer {
    pub(super) node: NodeId,
    pub(super) is_live: bool,
    #[serde(serialize_with = "as_seconds")]
    pub(super) silent_for: Duration,
    #[serde(serialize_with = "as_seconds")]
    pub(super) round_trip: Duration,
    #[serde(skip)]
    pub(super) round_trips: Durations,
    pub(super) missing_entries: u64,
    pub(super) missing_snapshot_bytes: u64,
}

/// The metrics that the HTTP port adds to [those of every node](crate::prometheus::NODE_METRICS).
#[rustfmt::skip]
pub static PORT_METRICS: &[Metric<Observation>] = &[
    Metric::new("quorate_readable", "", Gauge,
        "1 if a majority confirmed a read on this node within a second, 0 if not.",
        |all| one(all.is_readable.into())),
    Metric::new("quorate_peer_silent_seconds", "peer", Gauge,
        "Time for which a node has been silent.",
        |all| peers(all, |peer| Sample::Number(peer.silent_for.as_secs_f64()))),
    Metric::new("quorate_peer_round_trip_seconds", "peer", Histogram,
        "Round trips to a node, measured once a second while this node leads.",
        |all| peers(all, |peer| Sample::Durations(peer.round_trips))),
    Metric::new("quorate_locks_held", "", Gauge,
        "Locks with a session that are held. A shared lock counts once for each holder.",
        |all| optional(all.locks.as_ref().map(|locks| locks.held))),
    Metric::new("quorate_lock_waiters", "", Gauge,
        "Sessions that wait for a lock.",
        |all| optional(all.locks.as_ref().map(|locks| locks.waiters))),
    Metric::new("quorate_lock_sessions", "", Gauge,
        "Open lock sessions.",
        |all| optional(all.locks.as_ref().map(|locks| locks.sessions))),
];

fn peers(observation: &Observation, read: impl Fn(&ObservedPeer) -> Sample) -> Samples {
    observation.peers.iter().map(|peer| (peer.node.get().to_string(), read(peer))).collect()
}
