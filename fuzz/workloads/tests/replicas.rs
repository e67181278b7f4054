//! Paths of whole replicas on which a defect was found. Each test searches seeds that reach its path.

mod support;

use quorate_sim::{Faults, MicrosRange, ProcessFault, Simulation};
use std::time::Duration;
use support::{assert_passes_path, machine};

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
    let runs = (0..200).map(|seed| machine("replica").run_exactly(Simulation::new(seed, 3, faults.clone())));
    assert_passes_path("a running node found damage while its disk hung", 2, runs);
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
