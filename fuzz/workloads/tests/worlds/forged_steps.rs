//! Seeds are behaviours of their specifications, and are none with one step out of place.

use crate::support::assert_passes_corner;
use quorate_sim::Simulation;
use quorate_specification::lease::Lease;
use quorate_specification::raft::Raft;
use quorate_specification::two_phase::TwoPhase;
use quorate_specification::{Specification, Trace, TraceError, record};
use quorate_workloads::{Corner, SimulatedMachine};

fn position(trace: &Trace, action: &str) -> Option<usize> {
    trace.steps.iter().position(|step| step == action || step.get(action).is_some())
}

/// For each pair of actions, moves the first step of one before the first of the other, which it depends on.
fn assert_refuses_early_steps<S: Specification>(machine: &str, pairs: &[(&str, &str)]) {
    let machine = SimulatedMachine::by_name(machine).expect("it exists");
    let (outcome, mut traces) = record(|| machine.run(Simulation::random(0, 3)));
    assert_eq!(outcome.violation, None);
    traces.retain(|trace| trace.module == S::MODULE);
    for (cause, effect) in pairs {
        let find = |trace| Some((position(trace, cause)?, position(trace, effect)?, Trace::clone(trace)));
        let (cause, effect, mut trace) = traces.iter().find_map(find).expect("the seed takes both");
        assert_eq!(trace.check::<S>(), Ok(()));
        trace.steps[cause..=effect].rotate_right(1);
        let verdict = trace.check::<S>();
        assert!(
            matches!(verdict, Err(TraceError::Refused { number, .. }) if number == cause + 1),
            "{verdict:?}"
        );
    }
}

#[test]
fn early_step_of_raft_is_refused_there() {
    let pairs =
        [("Vote", "Grant"), ("Grant", "Elect"), ("Store", "Count"), ("Count", "Apply"), ("Apply", "Compact")];
    assert_refuses_early_steps::<Raft>("raft", &pairs);
}

#[test]
fn early_step_of_a_transaction_is_refused_there() {
    let pairs = [("Prepare", "VoteYes"), ("Store", "Commit"), ("Acknowledge", "Forget")];
    assert_refuses_early_steps::<TwoPhase>("commit", &pairs);
}

#[test]
fn early_step_of_a_lease_is_refused_there() {
    assert_refuses_early_steps::<Lease>("lock", &[("Open", "Grant"), ("Grant", "Rely"), ("Waive", "Close")]);
}

#[test]
fn count_that_shows_late_is_a_step() {
    assert_passes_corner("raft", Corner::CountBeforeNewTerm, 0..20);
}
