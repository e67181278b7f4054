//! States that take long to encode and to hash.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate::cluster::Problem;
use quorate::machine::group::Stall;

use super::nodes::{BACKLOG_ENTRIES, Nodes, SNAPSHOT_ENTRIES, TIMEOUT};
use super::{COST, ERROR, List, Walk, append};
use crate::replica::{ReplicaHandle, SnapshotCost};

const SECOND: Duration = Duration::from_secs(1);

fn start(cost: SnapshotCost, walk_time: Duration) -> (Nodes, [ReplicaHandle<List>; 3]) {
    let (mut nodes, handles) = Nodes::start();
    COST.set(cost);
    nodes.walk_times = [walk_time; 3];
    (nodes, handles)
}

/// Makes a snapshot due on all nodes, and returns the first node that encodes its state.
fn begin_snapshots(nodes: &mut Nodes, leader: &ReplicaHandle<List>) -> usize {
    nodes.complete(append(leader, SNAPSHOT_ENTRIES));
    nodes.run_until(TIMEOUT, |nodes| !nodes.walking(Walk::Encode).is_empty());
    nodes.walking(Walk::Encode)[0]
}

fn reports_hang(node: &ReplicaHandle<List>) -> bool {
    let is_hang = |problem: &Problem| matches!(problem, Problem::Stalled { stall: Stall::Application, .. });
    node.status().problems.iter().any(is_hang)
}

#[test]
fn nodes_take_turns_and_no_leader_encodes() {
    let (mut nodes, handles) = start(SnapshotCost::LongPause, TIMEOUT / 4);
    begin_snapshots(&mut nodes, &handles[0]);

    let mut encoded = BTreeSet::new();
    nodes.run_until(10 * SECOND, |nodes| {
        let encoding = nodes.walking(Walk::Encode);
        assert!(encoding.len() <= 1);
        assert!(encoding.len() + nodes.walking(Walk::Hash).len() < 3, "one node serves");
        assert!(encoding.iter().all(|at| !handles[*at].status().is_leader));
        encoded.extend(encoding);
        encoded.len() == 3
    });

    let entries = nodes.progress(0).raft.expect("it runs").last.get();
    assert!(entries < 100, "the turns have taken {entries} entries");
}

#[test]
fn followers_that_always_need_a_turn_leave_one_to_their_leader() {
    let (mut nodes, [leader, ..]) = start(SnapshotCost::LongPause, SECOND / 10);
    let mut encoded = BTreeSet::new();
    for _ in 0..200 {
        if encoded.len() == 3 {
            return;
        }
        nodes.complete(append(&leader, SNAPSHOT_ENTRIES));
        nodes.run_for(SECOND / 12);
        encoded.extend(nodes.walking(Walk::Encode));
    }
    panic!("only {encoded:?} have had a turn");
}

#[test]
fn leader_does_not_hand_over_while_a_follower_needs_its_snapshot() {
    let (mut nodes, [leader, odd, _]) = start(SnapshotCost::Low, Duration::ZERO);
    nodes.job_times = [Duration::MAX, Duration::ZERO, Duration::MAX];
    ERROR.set(1);
    assert_eq!(nodes.complete(odd.command(7)), Ok(7));
    nodes.job_times = [Duration::ZERO; 3];
    let is_outvoted = || odd.status().problems.iter().any(Problem::distrusts_state);

    // The state becomes costly after the comparison has begun, so that no node is spared.
    nodes.walk_times = [TIMEOUT / 4; 3];
    nodes.run_until(5 * TIMEOUT, |nodes| {
        nodes.walking(Walk::Hash).len() + nodes.walking(Walk::Encode).len() == 3
    });
    COST.set(SnapshotCost::LongPause);
    nodes.run_until(5 * TIMEOUT, |_| is_outvoted());

    nodes.run_until(10 * TIMEOUT, |_| {
        assert!(leader.status().is_leader);
        !is_outvoted()
    });
}

#[test]
fn spared_node_takes_no_turn_while_the_others_hash() {
    let (mut nodes, handles) = start(SnapshotCost::LongPause, Duration::MAX);
    nodes.complete(append(&handles[0], 1));
    nodes.run_until(3 * TIMEOUT, |nodes| nodes.walking(Walk::Hash).len() == 2);
    let spared = (0..3).find(|at| !nodes.walking(Walk::Hash).contains(at)).expect("two of three hash");

    nodes.complete(append(&handles[spared], SNAPSHOT_ENTRIES));
    nodes.run_for(TIMEOUT);
    assert!(nodes.walking(Walk::Encode).is_empty());
}

