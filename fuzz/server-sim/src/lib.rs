//! The quorate server in the simulator: the real frontend and the real state, with clients that send bytes.
//!
//! [`SERVER`] is `quorate-sim --workload server`. It runs the frontend without a driver, which makes its
//! seeds fast. [`Standalone`] is one such node without faults, for tests and fuzzers. [`SERVER_NODES`] runs
//! whole nodes, which join, heal and shut down.

mod history;
mod model;
mod node;
mod nodes;
mod redis;
mod scenarios;
mod stage;
mod standalone;
mod workload;

pub use nodes::Scenario as NodeScenario;
pub use standalone::{Socket, Standalone};

use quorate_sim::{Fault, Outcome, Simulation};
use quorate_workloads::{MACHINES, SimulatedMachine};

/// A cluster of servers, and its clients.
pub const SERVER: SimulatedMachine =
    SimulatedMachine::new("server", "The lock server, with clients of the Redis protocol", |run| {
        run.workload(|seed| workload::Clients::new(seed, None))
    })
    .defined_as("quorate_server_sim::SERVER");

/// A cluster of whole servers, and its clients. The seed chooses the [`NodeScenario`].
pub const SERVER_NODES: SimulatedMachine =
    SimulatedMachine::new("server-nodes", "Whole servers that join, heal and shut down", |run| {
        let scenario = NodeScenario::of_seed(run.seed());
        nodes::run(run, scenario)
    })
    .prepared(|run| run.for_replicas().stretched(3))
    .only_with(&[Fault::Dropped, Fault::Split, Fault::Crash])
    .defined_as("quorate_server_sim::SERVER_NODES");

/// The names of the scenarios of [`SERVER`]. The paths of a run count the scenarios that reach their ends.
pub fn scenarios() -> impl Iterator<Item = &'static str> {
    scenarios::SCENARIOS.iter().map(|kind| kind.name)
}

/// A run of [`SERVER`] in which all clients play one of the [`scenarios()`].
#[must_use]
pub fn run_scenario(name: &'static str, run: Simulation) -> Outcome {
    run.workload(|seed| workload::Clients::new(seed, Some(name)))
}

/// A run of [`SERVER_NODES`] that ends with this scenario.
#[must_use]
pub fn run_node_scenario(scenario: NodeScenario, run: Simulation) -> Outcome {
    nodes::run(run, scenario)
}

/// All machines of this repository: the engines, and the server.
pub fn machines() -> impl Iterator<Item = &'static SimulatedMachine> {
    MACHINES.iter().chain([&SERVER, &SERVER_NODES])
}
