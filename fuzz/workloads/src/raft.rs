//! Simulation of Raft alone: proposals and reads on any node, snapshots, and the invariants of the paper.

#[cfg(feature = "full")]
pub mod members;
#[cfg(feature = "full")]
pub mod small;

mod applied_history;
mod explored;
mod liveness;
mod outcomes;
mod promises;
mod rounds;
mod timers;
mod workload;

pub use crate::checks::raft::History;
pub use workload::{Machine, Path, Proposals};
