//! Nodes that have lost the state of their application, and not their log.

use super::*;
use quorate::HostedMachine;

#[test]
fn two_lost_states_are_refilled_whoever_leads() {
    // The leader has no snapshot in one of these, and the copy replaces one with the same index in others.
    for (holder, count, restarts) in
        (1..=3).flat_map(|id| (0..8).flat_map(move |count| [(id, count, false), (id, count, true)]))
    {
        let mut cluster = Cluster::with(with_durable_state);
        (0..count).for_each(|_| _ = cluster.add(holder, 1));
        for id in (1..=3).filter(|id| *id != holder) {
            restarts.then(|| cluster.restart(id));
            cluster.node_mut(id).lose_state();
        }
        cluster.assert_refilled(count);
        assert_eq!(cluster.leader(), holder);
        assert!((1..=3).all(|id| id == holder || !cluster.hosts[&id].app.loaded_snapshots.is_empty()));
    }
}

#[test]
fn followers_without_the_state_acknowledge_and_apply_nothing() {
    let mut cluster = Cluster::with(with_durable_state);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.add(leader, 1);
    (1..=3).filter(|id| *id != leader).for_each(|id| cluster.node_mut(id).lose_state());
    let applied = cluster.node(follower).applied();
    cluster.call(follower, Node::free_storage);
    cluster.lose(is_chunk);
    let read = cluster.request(follower, Request::Query(()));
    (2..=4).for_each(|sum| assert_eq!(cluster.add(leader, 1), sum));
    assert!(!cluster.node_mut(follower).pace());
    cluster.drain(follower);
    let host = &cluster.hosts[&follower];
    assert_eq!((cluster.node(follower).applied(), host.written_snapshots.len()), (applied, 0));
    assert!(!host.outcomes.contains_key(&read));
}

#[test]
fn refill_keeps_the_later_entries_and_the_commit_index() {
    let mut cluster = Cluster::with(with_durable_state);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.node_mut(follower).lose_state();
    cluster.lose(is_chunk);
    cluster.advance(Duration::from_secs(1));
    (0..3).for_each(|_| _ = cluster.add(leader, 1));
    let before = cluster.node(follower).status();
    cluster.heal();
    while cluster.lacks_state(follower) {
        cluster.advance(Duration::from_millis(1));
    }
    assert!(cluster.hosts[&follower].app.loaded_snapshots[0] < before.commit);
    let after = cluster.node(follower).status();
    assert_eq!((after.last, after.commit, after.applied), (before.last, before.commit, before.commit));
}

#[test]
fn refill_refuses_a_copy_from_before_the_applied_entry() {
    let mut cluster = Cluster::with(|id| {
        let mut settings = settings(id);
        settings.is_state_durable = true;
        settings
    });
    let (leader, follower) = (cluster.leader(), cluster.follower());
    let old = cluster.node(leader).last_entry();
    cluster.add(leader, 1);
    cluster.node_mut(follower).lose_state();
    let (term, round, snapshot) = (old.term, raft::Round::default(), SnapshotId::new(old, 100));
    let chunk = raft::Message::InstallSnapshot { term, round, snapshot, offset: 0, bytes: &[0; 16] };
    cluster.receive(leader, follower, Message::Raft(chunk));
    cluster.drain(follower);
    assert_eq!(cluster.host(follower).disk.snapshots, []);
}

#[test]
fn refill_request_tells_the_leader_of_a_commit() {
    let mut cluster = Cluster::with(with_durable_state);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.pad_log(leader, 1);
    let applied = cluster.node(leader).last_entry();
    assert!(cluster.node(leader).status().commit < applied.index);
    let request =
        raft::Message::RequestSnapshot { term: applied.term, applied, round: raft::Round::default() };
    cluster.receive(follower, leader, Message::Raft(request));
    assert_eq!(cluster.node(leader).status().commit, applied.index);
}

#[test]
fn lost_states_are_refilled_after_their_logs_have_run_full() {
    for holder in 1..=3 {
        let mut cluster = Cluster::with(with_durable_state);
        cluster.add(holder, 7);
        (1..=3).filter(|id| *id != holder).for_each(|id| cluster.node_mut(id).lose_state());
        cluster.lose(is_chunk);
        cluster.flood(holder, 40);
        cluster.advance(Duration::from_secs(20));
        cluster.assert_refilled(7);
    }
}

#[test]
fn leader_without_the_state_steps_down_if_its_log_is_full() {
    let mut cluster = Cluster::with(with_durable_state);
    let (leader, holder) = (cluster.leader(), cluster.follower());
    cluster.add(holder, 7);
    (1..=3).filter(|id| *id != holder).for_each(|id| cluster.node_mut(id).lose_state());
    // Each refusal to take over adds an entry.
    for _ in 0..200 {
        cluster.call(holder, |node, now| node.hand_over(now, None));
        cluster.advance(Duration::from_millis(100));
    }
    assert!(cluster.node(leader).last_entry().index.get() >= 31);
    cluster.assert_refilled(7);
}
