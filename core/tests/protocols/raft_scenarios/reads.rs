//! Linearizable reads.

use super::*;

/// etcd#7331, tikv#6340: a new leader served reads before it knew the commit index.
#[test]
fn new_leader_serves_reads_after_committing_in_its_term() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.propose(1, 7);
    // Node 2 has the entry but does not know that it is committed.
    cluster.run_dropping(|envelope| {
        envelope.to == 2
            && matches!(envelope.message(), Message::AppendEntries { entries, .. } if entries.is_empty())
    });
    cluster.now = cluster.now.after(Duration::from_secs(1));
    cluster.expire(2);
    cluster.run_dropping(|envelope| matches!(envelope.message(), Message::AppendEntries { .. }));
    assert_eq!(cluster.node(2).status().role, Role::Leader);
    cluster.offer(2, Request::Read).expect("reads are never refused");
    cluster.wake(2);
    cluster.advance(Duration::from_millis(500));
    let read_index = cluster.app(2).readable.pop().expect("the read is answered");
    assert!(read_index >= 3, "the read index covers the first entry of the term: {read_index}");
}

/// etcd#20418, sofa-jraft#24: a leader that had been paused served stale reads.
#[test]
fn paused_leader_does_not_serve_stale_reads() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.host(1).is_paused = true;
    cluster.advance(Duration::from_secs(2));
    let next = leader(&cluster).expect("another node leads");
    cluster.propose(next, 9);
    cluster.run();
    cluster.host(1).is_paused = false;
    cluster.offer(1, Request::Read).expect("reads are never refused");
    cluster.poll(1);
    assert!(cluster.app(1).readable.is_empty());
    cluster.advance(Duration::from_secs(2));
    let read_index = cluster.app(1).readable.pop().expect("the read is answered");
    assert!(cluster.node(next).status().commit.get() <= read_index);
    assert_eq!(cluster.values(1), [9]);
}

/// tikv#6348, restate#2950: a lost request or reply blocked the client for ever.
#[test]
fn lost_read_index_message_is_retried() {
    for lost_answer in [false, true] {
        let mut cluster = Cluster::new(3);
        cluster.elect(1);
        cluster.offer(2, Request::Read).expect("reads are never refused");
        cluster.poll(2);
        cluster.run_dropping(|envelope| match envelope.message() {
            Message::ReadIndex { .. } => !lost_answer,
            Message::ReadIndexReply { .. } => lost_answer,
            _ => false,
        });
        assert!(cluster.app(2).readable.is_empty());
        cluster.advance(Duration::from_millis(300));
        assert_eq!(cluster.app(2).readable.len(), 1);
    }
}

/// The old voters need three answers of four, and the new ones two of three: no later answer has to come.
#[test]
fn read_that_waits_for_a_removed_voter_is_answered_after_the_removal() {
    let mut cluster = Cluster::new(4);
    cluster.elect(1);
    let now = cluster.now;
    let removal = quorate::raft::MembershipChange::RemoveVoter(node(4));
    cluster.node_mut(1).change_membership(now, removal).expect("all nodes are up");
    cluster.wake(1);
    for append in take_sent(&mut cluster, 1, 3) {
        cluster.deliver(&append);
    }
    let acknowledgements = take_sent(&mut cluster, 3, 1);
    cluster.host(3).is_paused = true;
    cluster.host(4).is_paused = true;
    cluster.offer(1, Request::Read).expect("reads are never refused");
    cluster.wake(1);
    cluster.run();
    assert!(cluster.app(1).readable.is_empty(), "nodes 1 and 2 are no majority of the old voters");
    for acknowledgement in acknowledgements {
        cluster.deliver(&acknowledgement);
    }
    cluster.run();
    assert_eq!(cluster.app(1).readable.len(), 1);
}

#[test]
fn read_survives_a_leader_change() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.offer(2, Request::Read).expect("reads are never refused");
    cluster.host(1).is_paused = true;
    cluster.advance(Duration::from_secs(3));
    assert_eq!(cluster.app(2).readable.len(), 1);
}

