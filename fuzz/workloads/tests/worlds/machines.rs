//! Claims that hold for each machine of the simulator.

use crate::support::{assert_passes_corner, assert_passes_path};
use quorate_sim::{Fault, Faults, Outcome, SimRng, Simulation};
use quorate_workloads::{Corner, MACHINES, SimulatedMachine};
use std::thread;
use std::time::Duration;

fn random_faults(seed: u64) -> Faults {
    Faults::random(&mut SimRng::seeded(seed))
}

fn run(machine: &SimulatedMachine, seed: u64, nodes: usize, faults: Faults) -> Outcome {
    machine.run(Simulation::new(seed, nodes, faults))
}

/// Checks the machines at the same time. The thread's name is the machine's, so that a panic names it.
fn for_each_machine(check: fn(&SimulatedMachine)) {
    thread::scope(|scope| {
        for machine in MACHINES {
            let thread = thread::Builder::new().name(machine.name.into());
            thread.spawn_scoped(scope, move || check(machine)).expect("a thread starts");
        }
    });
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn seeds_violate_no_invariant() {
    for_each_machine(|machine| {
        for (seed, nodes) in (0..12).zip([1, 2, 3, 4, 5, 7].into_iter().cycle()) {
            if let Some(violation) = run(machine, seed, nodes, random_faults(seed)).violation {
                panic!("{nodes} nodes: {violation}");
            }
        }
    });
}

#[test]
fn reads_that_ask_only_a_quorum_are_linearizable() {
    let runs = (0..100).map(|seed| run(crate::support::machine("raft"), seed, 5, random_faults(seed)));
    assert_passes_path("raft: read confirmed without asking all followers", 5, runs);
}

#[test]
fn former_members_learn_of_their_removal_in_both_ways() {
    for path in ["members: removal found in the log", "members: removal learned from a member"] {
        let runs = (0..100).map(|seed| crate::support::machine("members").run(Simulation::random(seed, 3)));
        assert_passes_path(path, 3, runs);
    }
}

#[test]
fn saga_tables_change_to_outcomes_and_reach_their_limit() {
    for path in ["saga: ended sagas replaced by their outcomes", "saga: outcomes at their limit"] {
        let runs = (0..100).map(|seed| crate::support::machine("saga").run(Simulation::random(seed, 3)));
        assert_passes_path(path, 2, runs);
    }
}

/// The check of availability must not expect progress if the leader is lost in a joint configuration.
#[test]
fn new_voters_need_not_have_served_before_their_change() {
    assert_passes_corner("members", Corner::JointWithoutLeader, 0..100);
}

/// The leader refuses the first proposal after the faults, and has lost proposals beyond the end of its log.
#[test]
fn refused_proposal_is_repeated_while_lost_ones_are_pending() {
    let passes =
        || assert_eq!(crate::support::machine("raft").run(Simulation::random(296, 7)).violation, None);
    let is_reached = Corner::RetryBehindOldProposal.is_reached_by(passes);
    assert!(is_reached, "the seed takes another course: search a wide range, and pin another one");
}

/// Two of five nodes are down, and the disk of a third stalls until 20 s after the other faults have ended.
#[test]
fn time_to_make_progress_counts_from_the_end_of_a_stall() {
    let outcome = crate::support::machine("raft").run(Simulation::random(1_799_151_213_688, 5));
    assert_eq!(outcome.violation, None);

    let is_late = outcome.report.simulated > Duration::from_millis(59_486);
    assert!(is_late, "the seed takes another course: search a wide range, and pin another one");
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn same_seed_gives_the_same_run() {
    for_each_machine(|machine| {
        for (seed, nodes) in [(0, 3), (1, 5), (2, 3)] {
            let runs = [(); 2].map(|()| run(machine, seed, nodes, random_faults(seed)));
            assert_eq!(runs[0], runs[1]);
        }
    });
}

#[test]
fn known_violations_are_found() {
    for_each_machine(|machine| {
        let is_found = |seed| run(machine, seed, 3, random_faults(seed)).known_violation.is_some();
        assert!(machine.known_violation.is_none() || (0..300).any(is_found));
    });
}

/// Shows that the invariants of each machine can fail.
#[test]
#[ignore = "slow: .ci/deep runs it"]
fn lost_synced_writes_are_detected() {
    for_each_machine(|machine| {
        for seed in (0..10).filter(|_| machine.meets(Fault::NAMES[Fault::RecordsLost as usize])) {
            let mut faults = random_faults(seed);
            faults.disk.loses_synced_writes = true;
            let outcome = run(machine, seed, 3, faults);
            assert!(outcome.violation.or(outcome.known_violation).is_some(), "seed {seed}");
        }
    });
}

#[test]
fn lock_history_is_json_lines() {
    let lock = SimulatedMachine::by_name("lock").expect("the lock service");
    let history = lock.run(Simulation::random(5, 3)).history.expect("its clients record a history");
    assert!(history.len() > 3);
    for line in history {
        let line: serde_json::Value = serde_json::from_str(&line).expect("a line is JSON");
        assert!(line["call"].as_u64() <= line["return"].as_u64());
        assert!(["acquire", "release"].contains(&line["op"].as_str().expect("a string")));
    }
}

#[test]
fn commit_is_applied_once_despite_a_crash_before_its_acknowledgement() {
    let runs = (0..100).map(|seed| run(crate::support::machine("commit"), seed, 3, random_faults(seed)));
    assert_passes_path("commit: crash between the store and the acknowledgement", 2, runs);
}

#[test]
fn lock_in_the_process_of_a_node_waits_through_a_snapshot() {
    let runs = (36..100).map(|seed| run(crate::support::machine("lock"), seed, 3, random_faults(seed)));
    assert_passes_path("lock: snapshot loaded under a waiter", 1, runs);
}
