//! Leadership transfer (thesis 3.10).

use super::*;
use quorate::raft::{Reason, WantedMember, WantedRole};

/// Starts a transfer, and returns whether the leader agreed.
fn transfer(cluster: &mut Cluster, from: u64, to: u64) -> bool {
    let started = cluster.call(from, |raft, now| raft.transfer_leadership(now, node(to)));
    cluster.poll(from);
    started
}

fn is_timeout_now(flying: &Envelope) -> bool {
    matches!(flying.message(), Message::TimeoutNow { .. })
}

fn refusal_reason(cluster: &mut Cluster, id: u64) -> Option<Reason> {
    cluster.offer(id, Request::Propose(99)).err().map(|refusal| refusal.reason)
}

/// A cluster of three whose nodes have all applied the entries of the leader, node 1.
fn settled_cluster() -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.propose(1, 7);
    cluster.run();
    cluster
}

#[test]
fn transfer_elects_the_target_at_once() {
    let mut cluster = settled_cluster();
    let before = cluster.now;
    assert!(transfer(&mut cluster, 1, 2));
    cluster.run();
    assert_eq!((leader(&cluster), cluster.now), (Some(2), before), "no timeout has to pass");
    assert_eq!(cluster.node(1).status().role, Role::Follower);
    cluster.propose(2, 8);
    cluster.run();
    assert_eq!(cluster.values(1), [7, 8]);
}

#[test]
fn leader_votes_for_the_target() {
    let mut cluster = settled_cluster();
    cluster.host(3).is_paused = true;
    assert!(transfer(&mut cluster, 1, 2));
    cluster.run();
    assert_eq!(leader(&cluster), Some(2));
}

#[test]
fn lagging_target_catches_up_before_it_leads() {
    let mut cluster = settled_cluster();
    cluster.propose(1, 8);
    let in_flight = std::mem::take(&mut cluster.in_flight);
    assert!(transfer(&mut cluster, 1, 2));
    assert!(!cluster.in_flight.iter().any(is_timeout_now), "node 2 lacks an entry");
    cluster.in_flight.extend(in_flight);
    cluster.run();
    assert_eq!(leader(&cluster), Some(2));
    assert_eq!(cluster.values(2), [7, 8]);
}

#[test]
fn leader_refuses_commands_during_a_transfer() {
    let mut cluster = settled_cluster();
    assert!(transfer(&mut cluster, 1, 2));
    assert_eq!(refusal_reason(&mut cluster, 1), Some(Reason::LeadershipTransfer));
    cluster.run();
    assert_eq!(refusal_reason(&mut cluster, 1), Some(Reason::NotLeader(Some(node(2)))));
}

/// openraft#2088: after a failed transfer nobody led until another node's election timeout.
#[test]
fn leader_resumes_when_a_transfer_fails() {
    let mut cluster = settled_cluster();
    let term = cluster.node(1).status().term;
    assert!(transfer(&mut cluster, 1, 2));
    cluster.advance_dropping(Duration::from_millis(290), is_timeout_now);
    assert_eq!(refusal_reason(&mut cluster, 1), Some(Reason::LeadershipTransfer));
    cluster.advance_dropping(Duration::from_millis(80), is_timeout_now);
    assert_eq!((leader(&cluster), cluster.node(1).status().term), (Some(1), term));
    cluster.propose(1, 8);
    cluster.run();
    assert_eq!(cluster.values(3), [7, 8]);
}

/// raft-rs#234: a message of a transfer that had failed deposed the leader later.
#[test]
fn late_timeout_now_has_no_effect() {
    let mut cluster = settled_cluster();
    let term = cluster.node(1).status().term;
    assert!(transfer(&mut cluster, 1, 2));
    let late = take_sent(&mut cluster, 1, 2).into_iter().find(is_timeout_now).expect("node 2 is up to date");
    cluster.advance(Duration::from_millis(400));
    cluster.deliver(&late);
    cluster.run();
    assert_eq!((leader(&cluster), cluster.node(2).status().term), (Some(1), term));
}

