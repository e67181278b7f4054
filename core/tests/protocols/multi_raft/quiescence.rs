//! Quiescent groups, and the events that wake them.

mod faults;

use super::support::*;
use crate::driver::assert_outcome;
use quorate::groups::Groups;
use quorate::multi_raft::{Message, QuiescentGroup, Settings};
use quorate::raft::{self, Role, WantedMember, WantedRole};
use quorate::replicated::{self, Outcome};
use quorate::{Batch, DurableMachine, Index, Machine, Position, Term};
use std::time::Duration;

/// Leaders of the four groups.
fn leaders(cluster: &Cluster) -> Vec<u64> {
    (0..4).map(|number| cluster.leader(number)).collect()
}

/// A node that leads a group, and the group.
fn led_group(cluster: &Cluster) -> (u64, u64) {
    (cluster.leader(0), 0)
}

#[test]
fn quiescent_group_sends_nothing_and_sets_no_timer() {
    let mut cluster = Cluster::quiescent(four_groups);
    let leaders = leaders(&cluster);
    let before: Vec<_> = cluster.hosts.values().map(|host| host.wake_count).collect();
    cluster.advance(10 * SECOND);
    cluster.assert_quiescent();
    assert!(cluster.sent.iter().all(Envelope::is_heartbeat), "only nodes send heartbeats");
    for ((&own, host), before) in cluster.hosts.iter().zip(before) {
        let (wakes, leads) = (host.wake_count - before, leaders.contains(&own));
        assert_eq!(wakes, if leads { 100 } else { 0 }, "node {own} leads: {leads}");
        let heartbeats = cluster.sent.iter().filter(|sent| sent.from == own).count();
        let others = NODES.into_iter().filter(|id| *id != own && (leads || leaders.contains(id)));
        assert_eq!(heartbeats, 100 * others.count(), "one to each follower, and one to answer each leader");
    }
}

#[test]
fn no_heartbeats_without_quiescent_groups() {
    let mut cluster = Cluster::new(|id| Settings { idle_timeout: Duration::MAX, ..settings(id, 4) });
    cluster.advance(10 * SECOND);
    assert!(!cluster.sent.iter().any(|sent| sent.is_heartbeat() || sent.is_quiesce()));
    assert!(cluster.up().all(|id| cluster.node(id).quiescent_count() == 0));
}

#[test]
fn group_quiesces_after_the_idle_timeout() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (leader, number) = led_group(&cluster);
    cluster.submit(leader, number, add(1));
    cluster.advance(Duration::from_millis(119));
    assert!(!cluster.node(leader).is_quiescent(group(number)));
    cluster.advance(Duration::from_millis(120));
    assert!(cluster.node(leader).is_quiescent(group(number)));
}

#[test]
fn request_wakes_only_its_group() {
    let mut cluster = Cluster::quiescent(four_groups);
    for id in NODES {
        let ticket = cluster.submit(id, 2, add(1));
        cluster.run();
        assert!(
            cluster.host(id).outcomes.contains_key(&ticket),
            "it is done as fast as by one that is awake"
        );
        for other in [0, 1, 3] {
            assert!(NODES.into_iter().all(|id| cluster.node(id).is_quiescent(group(other))));
        }
        cluster.advance(SECOND);
        cluster.assert_quiescent();
    }
}

#[test]
fn quiescent_group_answers_a_query() {
    let mut cluster = Cluster::quiescent(four_groups);
    for id in NODES {
        let ticket = cluster.submit(id, 1, replicated::Request::Query(()));
        cluster.run();
        assert_outcome!(cluster, id, ticket, Outcome::Queried(0));
        cluster.advance(SECOND);
        cluster.assert_quiescent();
    }
}

#[test]
fn refused_request_does_not_wake_the_group() {
    let mut cluster = Cluster::quiescent(|id| {
        let mut settings = four_groups(id);
        settings.groups.iter_mut().for_each(|(_, settings)| {
            settings.raft.append_bytes = 64;
            settings.snapshot_bytes = 1;
        });
        settings
    });
    let request = quorate::multi_raft::Request { group: group(1), request: add(1) };
    cluster.offer(NODES[0], request).expect_err("it is too large");
    cluster.assert_quiescent();
}

