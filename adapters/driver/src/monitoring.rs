//! The metrics and the log messages of a node.

mod histogram;
#[cfg(feature = "http")]
pub mod http;
mod metrics;
pub(crate) mod problems;
#[cfg(feature = "prometheus")]
pub mod prometheus;

pub use histogram::{BUCKETS, Durations, Histogram, OperationTimer};
pub use metrics::{Counter, Counters, Metrics};
