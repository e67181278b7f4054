//! Flow control and snapshots.

use super::*;

/// etcd PR#2544, #14633: replication stopped when the window was full and all acknowledgements were lost.
#[test]
fn heartbeat_recovers_lost_acknowledgements() {
    let mut cluster = Cluster::with(3, |config| config.inflight_bytes = 100);
    cluster.elect(1);
    for value in 1..=20 {
        cluster.propose(1, value);
        cluster.run_dropping(|envelope| matches!(envelope.message(), Message::AppendEntriesReply { .. }));
    }
    assert!(cluster.values(1).is_empty());
    cluster.advance(Duration::from_millis(200));
    assert_eq!(cluster.values(3).len(), 20);
}

#[test]
fn in_flight_bytes_per_peer_are_bounded() {
    let mut cluster = Cluster::with(3, |config| {
        config.inflight_bytes = 64;
        config.append_bytes = 32;
    });
    cluster.elect(1);
    cluster.in_flight.clear();
    for value in 1..=40 {
        cluster.propose(1, value);
    }
    let sent = take_sent(&mut cluster, 1, 2).len();
    assert!((1..10).contains(&sent), "{sent} messages");
}

/// etcd#10225, dgraph#2707: a follower waited for ever when the result of a snapshot was not reported.
#[test]
fn follower_restarts_mid_snapshot_and_resumes() {
    let mut cluster = cluster_with_lagging_follower();
    begin_transfer(&mut cluster);
    cluster.restart(3);
    assert_eq!(finish_transfer(&mut cluster), (vec![1; 160], false));
}

/// A cluster in which node 3 needs entries that the others have compacted.
fn cluster_with_lagging_follower() -> Cluster {
    lagging_behind(SnapshotId::of, [&[1; 160], &[1; 160]])
}

/// The same, where nodes 1 and 2 have encoded their state to these bytes.
fn lagging_behind(identify: fn(Position, &[u8]) -> SnapshotId, encodings: [&[u8]; 2]) -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    for value in 1..=30 {
        cluster.propose(1, value);
        cluster.run_dropping(|envelope| envelope.to == 3);
    }
    for (id, bytes) in (1..).zip(encodings) {
        cluster.compact_to(id, identify(cluster.node(id).applied(), bytes), bytes.to_vec());
    }
    cluster.propose(1, 31);
    cluster.run_dropping(|envelope| envelope.to == 3);
    cluster
}

/// camunda#10183, openraft 2eccb9e1: a lost, duplicate or reordered chunk blocked the transfer.
#[test]
fn snapshot_transfer_survives_lost_and_duplicate_chunks() {
    let mut cluster = cluster_with_lagging_follower();
    let chunks = Cell::new(0);
    let every_third = |envelope: &Envelope| {
        let chunk = matches!(envelope.message(), Message::InstallSnapshot { .. });
        chunks.set(chunks.get() + u32::from(chunk));
        chunk && chunks.get().is_multiple_of(3)
    };
    for _ in 0..20 {
        let doubled: Vec<_> = cluster.in_flight.clone();
        cluster.advance_dropping(Duration::from_millis(60), every_third);
        for envelope in &doubled {
            cluster.deliver(envelope);
        }
    }
    assert!(chunks.get() > 10);
    assert_eq!(cluster.values(3), [31]);
}

/// Lets node 3 receive the first 64 bytes of the snapshot of node 1.
fn begin_transfer(cluster: &mut Cluster) {
    cluster.advance_dropping(
        Duration::from_millis(400),
        |envelope| matches!(envelope.message(), Message::InstallSnapshot { offset, .. } if offset > 60),
    );
    assert_eq!(cluster.host(3).disk.snapshots.iter().map(|(_, bytes)| bytes.len()).sum::<usize>(), 64);
}

/// Runs until node 3 has caught up. Returns the bytes of its snapshot, and whether it was sent the second
/// chunk.
fn finish_transfer(cluster: &mut Cluster) -> (Vec<u8>, bool) {
    let is_repeated = Cell::new(false);
    cluster.advance_dropping(Duration::from_secs(5), |envelope| {
        is_repeated
            .update(|is| is || matches!(envelope.message(), Message::InstallSnapshot { offset: 16, .. }));
        false
    });
    assert_eq!(cluster.values(3), [31]);
    let snapshot = cluster.node(3).snapshot().expect("the snapshot is installed");
    (cluster.host(3).disk.snapshot(snapshot).expect("it is stored").to_vec(), is_repeated.get())
}

#[test]
fn transfer_ends_when_its_snapshot_is_withheld() {
    let mut cluster = cluster_with_lagging_follower();
    begin_transfer(&mut cluster);
    cluster.node_mut(1).withhold_snapshot();
    cluster.advance(Duration::from_secs(5));
    assert_eq!(cluster.node(3).snapshot(), None);
    assert!(cluster.node(1).awaits_snapshot());
}

