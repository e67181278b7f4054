//! Quiescent groups, and the events that wake them.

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
fn quiescent_group_elects_a_new_leader_after_a_crash() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (dead, number) = led_group(&cluster);
    cluster.crash(dead);
    cluster.advance(2 * SECOND);
    let leader = cluster.leader(number);
    assert_ne!(leader, dead);
    assert_eq!(cluster.add(leader, number, 4), 4);
}

#[test]
fn group_quiesces_without_a_crashed_node() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (dead, number) = led_group(&cluster);
    cluster.crash(dead);
    cluster.advance(10 * SECOND);
    for id in NODES.into_iter().filter(|&id| id != dead) {
        assert_eq!(cluster.node(id).quiescent_count(), 4);
    }
    let leader = cluster.leader(number);
    cluster.add(leader, number, 4);
    cluster.advance(3 * SECOND);
    cluster.sent.clear();
    cluster.advance(10 * SECOND);
    assert!(
        cluster.sent.iter().all(Envelope::is_heartbeat),
        "the group is quiescent without the crashed node"
    );
    for of in 0..4 {
        let leader = cluster.leader(of);
        cluster.add(leader, of, 4);
    }
    cluster.advance(3 * SECOND);
    cluster.sent.clear();
    cluster.advance(3 * SECOND);
    assert!(!cluster.sent.is_empty());
    assert!(cluster.sent.iter().all(Envelope::is_heartbeat), "it is only asked if it is back");
    cluster.restart(dead);
    cluster.advance(5 * SECOND);
    cluster.assert_quiescent();
    let total = cluster.node(dead).get(group(number)).map(|member| member.application().total);
    assert_eq!(total, Some(8), "it was brought on before it rested");
}

#[test]
fn restarted_follower_finds_the_quiescent_leader() {
    let mut cluster = Cluster::quiescent(four_groups);
    let leaders = leaders(&cluster);
    let followers: Vec<_> = NODES.into_iter().filter(|id| !leaders.contains(id)).collect();
    assert!(!followers.is_empty(), "a node leads no group");
    for id in followers {
        let statuses: Vec<_> = (0..4).map(|number| cluster.status(cluster.leader(number), number)).collect();
        cluster.crash(id);
        cluster.advance(SECOND);
        cluster.restart(id);
        cluster.advance(5 * SECOND);
        cluster.assert_quiescent();
        for (of, before) in (0..4).zip(statuses) {
            assert_eq!(cluster.status(before.id.get(), of).term, before.term, "nobody was deposed");
            assert_eq!(cluster.status(id, of).leader, Some(before.id));
        }
    }
}

#[test]
fn quick_restart_of_the_leader_triggers_an_election() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (id, number) = led_group(&cluster);
    cluster.restart(id);
    cluster.advance(5 * SECOND);
    cluster.assert_quiescent();
    cluster.add(id, number, 3);
    assert!(leaders(&cluster).len() == 4);
}

#[test]
fn heartbeat_of_a_new_incarnation_wakes_led_groups() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (leader, number) = led_group(&cluster);
    let follower = cluster.followers(number)[0];
    let message = Message::Heartbeat { incarnation: 77, quiescent_count: 4 };
    cluster.receive(leader, follower, message);
    for other in 0..4 {
        let expected = cluster.leader(other) != leader && cluster.leader(other) != follower;
        assert_eq!(cluster.node(follower).is_quiescent(group(other)), expected, "group {other}");
    }
    cluster.advance(5 * SECOND);
    cluster.assert_quiescent();
}

#[test]
fn heartbeat_of_a_new_incarnation_wakes_followed_groups() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (leader, number) = led_group(&cluster);
    let follower = cluster.followers(number)[0];
    for incarnation in [1, 2] {
        cluster.receive(follower, leader, Message::Heartbeat { incarnation, quiescent_count: 4 });
    }
    assert!(!cluster.node(leader).is_quiescent(group(number)), "it may know nobody");
}

#[test]
fn former_members_make_room_for_a_new_one() {
    let mut cluster = Cluster::quiescent(four_groups);
    for former in 4..=1_000 {
        let message = Message::Heartbeat { incarnation: 1, quiescent_count: 0 };
        cluster.receive(former, NODES[0], message);
    }
    assert_eq!(cluster.node(NODES[0]).counters().unknown_nodes, 0);
    cluster.advance(5 * SECOND);
    cluster.assert_quiescent();
}

#[test]
fn repeated_count_mismatch_wakes_the_group() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (leader, number) = led_group(&cluster);
    let follower = cluster.followers(number)[0];
    let incarnation = cluster.sent_incarnation(leader).expect("it sends heartbeats");
    let led = (0..4).filter(|&of| cluster.leader(of) == leader).count() as u64;
    for _ in 0..4 {
        let message = Message::Heartbeat { incarnation, quiescent_count: led - 1 };
        cluster.receive(leader, follower, message);
        assert!(cluster.node(follower).is_quiescent(group(number)), "what wakes it may be on its way");
    }
    let message = Message::Heartbeat { incarnation, quiescent_count: led - 1 };
    cluster.receive(leader, follower, message);
    assert!(!cluster.node(follower).is_quiescent(group(number)));
}

