//! Seeds that notice a rule of `.ci/rules`. Each test has a range, since single seeds drift when the
//! simulator changes.

use quorate_sim::Simulation;
use quorate_workloads::SimulatedMachine;

fn passes(machine: &str, seeds: u64) {
    let machine = SimulatedMachine::by_name(machine).expect("a machine");
    for (seed, nodes) in (0..seeds).zip([3, 5].into_iter().cycle()) {
        assert_eq!(machine.run(Simulation::random(seed, nodes)).violation, None);
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn log_on_disk_keeps_its_terms_and_members() {
    passes("members", 48);
}

#[test]
fn services_keep_their_lists_and_locks() {
    // Seed 0 runs registers. All their scenarios run in each such seed.
    passes("services", 4);
}

#[test]
fn lost_stores_retire_without_a_loss() {
    passes("stores", 4);
}
