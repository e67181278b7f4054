//! Invariants that several workloads share.

pub(crate) mod raft;
pub(crate) mod replicated;
pub(crate) mod timeouts;
