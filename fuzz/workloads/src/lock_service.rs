//! Simulation of the lock service: clients with sessions, and the guarantees that they have.

mod checks;
mod client;
mod comparison;
mod erratic;
mod grants;
mod residents;
mod steps;
mod workload;

pub use workload::{Clients, Machine, Path, Table};

type Command = <Table as quorate::Application>::Command;