#[test]
fn follower_that_waits_for_a_withheld_snapshot_learns_its_removal() {
    let mut cluster = cluster_with_lagging_follower();
    begin_transfer(&mut cluster);
    cluster.node_mut(1).withhold_snapshot();
    cluster.advance(Duration::from_secs(1));

    cluster.change(1, quorate::raft::MembershipChange::RemoveVoter(node(3))).expect("all nodes are up");
    cluster.advance(Duration::from_secs(3));
    assert!(cluster.node(3).is_removed());
}

/// hashicorp#212: the leader changed during a transfer.
#[test]
fn new_leader_finishes_the_snapshot_transfer() {
    let mut cluster = cluster_with_lagging_follower();
    begin_transfer(&mut cluster);
    cluster.host(1).is_paused = true;
    assert_eq!(finish_transfer(&mut cluster), (vec![1; 160], false));
}

#[test]
fn follower_never_joins_the_encodings_of_two_leaders() {
    let without_digest = |at, bytes: &[u8]| SnapshotId::new(at, bytes.len() as u64);
    for identify in [SnapshotId::of, without_digest] {
        for restarts in [false, true] {
            let mut cluster = lagging_behind(identify, [&[1; 160], &[2; 160]]);
            begin_transfer(&mut cluster);
            cluster.host(1).is_paused = true;
            if restarts {
                cluster.restart(3);
            }
            assert_eq!(finish_transfer(&mut cluster), (vec![2; 160], true));
        }
    }
}

#[test]
fn snapshot_that_fails_its_digest_is_received_again() {
    let mut cluster = cluster_with_lagging_follower();
    begin_transfer(&mut cluster);
    cluster.host(3).disk.snapshots.iter_mut().for_each(|(_, bytes)| bytes[20] ^= 1);
    cluster.restart(3);
    assert_eq!(finish_transfer(&mut cluster), (vec![1; 160], true));
    assert_eq!(cluster.node(3).counters().damaged_snapshots, 1);
}

/// camunda#6092, RedisLabs/raft#49: a delayed snapshot truncated a log that was already ahead of it.
#[test]
fn stale_snapshot_is_acknowledged_and_ignored() {
    let mut cluster = Cluster::new(3);
    let entries: Vec<_> = (1..=20).map(|value| entry(1, value)).collect();
    deliver_as(&mut cluster, 1, 2, append_entries(1, Position::ORIGIN, &entries, 20));
    cluster.sync(2);
    cluster.in_flight.clear();
    let snapshot = SnapshotId::new(position(1, 10), 16);
    let bytes = [0; 16];
    deliver_as(
        &mut cluster,
        1,
        2,
        Message::InstallSnapshot {
            term: term(1),
            round: Round::default(),
            snapshot,
            offset: 0,
            bytes: &bytes,
        },
    );
    assert_eq!(cluster.node(2).status().last.get(), 20);
    let replies = take_sent(&mut cluster, 2, 1);
    assert!(replies.iter().any(|envelope| {
        matches!(envelope.message(), Message::AppendEntriesReply { matched, .. }
                    if matched.get() == 20)
    }));
}

/// openraft#437: the log was compacted before its snapshot was durable.
#[test]
fn compaction_never_passes_last_applied() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.propose(1, 1);
    cluster.in_flight.clear();
    for at in [position(1, 2), position(1, 9), position(7, 1), position(0, 0)] {
        let refusal = cluster.offer(1, Request::Compact { last_included: at, state: () });
        assert!(refusal.is_err(), "{at}");
    }
}

#[test]
fn chunk_is_acknowledged_once_durable_and_in_order() {
    let mut cluster = Cluster::new(3);
    let snapshot = SnapshotId::new(position(1, 10), 48);
    let bytes = [0; 16];
    let chunk = |cluster: &mut Cluster, offset| {
        let chunk = Message::InstallSnapshot {
            term: term(1),
            round: Round::default(),
            snapshot,
            offset,
            bytes: &bytes,
        };
        deliver_as(cluster, 1, 2, chunk);
        let have = |envelope: &Envelope| match envelope.message() {
            Message::InstallSnapshotReply { offset, .. } => Some(offset),
            _ => None,
        };
        let replies = take_sent(cluster, 2, 1).iter().filter_map(have).next_back();
        cluster.sync(2);
        let later_replies = take_sent(cluster, 2, 1).iter().filter_map(have).next_back();
        (replies, later_replies)
    };
    assert_eq!(
        chunk(&mut cluster, 0),
        (None, Some(16)),
        "the first chunk is acknowledged once it is durable"
    );
    assert_eq!(
        chunk(&mut cluster, 32),
        (Some(16), None),
        "a chunk is missing: the follower reports its durable bytes"
    );
    assert_eq!(chunk(&mut cluster, 16), (None, Some(32)));
    assert_eq!(chunk(&mut cluster, 0), (Some(32), None), "a duplicate chunk");
}

