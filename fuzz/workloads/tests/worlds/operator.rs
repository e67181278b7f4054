//! Each action of the operator alone, mostly without faults.

use crate::support::{assert_passes_path, machine};
use quorate_sim::{Faults, Outcome, Simulation};
use quorate_workloads::operator::Action;
use std::time::Duration;

fn runs(name: &str, action: Action) -> impl Iterator<Item = Outcome> {
    // Shards take several seconds to bootstrap.
    let duration = Duration::from_secs(if name == "shards" { 12 } else { 5 });
    let faults = Faults { duration, actions: vec![action.name()], ..Faults::none() };
    (0..20).map(move |seed| machine(name).run_exactly(Simulation::new(seed, 3, faults.clone())))
}

#[track_caller]
fn assert_survives(action: Action) {
    assert_passes_path(action.name(), 3, runs("replica", action));
}

#[test]
fn restore_on_each_node_makes_one_cluster() {
    assert_survives(Action::RestoreOnEachNode);
}

#[test]
fn start_without_volumes_makes_no_cluster() {
    assert_survives(Action::StartWithoutVolumes);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn shutdown_after_remove_keeps_the_majority() {
    assert_survives(Action::RemoveAndShutDown);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn shards_survive_disks_that_are_replaced_in_turn() {
    let action = Action::ReplaceDisksInTurn.name();
    let runs =
        (0..100).map(|seed| machine("shards").run(Simulation::random(seed, 3).with_actions(&[action])));
    assert_passes_path(action, 20, runs);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn clients_outlive_their_cluster() {
    use Action::*;
    for action in [Restore, Recover, Panic, OldHostsReturn, ReuseAddress] {
        assert_survives(action);
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn clients_outlive_their_shards() {
    use Action::*;
    for action in [Restore, RestoreOnEachNode, Recover, OldHostsReturn] {
        assert_passes_path(action.name(), 3, runs("shards", action));
    }
}
