//! The invariants of Raft, checked on the messages and records of one group.

mod commits;
mod configuration;
mod history;
mod replayed_log;

pub(crate) use configuration::Configuration;
pub use history::History;
