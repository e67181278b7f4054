//! Tests of the simulator: runs repeat, reach all declared faults, and detect defects.

use crate::register::{Path, Register, RegisterWorkload};
use quorate::NodeId;
use quorate_sim::{Coverage, Fault, Faults, Report, Script, SimRng, Violation, World};
use std::time::Duration;

fn run(seed: u64, faults: Faults, hasty: bool) -> Result<Report, Violation> {
    World::<Register, _>::new(seed, 3, faults, RegisterWorkload::of(hasty)).run()
}

fn random_faults(seed: u64) -> Faults {
    Faults::random(&mut SimRng::seeded(seed))
}

#[test]
fn same_seed_gives_the_same_run() {
    for seed in 0..20 {
        assert_eq!(run(seed, random_faults(seed), false), run(seed, random_faults(seed), false));
    }
}

/// The digests must be equal on every computer and in every build. A change of the simulator or the
/// register can change them; then copy the new ones from the message of the failed test.
#[test]
fn same_seed_gives_the_same_digest_in_every_build() {
    let digests: Vec<u64> =
        (0..3).map(|seed| run(seed, random_faults(seed), false).expect("sound").digest).collect();
    assert_eq!(digests, [13237141914853912725, 2083494742185236440, 16389521325317254853]);
}

fn run_taped(tape: &[u8], hasty: bool) -> Result<Report, Violation> {
    let mut rng = SimRng::taped(1, tape.to_vec());
    let faults = Faults { duration: Duration::from_millis(500), ..Faults::random(&mut rng) };
    World::<Register, _>::with_rng(rng, 1, 3, faults, RegisterWorkload::of(hasty)).run()
}

#[test]
fn tape_determines_a_run() {
    let tapes: Vec<Vec<u8>> =
        (0..8).map(|step| (0..4_000_u32).map(|at| (at * step) as u8).collect()).collect();
    let digests: Vec<u64> = tapes.iter().map(|tape| run_taped(tape, false).expect("sound").digest).collect();
    assert_eq!(
        digests,
        tapes.iter().map(|tape| run_taped(tape, false).expect("sound").digest).collect::<Vec<_>>()
    );
    assert!((1..8).all(|at| !digests[..at].contains(&digests[at])), "two tapes gave the same run");
    assert!(tapes.iter().any(|tape| run_taped(tape, true).is_err()), "no tape reveals the defect");
}

#[test]
fn different_seeds_give_different_runs() {
    assert_ne!(run(1, random_faults(1), false), run(2, random_faults(2), false));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn many_seeds_pass_and_cover_all_faults() {
    let (mut faults, mut paths) = (Coverage::of(Fault::NAMES), Coverage::of(Path::NAMES));
    for seed in 0..300 {
        let report = run(seed, random_faults(seed), false).unwrap_or_else(|violation| panic!("{violation}"));
        faults.merge(&report.faults);
        paths.merge(&report.paths);
    }
    let never: Vec<_> = faults.unreached().chain(paths.unreached()).collect();
    assert!(never.is_empty(), "never reached: {never:?}");
}

#[test]
fn premature_acknowledgement_is_detected() {
    let violation = run(1, random_faults(1), true).expect_err("the defect is detected");
    assert_eq!(violation.invariant, "an acknowledged number is on disk");
}

#[test]
fn lost_synced_writes_are_detected() {
    let mut faults = random_faults(1);
    faults.disk.loses_synced_writes = true;
    assert!(run(1, faults, false).is_err());
}

#[test]
fn crash_at_each_persistence_point_is_survived() {
    let [a, b, c] = [1, 2, 3].map(NodeId::new);
    let play = |crash: Option<(NodeId, u64)>| {
        let mut script = Script::<Register, _>::new(3, RegisterWorkload::default());
        if let Some((node, point)) = crash {
            script.crash_at(node, point);
        }
        script.request(a, 1, 10);
        script.request(b, 2, 20);
        script.run_for(Duration::from_secs(5));
        assert!([a, b, c].iter().all(|&node| script.is_up(node)), "all nodes are up");
        script
    };
    let liveness = play(None);
    for node in [a, b, c] {
        assert!(liveness.persistence_points(node) >= 3);
        for point in 1..=liveness.persistence_points(node) {
            play(Some((node, point)));
        }
    }
}

#[test]
fn held_message_arrives_after_release() {
    let [a, b] = [1, 2].map(NodeId::new);
    let mut script = Script::<Register, _>::new(2, RegisterWorkload::default());
    script.hold(move |_, to, _| to == b);
    script.request(a, 1, 7);
    script.run_for(Duration::from_millis(5));
    assert_eq!((script.held(), script.machine(b).value()), (1, 0));
    script.stop_holding();
    script.isolate(a);
    assert_eq!(script.release(|from, _, _| from == a), 1);
    script.run_for(Duration::from_millis(5));
    assert_eq!(script.machine(b).value(), 7);
}

#[test]
fn paused_node_handles_its_inbox_on_resume() {
    let [a, b] = [1, 2].map(NodeId::new);
    let mut script = Script::<Register, _>::new(2, RegisterWorkload::default());
    script.pause(b);
    script.request(a, 1, 7);
    script.run_for(Duration::from_millis(5));
    assert_eq!(script.machine(b).value(), 0);
    script.resume(b);
    assert_eq!(script.machine(b).value(), 7);
}

#[test]
fn nothing_is_acknowledged_while_syncs_are_paused() {
    let [a, b] = [1, 2].map(NodeId::new);
    let mut script = Script::<Register, _>::new(2, RegisterWorkload::default());
    script.hold_syncs(b);
    script.request(a, 1, 7);
    script.run_for(Duration::from_millis(50));
    assert_eq!(script.machine(b).value(), 7);
    script.crash(b);
    script.restart(b);
    assert_eq!(script.machine(b).value(), 0, "unsynced data is lost");
    script.release_syncs(b);
    script.run_until(Duration::from_secs(1), |script| script.machine(b).value() == 7);
}
