//! A divergence of replicas ends when its cause does.

use std::fs::File;
use std::time::Duration;

use futures_util::FutureExt;
use quorate::NodeId;
use quorate::cluster::Problem;

use super::nodes::{Nodes, SNAPSHOT_ENTRIES, TIMEOUT};
use super::{COST, ERROR, List, REPLY_ERROR, Walk, append};
use crate::node::Control;
use crate::replica::{ReplicaHandle, SnapshotCost, StateMachine};

const COSTS: [SnapshotCost; 3] = [SnapshotCost::Low, SnapshotCost::Background, SnapshotCost::LongPause];

fn corrupt(nodes: &mut Nodes, node: &ReplicaHandle<List>, value: u32) {
    nodes.complete(node.read_stale(move |list| list.1.set(value))).expect("it serves");
}

/// Queues a corruption, which happens unless the result is dropped first.
fn begin_corruption(node: &ReplicaHandle<List>, value: u32) -> impl Future {
    let mut read = Box::pin(node.read_stale(move |list| list.1.set(value)));
    assert_eq!(read.as_mut().now_or_never(), None);
    read
}

fn is_disputed(node: &ReplicaHandle<List>) -> bool {
    node.status().problems.iter().any(|problem| matches!(problem, Problem::Disputed { .. }))
}

/// Waits until all nodes serve, and checks that they have the numbers below `count` and nothing else.
#[track_caller]
fn assert_agreement(nodes: &mut Nodes, handles: &[ReplicaHandle<List>], count: u32) {
    nodes.run_for(2 * TIMEOUT);
    nodes.run_until(20 * TIMEOUT, |_| handles.iter().all(|node| node.status().problems.is_empty()));
    for node in handles {
        let state = nodes.complete(node.read(|list| (list.0.clone(), list.1.get())));
        assert_eq!(state, Ok((Vec::from_iter(0..count), 0)));
    }
}

#[test]
fn comparison_before_a_corruption_confirms_no_snapshot() {
    for cost in COSTS {
        let (mut nodes, handles) = Nodes::start();
        COST.set(cost);
        nodes.complete(append(&handles[0], 3));
        nodes.run_for(5 * TIMEOUT);

        for at in [1, 2] {
            corrupt(&mut nodes, &handles[at], at as u32);
            nodes.control(at, Control::FreeStorage);
        }
        nodes.run_for(4 * TIMEOUT);

        let handles = [handles[0].clone(), nodes.restart(1), nodes.restart(2)];
        assert_agreement(&mut nodes, &handles, 3);
    }
}

#[test]
fn node_keeps_its_log_while_a_spared_peer_could_decide_a_difference() {
    let (mut nodes, handles) = Nodes::start();
    COST.set(SnapshotCost::LongPause);
    nodes.complete(append(&handles[0], 3));
    nodes.run_for(5 * TIMEOUT);

    // The leader is spared from the comparison, and then takes long for its own hash.
    nodes.walk_times[0] = Duration::MAX;
    for at in [1, 2] {
        corrupt(&mut nodes, &handles[at], at as u32);
        nodes.control(at, Control::FreeStorage);
    }
    nodes.run_for(8 * TIMEOUT);
    nodes.walk_times[0] = Duration::ZERO;

    let handles = [handles[0].clone(), nodes.restart(1), nodes.restart(2)];
    assert_agreement(&mut nodes, &handles, 3);
}

/// Lets the first two nodes replace their logs by snapshots, and then differ, without the third one.
fn dispute_after_snapshots(nodes: &mut Nodes, [leader, odd, _]: &[ReplicaHandle<List>; 3]) {
    nodes.run_for(2 * TIMEOUT);
    nodes.complete(append(leader, 3 * SNAPSHOT_ENTRIES));
    nodes.run_for(4 * TIMEOUT);

    corrupt(nodes, odd, 1);
    nodes.complete(leader.command(3 * SNAPSHOT_ENTRIES)).expect("a majority runs");
    nodes.run_until(10 * TIMEOUT, |_| is_disputed(leader) && is_disputed(odd));
}

#[test]
fn voter_behind_the_logs_decides_a_dispute_from_a_confirmed_snapshot() {
    for cost in COSTS {
        let (mut nodes, handles) = Nodes::start();
        COST.set(cost);
        nodes.set_cut(2, true);
        dispute_after_snapshots(&mut nodes, &handles);

        nodes.set_cut(2, false);
        assert_agreement(&mut nodes, &handles, 3 * SNAPSHOT_ENTRIES + 1);
    }
}

#[test]
fn voter_with_a_new_disk_decides_a_dispute() {
    let (mut nodes, mut handles) = Nodes::start();
    nodes.kill(2);
    dispute_after_snapshots(&mut nodes, &handles);

    handles[2] = nodes.replace_disk(2);
    assert_agreement(&mut nodes, &handles, 3 * SNAPSHOT_ENTRIES + 1);
}

