//! Simulation of sagas: customers that start and abort them, workers that perform their steps, and services
//! that recognise repeated and late operations.

mod attempts;
mod clients;
mod erratic;
mod model;
mod recovery;
mod services;
mod workload;

pub use workload::{Clients, Machine, Path, Table};
