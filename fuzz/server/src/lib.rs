//! The quorate server in the simulator: the real front and the real state, with clients that send bytes.
//!
//! [`SERVER`] is `quorate-sim --machine server`. [`Standalone`] is one such node without faults, for tests
//! and fuzzers.

mod history;
mod model;
mod node;
mod stage;
mod standalone;
mod workload;

pub use standalone::{Socket, Standalone};

use quorate_workloads::{MACHINES, SimulatedMachine};

/// A cluster of servers, and its clients.
pub const SERVER: SimulatedMachine =
    SimulatedMachine::new("server", "The lock server, with clients of the Redis protocol", |run| {
        run.workload(workload::Clients::new)
    })
    .defined_as("quorate_server_sim::SERVER");

/// All machines of this repository: the engines, and the server.
pub fn machines() -> impl Iterator<Item = &'static SimulatedMachine> {
    MACHINES.iter().chain([&SERVER])
}
