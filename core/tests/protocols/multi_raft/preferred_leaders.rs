//! Preferred leaders: a group transfers its leadership to them.

use super::support::*;
use crate::driver::assert_outcome;
use quorate::multi_raft::{Message, Settings};
use quorate::raft::Role;
use quorate::replicated::{self, Outcome};
use std::time::Duration;

fn preferred_leader(number: u64) -> u64 {
    NODES[number as usize % NODES.len()]
}

fn six_groups(id: u64) -> Settings<replicated::Settings<Space>> {
    Settings {
        preferred_leaders: (0..6).map(|number| (group(number), node(preferred_leader(number)))).collect(),
        ..settings(id, 6)
    }
}

fn assert_preferred_leaders(cluster: &Cluster) {
    for number in 0..6 {
        assert_eq!(cluster.leader(number), preferred_leader(number), "group {number}");
    }
}

#[test]
fn preferred_leader_leads_the_group() {
    let cluster = Cluster::quiescent(six_groups);
    assert_preferred_leaders(&cluster);
}

#[test]
fn leadership_transfer_needs_no_timeout() {
    let mut cluster = Cluster::new(six_groups);
    let mut transfers = 0;
    for _ in 0..5_000 {
        let before: Vec<_> = (0..6).map(|number| leader_if_any(&cluster, number)).collect();
        cluster.sent.clear();
        cluster.advance(Duration::from_millis(1));
        for number in 0..6 {
            if cluster.sent.iter().any(|sent| sent.is_of(number) && sent.is_timeout_now()) {
                transfers += 1;
                assert_ne!(before[number as usize], Some(preferred_leader(number)));
                assert_eq!(leader_if_any(&cluster, number), Some(preferred_leader(number)));
            }
        }
    }
    assert!(transfers > 0, "some groups elected another leader first");
    assert_preferred_leaders(&cluster);
}

fn leader_if_any(cluster: &Cluster, number: u64) -> Option<u64> {
    let leads = |id: &u64| cluster.status(*id, number).role == Role::Leader;
    NODES.into_iter().filter(leads).max_by_key(|&id| cluster.status(id, number).term)
}

#[test]
fn restarted_preferred_leader_leads_again() {
    let mut cluster = Cluster::quiescent(six_groups);
    cluster.crash(NODES[0]);
    cluster.advance(5 * SECOND);
    assert!((0..6).all(|number| cluster.leader(number) != NODES[0]));
    for of in 0..6 {
        let leader = cluster.leader(of);
        cluster.add(leader, of, 1);
    }
    cluster.restart(NODES[0]);
    cluster.advance(30 * SECOND);
    cluster.assert_quiescent();
    assert_preferred_leaders(&cluster);
    for of in 0..6 {
        assert_eq!(cluster.total(NODES[1], of), 1);
    }
}

/// A cluster without transfers, and a group in it that another node than the preferred one leads.
fn misplaced_group() -> (Cluster, u64) {
    let mut cluster = Cluster::new(six_groups);
    cluster.advance_dropping(5 * SECOND, Envelope::is_timeout_now);
    let number = (0..6).find(|&number| cluster.leader(number) != preferred_leader(number));
    (cluster, number.expect("some groups elected another leader"))
}

#[test]
fn busy_group_moves_to_its_preferred_leader() {
    let (mut cluster, number) = misplaced_group();
    for _ in 0..800 {
        cluster.submit(NODES[0], number, add(1));
        cluster.advance(Duration::from_millis(20));
        assert!(!cluster.node(NODES[0]).is_quiescent(group(number)));
    }
    assert_eq!(cluster.leader(number), preferred_leader(number));
    cluster.advance(SECOND);
    assert_eq!(cluster.total(NODES[1], number), 800, "each command takes effect once");
}

#[test]
fn group_that_wakes_every_few_seconds_moves_to_its_preferred_leader() {
    let (mut cluster, number) = misplaced_group();
    for _ in 0..5 {
        cluster.submit(NODES[0], number, add(1));
        cluster.advance(4 * SECOND);
        assert!(cluster.node(NODES[0]).is_quiescent(group(number)));
    }
    assert_eq!(cluster.leader(number), preferred_leader(number));
}