#[test]
fn partitioned_quiescent_leader_serves_no_stale_read() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (old, number) = led_group(&cluster);
    let is_dropped = move |envelope: &Envelope| envelope.from == old || envelope.to == old;
    let leads = |cluster: &Cluster, id| cluster.status(id, number).role == Role::Leader;
    let has_new = |cluster: &Cluster| NODES.into_iter().find(|&id| id != old && leads(cluster, id));
    while has_new(&cluster).is_none() {
        cluster.advance_dropping(Duration::from_millis(10), is_dropped);
    }
    let new = has_new(&cluster).expect("the others elected one");
    let ticket = cluster.submit(new, number, add(9));
    cluster.run_dropping(is_dropped);
    assert!(cluster.host(new).outcomes.contains_key(&ticket));
    assert!(leads(&cluster, old) && cluster.node(old).is_quiescent(group(number)), "it has not noticed yet");
    // A read there wakes it, and finds nobody to confirm it.
    let ticket = cluster.submit(old, number, replicated::Request::Query(()));
    cluster.advance_dropping(Duration::from_millis(100), is_dropped);
    assert!(!cluster.host(old).outcomes.contains_key(&ticket));
    cluster.advance(Duration::from_secs(2));
    assert_outcome!(cluster, old, ticket, Outcome::Queried(9));
    cluster.advance(5 * SECOND);
    cluster.assert_quiescent();
}

#[test]
fn quiescent_leader_without_a_quorum_steps_down() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (old, number) = led_group(&cluster);
    let is_dropped = move |envelope: &Envelope| envelope.from == old || envelope.to == old;
    cluster.advance_dropping(Duration::from_millis(1_300), is_dropped);
    assert_ne!(cluster.status(old, number).role, Role::Leader);
    let new = cluster.leader(number);
    cluster.advance(3 * SECOND);
    cluster.assert_quiescent();
    assert_eq!(cluster.status(old, number).leader, Some(node(new)));
}

/// Two followers have nothing to say to each other after an election.
#[test]
fn followers_do_not_take_each_other_for_silent() {
    for idle_timeout in [Duration::from_millis(120), Duration::MAX] {
        let mut cluster = Cluster::new(|id| Settings { idle_timeout, ..settings(id, 1) });
        cluster.advance(5 * SECOND);
        let (leader, [asking, _]) = (cluster.leader(0), cluster.followers(0));
        // It asks the other follower for its vote, who refuses.
        cluster.advance_dropping(SECOND, |envelope| envelope.is_between(leader, asking));
        cluster.advance(60 * SECOND);
        for own in NODES {
            let silent: Vec<_> =
                cluster.node(own).silent_peers().filter(|(_, silence)| *silence > SECOND).collect();
            assert_eq!(silent, [], "as node {own} sees it");
        }
    }
}

#[test]
fn lost_quiesce_to_one_follower_keeps_the_leader() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (leader, number) = led_group(&cluster);
    let [first, second] = cluster.followers(number);
    let term = cluster.status(leader, number).term;
    cluster.submit(leader, number, add(1));
    cluster.advance_dropping(Duration::from_millis(300), |envelope| {
        envelope.is_quiesce() && envelope.to == first
    });
    assert!(
        cluster.node(leader).is_quiescent(group(number)) && cluster.node(second).is_quiescent(group(number))
    );
    assert!(!cluster.node(first).is_quiescent(group(number)));
    cluster.advance(5 * SECOND);
    cluster.assert_quiescent();
    assert_eq!(cluster.status(leader, number).term, term);
}

#[test]
fn lost_quiesce_to_all_followers_ends_quiescent_again() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (leader, number) = led_group(&cluster);
    cluster.submit(leader, number, add(1));
    cluster.advance_dropping(Duration::from_millis(300), Envelope::is_quiesce);
    assert!(cluster.node(leader).is_quiescent(group(number)));
    assert!(cluster.followers(number).into_iter().all(|id| !cluster.node(id).is_quiescent(group(number))));
    cluster.advance(5 * SECOND);
    cluster.assert_quiescent();
    let leader = cluster.leader(number);
    assert_eq!(cluster.add(leader, number, 1), 2);
}

