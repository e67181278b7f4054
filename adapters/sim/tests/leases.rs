//! Reads by leases are linearizable while the clocks keep their bound, and stale beyond it.

use quorate_sim::workloads::SimulatedMachine;
use quorate_sim::{Faults, MicrosRange, ProcessFault, Simulation};
use std::time::Duration;

/// The invariant that a seed violates, if clocks drift by up to `drift_percent` and the nodes assume `bound_percent`.
fn violated(machine: &str, seed: u64, drift_percent: u32, bound_percent: u8) -> Option<&'static str> {
    let faults = Faults {
        duration: Duration::from_secs(10),
        processes: vec![ProcessFault::MinorityPartition, ProcessFault::Pause],
        interval: MicrosRange::new(500_000, 1_500_000),
        max_drift_ppm: drift_percent * 10_000,
        lease_drift_percent: Some(bound_percent),
        ..Faults::none()
    };
    let machine = SimulatedMachine::by_name(machine).expect("a machine");
    machine.run_exactly(Simulation::new(seed, 3, faults)).violation.map(|violation| violation.invariant)
}

/// Searches a seed that is stale beyond the bound, and runs it again with the true one. `first` is such a seed,
/// until the simulator changes.
fn assert_stale_only_beyond_the_bound(machine: &str, first: u64, stale: &str) {
    let seed = (first..first + 1_000).find(|seed| violated(machine, *seed, 50, 1) == Some(stale));
    assert_ne!(violated(machine, seed.expect("a stale read"), 50, 50), Some(stale));
}

#[test]
fn raft_reads_are_stale_only_beyond_the_bound() {
    assert_stale_only_beyond_the_bound("raft", 1430, "a read sees all entries committed before it");
}

#[test]
fn replica_reads_are_stale_only_beyond_the_bound() {
    assert_stale_only_beyond_the_bound("replica", 0, "reads are linearizable");
}

#[test]
fn nodes_keep_their_promises_within_a_wide_bound() {
    for seed in 0..10 {
        assert_eq!(violated("raft", seed, 50, 50), None, "seed {seed}");
    }
}

#[test]
fn pause_after_reading_the_clock_makes_no_read_stale() {
    assert_eq!(violated("replica", 271, 0, 1), None);
}