#[test]
fn absent_preferred_leader_does_not_delay_commands() {
    let (mut cluster, number) = misplaced_group();
    let leader = cluster.leader(number);
    cluster.crash(preferred_leader(number));
    for _ in 0..3 {
        cluster.advance(11 * SECOND);
        for _ in 0..3 {
            let ticket = cluster.submit(leader, number, add(1));
            cluster.run();
            assert_outcome!(cluster, leader, ticket, Outcome::Applied { .. });
        }
    }
    cluster.advance(SECOND);
    let wakes = cluster.host(leader).wake_count;
    cluster.advance(20 * SECOND);
    assert!(cluster.host(leader).wake_count - wakes <= 200, "the group stays quiescent between heartbeats");
}

#[test]
fn lost_leadership_transfer_still_ends_with_a_leader() {
    let mut cluster = Cluster::new(six_groups);
    cluster.advance_dropping(10 * SECOND, Envelope::is_timeout_now);
    for number in 0..6 {
        let id = cluster.leader(number);
        let ticket = cluster.submit(id, number, add(1));
        cluster.advance_dropping(2 * SECOND, Envelope::is_timeout_now);
        assert_outcome!(cluster, id, ticket, Outcome::Applied { .. });
    }
    cluster.advance(60 * SECOND);
    cluster.assert_quiescent();
    assert_preferred_leaders(&cluster);
}

#[test]
fn leadership_transfer_is_retried_after_a_pause() {
    let mut cluster = Cluster::new(six_groups);
    // The preferred leader cannot reach its voters.
    let is_dropped = |envelope: &Envelope| {
        matches!(
            envelope.decoded(),
            Message::Group {
                message: replicated::Message::Raft(quorate::raft::Message::RequestVote { .. }),
                ..
            }
        ) && envelope.from == NODES[0]
    };
    cluster.advance_dropping(9 * SECOND, is_dropped);
    let transfers = cluster.sent.iter().filter(|sent| sent.is_of(0) && sent.is_timeout_now()).count();
    assert!((1..=3).contains(&transfers), "{transfers}: at most one from each leader");
    cluster.advance(60 * SECOND);
    assert_preferred_leaders(&cluster);
}

#[test]
fn requests_during_leadership_transfer_complete() {
    let mut cluster = Cluster::new(six_groups);
    let mut tickets = Vec::new();
    for round in 0..400_u64 {
        let (id, number) = (NODES[round as usize % 3], round % 6);
        let request = quorate::multi_raft::Request { group: group(number), request: add(1) };
        if let Ok(ticket) = cluster.offer(id, request) {
            tickets.push((id, ticket));
        }
        cluster.drain(id);
        cluster.advance(Duration::from_millis(7 + round % 190));
    }
    cluster.advance(20 * SECOND);
    for (id, ticket) in &tickets {
        let outcome = cluster.host(*id).outcomes.remove(ticket);
        assert!(matches!(outcome, Some(Outcome::Applied { .. })), "{outcome:?}");
    }
    let total: u64 = (0..6).map(|of| cluster.total(NODES[0], of)).sum();
    assert_eq!(total, tickets.len() as u64);
}

#[test]
fn node_that_resigns_leads_no_group_for_a_while() {
    let mut cluster = Cluster::quiescent(six_groups);
    // Busy groups could transfer at any time.
    for step in 0..3_600 {
        cluster.submit(NODES[1], step % 6, add(1));
        cluster.advance(Duration::from_millis(4));
    }
    cluster.sent.clear();
    cluster.act(NODES[0], |node, now| node.transfer_leaderships(now, None));
    cluster.advance(SECOND);
    assert!((0..6).all(|number| cluster.leader(number) != NODES[0]));
    assert!(
        !cluster.sent.iter().any(|sent| sent.is_timeout_now() && sent.to == NODES[0]),
        "its successors do not try to hand the leadership back"
    );
    cluster.advance(30 * SECOND);
    assert_preferred_leaders(&cluster);
}

#[test]
fn nodes_that_resign_together_do_not_lead() {
    let mut cluster = Cluster::quiescent(six_groups);
    // A follower refuses in quiescent groups, too.
    for id in [NODES[1], NODES[0], NODES[1], NODES[0], NODES[1]] {
        cluster.act(id, |node, now| node.transfer_leaderships(now, None));
        cluster.run();
    }
    assert!((0..6).all(|number| cluster.leader(number) == NODES[2]));
}
