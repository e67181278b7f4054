//! Basic behaviour of a Raft cluster: election, replication, reads, limits and restarts.

#[allow(clippy::duplicate_mod, reason = "this copy has fixed members")]
#[path = "../support/raft.rs"]
mod support;

use quorate::raft::{Message, Reason, Request, Role};
use std::time::Duration;
use support::{Cluster, node};

/// True if the members of the clusters in `support` can change.
const MEMBERSHIP_CHANGES: bool = false;

#[test]
fn three_nodes_elect_one_leader_and_agree() {
    let mut cluster = Cluster::new(3);
    cluster.advance(Duration::from_secs(1));
    let leaders: Vec<_> = (1..=3).filter(|&id| cluster.node(id).status().role == Role::Leader).collect();
    assert_eq!(leaders.len(), 1);
    for value in 1..=20 {
        cluster.propose(leaders[0], value);
    }
    cluster.run();
    for id in 1..=3 {
        assert_eq!(cluster.values(id), (1..=20).collect::<Vec<_>>());
    }
}

#[test]
fn entry_costs_six_messages_with_immediate_notices() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    let before = cluster.sent.len();
    cluster.propose(1, 7);
    cluster.run();
    assert_eq!(cluster.sent.len() - before, 6);
}

#[test]
fn idle_cluster_sends_only_heartbeats() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.advance(Duration::from_millis(100));
    let before = cluster.sent.len();
    cluster.advance(Duration::from_millis(600));
    assert_eq!(cluster.sent.len() - before, 10 * 4, "ten rounds to two followers, and their replies");
}

#[test]
fn killed_leader_is_replaced_within_two_election_timeouts() {
    for first in 1..=3 {
        let mut cluster = Cluster::new(3);
        cluster.elect(first);
        cluster.propose(first, 1);
        cluster.run();
        cluster.host(first).is_paused = true;
        cluster.advance(Duration::from_millis(600));
        let next = (1..=3).find(|&id| id != first && cluster.node(id).status().role == Role::Leader);
        let next = next.expect("another node is elected");
        cluster.propose(next, 2);
        cluster.run();
        assert_eq!(cluster.values(next), [1, 2]);
    }
}

#[test]
fn follower_refuses_proposals_and_names_the_leader() {
    let mut cluster = Cluster::new(3);
    cluster.elect(2);
    let refusal = cluster.offer(1, Request::Propose(5)).expect_err("only the leader accepts proposals");
    assert_eq!(refusal.request, Request::Propose(5));
    assert_eq!(refusal.reason, Reason::NotLeader(Some(node(2))));
}

#[test]
fn full_log_refuses_proposals_until_compaction() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    let mut taken = 0;
    while cluster.offer(1, Request::Propose(taken + 1)).is_ok() {
        taken += 1;
        assert!(taken < 64, "the window is bounded");
    }
    cluster.wake(1);
    cluster.run();
    assert_eq!(cluster.values(1).len() as u64, taken, "accepted proposals are committed");
    cluster.compact(1, 8);
    cluster.propose(1, 1000);
    cluster.run();
    assert_eq!(cluster.values(3).last(), Some(&1000));
}

#[test]
fn read_on_any_node_sees_earlier_writes() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    let at = cluster.propose(1, 7);
    cluster.run();
    for id in 1..=3 {
        cluster.offer(id, Request::Read).expect("reads are never refused");
        cluster.poll(id);
        cluster.run();
        let read_index = cluster.app(id).readable.pop().expect("the read is answered");
        assert!(read_index >= at.index.get(), "node {id} reads from {read_index}");
    }
}

#[test]
fn read_waits_for_a_quorum() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.offer(1, Request::Read).expect("reads are never refused");
    cluster.poll(1);
    cluster.run_dropping(|envelope| envelope.to == 1);
    assert!(cluster.app(1).readable.is_empty());
    cluster.advance(Duration::from_millis(200));
    assert_eq!(cluster.app(1).readable.len(), 1);
}

#[test]
fn follower_behind_the_log_gets_a_snapshot_in_chunks() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    for value in 1..=30 {
        cluster.propose(1, value);
        cluster.run_dropping(|envelope| envelope.to == 3);
    }
    cluster.compact(1, 100);
    cluster.propose(1, 31);
    cluster.advance(Duration::from_millis(500));
    assert_eq!(cluster.values(3), [31]);
    assert_eq!(cluster.host(3).disk.snapshots.len(), 1);
    cluster.restart(3);
    cluster.advance(Duration::from_millis(200));
    assert_eq!(cluster.values(3), [31], "the snapshot and the log after it survive");
}

#[test]
fn restarted_cluster_keeps_all_applied_entries() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    for value in 1..=10 {
        cluster.propose(1, value);
    }
    cluster.run();
    for id in 1..=3 {
        cluster.restart(id);
    }
    cluster.advance(Duration::from_secs(1));
    for id in 1..=3 {
        assert_eq!(cluster.values(id), (1..=10).collect::<Vec<_>>());
    }
}

#[test]
fn messages_from_unknown_senders_are_dropped_and_counted() {
    let mut cluster = Cluster::new(3);
    let message = Message::HigherTerm { term: quorate::Term::new(9) };
    cluster.receive(9, 1, message);
    assert_eq!(cluster.node(1).counters().unknown_senders, 1);
    assert_eq!(cluster.node(1).status().term.get(), 0);
}

#[test]
fn node_with_fixed_members_refuses_a_snapshot_of_others() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    let snapshot = cluster.compact(1, 20);
    cluster.restart_unpolled(1);
    let (now, members) = (cluster.now, cluster.node(1).members().to_vec());
    let raft = cluster.node_mut(1);
    assert!(support::load(raft, now, snapshot, &members[..2]).is_err());
    assert_eq!(support::load(raft, now, snapshot, &members), Ok(()));
}
