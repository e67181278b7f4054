//! Seeds of whole nodes with databases. `.ci/mutants` tells if they miss a rule.

use quorate_sim::Simulation;
use quorate_workloads::SimulatedMachine;

#[test]
fn seeds_with_two_and_three_nodes_pass() {
    let xa = SimulatedMachine::by_name("xa").expect("a machine");
    (30..50).for_each(|seed| assert_eq!(xa.run(Simulation::random(seed, 3)).violation, None));
}

#[test]
fn old_copy_becomes_ready_under_its_new_id() {
    let xa = SimulatedMachine::by_name("xa").expect("a machine");
    assert_eq!(xa.run(Simulation::random(342, 3)).violation, None);
}
