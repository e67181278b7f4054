//! Measurements, metrics, health checks and the status page.

pub(crate) mod metrics;
pub(crate) mod observation;
pub(crate) mod observed_node;
pub(crate) mod round_trips;