#[test]
fn node_that_is_cut_off_loses_its_turn() {
    let (mut nodes, handles) = start(SnapshotCost::LongPause, Duration::MAX);
    let first = begin_snapshots(&mut nodes, &handles[0]);

    nodes.set_cut(first, true);
    nodes.run_until(10 * SECOND, |nodes| nodes.walking(Walk::Encode).len() > 1);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn encoder_that_hangs_does_not_keep_its_turn() {
    let (mut nodes, handles) = start(SnapshotCost::LongPause, Duration::MAX);
    let first = begin_snapshots(&mut nodes, &handles[0]);

    nodes.run_until(70 * SECOND, |nodes| nodes.walking(Walk::Encode).len() > 1);
    assert!(!reports_hang(&handles[first]));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn log_delivers_more_entries_during_a_long_pause() {
    let (mut nodes, handles) = start(SnapshotCost::LongPause, Duration::MAX);
    let paused = begin_snapshots(&mut nodes, &handles[0]);
    let other = (paused + 1) % 3;

    // Concurrent commands would share one entry.
    for _ in 0..4 * BACKLOG_ENTRIES {
        nodes.complete(append(&handles[other], 1));
    }
    nodes.run_for(TIMEOUT / 4);
    assert_eq!(nodes.progress(paused).delivered, nodes.progress(other).delivered);
}

#[test]
fn commands_continue_while_a_frozen_state_is_hashed_and_encoded() {
    let (mut nodes, handles) = start(SnapshotCost::Background, 2 * TIMEOUT);
    let leader_changes = nodes.progress(0).leader_changes;
    nodes.complete(append(&handles[0], SNAPSHOT_ENTRIES));

    for walk in [Walk::Hash, Walk::Encode] {
        nodes.run_until(10 * SECOND, |nodes| !nodes.walking(walk).is_empty());
        let at = nodes.walking(walk)[0];
        assert_eq!(nodes.complete(handles[at].command(7)), Ok(7));
        assert!(nodes.walking(walk).contains(&at));
    }
    assert_eq!(nodes.progress(0).leader_changes, leader_changes);
}

#[test]
fn slow_encoder_is_no_hang_unless_it_never_returns() {
    let (mut nodes, [leader, follower, _]) = start(SnapshotCost::Low, Duration::ZERO);
    nodes.walk_times[1] = Duration::MAX;
    begin_snapshots(&mut nodes, &leader);

    nodes.run_for(2 * TIMEOUT);
    let error = nodes.complete(follower.command(7)).expect_err("the node is paused");
    assert!(error.to_string().contains("busy with a snapshot"), "{error}");
    assert!(!reports_hang(&follower));

    nodes.run_until(12 * TIMEOUT, |_| reports_hang(&follower));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn costly_replica_that_differs_is_repaired_without_a_dispute() {
    for (cost, walk_time) in [
        (SnapshotCost::LongPause, TIMEOUT / 4),
        (SnapshotCost::LongPause, 3 * SECOND),
        (SnapshotCost::Background, TIMEOUT / 4),
    ] {
        for odd in 0..3 {
            let (mut nodes, handles) = start(cost, walk_time);
            nodes.job_times = [Duration::MAX; 3];
            nodes.job_times[odd] = Duration::ZERO;
            ERROR.set(1);
            assert_eq!(nodes.complete(handles[odd].command(7)), Ok(7));
            nodes.job_times = [Duration::ZERO; 3];

            for _ in 0..100 {
                nodes.run_for(walk_time / 2);
                let mut problems = handles.iter().flat_map(|node| node.status().problems);
                assert!(
                    !problems.any(|problem| matches!(problem, Problem::Disputed { .. })),
                    "{cost:?} {odd}"
                );
            }
            assert_eq!(
                nodes.complete(handles[odd].read(|list| list.0.clone())),
                Ok(vec![7]),
                "{cost:?} {odd}"
            );
            COST.set(SnapshotCost::Low);
        }
    }
}

#[test]
fn idle_nodes_check_their_costly_states_and_then_rest() {
    let (mut nodes, [leader, ..]) = start(SnapshotCost::LongPause, TIMEOUT / 4);
    nodes.complete(append(&leader, 1));

    let mut encoded = BTreeSet::new();
    nodes.run_until(20 * SECOND, |nodes| {
        encoded.extend(nodes.walking(Walk::Encode));
        encoded.len() == 3
    });

    let last = nodes.progress(0).delivered;
    nodes.run_for(30 * SECOND);
    assert_eq!(nodes.progress(0).delivered, last);
}
