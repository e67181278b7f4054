//! The metrics and the log messages of a node.

mod changes;
mod histogram;
mod metrics;
mod peer_lag;

pub(crate) use changes::StatusLog;
pub use histogram::{BUCKETS, Durations, Histogram, OperationTimer};
pub use metrics::{Counter, Counters, Metrics};
pub(crate) use peer_lag::PeerLag;
