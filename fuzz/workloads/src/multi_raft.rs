//! Simulates many groups on one node: clients increment and read counters in bursts, with pauses between
//! them.

pub(crate) mod checker;
mod counter;
mod workload;

pub use counter::{CounterApplication, CounterCommand};
pub use workload::{BurstClients, Machine, Path};
