//! The scenarios of shards without other faults, and their capacity.

use crate::support::{assert_passes_path, machine};
use quorate_sim::{Faults, Simulation};
use quorate_workloads::shards::{commits_per_second, shutdown_without_majority};
use std::time::Duration;

/// Runs the scenario with this number. Each round makes other choices.
fn passes(scenario: u64, rounds: u64) {
    for seed in (0..rounds).map(|round| 28 * round + 2 * scenario + 1) {
        assert_eq!(machine("shards").run(Simulation::new(seed, 6, Faults::none())).violation, None);
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn rolling_restart_moves_nothing() {
    passes(0, 1);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn sleeping_host_and_client_find_replaced_shards() {
    passes(2, 1);
}

#[test]
fn old_copy_of_a_host_heals() {
    passes(3, 1);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn interrupted_deletion_ends() {
    passes(4, 4);
}

#[test]
fn full_target_gets_no_replica() {
    passes(5, 1);
}

#[test]
fn upgrade_and_backup_end_during_a_move() {
    passes(6, 1);
}

#[test]
fn shard_serves_without_a_majority_of_the_hosts() {
    passes(7, 1);
}

#[test]
fn emptied_shard_is_not_bootstrapped_again() {
    passes(8, 1);
}

#[test]
fn emptied_assignment_is_not_bootstrapped_again() {
    passes(1, 1);
}

#[test]
fn recovery_does_not_replace_a_shard_that_serves() {
    passes(9, 1);
}

#[test]
fn recovery_does_not_replace_a_shard_that_only_other_hosts_hear() {
    passes(11, 1);
}

#[test]
fn recovery_of_a_lagging_replica_yields_to_more_recent_data() {
    passes(12, 1);
}

#[test]
fn no_host_is_ready_while_a_silent_one_has_the_only_replicas() {
    passes(13, 1);
}

#[test]
fn old_minority_stops_after_a_restore() {
    passes(10, 1);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn moves_survive_crashes() {
    let runs = (0..100).step_by(2).map(|seed| machine("shards").run(Simulation::random(seed, 6)));
    assert_passes_path("a crash hit a move whose source was leaving", 2, runs);
}

#[test]
fn six_hosts_commit_nearly_twice_as_much_as_three() {
    let [three, six] = [3, 6].map(commits_per_second);
    println!("{three} and {six} commands a second");
    assert!(three > 0 && six * 10 >= three * 18);
}

#[test]
fn last_host_waits_for_one_timeout_to_release_its_lock() {
    let took = shutdown_without_majority();
    assert!((Duration::from_secs(5)..Duration::from_secs(6)).contains(&took), "{took:?}");
}
