//! Seeds of whole replicas that have shown a defect. `.ci/mutants` tells when one no longer does.

use quorate_sim::Simulation;
use quorate_sim::workloads::SimulatedMachine;

fn passes(seed: u64) {
    let replica = SimulatedMachine::by_name("replica").expect("a machine");
    assert_eq!(replica.run(Simulation::random(seed, 3)).violation, None);
}

#[test]
fn snapshot_that_has_waited_for_another_one_has_its_own_state() {
    passes(529);
}

#[test]
fn failed_snapshot_is_no_problem_once_none_is_wanted() {
    passes(561);
}
