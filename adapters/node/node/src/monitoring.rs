//! The metrics and the log messages of a node.

mod changes;
mod histogram;
mod metrics;

pub(crate) use changes::StatusLog;
pub use histogram::{BUCKETS, Durations, Histogram, OperationTimer};
pub use metrics::{Counter, Counters, Metrics};