#[test]
fn follower_quiesces_only_in_the_leaders_state() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (leader, number) = led_group(&cluster);
    let follower = cluster.followers(number)[0];
    cluster.add(leader, number, 1);
    cluster.assert_quiescent();
    let status = cluster.status(leader, number);
    let incarnation = cluster.sent_incarnation(leader).expect("it sends heartbeats");
    let at = |term: u64, index: u64| Position { term: Term::new(term), index: Index::new(index) };
    let (term, last) = (status.term.get(), status.last.get());
    let wrong = [
        (term, at(term, last - 1)),
        (term, at(term, last + 1)),
        (term + 1, at(term, last)),
        (term, at(term - 1, last)),
    ];
    for (say, (term, last)) in wrong.into_iter().enumerate() {
        // The request wakes the group.
        let ticket = cluster.submit(follower, number, replicated::Request::Query(()));
        cluster.run();
        assert!(cluster.host(follower).outcomes.remove(&ticket).is_some());
        let groups = [QuiescentGroup { group: group(number), term: Term::new(term), last }];
        let message = Message::Quiesce { incarnation, groups: Batch::from_slice(&groups) };
        cluster.receive(leader, follower, message);
        cluster.drain(follower);
        assert!(!cluster.node(follower).is_quiescent(group(number)), "{say}");
    }
    let groups = [QuiescentGroup { group: group(number), term: status.term, last: at(term, last) }];
    let message = || Message::Quiesce { incarnation, groups: Batch::from_slice(&groups) };
    let other = cluster.followers(number)[1];
    cluster.receive(other, follower, message());
    cluster.drain(follower);
    assert!(!cluster.node(follower).is_quiescent(group(number)), "somebody else says so");
    cluster.receive(leader, follower, message());
    cluster.drain(follower);
    assert!(cluster.node(follower).is_quiescent(group(number)));
}

#[test]
fn late_quiesce_does_not_hold_back_a_follower() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (leader, number) = led_group(&cluster);
    let follower = cluster.followers(number)[0];
    cluster.submit(leader, number, add(1));
    cluster.advance(SECOND);
    let quiesces: Vec<_> =
        cluster.sent.iter().filter(|sent| sent.is_quiesce() && sent.to == follower).cloned().collect();
    cluster.submit(leader, number, add(1));
    let entry_is_lost = move |envelope: &Envelope| envelope.to == follower && envelope.is_of(number);
    cluster.advance_dropping(Duration::from_millis(10), entry_is_lost);
    quiesces.iter().for_each(|quiesce| cluster.deliver(quiesce));
    assert!(cluster.node(follower).is_quiescent(group(number)), "it has heard nothing else");
    cluster.advance(5 * SECOND);
    cluster.assert_quiescent();
    assert_eq!(cluster.node(follower).get(group(number)).map(|member| member.application().total), Some(2));
}

#[test]
fn pre_vote_wakes_the_group_and_keeps_the_leader() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (leader, number) = led_group(&cluster);
    let [first, second] = cluster.followers(number);
    let term = cluster.status(leader, number).term;
    // It is cut off from its leader's node alone, for longer than it waits for it.
    let is_dropped = move |envelope: &Envelope| envelope.is_between(leader, first);
    cluster.advance_dropping(Duration::from_millis(900), is_dropped);
    assert!(!cluster.node(first).is_quiescent(group(number)));
    assert!(!cluster.node(second).is_quiescent(group(number)), "it received a request for a vote");
    assert_eq!(cluster.status(leader, number).term, term);
    cluster.advance(5 * SECOND);
    cluster.assert_quiescent();
}

#[test]
fn partial_partition_ends_with_a_leader() {
    let mut cluster = Cluster::quiescent(four_groups);
    let (leader, number) = led_group(&cluster);
    let [first, second] = cluster.followers(number);
    let is_dropped = move |envelope: &Envelope| envelope.is_between(leader, first);
    cluster.advance_dropping(10 * SECOND, is_dropped);
    let ticket = cluster.submit(second, number, add(1));
    cluster.advance_dropping(3 * SECOND, is_dropped);
    assert_outcome!(cluster, second, ticket, Outcome::Applied { .. });
    cluster.advance(5 * SECOND);
    cluster.assert_quiescent();
}

#[test]
fn paused_node_rejoins() {
    let mut cluster = Cluster::quiescent(four_groups);
    for id in NODES {
        // Nothing reaches it, and it is not woken.
        cluster.host(id).is_paused = true;
        let paused = move |envelope: &Envelope| envelope.to == id;
        cluster.advance_dropping(10 * SECOND, paused);
        cluster.host(id).is_paused = false;
        cluster.advance(5 * SECOND);
        cluster.assert_quiescent();
        for number in 0..4 {
            let statuses =
                NODES.map(|id| (cluster.status(id, number).leader, cluster.status(id, number).term));
            assert!(statuses.iter().all(|status| *status == statuses[0]), "{statuses:?}");
        }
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
    node.request(now, request).expect("there is room");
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
        matches!(envelope.decoded(), Message::Group { message: replicated::Message::Forward(_), .. })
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
fn patient(id: u64) -> Settings<replicated::Settings<Space>> {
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
    let mut cluster = Cluster::quiescent(patient);
    let (leader, behind) = (cluster.leader(0), cluster.followers(0)[0]);
    cluster.submit(leader, 0, add(1));
    cluster.advance_dropping(SECOND, |envelope| envelope.to == behind && has_entries(envelope));
    assert!(!cluster.sent.iter().any(Envelope::is_quiesce));
    cluster.advance(5 * SECOND);
    cluster.assert_quiescent();
}

#[test]
fn leader_stays_active_while_a_reply_is_on_its_way() {
    let mut cluster = Cluster::quiescent(patient);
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
    let mut cluster = Cluster::quiescent(patient);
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
