//! Appends, commitment and truncation.

use super::*;

/// Raft, figure 8; logcabin#44: an entry of an earlier term was committed by counting replicas.
#[test]
fn figure_8_earlier_terms_do_not_commit_by_counting() {
    let mut cluster = Cluster::with(5, |config| config.check_quorum = false);
    // (a) S1 leads term 1 and replicates 22 only to S2.
    cluster.elect(1);
    cluster.propose(1, 22);
    cluster.run_dropping(|envelope| envelope.to != 2);
    // (b) S3 and S4 elect S5, which appends 33 and sends nothing.
    cluster.restart(1);
    cluster.expire(5);
    cluster.run_dropping(|envelope| {
        [1, 2].contains(&envelope.to) || matches!(envelope.message(), Message::AppendEntries { .. })
    });
    assert_eq!(leader(&cluster), Some(5));
    cluster.propose(5, 33);
    cluster.in_flight.clear();
    cluster.restart(5);
    // (c) S1 is elected again and replicates 22 to S3. A majority has it, but it is not committed.
    cluster.now = cluster.now.after(Duration::from_secs(1));
    for _ in 0..6 {
        cluster.expire(1);
        cluster.run_dropping(|envelope| {
            let entries = match envelope.message() {
                Message::AppendEntries { entries, .. } => !entries.is_empty(),
                _ => false,
            };
            envelope.to == 5 || envelope.from == 5 || entries
        });
        if cluster.node(1).status().role == Role::Leader {
            break;
        }
    }
    assert_eq!(leader(&cluster), Some(1));
    let current = cluster.node(1).status().term.get();
    deliver_as(
        &mut cluster,
        3,
        1,
        Message::AppendEntriesReply { term: term(current), matched: Index::new(2), round: Round::default() },
    );
    deliver_as(
        &mut cluster,
        2,
        1,
        Message::AppendEntriesReply { term: term(current), matched: Index::new(2), round: Round::default() },
    );
    assert!(
        cluster.node(1).status().commit < Index::new(2),
        "an entry of term 1 does not commit by counting"
    );
    // (e) Once a majority has an entry of S1's own term, all earlier entries are committed too.
    let own = cluster.node(1).status().last;
    for id in [2, 3] {
        deliver_as(
            &mut cluster,
            id,
            1,
            Message::AppendEntriesReply { term: term(current), matched: own, round: Round::default() },
        );
    }
    assert_eq!(cluster.node(1).status().commit, own);
    assert_eq!(cluster.values(1), [22]);
}

/// openraft 9540c904, CCF rollback_safety: a delayed, short append truncated later entries.
#[test]
fn stale_append_does_not_truncate() {
    let mut cluster = Cluster::new(3);
    let entries: Vec<_> = (1..=5).map(|value| entry(1, value)).collect();
    deliver_as(&mut cluster, 1, 2, append_entries(1, Position::ORIGIN, &entries, 5));
    cluster.sync(2);
    assert_eq!(cluster.values(2), [1, 2, 3, 4, 5]);
    deliver_as(&mut cluster, 1, 2, append_entries(1, Position::ORIGIN, &entries[..2], 5));
    assert_eq!(cluster.node(2).status().last.get(), 5);
}

#[test]
fn conflicting_entry_truncates_the_rest_of_the_log() {
    let mut cluster = Cluster::new(3);
    let entries: Vec<_> = (1..=5).map(|value| entry(1, value)).collect();
    deliver_as(&mut cluster, 1, 2, append_entries(1, Position::ORIGIN, &entries, 2));
    cluster.sync(2);
    deliver_as(&mut cluster, 3, 2, append_entries(2, position(1, 3), &[entry(2, 44)], 2));
    cluster.sync(2);
    assert_eq!(cluster.node(2).status().last.get(), 4);
    deliver_as(&mut cluster, 3, 2, append_entries(2, position(2, 4), &[], 4));
    assert_eq!(cluster.values(2), [1, 2, 3, 44]);
}

