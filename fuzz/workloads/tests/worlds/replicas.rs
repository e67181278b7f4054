//! Regression tests for rare paths of whole replicas. Each test searches seeds that reach its path.

use crate::support::{assert_passes_path, machine};
use quorate_sim::{Faults, MicrosRange, Outcome, ProcessFault, Simulation};
use std::time::Duration;

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn upgrades_run_each_migration() {
    let runs = (0..100).map(|seed| machine("replica").run(Simulation::random(seed, 3)));
    assert_passes_path("one entry ran several migrations", 2, runs);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn requests_time_out_while_a_damaged_node_waits_for_its_disk() {
    let faults = Faults {
        duration: Duration::from_secs(9),
        processes: vec![ProcessFault::DataLoss],
        interval: MicrosRange::new(300_000, 600_000),
        span: Some(MicrosRange::new(8_000_000, 9_000_000)),
        ..Faults::none()
    };
    // Even seeds have the state in memory, so each loss of data concerns the log.
    let seeds = (0..400).step_by(2);
    let runs = seeds.map(|seed| machine("replica").run_exactly(Simulation::new(seed, 3, faults.clone())));
    assert_passes_path("a running node found damage while its disk hung", 2, runs);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn nodes_of_each_kind_outlast_a_lost_directory() {
    let faults = Faults {
        duration: Duration::from_secs(9),
        processes: vec![ProcessFault::LostDirectory],
        interval: MicrosRange::new(1_500_000, 3_000_000),
        span: Some(MicrosRange::new(500_000, 4_000_000)),
        ..Faults::none()
    };
    let run = |name, seed| machine(name).run_exactly(Simulation::new(seed, 3, faults.clone()));

    let runs = (0..40).map(|seed| run("replica", seed));
    assert_passes_path("a node ran without its directory for two seconds", 4, runs);
    for (name, seeds) in [("xa", 4), ("services", 24)] {
        for seed in 0..seeds {
            assert_eq!(run(name, seed).violation, None, "{name}, seed {seed}");
        }
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn refusals_and_replies_that_cannot_be_encoded_fail_alone() {
    for path in ["the application refused a command", "a reply could not be encoded"] {
        // Odd seeds have the state on disk.
        let runs = (3..100).step_by(2).map(|seed| machine("replica").run(Simulation::random(seed, 3)));
        assert_passes_path(path, 3, runs);
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn node_that_has_missed_an_upgrade_catches_up_before_it_judges_a_command() {
    let runs = (0..100).map(|seed| machine("replica").run(Simulation::new(seed, 3, Faults::none())));
    assert_passes_path("a node that had missed an upgrade accepted its command", 2, runs);
}

/// The runs of the scenario that a seed has, without other faults.
fn scenario_of(seed: u64) -> impl Iterator<Item = Outcome> {
    const SCENARIOS: usize = 37;

    let seeds = (seed..).step_by(SCENARIOS).take(30);
    seeds.map(|seed| machine("replica").run(Simulation::new(seed, 3, Faults::none())))
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn shutdown_closes_all_files() {
    assert_passes_path("a node was shut down", 6, scenario_of(4));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn slow_query_holds_back_one_node() {
    assert_passes_path("a slow query held back one node", 2, scenario_of(28));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn idle_cluster_keeps_its_appointments_and_shrinks() {
    assert_passes_path("a deadline at a time of day got its entry", 2, scenario_of(36));
    assert_passes_path("the log of an idle node shrank", 2, scenario_of(36));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn slow_command_costs_no_lock() {
    assert_passes_path("guards outlived a slow command", 2, scenario_of(31));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn client_works_through_long_pauses() {
    assert_passes_path("a client worked through the long pauses of all nodes", 4, scenario_of(32));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn watch_moves_or_fails_when_a_disk_hangs() {
    assert_passes_path("a watch left a node whose disk hung", 2, scenario_of(34));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn overload_is_refused_whatever_the_sizes_of_batches() {
    let runs = (280..).step_by(74).take(10).map(|seed| machine("replica").run(Simulation::random(seed, 5)));
    assert_passes_path("a node with a long backlog refused commands", 2, runs);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn operator_needs_only_a_port() {
    let seeds = (6..).step_by(32).take(4);
    let runs = seeds.map(|seed| machine("replica").run(Simulation::new(seed, 3, Faults::none())));
    assert_passes_path("the port for operators was tried", 4, runs);
}
