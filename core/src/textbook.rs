//! Textbook protocols that fail in a partition. They are here for study, and must not protect data.

pub mod election;
pub mod three_phase;