#[test]
fn conflicting_entry_that_does_not_fit_removes_nothing() {
    let mut cluster = Cluster::new(3);
    let noops = vec![Entry { term: term(1), content: Content::Noop }; 63];
    deliver_as(&mut cluster, 1, 2, append_entries(1, Position::ORIGIN, &noops, 0));
    deliver_as(&mut cluster, 3, 2, append_entries(2, position(1, 62), &[entry(2, 44)], 0));
    assert_eq!(cluster.node(2).status().last.get(), 63);
}

#[test]
fn mismatched_append_is_rejected_without_side_effects() {
    let mut cluster = Cluster::new(3);
    deliver_as(&mut cluster, 1, 2, append_entries(1, Position::ORIGIN, &[entry(1, 1), entry(1, 2)], 0));
    cluster.sync(2);
    cluster.in_flight.clear();
    for prev in [position(2, 2), position(1, 3), position(3, 9)] {
        deliver_as(&mut cluster, 1, 2, append_entries(3, prev, &[entry(3, 9)], 9));
        cluster.sync(2);
        let answers = take_sent(&mut cluster, 2, 1);
        assert!(
            answers.iter().any(|answer| {
                matches!(answer.message(), Message::AppendEntriesConflict { prev_index: at, .. }
                        if at == prev.index)
            }),
            "{prev}"
        );
        assert!(!answers.iter().any(|answer| matches!(answer.message(), Message::AppendEntriesReply { .. })));
        assert_eq!(cluster.node(2).status().commit.get(), 0);
        assert_eq!(cluster.node(2).status().last.get(), 2);
    }
}

#[test]
fn committed_entries_are_never_truncated() {
    let mut cluster = Cluster::new(3);
    deliver_as(&mut cluster, 1, 2, append_entries(1, Position::ORIGIN, &[entry(1, 1), entry(1, 2)], 2));
    cluster.sync(2);
    deliver_as(&mut cluster, 3, 2, append_entries(2, position(1, 1), &[entry(2, 66)], 2));
    assert_eq!(cluster.node(2).counters().invalid_messages, 1);
    assert_eq!((cluster.node(2).status().last.get(), cluster.values(2)), (2, vec![1, 2]));
}

/// Entries in a snapshot are not compared, but the last one is known. A following entry of an earlier term
/// would be an error at the next restart.
#[test]
fn log_after_a_snapshot_never_has_an_earlier_term() {
    let mut cluster = Cluster::new(3);
    deliver_as(&mut cluster, 1, 2, append_entries(2, Position::ORIGIN, &[entry(2, 1), entry(2, 2)], 2));
    cluster.sync(2);
    cluster.compact(2, 8);
    deliver_as(&mut cluster, 1, 2, append_entries(2, position(1, 1), &[entry(1, 66), entry(1, 67)], 2));
    cluster.sync(2);
    assert_eq!(cluster.node(2).counters().invalid_messages, 1);
    assert_eq!(cluster.node(2).status().last.get(), 2);
    cluster.restart(2);
}

/// Raft, figure 2: the leader's commit index applies only to entries that match the leader's log, not to the
/// whole log of the follower.
#[test]
fn follower_commits_only_entries_matching_the_leader() {
    let mut cluster = Cluster::new(3);
    let entries: Vec<_> = (1..=5).map(|value| entry(1, value)).collect();
    deliver_as(&mut cluster, 1, 2, append_entries(1, Position::ORIGIN, &entries, 0));
    cluster.sync(2);
    deliver_as(&mut cluster, 3, 2, append_entries(2, position(1, 2), &[], 5));
    cluster.sync(2);
    assert_eq!((cluster.node(2).status().commit.get(), cluster.values(2)), (2, vec![1, 2]));
}

