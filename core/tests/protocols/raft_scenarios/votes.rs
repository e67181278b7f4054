//! Votes and terms.

use super::*;

#[test]
fn vote_waits_until_it_is_durable() {
    let mut cluster = Cluster::new(3);
    let ask =
        Message::RequestVote { term: term(2), last_log: Position::ORIGIN, campaign: Campaign::Election };
    deliver_as(&mut cluster, 1, 3, ask);
    assert!(cluster.in_flight.is_empty(), "the vote is not durable");
    cluster.sync(3);
    assert!(take_sent(&mut cluster, 3, 1).iter().any(|envelope| is_vote_reply(envelope, true)));
}

#[test]
fn vote_in_an_already_known_term_waits_until_durable() {
    let mut cluster = Cluster::new(3);
    deliver_as(&mut cluster, 1, 3, Message::HigherTerm { term: term(2) });
    cluster.sync(3);
    deliver_as(
        &mut cluster,
        1,
        3,
        Message::RequestVote { term: term(2), last_log: Position::ORIGIN, campaign: Campaign::Election },
    );
    assert!(cluster.in_flight.is_empty(), "the vote is not durable");
    cluster.sync(3);
    assert!(take_sent(&mut cluster, 3, 1).iter().any(|envelope| is_vote_reply(envelope, true)));
    cluster.restart(3);
    deliver_as(
        &mut cluster,
        2,
        3,
        Message::RequestVote { term: term(2), last_log: position(2, 9), campaign: Campaign::Election },
    );
    cluster.sync(3);
    assert!(!take_sent(&mut cluster, 3, 2).iter().any(|envelope| is_vote_reply(envelope, true)));
}

#[test]
fn single_node_leads_only_after_its_vote_is_durable() {
    let mut cluster = Cluster::new(1);
    cluster.host(1).is_disk_stalled = true;
    cluster.expire(1);
    assert_eq!(cluster.node(1).status().role, Role::Candidate);
    cluster.sync(1);
    assert_eq!(cluster.node(1).status().role, Role::Leader);
}

#[test]
fn candidate_requests_votes_only_after_its_term_is_durable() {
    let mut cluster = Cluster::with(3, |config| config.pre_vote = false);
    cluster.host(1).is_disk_stalled = true;
    cluster.expire(1);
    assert_eq!(cluster.node(1).status().role, Role::Candidate);
    assert!(
        cluster.in_flight.is_empty(),
        "after a crash, the node could request votes in the same term with another log"
    );
    cluster.sync(1);
    assert_eq!(cluster.in_flight.len(), 2);
}

#[test]
fn node_with_a_live_leader_ignores_vote_requests() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    for campaign in [Campaign::Election, Campaign::PreVote] {
        deliver_as(
            &mut cluster,
            3,
            2,
            Message::RequestVote { term: term(9), last_log: position(9, 9), campaign },
        );
        deliver_as(
            &mut cluster,
            3,
            1,
            Message::RequestVote { term: term(9), last_log: position(9, 9), campaign },
        );
        cluster.run();
    }
    assert_eq!(cluster.node(2).status().term.get(), 1);
    assert_eq!(leader(&cluster), Some(1));
}

/// hashicorp/raft#661, tikv#8381: term and vote were written in two steps.
#[test]
fn crashed_node_does_not_vote_twice_in_a_term() {
    for synced in [false, true] {
        let mut cluster = Cluster::new(3);
        deliver_as(
            &mut cluster,
            1,
            3,
            Message::RequestVote { term: term(2), last_log: Position::ORIGIN, campaign: Campaign::Election },
        );
        if synced {
            cluster.sync(3);
        }
        let first = take_sent(&mut cluster, 3, 1).iter().any(|envelope| is_vote_reply(envelope, true));
        cluster.restart(3);
        deliver_as(
            &mut cluster,
            2,
            3,
            Message::RequestVote { term: term(2), last_log: Position::ORIGIN, campaign: Campaign::Election },
        );
        cluster.sync(3);
        let second = take_sent(&mut cluster, 3, 2).iter().any(|envelope| is_vote_reply(envelope, true));
        assert_eq!((first, second), (synced, !synced));
    }
}