#[test]
fn known_snapshot_acknowledges_no_entries_of_an_earlier_leader() {
    let mut cluster = Cluster::new(3);
    let entries: Vec<_> = (1..=20).map(|value| entry(1, value)).collect();
    deliver_as(&mut cluster, 1, 2, append_entries(1, Position::ORIGIN, &entries, 0));
    let (snapshot, round) = (SnapshotId::new(position(1, 10), 16), Round::default());
    let chunk = Message::InstallSnapshot { term: term(2), round, snapshot, offset: 0, bytes: &[0; 16] };
    deliver_as(&mut cluster, 3, 2, chunk);
    cluster.sync(2);
    let replies = take_sent(&mut cluster, 2, 3);
    let reply = replies.last().expect("the follower replies").message();
    assert!(matches!(reply, Message::AppendEntriesReply { matched, .. } if matched.get() == 10), "{reply:?}");
}

#[test]
fn stale_chunk_does_not_abort_a_newer_snapshot_transfer() {
    let mut cluster = Cluster::new(3);
    let bytes = [0; 16];
    let chunk = |cluster: &mut Cluster, leader, in_term, index, offset| {
        let snapshot = SnapshotId::new(position(1, index), 48);
        let chunk = Message::InstallSnapshot {
            term: term(in_term),
            round: Round::default(),
            snapshot,
            offset,
            bytes: &bytes,
        };
        deliver_as(cluster, leader, 2, chunk);
        cluster.sync(2);
        take_sent(cluster, 2, leader)
            .iter()
            .filter_map(|envelope| match envelope.message() {
                Message::InstallSnapshotReply { snapshot, offset, .. } => {
                    Some((snapshot.last_included.index.get(), offset))
                }
                _ => None,
            })
            .next_back()
    };
    assert_eq!(chunk(&mut cluster, 1, 1, 10, 0), Some((10, 16)));
    assert_eq!(chunk(&mut cluster, 1, 1, 20, 0), Some((20, 16)), "a newer reply replaces it");
    assert_eq!(chunk(&mut cluster, 1, 1, 10, 0), Some((20, 16)), "a duplicate of the first chunk");
    assert_eq!(chunk(&mut cluster, 1, 1, 10, 16), Some((20, 16)), "a delayed chunk");
    assert_eq!(chunk(&mut cluster, 1, 1, 20, 16), Some((20, 32)), "the next chunk is accepted");
    assert_eq!(chunk(&mut cluster, 3, 2, 10, 0), Some((10, 16)), "the next leader has another snapshot");
}

#[test]
fn invalid_chunks_are_counted_and_dropped() {
    let mut cluster = Cluster::new(3);
    let snapshot = SnapshotId::new(position(1, 10), 20);
    let bytes = [0_u8; 64];
    let chunk = |offset, len: usize| Message::InstallSnapshot {
        term: term(1),
        round: Round::default(),
        snapshot,
        offset,
        bytes: &bytes[..len],
    };
    for (offset, len) in [(0, 17), (10, 16), (u64::MAX, 5), (0, 0)] {
        deliver_as(&mut cluster, 1, 2, chunk(offset, len));
    }
    assert_eq!(cluster.node(2).counters().invalid_messages, 4);
    assert!(cluster.host(2).disk.snapshots.is_empty());
}

#[test]
fn empty_snapshot_with_a_digest_is_invalid() {
    let mut cluster = Cluster::new(3);
    let snapshot = SnapshotId { digest: 1, ..SnapshotId::new(position(1, 9), 0) };
    let chunk =
        Message::InstallSnapshot { term: term(1), round: Round::default(), snapshot, offset: 0, bytes: &[] };
    deliver_as(&mut cluster, 1, 2, chunk);
    cluster.sync(2);
    assert_eq!((cluster.node(2).snapshot(), cluster.node(2).counters().invalid_messages), (None, 1));
}

#[test]
fn follower_asks_for_nothing_while_it_writes_a_chunk() {
    let mut cluster = Cluster::new(3);
    deliver_as(&mut cluster, 1, 3, append_entries(1, Position::ORIGIN, &[], 0));
    cluster.sync(3);
    take_sent(&mut cluster, 3, 1);
    cluster.host(3).is_disk_stalled = true;
    let (snapshot, round) = (SnapshotId::new(position(1, 5), 8), Round::default());
    let chunk = Message::InstallSnapshot { term: term(1), round, snapshot, offset: 0, bytes: &[7; 4] };
    deliver_as(&mut cluster, 1, 3, chunk);
    deliver_as(&mut cluster, 1, 3, append_entries(1, position(1, 5), &[], 5));
    assert!(take_sent(&mut cluster, 3, 1).is_empty());
}