/// CCF#5325, raft.tla#18: a delayed acknowledgement or rejection lowered the match index.
#[test]
fn stale_replies_do_not_lower_the_match_index() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    for value in 1..=6 {
        cluster.propose(1, value);
    }
    cluster.in_flight.clear();
    let first_term = term(1);
    let accepted = |matched| Message::AppendEntriesReply {
        term: first_term,
        matched: Index::new(matched),
        round: Round::default(),
    };
    deliver_as(&mut cluster, 2, 1, accepted(7));
    assert_eq!(cluster.node(1).status().commit.get(), 7);
    deliver_as(&mut cluster, 2, 1, accepted(3));
    let rejected = Message::AppendEntriesConflict {
        term: first_term,
        prev_index: Index::new(2),
        hint: position(0, 0),
        round: Round::default(),
    };
    deliver_as(&mut cluster, 2, 1, rejected);
    assert_eq!(cluster.node(1).status().commit.get(), 7);
    cluster.in_flight.clear();
    cluster.propose(1, 99);
    let sent = take_sent(&mut cluster, 1, 2);
    let prevs: Vec<_> = sent
        .iter()
        .filter_map(|envelope| match envelope.message() {
            Message::AppendEntries { prev_log, .. } => Some(prev_log.index.get()),
            _ => None,
        })
        .collect();
    assert!(
        !prevs.is_empty() && prevs.iter().all(|&prev| prev >= 7),
        "matched entries are not sent again: {prevs:?}"
    );
}

/// The indexes that node `from` has acknowledged.
fn acknowledged_indexes(cluster: &mut Cluster, from: u64, to: u64) -> Vec<u64> {
    let matched = |envelope: &Envelope| match envelope.message() {
        Message::AppendEntriesReply { matched, .. } => Some(matched.get()),
        _ => None,
    };
    take_sent(cluster, from, to).iter().filter_map(matched).collect()
}

#[test]
fn follower_acknowledges_only_durable_entries() {
    let mut cluster = Cluster::new(3);
    deliver_as(&mut cluster, 1, 2, append_entries(1, Position::ORIGIN, &[], 0));
    cluster.sync(2);
    cluster.in_flight.clear();
    deliver_as(&mut cluster, 1, 2, append_entries(1, Position::ORIGIN, &[entry(1, 1), entry(1, 2)], 0));
    assert_eq!(acknowledged_indexes(&mut cluster, 2, 1), [0], "the reply acknowledges nothing");
    cluster.sync(2);
    assert_eq!(acknowledged_indexes(&mut cluster, 2, 1), [2]);
}

#[test]
fn follower_acknowledges_only_entries_matching_the_leader() {
    let mut cluster = Cluster::new(3);
    let entries: Vec<_> = (1..=5).map(|value| entry(1, value)).collect();
    deliver_as(&mut cluster, 1, 2, append_entries(1, Position::ORIGIN, &entries, 0));
    cluster.sync(2);
    deliver_as(&mut cluster, 3, 2, append_entries(2, position(1, 2), &[], 0));
    cluster.sync(2);
    assert_eq!(acknowledged_indexes(&mut cluster, 2, 3), [2], "only matching entries are acknowledged");
}

#[test]
fn reply_waits_until_its_term_is_durable() {
    let mut cluster = Cluster::new(3);
    deliver_as(&mut cluster, 1, 2, append_entries(4, Position::ORIGIN, &[], 0));
    deliver_as(&mut cluster, 1, 2, append_entries(4, position(3, 3), &[], 0));
    assert!(cluster.in_flight.is_empty());
    cluster.sync(2);
    assert!(!cluster.in_flight.is_empty());
}

#[test]
fn stale_acknowledgement_does_not_undo_a_quorum() {
    let mut cluster = Cluster::new(5);
    cluster.elect(1);
    cluster.propose(1, 1);
    cluster.propose(1, 2);
    cluster.in_flight.clear();
    let accepted = |matched| Message::AppendEntriesReply {
        term: term(1),
        matched: Index::new(matched),
        round: Round::default(),
    };
    deliver_as(&mut cluster, 2, 1, accepted(3));
    deliver_as(&mut cluster, 2, 1, accepted(1));
    deliver_as(&mut cluster, 3, 1, accepted(3));
    assert_eq!(cluster.node(1).status().commit.get(), 3);
}

