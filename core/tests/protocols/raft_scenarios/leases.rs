//! Reads by a lease (thesis 6.4.1).

use super::membership::{add_learner, cut};
use super::*;
use quorate::raft::MembershipChange;

const MILLISECOND: Duration = Duration::from_millis(1);

/// Node 1 leads, and has renewed its lease just now.
fn leased(mut cluster: Cluster) -> Cluster {
    cluster.elect(1);
    cluster.advance(Duration::from_millis(600));
    cluster
}

fn three_nodes() -> Cluster {
    leased(Cluster::with(3, |config| config.lease_drift_percent = Some(10)))
}

/// Returns true if node 1 confirms a read although it receives nothing.
fn reads_alone(cluster: &mut Cluster) -> bool {
    let now = cluster.now;
    cluster.app(1).readable.clear();
    cluster.node_mut(1).request_read_index(now);
    cluster.poll(1);
    !cluster.app(1).readable.is_empty()
}

/// Pauses node 1 until its lease has expired, and returns the milliseconds that this took.
fn remaining_millis(cluster: &mut Cluster) -> usize {
    let passes = |_: &u32| {
        cluster.now = cluster.now.after(MILLISECOND);
        reads_alone(cluster)
    };
    (0..1_000).take_while(passes).count() + 1
}

/// Returns true if node 2 votes for node 3 in a later term.
fn votes(cluster: &mut Cluster) -> bool {
    let request =
        Message::RequestVote { term: term(9), last_log: position(8, 50), campaign: Campaign::Election };
    deliver_as(cluster, 3, 2, request);
    cluster.sync(2);
    take_sent(cluster, 2, 3).iter().any(|sent| is_vote_reply(sent, true))
}

#[test]
fn leader_with_a_lease_reads_without_a_message() {
    let mut cluster = three_nodes();
    assert!(reads_alone(&mut cluster));
    assert!(cluster.in_flight.is_empty());
}

#[test]
fn follower_reads_in_one_round_trip() {
    let mut cluster = three_nodes();
    let (now, sent) = (cluster.now, cluster.sent.len());
    cluster.node_mut(2).request_read_index(now);
    cluster.poll(2);
    cluster.run();
    assert_eq!((cluster.app(2).readable.len(), cluster.sent.len() - sent), (1, 2));
}

/// etcd#6005, sofa-jraft#24: a leader that had been paused relied on its lease.
#[test]
fn lease_allows_for_drift_and_error_of_both_clocks() {
    assert_eq!(remaining_millis(&mut three_nodes()), (300 * 9 / 10 - 20) * 9 / 10 - 20);
}

#[test]
fn shortest_promise_of_a_quorum_limits_the_lease() {
    let mut cluster = leased(Cluster::with(5, |config| {
        config.lease_drift_percent = Some(if config.id == node(2) { 50 } else { 0 });
    }));
    assert_eq!(remaining_millis(&mut cluster), 300 / 2 - 20 - 20);
}

#[test]
fn lease_needs_a_quorum_with_the_setting() {
    for (count, has_lease) in [(2, false), (3, true)] {
        let mut cluster = leased(Cluster::with(5, |config| {
            config.lease_drift_percent = (config.id <= node(count)).then_some(1);
        }));
        assert_eq!(reads_alone(&mut cluster), has_lease);
    }
}

#[test]
fn late_reply_does_not_renew_the_lease() {
    let mut cluster = three_nodes();
    cluster.expire(1);
    let heartbeat = take_sent(&mut cluster, 1, 2).remove(0);
    cluster.deliver(&heartbeat);
    let reply = take_sent(&mut cluster, 2, 1).remove(0);
    cluster.deliver(&reply);
    cluster.now = cluster.now.after(250 * MILLISECOND);
    cluster.wake(1);
    cluster.deliver(&reply);
    assert_eq!(cluster.node(1).status().role, Role::Leader);
    assert!(!reads_alone(&mut cluster));
}

#[test]
fn promise_outlasts_a_later_term() {
    let mut cluster = three_nodes();
    deliver_as(&mut cluster, 3, 2, Message::HigherTerm { term: term(2) });
    cluster.now = cluster.now.after(299 * MILLISECOND);
    assert!(!votes(&mut cluster));
    cluster.now = cluster.now.after(MILLISECOND);
    assert!(votes(&mut cluster));
}

/// tikv#15035: a follower that had restarted voted during the lease of its leader.
#[test]
fn promise_outlasts_a_restart() {
    let mut cluster = three_nodes();
    cluster.restart(2);
    assert!(!votes(&mut cluster));
    cluster.now = cluster.now.after(300 * MILLISECOND);
    assert!(votes(&mut cluster));
}

#[test]
fn node_does_not_stand_during_a_promise_that_began_late() {
    let mut cluster = three_nodes();
    let heartbeat = Message::Heartbeat {
        term: term(2),
        matched: Position::ORIGIN,
        leader_commit: Index::default(),
        round: Round::default(),
        sent_at: 0,
        round_trip_micros: 0,
    };
    deliver_as(&mut cluster, 3, 2, heartbeat);
    // The reply waits until the term is durable.
    cluster.now = cluster.now.after(Duration::from_secs(1));
    cluster.sync(2);
    cluster.wake(2);
    assert_eq!(cluster.node(2).status().role, Role::Follower);
}

#[test]
fn promises_do_not_delay_a_transfer() {
    let mut cluster = three_nodes();
    assert!(cluster.call(1, |raft, now| raft.transfer_leadership(now, node(2))));
    cluster.poll(1);
    cluster.run_dropping(|sent| sent.to == 1);
    assert_eq!(leader(&cluster), Some(2));
    assert!(!reads_alone(&mut cluster), "node 1 does not know of its successor");
}

/// raft-rs#234, tikv#4680: a leader gave up a transfer and read by its lease, and then `TimeoutNow` arrived.
#[test]
fn failed_transfer_voids_the_lease_until_the_next_commit() {
    let mut cluster = three_nodes();
    assert!(cluster.call(1, |raft, now| raft.transfer_leadership(now, node(2))));
    cluster.poll(1);
    cluster.advance_dropping(400 * MILLISECOND, |sent| {
        matches!(sent.message(), Message::TimeoutNow { .. } | Message::AppendEntries { .. })
    });
    assert!(!cluster.node(1).is_transferring());
    assert!(!reads_alone(&mut cluster));
    cluster.advance(200 * MILLISECOND);
    assert!(reads_alone(&mut cluster));
}

#[test]
fn change_of_the_voters_needs_new_promises() {
    let mut cluster = three_nodes();
    let learner = add_learner(&mut cluster, 1);
    cluster.advance_dropping(60 * MILLISECOND, cut(3));
    assert!(reads_alone(&mut cluster));
    cluster.change(1, MembershipChange::AddVoter(node(learner))).expect("the learner has the log");
    assert!(!reads_alone(&mut cluster), "nodes 1 and 2 are no majority of four");
    cluster.advance(60 * MILLISECOND);
    assert!(reads_alone(&mut cluster));
}
