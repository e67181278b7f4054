//! Seeds of whole nodes with databases. `.ci/mutants` tells if they miss a rule.

use crate::support::{assert_passes_corner, assert_passes_path, machine};
use quorate_sim::{Faults, Simulation};
use quorate_workloads::{Corner, SimulatedMachine};

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn seeds_with_two_and_three_nodes_pass() {
    let xa = SimulatedMachine::by_name("xa").expect("a machine");
    (30..50).for_each(|seed| assert_eq!(xa.run(Simulation::random(seed, 3)).violation, None));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn old_copy_becomes_ready_under_its_new_id() {
    assert_passes_corner("xa", Corner::ReadyUnderNewId, 0..100);
}

/// Some of these survivors are deposed leaders, whose last entries decide otherwise than the lost majority
/// has.
#[test]
#[ignore = "slow: .ci/deep runs it"]
fn recovery_decides_nothing_from_an_uncommitted_entry() {
    let runs = (0..400).map(|seed| machine("xa").run(Simulation::new(seed, 3, Faults::none())));
    assert_passes_path("a new cluster was bootstrapped from survivors", 25, runs);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn transactions_on_the_same_rows_do_not_deadlock() {
    let runs = (0..100).map(|seed| machine("xa").run(Simulation::new(seed, 3, Faults::none())));
    assert_passes_path("callers contended for one row in all databases", 5, runs);
}