#[test]
fn group_with_an_application_deadline_stays_active() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (leader, number) = led_group(&cluster);
    cluster.submit(leader, number, replicated::Request::Command(SumCommand::Alarm(3 * SECOND)));
    cluster.advance(2 * SECOND);
    assert!(NODES.into_iter().all(|id| !cluster.node(id).is_quiescent(group(number))));
    cluster.advance(2 * SECOND);
    assert!(cluster.hosts.values().all(|host| host.app.0 == 1), "it rang everywhere");
    cluster.advance(SECOND);
    cluster.assert_quiescent();
}

#[test]
fn group_clock_runs_while_quiescent() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (leader, number) = led_group(&cluster);
    let time = |cluster: &Cluster| cluster.node(leader).get(group(number)).map(|member| member.time());
    let before = time(&cluster).expect("it is hosted");
    cluster.advance(1000 * SECOND);
    cluster.add(leader, number, 1);
    let after = time(&cluster).expect("it is hosted");
    assert!(after.since(before) >= 1000 * SECOND, "{before:?} {after:?}");
}

#[test]
fn woken_leader_has_an_election_timeout_to_hear_from_a_quorum() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (leader, number) = led_group(&cluster);
    let term = cluster.status(leader, number).term;
    cluster.submit(leader, number, add(1));
    cluster.advance_dropping(Duration::from_millis(200), |_| true);
    assert_eq!(cluster.status(leader, number).role, Role::Leader);
    cluster.advance(SECOND);
    assert_eq!((cluster.leader(number), cluster.status(leader, number).term), (leader, term));
}

#[test]
fn silence_of_a_quiescent_leader_counts_towards_the_election_timeout() {
    let mut cluster = Cluster::quiescent(|id| settings(id, 20));
    let dead = cluster.leader(0);
    let led: Vec<_> = (0..20).filter(|&number| cluster.leader(number) == dead).collect();
    cluster.crash(dead);
    // Liveness timeout and election timeout together are at least 600 ms after the last heartbeat.
    cluster.advance(Duration::from_millis(490));
    let has_leader = |&number: &u64| {
        NODES.into_iter().any(|id| id != dead && cluster.status(id, number).role == Role::Leader)
    };
    assert!(led.iter().any(has_leader), "{led:?}");
}

#[test]
fn leader_keeps_its_term_after_quiescence() {
    let mut cluster = Cluster::quiescent(four_groups);
    for round in 0..50 {
        let (leader, number) = led_group(&cluster);
        let before = cluster.status(leader, number);
        cluster.advance(Duration::from_millis(700 + 7 * round));
        cluster.submit(leader, number, add(1));
        cluster.advance(SECOND);
        cluster.assert_quiescent();
        let after = cluster.status(leader, number);
        assert_eq!((after.role, after.term), (Role::Leader, before.term));
    }
}

#[test]
fn thousand_quiescent_groups_share_heartbeats() {
    let mut cluster = Cluster::new(|id| settings(id, 1000));
    cluster.advance(5 * SECOND);
    cluster.assert_quiescent();
    cluster.sent.clear();
    cluster.advance(SECOND);
    assert!(cluster.sent.iter().all(Envelope::is_heartbeat));
    assert!((1..=60).contains(&cluster.sent.len()));
}

