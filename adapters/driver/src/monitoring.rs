//! The metrics and the log messages of a node.

pub(crate) mod histogram;
pub(crate) mod metrics;
pub(crate) mod problems;
#[cfg(feature = "prometheus")]
pub mod prometheus;