#[test]
fn snapshot_stays_confirmed_after_a_restart_in_a_dispute() {
    let (mut nodes, mut handles) = Nodes::start();
    nodes.set_cut(2, true);
    dispute_after_snapshots(&mut nodes, &handles);

    // The second node replays the last command wrongly, so the restarts end no dispute.
    handles[0] = nodes.restart(0);
    nodes.run_for(2 * TIMEOUT);
    handles[1] = nodes.restart(1);
    ERROR.set(1);
    nodes.run_for(4 * TIMEOUT);
    assert!(is_disputed(&handles[0]) && is_disputed(&handles[1]));

    nodes.set_cut(2, false);
    assert_agreement(&mut nodes, &handles, 3 * SNAPSHOT_ENTRIES + 1);
}

#[test]
fn replaced_state_stays_in_a_file_across_a_restart() {
    let (mut nodes, mut handles) = Nodes::start();
    nodes.complete(append(&handles[0], 3));
    corrupt(&mut nodes, &handles[1], 7);
    nodes.run_until(5 * TIMEOUT, |nodes| nodes.directory(1).join("state-diverged").exists());

    // The restarted node asks for a copy again, and has not got the state that differs.
    nodes.run_for(TIMEOUT / 20);
    handles[1] = nodes.restart(1);
    assert_agreement(&mut nodes, &handles, 3);

    let mut file = File::open(nodes.directory(1).join("state-diverged/version-1")).expect("it is kept");
    let kept: List = StateMachine::restore(nodes.directory(1), 1, &mut file).expect("it is whole");
    assert_eq!((kept.0, kept.1.get()), (vec![0, 1, 2], 7));
}

#[test]
fn snapshot_does_not_time_out_while_its_application_is_stalled() {
    let (mut nodes, handles) = Nodes::start();
    nodes.complete(append(&handles[0], 3));
    nodes.run_for(3 * TIMEOUT);

    nodes.job_times = [Duration::ZERO, Duration::MAX, Duration::MAX];
    let _reads = [1, 2].map(|at| begin_corruption(&handles[at], at as u32));
    nodes.run_for(TIMEOUT * 3 / 2);
    for at in [1, 2] {
        nodes.control(at, Control::FreeStorage);
    }
    nodes.run_for(3 * TIMEOUT);
    nodes.job_times = [Duration::ZERO; 3];
    nodes.run_for(4 * TIMEOUT);

    let handles = [handles[0].clone(), nodes.restart(1), nodes.restart(2)];
    assert_agreement(&mut nodes, &handles, 3);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn leader_with_an_unconfirmed_snapshot_hands_over_in_a_dispute() {
    let (mut nodes, handles) = Nodes::start();
    let count = 3 * SNAPSHOT_ENTRIES;
    COST.set(SnapshotCost::LongPause);
    nodes.set_cut(2, true);
    nodes.run_for(2 * TIMEOUT);
    nodes.complete(append(&handles[0], count));
    nodes.run_for(12 * TIMEOUT);

    // The comparison for the first snapshot follows the head of the second one, and precedes its wrong body.
    nodes.walk_times = [Duration::from_millis(100); 3];
    nodes.control(0, Control::FreeStorage);
    nodes.run_until(5 * TIMEOUT, |nodes| nodes.walking(Walk::Encode).contains(&0));
    nodes.control(1, Control::FreeStorage);
    nodes.run_until(5 * TIMEOUT, |nodes| nodes.walking(Walk::Hash).contains(&1));
    let _read = begin_corruption(&handles[1], 9);
    nodes.run_until(5 * TIMEOUT, |nodes| nodes.walking(Walk::Encode).contains(&1));

    // Without a majority, that snapshot is written unconfirmed.
    nodes.set_cut(0, true);
    let before = nodes.counters(1).snapshot_tasks;
    nodes.run_until(6 * TIMEOUT, |nodes| nodes.counters(1).snapshot_tasks > before);
    nodes.set_cut(0, false);
    nodes.walk_times = [Duration::ZERO; 3];
    nodes.run_for(2 * TIMEOUT);

    nodes.complete(handles[0].command(count)).expect("a majority runs");
    nodes.run_until(200 * TIMEOUT, |_| is_disputed(&handles[0]) && is_disputed(&handles[1]));
    nodes.control(0, Control::Transfer(NodeId::new(2)));
    nodes.run_until(TIMEOUT, |_| handles[1].status().is_leader);

    nodes.set_cut(2, false);
    nodes.run_for(30 * TIMEOUT);
    assert_agreement(&mut nodes, &handles, count + 1);
}

/// A node that differs from its peers forgets its results, and would then accept the same changed build.
#[test]
fn replay_of_a_changed_build_shows_its_peers_no_difference() {
    let (mut nodes, handles) = Nodes::start();
    for _ in 0..3 {
        nodes.run_for(5 * TIMEOUT);
        nodes.complete(append(&handles[0], 1));
    }
    nodes.run_for(TIMEOUT / 4);

    nodes.restart(2);
    REPLY_ERROR.set(1);
    nodes.job_times[2] = TIMEOUT / 4;
    nodes.run_until(5 * TIMEOUT, |nodes| {
        let problems = handles[0].status().problems;
        assert!(!problems.iter().any(|problem| matches!(problem, Problem::Differs { .. })), "{problems:?}");
        nodes.stop_reason.is_some()
    });
}
