//! Invariants that several workloads share, and the check of any application that is built from them.

pub(crate) mod availability;
pub(crate) mod cluster;
#[cfg(feature = "workloads")]
pub(crate) mod raft;
#[cfg(not(target_family = "wasm"))]
pub(crate) mod replicas;
#[cfg(feature = "workloads")]
pub(crate) mod replicated;
#[cfg(not(target_family = "wasm"))]
pub(crate) mod schema;
#[cfg(not(target_family = "wasm"))]
pub(crate) mod state;
#[cfg(feature = "workloads")]
pub(crate) mod timeouts;
pub(crate) mod views;
