//! Quiescent groups under crashes, partitions and lost messages.

use super::*;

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
fn former_members_are_dropped_for_a_new_one() {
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

/// A quiescent group frees the entries before its snapshot. A follower that lacks them then needs a snapshot
/// with the state, which the leader has to write first.
#[test]
fn group_stays_awake_if_freeing_its_log_makes_a_snapshot_due() {
    let mut cluster = Cluster::quiescent(|id| {
        let mut settings = group_settings(id);
        settings.is_state_durable = true;
        settings.snapshot_entries = 16;
        settings.raft.trailing_entries = 16;
        // The leader sends few entries before it waits for a reply.
        settings.raft.append_bytes = 112;
        settings.raft.inflight_bytes = 112;
        // Raft counts on a follower for longer than its node counts as present.
        settings.raft.election_timeout = SECOND;
        Settings {
            heartbeat_interval: Duration::from_millis(20),
            liveness_timeout: Duration::from_millis(100),
            ..Settings::new([(group(0), settings)])
        }
    });
    let first_leader = cluster.leader(0);
    let [leader, laggard] = cluster.followers(0);

    // The laggard gets no entries, and only rejects those that do not follow its log.
    let last = cluster.status(laggard, 0).last;
    cluster.lose(move |sent| {
        let Message::Group { message: replicated::Message::Raft(message), .. } = sent.decoded() else {
            return false;
        };
        let is_append =
            matches!(message, raft::Message::AppendEntries { prev_log, .. } if prev_log.index <= last);
        sent.to == laggard && is_append
    });
    while cluster.host(leader).written_snapshots.is_empty() {
        cluster.add(first_leader, 0, 1);
    }
    cluster.act(first_leader, |groups, now| groups.transfer_leaderships(now, Some(node(leader))));
    cluster.run_millis(50);
    assert_eq!(cluster.leader(0), leader);
    assert_eq!(cluster.host(leader).written_snapshots.len(), 1);

    cluster.crash(laggard);
    cluster.advance(SECOND / 2);
    assert_eq!(cluster.host(leader).written_snapshots.len(), 2, "the leader writes one with the state");
    cluster.advance(10 * SECOND);
    assert!(cluster.node(leader).is_quiescent(group(0)));
}