/// etcd-io/raft#105, openraft#1788: a restarted node served reads with an old commit index.
#[test]
fn restarted_single_node_reads_all_acknowledged_writes() {
    let mut cluster = Cluster::new(1);
    cluster.elect(1);
    cluster.propose(1, 7);
    cluster.restart(1);
    cluster.offer(1, Request::Read).expect("reads are never refused");
    cluster.poll(1);
    assert!(cluster.app(1).readable.is_empty());
    cluster.advance(Duration::from_secs(1));
    let read_index = cluster.app(1).readable.pop().expect("the read is answered");
    assert!(read_index >= 2);
    assert_eq!(cluster.values(1), [7]);
}

#[test]
fn reply_to_an_earlier_heartbeat_does_not_confirm_a_read() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.advance(Duration::from_millis(61));
    cluster.wake(1);
    let now = cluster.now.after(Duration::from_millis(70));
    cluster.now = now;
    cluster.wake(1);
    let beats = std::mem::take(&mut cluster.in_flight);
    cluster.offer(1, Request::Read).expect("reads are never refused");
    cluster.poll(1);
    cluster.in_flight.clear();
    for beat in beats {
        cluster.deliver(&beat);
    }
    cluster.run();
    assert!(cluster.app(1).readable.is_empty(), "the heartbeats precede the read");
}

#[test]
fn read_index_reply_from_a_non_leader_is_ignored() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.offer(2, Request::Read).expect("reads are never refused");
    cluster.advance_dropping(Duration::from_millis(100), is_between(1, 2));
    deliver_as(&mut cluster, 3, 2, Message::ReadIndexReply { term: term(1), id: 1, index: Index::new(1) });
    assert!(cluster.app(2).readable.is_empty());
}

/// A durable checkpoint deletes all snapshots except one, so a chunk that was written before would be lost.
#[test]
fn chunk_is_dropped_until_the_checkpoint_is_durable() {
    let mut cluster = Cluster::new(3);
    let entries: Vec<_> = (1..=20).map(|value| entry(1, value)).collect();
    deliver_as(&mut cluster, 1, 2, append_entries(1, Position::ORIGIN, &entries, 20));
    cluster.sync(2);
    let own = SnapshotId::new(position(1, 20), 8);
    cluster.host(2).disk.save_snapshot(own, vec![0; 8]);
    cluster.call(2, |raft, now| support::compact(raft, now, own));
    cluster.poll(2);
    let snapshot = SnapshotId::new(position(1, 90), 20);
    let chunk = |offset, bytes| Message::InstallSnapshot {
        term: term(1),
        round: Round::default(),
        snapshot,
        offset,
        bytes,
    };
    deliver_as(&mut cluster, 1, 2, chunk(0, &[1; 16]));
    assert!(cluster.host(2).disk.snapshot(snapshot).is_none(), "the checkpoint is not durable");
    cluster.sync(2);
    deliver_as(&mut cluster, 1, 2, chunk(0, &[1; 16]));
    assert_eq!(cluster.host(2).disk.snapshot(snapshot).expect("it is stored").len(), 16);
}

/// Snapshot chunks are stored beside the log. They may survive a crash that lost the record of their term.
#[test]
fn partial_snapshot_of_a_lost_term_is_ignored_on_restart() {
    for have in [16, 20] {
        let snapshot = SnapshotId::new(position(2, 90), 20);
        let ids = [1, 2, 3].map(node);
        let config = quorate::raft::Config::new(ids[0], &ids);
        let no_records = std::iter::empty::<quorate::raft::Record<'_, u64>>();
        let raft =
            support::Node::restore(config, 1, quorate::Instant::default(), no_records, &[(snapshot, have)]);
        let status = raft.expect("a crash can leave these records").status();
        assert_eq!((status.term, status.commit), (term(0), Index::new(0)));
    }
}

#[test]
fn empty_snapshot_catches_a_follower_up() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    for value in 1..=30 {
        cluster.propose(1, value);
        cluster.run_dropping(|envelope| envelope.to == 3);
    }
    cluster.compact(1, 0);
    cluster.compact(2, 0);
    cluster.propose(1, 31);
    cluster.advance(Duration::from_secs(2));
    assert_eq!(cluster.values(3), [31]);
}

