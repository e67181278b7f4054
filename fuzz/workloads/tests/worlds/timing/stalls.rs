//! A leader whose disk hangs, or whose entries are lost, reports it and is replaced.

use super::*;

fn assert_slow_leader_hands_over(slow_down: impl Fn(&mut Cluster, NodeId)) {
    let mut cluster = start(0, faults((1, 1)));
    let (leader, followers) = roles(&cluster);
    slow_down(&mut cluster, leader);
    load(&mut cluster, &followers, 4);
    assert!(has_leader(&cluster, &followers));
    let term_before = term(&cluster, followers[0]);
    let succeeded_before = cluster.workload().succeeded;
    let written = load(&mut cluster, &followers, 25);
    assert_eq!(
        (term(&cluster, followers[0]), cluster.workload().succeeded - succeeded_before),
        (term_before, written)
    );
}

#[test]
fn leader_whose_disk_hangs_hands_over() {
    assert_slow_leader_hands_over(Script::hold_syncs);
}

#[test]
fn leader_whose_disk_crawls_hands_over() {
    assert_slow_leader_hands_over(|cluster, node| cluster.slow_down_syncs(node, SECOND / 2));
}

#[test]
fn nobody_hands_over_if_all_disks_are_slow() {
    for sync in [3 * SECOND, 12 * SECOND] {
        let mut cluster = start(0, faults((1, 1)));
        without_election(&mut cluster, "slow disks", |cluster| {
            NODES.into_iter().for_each(|node| cluster.slow_down_syncs(node, sync));
            load(cluster, &NODES, 30);
        });
    }
}

/// Only urgent messages of this node arrive.
fn block_entries(cluster: &mut Cluster, node: NodeId) {
    cluster.hold(move |from, _, message| from == node && !Node::is_urgent(message));
}

#[test]
fn leader_whose_entries_are_lost_is_replaced_once() {
    for seed in 0..8 {
        let mut cluster = start(seed, faults((1, 1)));
        let (leader, followers) = roles(&cluster);
        let before = term(&cluster, leader);
        block_entries(&mut cluster, leader);
        cluster.request(leader, 0, write("lost".into()));
        cluster.run_until(3 * SECOND, |cluster| cluster.machine(leader).stall() == Some(Stall::NoQuorum));
        cluster.run_until(2 * SECOND, |cluster| has_leader(cluster, &followers));
        cluster.run_for(SECOND);
        let succeeded = cluster.workload().succeeded;
        let written = load(&mut cluster, &followers, 15);
        assert_eq!(cluster.workload().succeeded - succeeded, written, "seed {seed}");
        assert_eq!(term(&cluster, leader), before + 1, "seed {seed}");
        assert_eq!(NODES.map(|node| cluster.machine(node).stall()), [None; 3]);
    }
}

/// One node is down, and the leader's entries have been lost for `duration`, so only its log can win. Returns
/// the leader, the running follower and the crashed one.
fn stall_for(duration: Duration, condition: (u64, u64)) -> (Cluster, [NodeId; 3]) {
    let mut cluster = start(0, faults(condition));
    let (leader, [follower, crashed]) = roles(&cluster);
    cluster.crash(crashed);
    block_entries(&mut cluster, leader);
    cluster.request(leader, 0, write("lost".into()));
    cluster.run_for(duration);

    cluster.run_until(1_000 * SECOND, |cluster| has_leader(cluster, &[leader]));
    (cluster, [leader, follower, crashed])
}

#[track_caller]
fn assert_commits_within(limit: Duration, cluster: &mut Cluster, node: NodeId) {
    let before = cluster.machine(node).status().commit;
    cluster.run_until(limit, |cluster| cluster.machine(node).status().commit > before);
}

#[test]
fn majority_commits_within_ten_seconds_of_a_repair() {
    for (seconds, condition) in [(5, (1, 1)), (420, (1, 1)), (60, (300, 1)), (60, (1, 350))] {
        let (mut cluster, [leader, ..]) = stall_for(seconds * SECOND, condition);
        // The worst moment for the repair is just after the leader has stepped down.
        cluster.run_until(1_000 * SECOND, |cluster| !has_leader(cluster, &[leader]));
        cluster.drop_held(|_, _, _| true);
        cluster.stop_holding();
        assert_commits_within(10 * SECOND, &mut cluster, leader);
    }
}

