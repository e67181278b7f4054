//! The invariants of Raft, checked on the messages and records of a cluster.

mod catch_ups;
mod commits;
mod configuration;
mod history;
mod replayed_log;
mod steps;
mod timing;

pub(crate) use configuration::Configuration;
pub use history::History;
pub(crate) use timing::{Observation, TimingChecker};