/// Otherwise each duplicate would cause another one, at network speed, while the disk is slow.
#[test]
fn duplicate_chunk_is_not_acknowledged_while_being_saved() {
    let mut cluster = Cluster::new(3);
    let snapshot = SnapshotId::new(position(1, 90), 32);
    let chunk = || Message::InstallSnapshot {
        term: term(1),
        round: Round::default(),
        snapshot,
        offset: 0,
        bytes: &[1; 16],
    };
    let is_have =
        |envelope: &Envelope| matches!(envelope.message(), Message::InstallSnapshotReply { offset: 16, .. });
    deliver_as(&mut cluster, 1, 2, append_entries(1, Position::ORIGIN, &[], 0));
    cluster.sync(2);
    cluster.in_flight.clear();
    deliver_as(&mut cluster, 1, 2, chunk());
    deliver_as(&mut cluster, 1, 2, chunk());
    assert!(
        !take_sent(&mut cluster, 2, 1)
            .iter()
            .any(|envelope| matches!(envelope.message(), Message::InstallSnapshotReply { .. }))
    );
    cluster.sync(2);
    assert!(take_sent(&mut cluster, 2, 1).iter().any(is_have));
    deliver_as(&mut cluster, 1, 2, chunk());
    assert!(take_sent(&mut cluster, 2, 1).iter().any(is_have), "the reply may be lost");
}

#[test]
fn empty_snapshot_is_installed_only_once_durable() {
    let mut cluster = Cluster::new(3);
    deliver_as(&mut cluster, 1, 2, append_entries(1, Position::ORIGIN, &[entry(1, 1)], 0));
    let earlier = cluster.sync_without_receipt(2).expect("the node has written a record");
    let snapshot = SnapshotId::new(position(1, 90), 0);
    deliver_as(
        &mut cluster,
        1,
        2,
        Message::InstallSnapshot { term: term(1), round: Round::default(), snapshot, offset: 0, bytes: &[] },
    );
    cluster.handle(2, Input::Saved(earlier));
    assert_eq!(cluster.node(2).status().commit, Index::new(0));
    cluster.sync(2);
    assert_eq!(cluster.node(2).status().commit, Index::new(90));
}

#[test]
fn too_many_voters_are_rejected_on_every_node() {
    use quorate::{raft::Config, space::Fixed};
    let ids = [1, 2, 3, 4, 5].map(node);
    for id in ids {
        assert!(Config::<Fixed<3, 64>>::new(id, &ids).validate().is_err(), "{id}");
    }
}

/// The leader repeated rejected entries at once, until the follower compacted its log.
#[test]
fn follower_with_a_full_log_is_retried_on_heartbeats() {
    let mut cluster = Cluster::with(3, |config| config.append_bytes = 64);
    cluster.elect(1);
    let propose = |cluster: &mut Cluster, values: std::ops::RangeInclusive<u64>| {
        for value in values {
            cluster.propose(1, value);
            cluster.run();
        }
    };
    propose(&mut cluster, 1..=50);
    cluster.compact(1, 16);
    cluster.compact(2, 16);
    propose(&mut cluster, 51..=95);
    let sent = cluster.sent.len();
    cluster.advance(Duration::from_secs(1));
    assert!(cluster.sent.len() - sent < 300, "{} messages in a second", cluster.sent.len() - sent);
    cluster.compact(3, 16);
    cluster.advance(Duration::from_secs(1));
    assert_eq!(cluster.values(3), (1..=95).collect::<Vec<_>>());
}

/// The log of the next leader may stay shorter than that index for any time.
#[test]
fn read_index_is_no_entry_that_may_be_lost() {
    let mut cluster = Cluster::new(3);
    cluster.expire(1);
    let is_append = |envelope: &Envelope| matches!(envelope.message(), Message::AppendEntries { .. });
    cluster.run_dropping(is_append);
    cluster.call(2, |raft, now| raft.request_read_index(now));
    cluster.advance_dropping(Duration::from_millis(100), is_append);
    assert!(cluster.app(2).readable.is_empty(), "only the leader has its first entry");
    cluster.advance(Duration::from_millis(100));
    assert_eq!(cluster.app(2).readable.len(), 1);
}

/// How long a leader waits for its read quorum on a fast network.
const QUORUM_WAIT: Duration = Duration::from_millis(4);

