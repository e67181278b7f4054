//! Seeds of whole replicas that have shown a defect. `.ci/mutants` tells when one no longer does.

use quorate_sim::Simulation;
use quorate_workloads::SimulatedMachine;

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

#[test]
fn read_that_waits_for_its_index_is_answered_in_time() {
    passes(806);
}

#[test]
fn request_of_a_dead_process_does_not_displace_its_successor() {
    passes(1290);
}
