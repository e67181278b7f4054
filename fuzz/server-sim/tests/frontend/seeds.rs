//! A few seeds of `quorate-sim --workload server`, for the rules that only a cluster with faults can break.

use quorate_server_sim::{SERVER, run_scenario, scenarios};
use quorate_sim::{Faults, Simulation};

/// `SCENARIO=users SEEDS=50` plays the scenarios with such a name more often, and with faults.
#[test]
#[ignore = "slow: .ci/deep runs it"]
fn each_scenario_reaches_its_end() {
    let filter = std::env::var("SCENARIO").unwrap_or_default();
    let seeds = std::env::var("SEEDS").map_or(0, |seeds| seeds.parse().expect("SEEDS is a number"));
    for name in scenarios().filter(|name| name.contains(&filter)) {
        let runs = (0..seeds).map(|seed| Simulation::random(seed, 3));
        let mut ends = 0;
        for run in [Simulation::new(1, 3, Faults::none())].into_iter().chain(runs) {
            let outcome = run_scenario(name, run);
            outcome.violation.inspect(|violation| panic!("{violation}"));
            ends += outcome
                .report
                .paths
                .iter()
                .filter(|(path, count)| path.starts_with("scenario") && *count > 0)
                .count();
        }
        assert!(ends > 0, "{name}");
    }
}

#[test]
fn first_seeds_violate_nothing() {
    for seed in 0..=8 {
        assert_eq!(SERVER.run(Simulation::random(seed, 3)).violation, None, "seed {seed}");
    }
}

#[test]
fn subscriber_at_a_node_that_lags_gets_no_old_message() {
    play_on_slow_links("scenario channels::start");
}

#[test]
fn script_at_a_node_that_lags_reads_no_old_value() {
    play_on_slow_links("scenario scripts::reads");
}

fn play_on_slow_links(scenario: &'static str) {
    let mut faults = Faults::none();
    faults.network.latency.max = 100_000;
    for seed in 0..24 {
        let outcome = run_scenario(scenario, Simulation::new(seed, 3, faults.clone()));
        assert_eq!(outcome.violation, None);
    }
}