/// Reads on a node while no time passes. Returns the recipients of heartbeats, and whether the read is
/// confirmed.
fn read(cluster: &mut Cluster, id: u64) -> (Vec<u64>, bool) {
    cluster.sent.clear();
    cluster.app(id).readable.clear();
    cluster.request(id, Request::Read);
    cluster.run();
    (heartbeat_recipients(cluster), !cluster.app(id).readable.is_empty())
}

fn heartbeat_recipients(cluster: &Cluster) -> Vec<u64> {
    let heartbeats = cluster.sent.iter().filter(|sent| matches!(sent.message(), Message::Heartbeat { .. }));
    let mut recipients = Vec::from_iter(heartbeats.map(|heartbeat| heartbeat.to));
    recipients.sort_unstable();
    recipients
}

/// Node 1 leads, and all nodes but the `slow` ones have confirmed a read.
fn cluster_after_a_read(nodes: u64, slow: &[u64]) -> Cluster {
    let mut cluster = Cluster::new(nodes);
    cluster.elect(1);
    cluster.isolated = slow.to_vec();
    assert_eq!(read(&mut cluster, 1), (Vec::from_iter(2..=nodes), true));
    cluster.heal();
    cluster
}

#[test]
fn later_reads_ask_only_the_fastest_quorum() {
    let mut cluster = cluster_after_a_read(5, &[2, 4]);
    for _ in 0..3 {
        assert_eq!(read(&mut cluster, 1), (vec![3, 5], true));
        assert_eq!(cluster.sent.len(), 4);
        assert!(cluster.node(1).deadline() > Some(cluster.now.after(QUORUM_WAIT)), "the timer has stopped");
    }
    assert_eq!(read(&mut cluster, 3), (vec![3, 5], true));
    assert_eq!(read(&mut cluster, 4), (vec![3, 4, 5], true));
}

#[test]
fn failed_follower_delays_one_read_by_milliseconds() {
    for reader in [1, 3] {
        let mut cluster = cluster_after_a_read(5, &[2, 4]);
        cluster.isolated = vec![4, 5];
        assert_eq!(read(&mut cluster, reader), (vec![3, 5], false));

        cluster.advance(QUORUM_WAIT);
        assert_eq!(cluster.app(reader).readable.len(), 1);

        assert!(matches!(read(&mut cluster, reader), (_, true)), "the next read does not wait");
        assert_eq!(read(&mut cluster, reader), (vec![2, 3], true));
    }
}

#[test]
fn later_round_does_not_postpone_asking_the_others() {
    let mut cluster = cluster_after_a_read(5, &[2, 4]);
    cluster.isolated = vec![5];
    for reader in [1, 3] {
        assert_eq!(read(&mut cluster, reader), (vec![3, 5], false));
        cluster.advance(QUORUM_WAIT / 2);
    }
    assert_eq!([1, 3].map(|reader| cluster.app(reader).readable.len()), [1, 1]);
}

#[test]
fn leader_waits_three_round_trips_for_a_distant_quorum() {
    let round_trip = Duration::from_millis(10);
    let mut cluster = cluster_after_a_read(3, &[2]);
    cluster.request(1, Request::Read);
    cluster.now = cluster.now.after(round_trip);
    cluster.run();

    cluster.request(1, Request::Read);
    assert_eq!(cluster.node(1).deadline(), Some(cluster.now.after(3 * round_trip)));
}

#[test]
fn periodic_heartbeat_and_the_next_read_reach_all_followers() {
    let mut cluster = cluster_after_a_read(3, &[2]);
    cluster.sent.clear();
    cluster.advance(cluster.node(1).config().heartbeat_interval);
    assert_eq!(heartbeat_recipients(&cluster), [2, 3]);
    assert_eq!(read(&mut cluster, 1), (vec![2, 3], true));
}

#[test]
fn read_quorum_covers_both_halves_of_a_joint_configuration() {
    let mut cluster = cluster_after_a_read(3, &[2]);
    cluster.lose(|envelope| matches!(envelope.message(), Message::AppendEntries { .. }));
    cluster.change(1, quorate::raft::MembershipChange::RemoveVoter(node(3))).expect("two voters remain");

    assert_eq!(read(&mut cluster, 1), (vec![2, 3], true));
    cluster.isolated = vec![2];
    let (asked, is_confirmed) = read(&mut cluster, 1);
    assert!(asked.contains(&2) && !is_confirmed, "nodes 1 and 3 are a majority of the old voters only");
}
