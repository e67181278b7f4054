//! Commit notices on demand: who learns of a commit at once, and who after a delay.

use super::*;
use quorate::raft::{CommitPropagation, MembershipChange};

const DELAY: Duration = Duration::from_millis(1);

/// Node 1 leads and has just committed the command 7.
fn cluster_after_a_commit(propagation: CommitPropagation) -> Cluster {
    let mut cluster = Cluster::with(3, |config| config.commit_propagation = propagation);
    cluster.elect(1);
    cluster.propose(1, 7);
    cluster.run();
    assert_eq!((cluster.values(1), cluster.values(2)), (vec![7], vec![]));
    cluster
}

#[test]
fn next_append_carries_the_commit_index() {
    let mut cluster = cluster_after_a_commit(CommitPropagation::OnDemand);
    let before = cluster.sent.len();
    cluster.propose(1, 8);
    cluster.run();
    assert_eq!((cluster.sent.len() - before, cluster.values(2)), (4, vec![7]));
}

#[test]
fn last_commit_reaches_followers_after_the_delay() {
    let mut cluster = cluster_after_a_commit(CommitPropagation::OnDemand);
    let before = cluster.sent.len();
    cluster.advance(DELAY);
    assert_eq!((cluster.values(2), cluster.values(3)), (vec![7], vec![7]));
    assert_eq!(cluster.sent.len() - before, 2, "a notice has no reply");
    assert!(cluster.node(1).deadline() > Some(cluster.now.after(DELAY)), "the timer has stopped");
}

#[test]
fn later_commit_does_not_postpone_the_notice() {
    let mut cluster = cluster_after_a_commit(CommitPropagation::OnDemand);
    cluster.advance(DELAY / 2);
    cluster.propose(1, 8);
    cluster.run();
    cluster.advance(DELAY / 2);
    assert_eq!(cluster.values(2), [7, 8]);
}

#[test]
fn delay_is_longer_only_while_commands_follow_closely() {
    let mut cluster = cluster_after_a_commit(CommitPropagation::OnDemand);
    cluster.propose(1, 8);
    cluster.tick(DELAY);
    cluster.run();
    assert_eq!(cluster.node(1).deadline(), Some(cluster.now.after(5 * DELAY)));
    cluster.advance(5 * DELAY);
    assert_eq!(cluster.values(2), [7, 8]);

    cluster.propose(1, 9);
    cluster.run();
    cluster.advance(DELAY);
    assert_eq!(cluster.values(2), [7, 8, 9]);
}

#[test]
fn piggybacked_commit_waits_for_the_heartbeat() {
    let mut cluster = cluster_after_a_commit(CommitPropagation::Piggybacked);
    cluster.advance(10 * DELAY);
    assert_eq!(cluster.values(2), []);
}

#[test]
fn first_commit_of_a_leader_is_announced_at_once() {
    let mut cluster = Cluster::with(3, |config| config.commit_propagation = CommitPropagation::OnDemand);
    cluster.elect(1);
    assert_eq!(cluster.node(2).status().applied, Index::new(1));
}

/// A heartbeat commits only what the follower has acknowledged.
#[test]
fn reading_follower_gets_the_commit_at_once() {
    let mut cluster = cluster_after_a_commit(CommitPropagation::OnDemand);
    cluster.host(2).is_disk_stalled = true;
    let entry = cluster.propose(1, 8);
    cluster.run();
    cluster.call(2, |raft, now| raft.request_read_index(now));
    cluster.poll(2);
    cluster.run();
    assert_eq!(cluster.node(2).status().commit, entry.index);
}

#[test]
fn membership_change_is_announced_at_once() {
    let mut cluster = cluster_after_a_commit(CommitPropagation::OnDemand);
    cluster.change(1, MembershipChange::RemoveVoter(node(3))).expect("two voters remain");
    assert_eq!(cluster.node(2).status().applied, cluster.node(1).status().last);
}

#[test]
fn leader_announces_its_commits_before_a_transfer() {
    let mut cluster = cluster_after_a_commit(CommitPropagation::OnDemand);
    assert!(cluster.call(1, |raft, now| raft.transfer_leadership(now, node(2))));
    cluster.poll(1);
    cluster.run_dropping(|envelope| envelope.from != 1);
    assert_eq!(cluster.values(3), [7]);
}

#[test]
fn leader_announces_the_commits_that_it_compacts() {
    let mut cluster = cluster_after_a_commit(CommitPropagation::OnDemand);
    cluster.compact(1, 8);
    cluster.run();
    assert_eq!(cluster.values(2), [7]);
}
