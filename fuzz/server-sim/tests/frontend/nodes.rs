//! The scenarios of `quorate-sim --workload server-nodes`, without random faults.

use quorate_server_sim::{NodeScenario, SERVER_NODES, run_node_scenario};
use quorate_sim::{Faults, Simulation};
use std::time::Duration;

/// Plays a scenario, and checks that it has reached these paths.
fn assert_reaches(scenario: NodeScenario, faults: Faults, paths: &[&str]) {
    let outcome = run_node_scenario(scenario, Simulation::new(1, 3, faults));
    if let Some(violation) = outcome.violation {
        panic!("{violation}");
    }

    for path in paths {
        let is_reached = outcome.report.paths.iter().any(|(name, count)| name == *path && count > 0);
        assert!(is_reached, "{path}");
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn nodes_join_heal_and_replace_each_other() {
    for action in ["add-node", "replace-disk", "replace-node"] {
        let faults = Faults { duration: Duration::from_secs(2), actions: vec![action], ..Faults::none() };
        assert_reaches(NodeScenario::Shutdown, faults, &[action]);
    }
}

#[test]
fn damaged_node_heals_with_a_new_frontend() {
    let paths = ["scenario: a damaged node healed", "a frontend was replaced for a new ID"];
    assert_reaches(NodeScenario::Damage, Faults::none(), &paths);
}

#[test]
fn leader_hands_over_before_it_disconnects_clients() {
    assert_reaches(NodeScenario::Shutdown, Faults::none(), &["scenario: a leader shut down"]);
}

#[test]
fn new_command_finishes_an_upgrade_only_if_no_member_is_outdated() {
    assert_reaches(NodeScenario::Upgrade, Faults::none(), &["scenario: the cluster was upgraded"]);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn seed_with_faults_repeats_its_run() {
    for seed in 0..6 {
        let [first, second] = [(); 2].map(|()| SERVER_NODES.run(Simulation::random(seed, 3)));
        assert_eq!(first.violation, None, "seed {seed}");
        assert_eq!(first, second, "seed {seed}");
    }
}
