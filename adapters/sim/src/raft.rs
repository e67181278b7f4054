//! Simulation of Raft alone: proposals and reads on any node, snapshots, and the invariants of the paper.

mod applied_history;
mod commits;
mod configuration;
mod explored;
mod history;
mod liveness;
mod outcomes;
mod replayed_log;
mod rounds;
mod timers;
mod workload;

pub(crate) use configuration::Configuration;
pub(crate) use explored::{explored_config, is_obsolete};
pub use history::History;
pub use workload::{Machine, Path, Proposals};
