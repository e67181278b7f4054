//! Seeds of whole replicas that have shown a defect. `.ci/mutants` tells when one no longer does.

use quorate_sim::{Faults, MicrosRange, ProcessFault, Simulation, check};
use quorate_workloads::SimulatedMachine;
use std::time::Duration;

#[test]
fn upgrades_run_each_migration() {
    let replica = SimulatedMachine::by_name("replica").expect("a machine");
    assert_eq!(replica.run(Simulation::random(529, 3)).violation, None);
}

#[test]
fn refusals_and_replies_that_cannot_be_encoded_fail_alone() {
    let replica = SimulatedMachine::by_name("replica").expect("a machine");
    for seed in [3, 5, 7] {
        assert_eq!(replica.run(Simulation::random(seed, 3)).violation, None);
    }
}

#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Last(u8);

impl quorate::State for Last {
    type Command = u8;
    type Reply = ();

    fn apply(&mut self, _: quorate::EntryMeta, number: &u8) {
        self.0 = *number;
    }
}

#[test]
fn requests_time_out_while_a_damaged_node_waits_for_its_disk() {
    for seed in [6, 18, 20] {
        let faults = Faults {
            duration: Duration::from_secs(9),
            processes: vec![ProcessFault::DiskStall, ProcessFault::DataLoss],
            interval: MicrosRange::new(300_000, 600_000),
            span: Some(MicrosRange::new(8_000_000, 9_000_000)),
            ..Faults::none()
        };
        assert_eq!(check::<Last>().simulate(Simulation::new(seed, 3, faults)).violation, None);
    }
}