#[test]
fn quiesce_messages_are_bounded() {
    // One node leads all groups, and they become quiescent at the same time.
    let mut cluster = Cluster::new(|id| {
        let mut settings = Settings { idle_timeout: 2 * SECOND, ..settings(id, 600) };
        settings.groups.iter_mut().for_each(|(_, settings)| {
            // The first node has the shortest election timeout.
            settings.raft.election_timeout *= if id == NODES[0] { 1 } else { 2 };
        });
        settings
    });
    cluster.advance(2 * SECOND);
    assert!((0..600).all(|number| cluster.leader(number) == NODES[0]), "it is the first");
    // It gets answers late, and then many at once.
    let mut answers = Vec::new();
    for round in 0..60 {
        cluster.now = cluster.now.after(Duration::from_millis(70));
        cluster.wake(NODES[0]);
        while let Some(envelope) = cluster.in_flight.pop() {
            if envelope.to == NODES[0] { answers.push(envelope) } else { cluster.deliver(&envelope) }
        }
        if round % 3 == 2 {
            for answer in answers.drain(..) {
                cluster.receive(answer.from, NODES[0], answer.decoded());
            }
            cluster.drain(NODES[0]);
        }
    }
    cluster.advance(5 * SECOND);
    cluster.assert_quiescent();
    let named = cluster.sent.iter().filter_map(|sent| match sent.decoded() {
        Message::Quiesce { groups, .. } => Some((sent.to, groups.len())),
        Message::Group { .. } | Message::Heartbeat { .. } => None,
    });
    let most = named.map(|(_, count)| count).max();
    assert_eq!(most, Some(256), "as many as there may be, and no more");
}

#[test]
fn quiescent_group_checkpoints_without_waking() {
    let mut cluster = Cluster::quiescent(four_groups);
    for (id, number) in [(cluster.leader(2), 2), (cluster.followers(2)[0], 2)] {
        let (now, records) = (cluster.now, cluster.host(id).disk.records().len());
        cluster.node_mut(id).checkpoint_group(now, group(number));
        cluster.act(id, |node, now| node.checkpoint_group(now, group(99)));
        assert!(cluster.in_flight.is_empty(), "a checkpoint needs no messages");
        cluster.assert_quiescent();
        let kept =
            cluster.host(id).disk.records().iter().filter(|record| record.group == group(number)).count();
        assert_eq!(kept, 1);
        assert!(
            cluster.host(id).disk.records().len() < records,
            "the records of others stay, its earlier ones go"
        );
        let last = cluster.host(id).disk.records().last().map(|record| record.group);
        assert_eq!(last, Some(group(number)));
    }
    assert_eq!(cluster.add(NODES[0], 2, 4), 4);
}

#[test]
fn request_to_a_quiescent_group_survives_message_loss() {
    let mut cluster = Cluster::quiescent(four_groups);
    for id in NODES {
        let ticket = cluster.submit(id, 1, add(1));
        cluster.advance_dropping(Duration::from_millis(200), |_| true);
        cluster.advance(2 * SECOND);
        assert_outcome!(cluster, id, ticket, Outcome::Applied { .. });
    }
}

#[test]
fn deadline_reflects_requests_since_the_last_poll() {
    let mut cluster = Cluster::quiescent(four_groups);
    let follower = cluster.followers(0)[0];
    let (now, node) = (cluster.now, cluster.node_mut(follower));
    let before = node.deadline();
    let request = quorate::multi_raft::Request { group: group(0), request: replicated::Request::Query(()) };
    node.request(now, request).expect("there is capacity");
    let after = node.deadline().expect("it waits for an answer");
    assert!(after <= now.after(Duration::from_millis(60)));
    assert!(before.is_none_or(|before| before > after));
}

#[test]
fn leader_without_quorum_steps_down_instead_of_quiescing() {
    let mut cluster = Cluster::quiescent(|id| Settings {
        heartbeat_interval: Duration::from_millis(20),
        liveness_timeout: Duration::from_millis(60),
        idle_timeout: Duration::from_millis(300),
        ..settings(id, 16)
    });
    let leader = cluster.leader(0);
    let led_groups: Vec<_> = (0..16).filter(|&number| cluster.leader(number) == leader).collect();
    let others: Vec<_> = NODES.into_iter().filter(|&id| id != leader).collect();
    for &of in &led_groups {
        let raft::Status { term, last, .. } = cluster.status(leader, of);
        let (last_log, campaign) = (Position { term, index: last }, raft::Campaign::PreVote);
        let message =
            replicated::Message::Raft(raft::Message::RequestVote { term: term.next(), last_log, campaign });
        cluster.receive(others[0], leader, Message::Group { group: group(of), message });
    }
    others.iter().for_each(|&id| cluster.crash(id));
    cluster.advance(2 * SECOND);
    assert!(!led_groups.is_empty());
    for of in led_groups {
        assert_ne!(cluster.status(leader, of).role, Role::Leader, "group {of}");
    }
}

