//! Reads by leases are linearizable while the clocks keep their bound, and stale beyond it.

use quorate_sim::{Faults, MicrosRange, ProcessFault, Simulation};
use quorate_workloads::SimulatedMachine;
use std::time::Duration;

/// The invariant that a seed violates, if clocks drift by up to `drift_percent` and the nodes assume
/// `bound_percent`.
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

/// Searches a seed that is stale with a bound of 1 %. `first` is one, until the simulator changes.
fn stale_seed(machine: &str, first: u64, drift_percent: u32, stale: &str) -> u64 {
    let is_stale = |seed: &u64| violated(machine, *seed, drift_percent, 1) == Some(stale);
    (first..first + 1_000).find(is_stale).expect("a read is stale")
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn raft_reads_are_stale_only_beyond_the_bound() {
    let stale = stale_seed("raft", 1430, 50, "a read sees all entries committed before it");
    for seed in (0..10).chain([stale]) {
        assert_eq!(violated("raft", seed, 50, 50), None, "seed {seed}");
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn replica_reads_are_stale_beyond_the_bound() {
    stale_seed("replica", 3, 90, "reads are linearizable");
}

/// Most seeds pause a leader just after it has read its clock.
#[test]
#[ignore = "slow: .ci/deep runs it"]
fn replica_reads_are_linearizable_within_the_bound() {
    for seed in 0..4 {
        assert_eq!(violated("replica", seed, 10, 10), None, "seed {seed}");
    }
}
