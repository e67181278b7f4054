//! Simulated worlds whose faults, delays and client requests come from the input.
//!
//! A random number generator with a seed takes over where the input ends, and after the faults have stopped.

use crate::Tape;
use quorate_sim::workloads::SimulatedMachine;
use quorate_sim::{Faults, SimRng, Simulation};
use std::time::Duration;

/// Simulates a machine. The first three bytes are the seed, the number of nodes and the duration of the
/// faults.
pub(crate) fn run(machine: &SimulatedMachine, bytes: &[u8]) {
    let mut head = Tape::new(bytes);
    let (seed, nodes) = (head.byte().into(), head.choose(&[3, 3, 5, 3, 2, 3, 4, 1]));
    let duration = Duration::from_millis(100 + 8 * u64::from(head.byte()));
    let mut rng = SimRng::taped(seed, head.rest().to_vec());
    let faults = Faults { duration, outage: Duration::ZERO, ..Faults::random(&mut rng) };
    let mut simulation = Simulation::with_rng(rng, seed, nodes, faults);
    if !cfg!(fuzzing) && std::env::var_os("TRACE").is_some() {
        simulation = simulation.trace_to(std::io::stderr());
    }
    if let Some(violation) = machine.run(simulation).violation {
        panic!("{violation}");
    }
}