#[test]
fn repeated_timeout_now_starts_one_election() {
    let mut cluster = settled_cluster();
    assert!(transfer(&mut cluster, 1, 2));
    let request = cluster.in_flight.iter().find(|flying| is_timeout_now(flying)).cloned();
    cluster.in_flight.extend(request);
    cluster.run();
    assert_eq!((leader(&cluster), cluster.node(2).status().term), (Some(2), term(2)));
}

/// hashicorp/raft#696: a node that led again still refused commands because of its earlier transfer.
#[test]
fn transfer_ends_with_the_leaders_term() {
    let mut cluster = settled_cluster();
    assert!(transfer(&mut cluster, 1, 2));
    cluster.in_flight.clear();
    deliver_as(&mut cluster, 3, 1, Message::HigherTerm { term: term(2) });
    cluster.sync(1);
    assert_eq!(cluster.node(1).status().role, Role::Follower);
    cluster.now = cluster.now.after(Duration::from_secs(1));
    cluster.elect(1);
    assert_eq!(refusal_reason(&mut cluster, 1), None);
}

#[test]
fn node_obeys_only_the_leader_that_it_follows() {
    let timeout_now = |last| Message::TimeoutNow { term: term(1), last: Index::new(last) };
    let mut cluster = settled_cluster();
    for (from, last) in [(3, 2), (1, 1), (1, 3)] {
        deliver_as(&mut cluster, from, 2, timeout_now(last));
        assert_eq!(cluster.node(2).status().role, Role::Follower, "from {from}, log up to {last}");
    }
    cluster.restart(2);
    deliver_as(&mut cluster, 1, 2, timeout_now(2));
    assert_eq!(cluster.node(2).status().role, Role::Follower, "it has not heard from a leader");
}

#[test]
fn transfer_needs_a_leader_and_another_voter() {
    let mut cluster = settled_cluster();
    assert!(!transfer(&mut cluster, 2, 3), "node 2 does not lead");
    assert!(!transfer(&mut cluster, 1, 1), "node 1 leads already");
    assert!(!transfer(&mut cluster, 1, 9), "node 9 is not a voter");
    assert!(transfer(&mut cluster, 1, 2));
    assert!(!transfer(&mut cluster, 1, 3), "one transfer at a time");
}

#[test]
fn failed_election_of_the_target_is_repeated_as_a_normal_one() {
    let mut cluster = settled_cluster();
    assert!(transfer(&mut cluster, 1, 2));
    let is_vote = |flying: &Envelope| matches!(flying.message(), Message::RequestVote { .. });
    cluster.run_dropping(is_vote);
    assert_eq!(cluster.node(2).status().role, Role::Candidate);
    cluster.advance(Duration::from_secs(2));
    let leader = leader(&cluster).expect("a majority is up");
    cluster.propose(leader, 8);
    cluster.run();
    assert_eq!(cluster.values(3), [7, 8]);
}

// Nodes that stop.

/// Node `id` resigns, and the messages that follow are delivered. No time passes.
fn resign(cluster: &mut Cluster, id: u64) {
    cluster.call(id, |raft, now| raft.resign(now));
    cluster.poll(id);
    cluster.run();
}

#[test]
fn node_that_resigns_does_not_take_over() {
    for other in [2, 3] {
        let mut cluster = settled_cluster();
        resign(&mut cluster, other);
        resign(&mut cluster, 1);
        resign(&mut cluster, 1);
        assert_eq!(leader(&cluster), Some(5 - other));
        assert_eq!(cluster.node(1).status().term, term(2), "node {other} was never elected");
    }
}

#[test]
fn leadership_stays_if_all_nodes_resign() {
    let mut cluster = settled_cluster();
    for id in [2, 3, 1, 1] {
        assert!(cluster.node(1).has_successor());
        resign(&mut cluster, id);
    }
    assert!(!cluster.node(1).has_successor());
    assert_eq!((leader(&cluster), cluster.node(1).status().term), (Some(1), term(1)));
    cluster.propose(1, 8);
    cluster.run();
    assert_eq!(cluster.values(3), [7, 8], "it resumes at once");
}

