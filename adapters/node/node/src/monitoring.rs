//! The metrics and the log messages of a node.

mod histogram;
mod metrics;
pub(crate) mod problems;

pub use histogram::{BUCKETS, Durations, Histogram, OperationTimer};
pub use metrics::{Counter, Counters, Metrics};
