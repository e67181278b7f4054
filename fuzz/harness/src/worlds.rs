//! Fuzzes machines in the simulator. The input makes the random decisions of a short run.

use quorate_sim::Simulation;
use quorate_workloads::{COMMIT, LOCK, RAFT, SimulatedMachine};

/// Runs Raft alone.
pub fn raft(bytes: &[u8]) {
    simulate("raft", const { &RAFT.without_search() }, bytes);
}

/// Runs the lock service.
pub fn lock(bytes: &[u8]) {
    simulate("lock", const { &LOCK.without_search() }, bytes);
}

/// Runs two-phase commit.
pub fn commit(bytes: &[u8]) {
    simulate("commit", const { &COMMIT.without_search() }, bytes);
}

/// A world whose faults, delays and client requests come from the input.
pub(crate) fn simulate(target: &str, machine: &SimulatedMachine, bytes: &[u8]) {
    let simulation = Simulation::from_input(bytes);
    let Some(violation) = machine.run(simulation.clone()).violation else { return };
    // Shrinking would exceed the time limit of a fuzzer, and `tmin` would repeat it for each input.
    if cfg!(fuzzing) {
        panic!("{violation}\n  for a page: cargo run --profile search -p quorate-fuzz-harness {target} FILE");
    }
    panic!("{}", machine.investigate(simulation).announce(&violation, machine.name).1);
}