#[test]
fn returning_voter_ends_the_long_wait_of_a_stalled_leader() {
    let (mut cluster, [_, follower, crashed]) = stall_for(200 * SECOND, (1, 1));
    cluster.restart(crashed);
    assert_commits_within(10 * SECOND, &mut cluster, follower);
}

#[test]
fn hung_follower_does_not_extend_its_own_deadline() {
    let nodes = [1, 2, 3, 4, 5].map(NodeId::new);
    let mut cluster = start_with(0, faults((1, 1)), &nodes);
    let (leader, _) = roles(&cluster);
    let mut healthy = Vec::from_iter(nodes.into_iter().filter(|node| *node != leader));
    let hung = healthy.remove(0);

    for &unreachable in &healthy[..2] {
        cluster.cut(leader, unreachable);
    }
    cluster.hold_syncs(hung);
    cluster.request(leader, 0, write("pending".into()));
    cluster.run_until(3 * SECOND, |cluster| !has_leader(cluster, &[leader]));
    assert_commits_within(3 * SECOND, &mut cluster, healthy[0]);
}

#[test]
fn hung_follower_does_not_delay_the_next_election() {
    let mut cluster = start(0, faults((1, 1)));
    let (leader, [hung, crashed]) = roles(&cluster);
    cluster.crash(crashed);
    load(&mut cluster, &[leader], 1);

    cluster.hold_syncs(hung);
    cluster.request(leader, 0, write("pending".into()));
    cluster.run_for(SECOND);

    // The follower misses an entry, so only the leader's log can win.
    block_entries(&mut cluster, leader);
    cluster.request(leader, 0, write("lost".into()));
    cluster.run_until(2 * SECOND, |cluster| !has_leader(cluster, &[leader]));
    assert!(cluster.machine(hung).status().last < cluster.machine(leader).status().last);

    cluster.drop_held(|_, _, _| true);
    cluster.stop_holding();
    cluster.release_syncs(hung);
    assert_commits_within(3 * SECOND, &mut cluster, leader);
}

#[test]
fn writes_continue_if_only_the_leader_has_a_fast_disk() {
    for sync in [SECOND, 3 * SECOND] {
        let mut cluster = start(0, faults((1, 1)));
        let (leader, followers) = roles(&cluster);
        for follower in followers {
            cluster.slow_down_syncs(follower, sync);
        }
        load(&mut cluster, &NODES, 60);

        let before = cluster.machine(leader).status().commit;
        without_election(&mut cluster, "slow followers", |cluster| {
            load(cluster, &NODES, 30);
        });
        assert!(cluster.machine(leader).status().commit > before);
    }
}

#[test]
fn idle_leader_that_misses_a_voter_notices_its_hanging_disk() {
    let mut cluster = start(0, faults((1, 1)));
    let (leader, followers @ [unheard, _]) = roles(&cluster);
    cluster.hold_syncs(leader);
    cluster.cut(leader, unheard);
    cluster.cut(unheard, leader);
    cluster.run_until(2 * SECOND, |cluster| has_leader(cluster, &followers));
}

#[test]
fn idle_leader_stays_if_the_other_disks_are_as_slow() {
    let mut cluster = start(0, faults((1, 1)));
    let (leader, [follower, crashed]) = roles(&cluster);
    cluster.crash(crashed);
    [leader, follower].into_iter().for_each(|node| cluster.slow_down_syncs(node, 2 * SECOND));
    without_election(&mut cluster, "slow disks", |cluster| cluster.run_for(20 * SECOND));
}

#[test]
fn stall_names_the_disk_or_the_missing_leader() {
    let mut cluster = start(0, faults((1, 1)));
    let (leader, [hung, isolated]) = roles(&cluster);
    cluster.hold_syncs(hung);
    load(&mut cluster, &[leader], 3);
    cluster.isolate(isolated);
    cluster.run_for(SECOND * 2 / 3);
    assert_eq!(
        [hung, isolated].map(|node| cluster.machine(node).stall()),
        [Stall::Disk, Stall::NoLeader].map(Some)
    );
}

#[test]
fn follower_that_gets_only_heartbeats_reports_a_stall() {
    let mut cluster = start(0, faults((1, 1)));
    let (leader, [starved, other]) = roles(&cluster);
    cluster.hold(move |_, to, message| to == starved && !Node::is_urgent(message));
    load(&mut cluster, &[leader], 3);
    assert_eq!(
        [leader, starved, other].map(|node| cluster.machine(node).stall()),
        [None, Some(Stall::NoEntries), None]
    );
}