#[test]
fn leader_stays_active_until_followers_are_durable() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (leader, number) = led_group(&cluster);
    let slow = cluster.followers(number)[0];
    cluster.host(slow).is_disk_stalled = true;
    cluster.submit(leader, number, add(1));
    cluster.advance(3 * SECOND);
    assert!(
        !cluster.node(leader).is_quiescent(group(number)),
        "one of its followers does not have it for good"
    );
    cluster.host(slow).is_disk_stalled = false;
    cluster.advance(3 * SECOND);
    cluster.assert_quiescent();
}

#[test]
fn leader_stays_active_until_followers_know_the_commit() {
    let mut cluster = Cluster::quiescent(|id| {
        let mut settings = Settings { idle_timeout: Duration::ZERO, ..settings(id, 4) };
        settings.groups.iter_mut().for_each(|(_, settings)| {
            settings.raft.commit_propagation = quorate::raft::CommitPropagation::Piggybacked;
        });
        settings
    });
    let (leader, number) = led_group(&cluster);
    cluster.add(leader, number, 1);
    cluster.assert_quiescent();
    cluster.submit(leader, number, add(1));
    let [first, second] = cluster.followers(number);
    cluster.run_dropping(|envelope| envelope.to == leader && envelope.from == second);
    // It hears the last answer twice, which is twice that it has nothing to do.
    let answer = cluster.sent.iter().rfind(|sent| sent.from == second && sent.is_of(number)).cloned();
    let answer = answer.expect("it answered");
    for _ in 0..3 {
        cluster.deliver(&answer);
        assert!(!cluster.node(leader).is_quiescent(group(number)), "the others do not know");
    }
    cluster.advance(Duration::from_millis(100));
    cluster.assert_quiescent();
    for id in [leader, first, second] {
        assert_eq!(cluster.node(id).get(group(number)).map(|member| member.application().total), Some(2));
    }
}

#[test]
fn follower_with_an_unforwarded_command_stays_active() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (leader, number) = led_group(&cluster);
    let follower = cluster.followers(number)[0];
    let is_lost = |envelope: &Envelope| {
        matches!(envelope.decoded(), Message::Group { message: replicated::Message::Forward { .. }, .. })
    };
    cluster.submit(leader, number, add(1));
    let ticket = cluster.submit(follower, number, add(1));
    cluster.advance_dropping(Duration::from_millis(900), is_lost);
    assert!(!cluster.node(follower).is_quiescent(group(number)));
    cluster.advance(2 * SECOND);
    assert_outcome!(cluster, follower, ticket, Outcome::Applied { reply: 2, .. });
}

#[test]
fn snapshot_chunk_for_a_crashed_node_wakes_nobody() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (leader, number) = led_group(&cluster);
    let dead = cluster.followers(number)[0];
    cluster.crash(dead);
    for _ in 0..40 {
        cluster.submit(leader, number, add(1));
        cluster.advance(Duration::from_millis(20));
    }
    cluster.advance(5 * SECOND);
    assert!(cluster.node(leader).is_quiescent(group(number)));
    let (snapshot, _) = cluster.host(leader).disk.snapshots.last().cloned().expect("its log was compacted");
    assert_eq!(snapshot.group, group(number));
    let done = quorate::SnapshotResult::Read { to: node(dead), snapshot, offset: 0, bytes: &[1; 16] };
    cluster.act(leader, |node, now| node.handle_snapshot_result(now, done).expect("it is not needed now"));
    assert!(cluster.node(leader).is_quiescent(group(number)));
    cluster.restart(dead);
    cluster.advance(5 * SECOND);
    cluster.assert_quiescent();
    assert_eq!(cluster.node(dead).get(group(number)).map(|member| member.application().total), Some(40));
}