#[test]
fn acknowledgement_does_not_resend_in_flight_entries() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    for value in 1..=6 {
        cluster.propose(1, value);
    }
    cluster.in_flight.clear();
    let matched = Index::new(3);
    deliver_as(
        &mut cluster,
        2,
        1,
        Message::AppendEntriesReply { term: term(1), matched, round: Round::default() },
    );
    cluster.propose(1, 99);
    let sent = take_sent(&mut cluster, 1, 2);
    assert!(!sent.is_empty());
    for envelope in sent {
        let Message::AppendEntries { prev_log, .. } = envelope.message() else { panic!("a leader appends") };
        assert_eq!(prev_log.index.get(), 7);
    }
}

/// cockroach#60612: the leader compared divergent logs one entry at a time, for hours.
#[test]
fn divergent_logs_converge_in_one_round_trip_per_term() {
    let mut cluster = Cluster::new(3);
    // Node 3 has 10 entries of each of the terms 1 to 3, which no other node has.
    for number in 1..=3_u64 {
        let prev = if number == 1 { Position::ORIGIN } else { position(number - 1, (number - 1) * 10) };
        let entries: Vec<_> = (0..10).map(|value| entry(number, value + 1)).collect();
        deliver_as(&mut cluster, 1, 3, append_entries(number, prev, &entries, 0));
        cluster.sync(3);
    }
    // The others have 30 entries of term 4.
    let entries: Vec<_> = (100..130).map(|value| entry(4, value)).collect();
    for (from, to) in [(2, 1), (1, 2)] {
        deliver_as(&mut cluster, from, to, append_entries(4, Position::ORIGIN, &entries, 0));
        cluster.sync(to);
    }
    cluster.in_flight.clear();
    cluster.now = cluster.now.after(Duration::from_secs(2));
    cluster.elect(1);
    let probes = cluster.sent.len();
    cluster.advance(Duration::from_secs(1));
    assert_eq!(cluster.values(3), cluster.values(1));
    assert!(cluster.sent.len() - probes < 100, "{} messages", cluster.sent.len() - probes);
}

/// openraft#511: entries in a snapshot were mistaken for a conflict.
#[test]
fn append_before_the_snapshot_does_not_truncate() {
    let mut cluster = Cluster::new(3);
    let entries: Vec<_> = (1..=10).map(|value| entry(1, value)).collect();
    deliver_as(&mut cluster, 1, 2, append_entries(1, Position::ORIGIN, &entries, 10));
    cluster.sync(2);
    cluster.compact(2, 8);
    cluster.in_flight.clear();
    deliver_as(&mut cluster, 1, 2, append_entries(1, Position::ORIGIN, &entries[..5], 10));
    deliver_as(&mut cluster, 1, 2, append_entries(1, position(1, 7), &[], 10));
    assert_eq!((cluster.node(2).status().last.get(), cluster.node(2).status().commit.get()), (10, 10));
    let replies = take_sent(&mut cluster, 2, 1);
    assert!(
        replies.iter().all(|envelope| !matches!(envelope.message(), Message::AppendEntriesConflict { .. }))
    );
}

/// openraft#1125, etcd#14370: a leader counted entries that were not durable on its own disk.
#[test]
fn leader_counts_only_its_durable_entries() {
    let mut cluster = Cluster::new(2);
    cluster.elect(1);
    cluster.run();
    cluster.host(1).is_disk_stalled = true;
    cluster.propose(1, 7);
    cluster.run();
    assert_eq!(cluster.node(2).status().last.get(), 2, "the entry was sent before it was durable");
    assert_eq!(cluster.node(1).status().commit.get(), 1);
    cluster.sync(1);
    cluster.run();
    assert_eq!(cluster.values(2), [7]);
}

