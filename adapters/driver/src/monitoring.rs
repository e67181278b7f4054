//! The metrics and the log messages of a node.

mod histogram;
mod metrics;
pub(crate) mod problems;
#[cfg(feature = "prometheus")]
pub mod prometheus;

pub use histogram::{BUCKETS, Durations, Histogram, OperationTimer};
pub use metrics::{Counter, Counters, Metrics};