/// CCF#5891: a node that stepped down within a term forgot its vote, and two leaders were elected.
#[test]
fn stepping_down_in_the_same_term_keeps_the_vote() {
    let mut cluster = Cluster::new(3);
    deliver_as(
        &mut cluster,
        1,
        2,
        Message::RequestVote { term: term(3), last_log: Position::ORIGIN, campaign: Campaign::Election },
    );
    cluster.sync(2);
    cluster.in_flight.clear();
    cluster.expire(2);
    assert_eq!(cluster.node(2).status().role, Role::PreCandidate);
    deliver_as(&mut cluster, 1, 2, append_entries(3, Position::ORIGIN, &[], 0));
    assert_eq!(cluster.node(2).status().role, Role::Follower);
    cluster.now = cluster.now.after(Duration::from_secs(1));
    cluster.in_flight.clear();
    deliver_as(
        &mut cluster,
        3,
        2,
        Message::RequestVote { term: term(3), last_log: position(9, 9), campaign: Campaign::Election },
    );
    cluster.sync(2);
    assert!(!take_sent(&mut cluster, 2, 3).iter().any(|envelope| is_vote_reply(envelope, true)));
}

/// openraft#1722, async-raft: logs were compared by index before term.
#[test]
fn vote_requires_an_up_to_date_log() {
    for (last_log, granted) in
        [(position(1, 1), false), (position(1, 4), true), (position(2, 1), true), (position(0, 9), false)]
    {
        let mut cluster = Cluster::new(3);
        cluster.elect(1);
        for value in 1..=3 {
            cluster.propose(1, value);
        }
        cluster.run();
        assert_eq!(cluster.node(2).status().last.get(), 4);
        cluster.now = cluster.now.after(Duration::from_secs(5));
        deliver_as(
            &mut cluster,
            3,
            2,
            Message::RequestVote { term: term(7), last_log, campaign: Campaign::Election },
        );
        cluster.sync(2);
        assert_eq!(
            take_sent(&mut cluster, 2, 3).iter().any(|envelope| is_vote_reply(envelope, true)),
            granted,
            "{last_log}"
        );
    }
}

/// etcd#8501, openraft#1796: two nodes rejected each other for ever, one with a longer log and one with a
/// later term.
#[test]
fn pre_vote_does_not_deadlock_logs_of_different_terms() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    for value in 1..=5 {
        cluster.propose(1, value);
        cluster.run_dropping(|envelope| envelope.to == 3);
    }
    for id in [2, 3] {
        deliver_as(&mut cluster, 1, id, Message::HigherTerm { term: term(5) });
        cluster.sync(id);
    }
    cluster.restart(1);
    cluster.host(2).is_paused = true;
    cluster.advance(Duration::from_secs(6));
    assert_eq!(leader(&cluster), Some(1));
}

/// etcd#8334: a pre-candidate that still believed in its old leader rejected other pre-candidates.
#[test]
fn followers_that_lost_their_leader_elect_another() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.advance_dropping(Duration::from_secs(3), |envelope| envelope.from == 1 || envelope.to == 1);
    assert!(matches!(leader(&cluster), Some(2 | 3)));
}

/// openraft#2080: an old leader reached a single node, which then prevented all elections.
#[test]
fn leader_without_a_quorum_is_replaced_despite_a_bridge() {
    let mut cluster = Cluster::new(5);
    cluster.elect(1);
    // Nodes 2, 3 and 4 are connected. Node 1 reaches only node 4, and node 5 is isolated.
    let is_dropped = |envelope: &Envelope| {
        let pair = (envelope.from.min(envelope.to), envelope.from.max(envelope.to));
        pair.1 == 5 || matches!(pair, (1, 2 | 3))
    };
    cluster.advance_dropping(Duration::from_secs(3), is_dropped);
    assert!(matches!(leader(&cluster), Some(2..=4)));
    assert_ne!(cluster.node(1).status().role, Role::Leader);
}

/// d-engine#340: a candidate ignored the leader of its term because their logs did not match.
#[test]
fn candidate_follows_the_leader_of_its_term_on_log_mismatch() {
    let mut cluster = Cluster::with(3, |config| config.pre_vote = false);
    cluster.expire(2);
    cluster.in_flight.clear();
    assert_eq!(cluster.node(2).status().role, Role::Candidate);
    deliver_as(&mut cluster, 3, 2, append_entries(1, position(1, 40), &[], 0));
    assert_eq!(cluster.node(2).status().role, Role::Follower);
    assert_eq!(cluster.node(2).status().leader, Some(node(3)));
}