/// etcd async storage writes, cockroach#124440: a late receipt confirmed the entries that had replaced its
/// own.
#[test]
fn receipt_of_overwritten_entries_acknowledges_nothing() {
    let mut cluster = Cluster::new(3);
    cluster.host(2).is_disk_stalled = true;
    deliver_as(&mut cluster, 1, 2, append_entries(1, Position::ORIGIN, &[entry(1, 1), entry(1, 2)], 0));
    let early = cluster.sync_without_receipt(2).expect("the node has written a record");
    deliver_as(&mut cluster, 3, 2, append_entries(2, Position::ORIGIN, &[entry(2, 8), entry(2, 9)], 0));
    cluster.in_flight.clear();
    cluster.handle(2, Input::Saved(early));
    cluster.poll(2);
    let accepted = |envelope: &Envelope| {
        matches!(envelope.message(), Message::AppendEntriesReply { matched, .. }
            if matched.get() > 0)
    };
    assert!(!take_sent(&mut cluster, 2, 3).iter().any(accepted));
    cluster.sync(2);
    assert!(take_sent(&mut cluster, 2, 3).iter().any(accepted));
}

#[test]
fn receipts_differ_when_seeds_equal_node_ids() {
    let ids = [1, 2, 3].map(NodeId::new);
    let mut nodes = ids.map(|id| {
        let config = quorate::raft::Config::new(id, &ids);
        support::Node::new(config, id.get(), start_time()).expect("valid settings")
    });
    let ask =
        Message::RequestVote { term: term(2), last_log: Position::ORIGIN, campaign: Campaign::Election };
    let mut receipts = Vec::new();
    for at in [1, 2] {
        nodes[at].handle(start_time(), Input::Message { from: ids[0], message: ask });
        let Some(quorate::Output::Save(save)) = nodes[at].poll() else { panic!("the vote is written") };
        receipts.push(save.split().1.assert_durable());
    }
    let foreign = receipts.pop().expect("two writes were issued");
    nodes[1].handle(start_time(), Input::Saved(foreign));
    assert_eq!(nodes[1].counters().foreign_receipts, 1);
}

#[test]
fn receipt_of_an_earlier_incarnation_is_dropped() {
    let mut cluster = Cluster::new(3);
    deliver_as(
        &mut cluster,
        1,
        2,
        Message::RequestVote { term: term(2), last_log: Position::ORIGIN, campaign: Campaign::Election },
    );
    let stale = cluster.host(2).pending.pop().expect("the vote is written").1.assert_durable();
    cluster.restart(2);
    deliver_as(
        &mut cluster,
        1,
        2,
        Message::RequestVote { term: term(2), last_log: Position::ORIGIN, campaign: Campaign::Election },
    );
    cluster.handle(2, Input::Saved(stale));
    cluster.poll(2);
    assert!(cluster.in_flight.is_empty(), "the vote of this run is not durable");
    assert_eq!(cluster.node(2).counters().foreign_receipts, 1);
}

/// etcd#16220, #17081: a follower lost acknowledged entries, and the commit index beyond its log made it
/// crash after every restart.
#[test]
fn leader_survives_a_follower_that_lost_acknowledged_entries() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    for value in 1..=5 {
        cluster.propose(1, value);
    }
    cluster.run();
    // A rejection from before the acknowledgements, which was delayed.
    let rejection = Message::AppendEntriesConflict {
        term: term(1),
        prev_index: Index::new(2),
        hint: Position::ORIGIN,
        round: Round::default(),
    };
    deliver_as(&mut cluster, 2, 1, rejection);
    assert_eq!(cluster.node(1).outdated_followers().count(), 0);
    let durable = cluster.host(2).disk.log.len() - 3;
    cluster.host(2).disk.durable = durable;
    cluster.restart(2);
    cluster.advance(Duration::from_secs(1));
    assert_eq!(cluster.node(1).outdated_followers().collect::<Vec<_>>(), [node(2)]);
    deliver_as(
        &mut cluster,
        2,
        1,
        Message::AppendEntriesReply { term: term(1), matched: Index::new(500), round: Round::default() },
    );
    assert_eq!(cluster.node(1).counters().invalid_messages, 1);
    assert!(cluster.node(2).status().commit <= cluster.node(2).status().last);
}

