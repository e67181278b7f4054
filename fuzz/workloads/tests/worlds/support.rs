//! Assertions that keep a test of seeds from passing in vain after a change of the schedule.

use quorate_sim::{Outcome, Simulation};
use quorate_workloads::{Corner, SimulatedMachine};

pub fn machine(name: &str) -> &'static SimulatedMachine {
    SimulatedMachine::by_name(name).expect("a machine")
}

/// Runs the seeds with five nodes until one reaches a corner case. Each of these runs has to pass.
#[track_caller]
pub fn assert_passes_corner(name: &str, corner: Corner, seeds: impl IntoIterator<Item = u64>) {
    let passes = |seed| assert_eq!(machine(name).run(Simulation::random(seed, 5)).violation, None);
    let is_reached = seeds.into_iter().any(|seed| corner.is_reached_by(|| passes(seed)));
    assert!(is_reached, "no seed reaches {corner:?} any more: search a wide range, and pin another one");
}

/// Takes runs until so many have reached the rare path with this name. Each of these runs has to pass.
#[track_caller]
pub fn assert_passes_path(path: &str, wanted: usize, runs: impl Iterator<Item = Outcome>) {
    let reaches = |outcome: &Outcome| {
        assert_eq!(outcome.violation, None);
        outcome.report.paths.iter().any(|(name, count)| name == path && count > 0)
    };
    assert_eq!(runs.filter(reaches).take(wanted).count(), wanted, "too few runs reach: {path}");
}