/// A cluster in which a short loss of messages causes no election, and makes no node silent.
fn long_timeouts(id: u64) -> Settings<replicated::Settings<Space>> {
    let mut settings = Settings { liveness_timeout: 2 * SECOND, ..settings(id, 1) };
    settings.groups.iter_mut().for_each(|(_, settings)| settings.raft.election_timeout = SECOND);
    settings
}

fn has_entries(envelope: &Envelope) -> bool {
    let Message::Group { message: replicated::Message::Raft(message), .. } = envelope.decoded() else {
        return false;
    };
    matches!(message, quorate::raft::Message::AppendEntries { .. })
}

#[test]
fn leader_stays_active_while_a_follower_answers_but_lacks_an_entry() {
    let mut cluster = Cluster::quiescent(long_timeouts);
    let (leader, behind) = (cluster.leader(0), cluster.followers(0)[0]);
    cluster.submit(leader, 0, add(1));
    cluster.advance_dropping(SECOND, |envelope| envelope.to == behind && has_entries(envelope));
    assert!(!cluster.sent.iter().any(Envelope::is_quiesce));
    cluster.advance(5 * SECOND);
    cluster.assert_quiescent();
}

#[test]
fn leader_stays_active_while_a_reply_is_on_its_way() {
    let mut cluster = Cluster::quiescent(long_timeouts);
    let (leader, slow) = (cluster.leader(0), cluster.followers(0)[0]);
    cluster.submit(leader, 0, add(1));
    cluster.advance(SECOND / 10);
    cluster.advance_dropping(SECOND, |envelope| envelope.from == slow && envelope.is_of(0));
    assert!(!cluster.sent.iter().any(Envelope::is_quiesce));
    cluster.advance(5 * SECOND);
    cluster.assert_quiescent();
}

#[test]
fn leader_tells_a_removed_node_and_releases_it_before_it_quiesces() {
    let mut cluster = Cluster::quiescent(long_timeouts);
    let (leader, removed) = (cluster.leader(0), cluster.followers(0)[0]);
    let wanted = |id| WantedMember {
        id: node(id),
        role: if id == removed { WantedRole::Removed } else { WantedRole::Voter },
    };
    let before = cluster.status(leader, 0).last;
    let is_quiescent = (0..500).any(|_| {
        if cluster.status(leader, 0).last == before {
            cluster.call(leader, |node, now| node.steer(now, group(0), &NODES.map(wanted)));
        }
        cluster.advance(SECOND / 100);
        cluster.node(leader).is_quiescent(group(0))
    });
    assert!(is_quiescent);
    let last = cluster.status(leader, 0).last;
    assert_eq!(cluster.status(removed, 0).last, last);
    cluster.add(leader, 0, 1);
    assert_eq!(cluster.status(removed, 0).last, last, "it gets no later entry");
}

#[test]
fn slow_syncs_before_a_long_quiescence_do_not_delay_the_election() {
    let mut cluster = Cluster::quiescent(|id| settings(id, 1));
    let (leader, followers) = (cluster.leader(0), cluster.followers(0));
    // Each sync of a follower takes a second, so its election timeout grows to two.
    followers.iter().for_each(|&id| cluster.host(id).is_disk_stalled = true);
    for second in 0..8 {
        if second < 3 {
            cluster.submit(leader, 0, add(1));
        }
        cluster.advance(SECOND);
        followers.iter().for_each(|&id| cluster.sync(id));
    }
    followers.iter().for_each(|&id| cluster.host(id).is_disk_stalled = false);
    cluster.advance(60 * SECOND);
    cluster.assert_quiescent();

    // Requests wake the followers before they miss the leader's node.
    cluster.crash(leader);
    for id in followers {
        cluster.submit(id, 0, add(1));
    }
    cluster.advance(SECOND);
    assert!(followers.iter().any(|&id| cluster.status(id, 0).role == Role::Leader));
}