/// `quorate-sim explore --workload members` found it: a restart makes a follower forget the heartbeat round
/// of its rejection, so the acknowledgement after it has an earlier round.
#[test]
fn rejection_from_before_a_restart_does_not_prove_lost_entries() {
    let take = |cluster: &mut Cluster, from: u64, to: u64| {
        let is_sent = |envelope: &Envelope| (envelope.from, envelope.to) == (from, to);
        let at = cluster.in_flight.iter().position(is_sent).expect("the message is in flight");
        cluster.in_flight.remove(at)
    };
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.propose(1, 7);
    let append = take(&mut cluster, 1, 2);
    // A read starts the next round, and an append of that round overtakes the entry.
    cluster.offer(1, Request::Read).expect("reads are never refused");
    cluster.poll(1);
    let _heartbeat = take(&mut cluster, 1, 2);
    cluster.propose(1, 8);
    let next_append = take(&mut cluster, 1, 2);
    cluster.deliver(&next_append);
    let rejection = take(&mut cluster, 2, 1);
    cluster.restart(2);
    cluster.deliver(&append);
    let acknowledgement = take(&mut cluster, 2, 1);
    assert!(matches!(rejection.message(), Message::AppendEntriesConflict { .. }));
    assert!(matches!(acknowledgement.message(), Message::AppendEntriesReply { .. }));
    cluster.deliver(&acknowledgement);
    cluster.deliver(&rejection);
    assert_eq!(cluster.node(1).outdated_followers().count(), 0);
}

/// etcd-io/raft#138, redpanda#31642: a follower applied entries only when the next message arrived.
#[test]
fn follower_applies_committed_entries_once_durable() {
    let mut cluster = Cluster::new(3);
    cluster.host(2).is_disk_stalled = true;
    deliver_as(&mut cluster, 1, 2, append_entries(1, Position::ORIGIN, &[entry(1, 5)], 1));
    assert!(cluster.values(2).is_empty());
    cluster.sync(2);
    assert_eq!(cluster.values(2), [5]);
}

/// cockroach#27772: the log grew without limit while there was no quorum.
#[test]
fn heartbeat_that_overtakes_entries_is_not_rejected() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.propose(1, 22);
    cluster.sent.clear();

    let is_append = |sent: &Envelope| matches!(sent.message(), Message::AppendEntries { .. });
    cluster.advance_dropping(Duration::from_millis(300), is_append);
    let is_heartbeat = |sent: &Envelope| matches!(sent.message(), Message::Heartbeat { .. });
    let is_conflict = |sent: &Envelope| matches!(sent.message(), Message::AppendEntriesConflict { .. });
    assert!(cluster.sent.iter().any(is_heartbeat));
    assert!(!cluster.sent.iter().any(is_conflict));
}

#[test]
fn leader_without_a_quorum_refuses_when_its_log_is_full() {
    let mut cluster = Cluster::with(3, |config| config.check_quorum = false);
    cluster.elect(1);
    let refused = (0..10_000).filter(|_| cluster.offer(1, Request::Propose(1)).is_err()).count();
    assert!(refused > 9_900);
    assert!(cluster.node(1).window_usage().0 <= 64);
}