#[test]
fn node_that_resigned_takes_over_later() {
    let mut cluster = settled_cluster();
    resign(&mut cluster, 2);
    cluster.advance(Duration::from_secs(4));
    assert!(transfer(&mut cluster, 1, 2));
    cluster.run();
    assert_eq!(leader(&cluster), Some(2));
}

#[test]
fn nodes_that_resigned_elect_a_leader_if_there_is_none() {
    let mut cluster = settled_cluster();
    cluster.host(1).is_paused = true;
    for _ in 0..20 {
        (2..=3).for_each(|id| resign(&mut cluster, id));
        cluster.advance(Duration::from_millis(100));
    }
    assert!(leader(&cluster).is_some());
}

#[test]
fn only_voter_leads_although_it_resigned() {
    let mut cluster = Cluster::new(1);
    resign(&mut cluster, 1);
    cluster.advance(Duration::from_secs(1));
    resign(&mut cluster, 1);
    assert!(!cluster.node(1).has_successor());
    cluster.propose(1, 7);
    cluster.run();
    assert_eq!(cluster.values(1), [7]);
}

#[test]
fn leader_resigns_in_favour_of_a_node_that_answers() {
    for dead in [2, 3] {
        let mut cluster = settled_cluster();
        cluster.host(dead).is_paused = true;
        cluster.advance(Duration::from_secs(1));
        resign(&mut cluster, 1);
        assert_eq!(leader(&cluster), Some(5 - dead), "all have the same log");
    }
}

/// A transfer must not postpone the check of the quorum.
#[test]
fn refused_transfers_do_not_keep_a_leader_without_a_quorum() {
    let mut cluster = Cluster::new(5);
    cluster.elect(1);
    (3..=5).for_each(|id| cluster.host(id).is_paused = true);
    for _ in 0..10 {
        let now = cluster.now;
        cluster.call(2, |raft, now| raft.resign(now));
        cluster.node_mut(1).transfer_leadership(now, node(2));
        cluster.poll(1);
        cluster.advance(Duration::from_millis(100));
    }
    assert_ne!(cluster.node(1).status().role, Role::Leader);
}

#[test]
fn leader_that_has_to_leave_hands_over_to_a_slower_disk() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    let removed = [WantedMember { id: node(1), role: WantedRole::Removed }];
    (2..=3).for_each(|id| cluster.host(id).is_disk_stalled = true);
    for _ in 0..20 {
        // Each sync of the followers takes 200 ms.
        cluster.advance(Duration::from_millis(200));
        [2, 3].into_iter().for_each(|id| cluster.sync(id));
        cluster.advance(Duration::from_millis(70));
        let now = cluster.now;
        match cluster.node(1).status().last.get() {
            ..4 => _ = cluster.propose(1, 7),
            _ => _ = cluster.node_mut(1).change_towards(now, &removed),
        }
        cluster.wake(1);
    }
    assert!(leader(&cluster).is_some_and(|id| id != 1));
}

#[test]
fn leader_keeps_no_log_for_a_follower_whose_disk_hangs() {
    let mut cluster = Cluster::with(3, |config| config.inflight_bytes = 1);
    cluster.elect(1);
    cluster.host(3).is_disk_stalled = true;
    let last = (0..4).map(|value| cluster.propose(1, value)).last().expect("four entries").index;
    cluster.advance(Duration::from_secs(1));
    assert!(cluster.node(1).is_log_needed(last));
    cluster.advance(Duration::from_secs(2));
    assert!(!cluster.node(1).is_log_needed(last));
}

#[test]
fn transfer_to_a_much_slower_disk_fails_at_once() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.host(3).is_disk_stalled = true;
    cluster.propose(1, 7);
    cluster.advance(Duration::from_millis(500));
    cluster.sync(3);
    cluster.advance(Duration::from_millis(70));
    cluster.hosts.values_mut().for_each(|host| host.is_disk_stalled = false);
    transfer(&mut cluster, 1, 3);
    cluster.run();
    assert_eq!(leader(&cluster), Some(1));
}
