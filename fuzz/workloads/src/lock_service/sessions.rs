//! Simulation of lock sessions that span groups: the operations of `quorate_kv::lock_sessions` run on nodes
//! that host several lock tables.

mod checks;
mod client;
mod leases;
mod operation;
mod workload;

pub use workload::{Clients, Machine, Path, Table};