#[test]
fn full_logs_leave_space_for_new_leaders() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    while cluster.offer(1, Request::Propose(1)).is_ok() {}
    cluster.wake(1);
    // The entries arrive and the replies do not. Each leader fails before it can commit.
    cluster.run_dropping(|envelope| matches!(envelope.message(), Message::AppendEntriesReply { .. }));
    for id in [2, 3, 1, 2, 3] {
        cluster.now = cluster.now.after(Duration::from_secs(2));
        cluster.expire(id);
        cluster.run_dropping(|envelope| {
            matches!(envelope.message(), Message::AppendEntriesReply { .. } | Message::AppendEntries { .. })
        });
    }
    cluster.advance(Duration::from_secs(5));
    let leads = leader(&cluster).expect("the cluster has a leader");
    assert!(cluster.node(leads).status().commit.get() > 50, "all entries in the window are committed");
}

/// Fills all logs with uncommitted entries, and lets twenty leaders in a row replicate their first entry and
/// fail.
fn cluster_after_failed_leaders() -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    while cluster.offer(1, Request::Propose(1)).is_ok() {}
    cluster.wake(1);
    let is_reply = |envelope: &Envelope| matches!(envelope.message(), Message::AppendEntriesReply { .. });
    cluster.run_dropping(is_reply);
    for id in [2, 3, 1].into_iter().cycle().take(20) {
        (1..=3).for_each(|id| cluster.restart(id));
        cluster.expire(id);
        cluster.run_dropping(is_reply);
        assert_eq!(leader(&cluster), Some(id));
    }
    (1..=3).for_each(|id| cluster.restart(id));
    assert_eq!(cluster.node(1).window_usage().0, 64);
    cluster
}

#[test]
fn any_number_of_leaders_may_fail_with_a_full_log() {
    let mut cluster = cluster_after_failed_leaders();
    cluster.host(3).is_paused = true;
    cluster.elect(1);
    (1..=2).for_each(|id| _ = cluster.compact(id, 20));
    cluster.advance(Duration::from_secs(1));
    assert_eq!(cluster.node(2).status().applied, Index::new(65), "the placeholder and an empty entry");
    cluster.propose(1, 2);
    cluster.run();
    assert_eq!(cluster.values(2), [[1; 55].as_slice(), &[2]].concat());
}

#[test]
fn placeholder_is_committed_only_by_a_later_entry() {
    let mut cluster = cluster_after_failed_leaders();
    cluster.elect(1);
    assert_eq!(cluster.node(1).status().commit, Index::new(63));
    // The next leader does not know of this commit, and replaces entry 64.
    (2..=3).for_each(|id| cluster.restart(id));
    cluster.elect(2);
    assert_eq!(cluster.node(1).status().leader, Some(node(2)));
    assert_eq!(cluster.node(1).counters().invalid_messages, 0);
}

#[test]
fn a_stopped_follower_costs_only_heartbeats() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.host(3).is_paused = true;
    cluster.advance(Duration::from_secs(2));

    let (appends, chunks) = (Cell::new(0), Cell::new(0));
    let count = |envelope: &Envelope| {
        if envelope.to == 3 {
            let of_its_kind = match envelope.message() {
                Message::InstallSnapshot { .. } => &chunks,
                _ => &appends,
            };
            of_its_kind.set(of_its_kind.get() + 1);
        }
        false
    };
    for value in 1..=200 {
        cluster.propose(1, value);
        cluster.run_dropping(count);
        if value % 20 == 0 {
            cluster.compact(1, 1000);
            cluster.compact(2, 1000);
        }
    }
    assert_eq!(appends.get(), 0, "no time has passed, so no heartbeat is due");
    cluster.advance_dropping(Duration::from_secs(60), count);
    assert!(appends.get() > 100, "{} heartbeats in a minute", appends.get());
    assert!(chunks.get() <= 1, "{} snapshot chunks are read from the disk", chunks.get());

    cluster.restart(3);
    cluster.advance(Duration::from_secs(10));
    assert_eq!(cluster.node(3).applied(), cluster.node(1).applied());
}
