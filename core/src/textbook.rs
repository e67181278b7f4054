//! Protocols that a partition splits. They are here to see how.

pub mod election;
pub mod three_phase;