/// hashicorp#411: an isolated node raised its term and deposed a healthy leader when it returned.
#[test]
fn rejoining_node_does_not_depose_the_leader() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.advance_dropping(Duration::from_secs(60), |envelope| envelope.from == 3 || envelope.to == 3);
    let before = cluster.node(1).status().term;
    cluster.advance(Duration::from_secs(5));
    assert_eq!((leader(&cluster), cluster.node(1).status().term), (Some(1), before));
}

/// openraft#1385: a restarted leader continued to lead.
#[test]
fn restarted_leader_becomes_follower() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.restart(1);
    assert_eq!(cluster.node(1).status().role, Role::Follower);
}

#[test]
fn second_leader_of_a_term_is_rejected_and_counted() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.propose(1, 1);
    cluster.run();
    deliver_as(&mut cluster, 3, 2, append_entries(1, position(1, 2), &[entry(1, 66)], 3));
    cluster.sync(2);
    assert_eq!(cluster.node(2).counters().invalid_messages, 1);
    assert_eq!(cluster.node(2).status().last.get(), 2);
    deliver_as(&mut cluster, 3, 1, append_entries(1, position(1, 1), &[entry(1, 66)], 2));
    assert_eq!(cluster.node(1).counters().invalid_messages, 1);
    assert_eq!(cluster.values(2), [1]);
}

/// Adopting a later term must not restart the election timeout, or this candidate restarts it for ever.
#[test]
fn candidate_that_cannot_win_does_not_delay_other_elections() {
    let mut cluster = Cluster::with(3, |config| config.pre_vote = false);
    cluster.elect(1);
    cluster.propose(1, 7);
    cluster.run_dropping(|envelope| envelope.to == 3);
    cluster.host(1).is_paused = true;
    // Node 3 starts elections repeatedly, each time shortly before node 2 would.
    for number in 2..8 {
        cluster.advance(Duration::from_millis(250));
        if leader(&cluster) == Some(2) {
            return;
        }
        deliver_as(
            &mut cluster,
            3,
            2,
            Message::RequestVote {
                term: term(number),
                last_log: position(1, 1),
                campaign: Campaign::Election,
            },
        );
        cluster.sync(2);
    }
    panic!("node 2 has the longer log and a quorum, and does not lead");
}

#[test]
fn no_election_starts_after_the_maximum_term() {
    let mut cluster = Cluster::with(3, |config| config.pre_vote = false);
    deliver_as(&mut cluster, 1, 2, Message::HigherTerm { term: term(u64::MAX) });
    cluster.sync(2);
    cluster.expire(2);
    assert_eq!(cluster.node(2).status().role, Role::Follower);
    assert!(cluster.in_flight.is_empty());
}

#[test]
fn split_votes_are_resolved() {
    let mut cluster = Cluster::with(5, |config| config.pre_vote = false);
    cluster.advance(Duration::from_secs(5));
    assert!(leader(&cluster).is_some());
}

/// Seed 1799068730001 of `saga` with five nodes.
#[test]
fn unsent_vote_is_refused_when_a_snapshot_overtakes_the_candidate() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.isolated = vec![3];
    cluster.propose(1, 7);
    cluster.run();
    cluster.compact(1, 10);

    // Node 3 receives the snapshot, and then votes. Neither is durable yet.
    cluster.isolated.clear();
    cluster.host(3).is_disk_stalled = true;
    cluster.advance(Duration::from_millis(200));
    let ask = Message::RequestVote { term: term(2), last_log: position(1, 1), campaign: Campaign::Transfer };
    deliver_as(&mut cluster, 2, 3, ask);

    cluster.host(3).is_disk_stalled = false;
    cluster.sync(3);
    cluster.sync(3);
    let status = cluster.node(3).status();
    assert_eq!((status.term, status.last), (term(2), Index::new(2)));
    let sent = take_sent(&mut cluster, 3, 2);
    assert!(!sent.iter().any(|envelope| is_vote_reply(envelope, true)));
    assert!(sent.iter().any(|envelope| is_vote_reply(envelope, false)));
}
