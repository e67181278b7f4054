//! What a node counts, measures and logs.

pub(crate) mod histogram;
pub(crate) mod metrics;
pub(crate) mod problems;
#[cfg(feature = "prometheus")]
pub mod prometheus;
