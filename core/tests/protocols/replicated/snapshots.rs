//! When a node writes a snapshot, and which followers get one.

use super::*;

#[test]
fn snapshot_is_written_only_if_it_frees_enough_log() {
    let mut cluster = Cluster::new();
    let leader = cluster.leader();
    cluster.advance(Duration::from_secs(1));
    cluster.pad_log(leader, 26);
    cluster.advance(Duration::from_secs(1));
    let snapshots = cluster.hosts[&leader].written_snapshots.len();
    assert!((1..=3).contains(&snapshots), "{snapshots} snapshots for 26 entries");
}

const ABANDONED: SnapshotResult<'_> = SnapshotResult::Abandoned(GroupId::new(0));

#[test]
fn an_abandoned_snapshot_is_requested_again_at_once() {
    let (mut cluster, _) = Cluster::writing_a_snapshot();
    cluster.end_snapshot(ABANDONED);
    cluster.drain(1);
    assert_eq!(cluster.host(1).held_snapshots.len(), 2);
}

#[test]
fn a_log_grows_by_half_if_it_is_smaller_than_the_last_snapshot() {
    let commands_until_the_next_snapshot = |last_size_bytes| {
        let (mut cluster, last) = Cluster::writing_a_snapshot();
        cluster.end_snapshot(SnapshotResult::Written(SnapshotId::new(last.last_included, last_size_bytes)));
        cluster.drain(1);
        (1..=32).find(|_| {
            cluster.request(1, Request::Command(SumCommand::Add(1)));
            cluster.host(1).held_snapshots.len() > 1
        })
    };
    let after_small = commands_until_the_next_snapshot(1).expect("the log is compacted");
    let after_large =
        commands_until_the_next_snapshot(1 << 30).expect("the log is compacted before it is full");
    assert_eq!(after_large, after_small + 8, "the threshold is 16 entries");
}

#[test]
fn abandoned_snapshot_is_written_after_a_checkpoint() {
    let (mut cluster, _) = Cluster::writing_a_snapshot();
    cluster.end_snapshot(ABANDONED);
    cluster.call(1, Node::checkpoint);
    cluster.poll(1);
    assert_eq!(cluster.host(1).pending.len(), 1, "the checkpoint is written first");
    cluster.host(1).holds_snapshots = false;
    cluster.drain(1);
    assert_eq!(cluster.host(1).written_snapshots.len(), 1);
}

#[test]
fn checkpoint_does_not_delete_a_snapshot_being_written() {
    let (mut cluster, snapshot) = Cluster::writing_a_snapshot();
    cluster.call(1, Node::checkpoint);
    assert_eq!(cluster.stored(), (0, vec![snapshot]), "the snapshot causes a checkpoint as well");
    cluster.end_snapshot(SnapshotResult::Written(snapshot));
    assert_eq!(cluster.stored(), (1, vec![snapshot]));
    cluster.call(1, Node::checkpoint);
    assert_eq!(cluster.stored(), (2, vec![snapshot]));
}

#[test]
fn a_snapshot_may_take_any_time_to_write() {
    let (mut cluster, snapshot) = Cluster::writing_a_snapshot();
    for _ in 0..60 {
        cluster.tick(Duration::from_secs(60));
        // The store requests a checkpoint, which would delete the unfinished snapshot.
        cluster.call(1, Node::checkpoint);
        assert_eq!(cluster.stored(), (0, vec![snapshot]));
    }
    cluster.end_snapshot(SnapshotResult::Written(snapshot));
    assert_eq!(cluster.stored(), (1, vec![snapshot]));
}

#[test]
fn a_checkpoint_is_possible_again_once_the_snapshot_is_abandoned() {
    let (mut cluster, _) = Cluster::writing_a_snapshot();
    cluster.end_snapshot(ABANDONED);
    cluster.call(1, Node::checkpoint);
    let (checkpoints, snapshots) = cluster.stored();
    assert_eq!((checkpoints, snapshots.len()), (1, 1), "a new snapshot follows");
}

#[test]
fn snapshot_threshold_above_the_log_limit_is_rejected() {
    let stored = || StoredState { records: std::iter::empty(), snapshots: &[] };
    let restore = |settings: &Settings<Space>| Node::restore(settings, 1, Instant::default(), stored());
    assert!(restore(&settings(1)).is_ok());
    let mut entries = settings(1);
    entries.snapshot_entries = 29;
    assert!(
        matches!(restore(&entries), Err(quorate::RestoreError::InvalidSettings(_))),
        "28 may be proposed"
    );
    let mut bytes = settings(1);
    bytes.snapshot_bytes = (32 << 20) / 8 * 7;
    assert!(
        matches!(restore(&bytes), Err(quorate::RestoreError::InvalidSettings(_))),
        "a large command may not fit"
    );
}

#[test]
fn new_cluster_starts_from_the_whole_log_of_one_node() {
    let mut cluster = Cluster::new();
    // The log begins with a snapshot.
    (0..40).for_each(|_| _ = cluster.add(1, 10));
    let leader = cluster.leader();
    cluster.isolated = (1..=3).filter(|&id| id != leader).collect();
    cluster.request(leader, Request::Command(SumCommand::Add(1_000)));
    assert!(!cluster.host(leader).disk.snapshots.is_empty());

    cluster.restart(leader);
    let survivor = cluster.host(leader).machine.take().expect("it has restarted");
    let last = survivor.last_entry();
    let clock = WallClock { now: Duration::from_secs(1_800_000_000), written_at: Duration::ZERO };
    let mut state = DetachedState::new(survivor, clock, drop).expect("the clock is right");
    assert_eq!(state.apply(&SumCommand::Add(5)), 1_405, "an entry that is not committed counts too");

    let (id, mut new) = (NodeId::new(4), Cluster::default());
    let bytes = encoded(|sink| state.snapshot(&[id]).write(sink));
    let snapshot = SnapshotId::of(state.last_included(), &bytes);
    let record = encoded(|sink| Node::encode_record(&state.checkpoint(id, &[id], snapshot), sink));
    new.host(4).disk = Disk { snapshots: vec![(snapshot, bytes)], ..Disk::with_records([record]) };
    new.start(4, Settings::new(id, &[id]));
    assert_eq!(new.add(4, 1), 1_406);
    assert_eq!(new.sent, [], "there are no peers");
    let index = new.node(4).applied().get();
    assert!(index > last.index.get() + (1 << 40), "the lost nodes may have used any index after {last}");
}

#[test]
fn follower_that_is_a_little_behind_a_snapshot_gets_entries() {
    let keeping = |id| {
        let mut settings = settings(id);
        settings.raft.trailing_entries = 8;
        settings.snapshot_entries = 6;
        settings
    };
    for (missed, snapshots) in [(8, 0), (20, 1)] {
        let mut cluster = Cluster::with(keeping);
        let (leader, sum) = (cluster.leader(), cluster.add(1, 100));
        let follower = leave_behind(&mut cluster, missed);
        assert!(!cluster.hosts[&leader].written_snapshots.is_empty());
        cluster.isolated.clear();
        cluster.advance(Duration::from_secs(2));
        assert_eq!(cluster.add(follower, 0), sum + missed);
        assert_eq!(cluster.hosts[&follower].app.loaded_snapshots.len(), snapshots);
    }
}

#[test]
fn trailing_entries_yield_their_places_to_new_ones() {
    let mut cluster = Cluster::with(|id| {
        let mut settings = settings(id);
        settings.raft.trailing_entries = 1000;
        settings
    });
    let follower = leave_behind(&mut cluster, 100);
    cluster.isolated.clear();
    cluster.advance(Duration::from_secs(2));
    assert_eq!(cluster.add(follower, 0), 100);
}

#[test]
fn checkpoint_ends_a_transfer_only_if_that_stands_still() {
    let mut cluster = Cluster::new();
    let follower = leave_behind(&mut cluster, 40);
    cluster.pass_chunks(1);
    let stored = |cluster: &Cluster| cluster.hosts[&follower].disk.snapshots.len();
    assert_eq!(stored(&cluster), 1, "the first chunk is kept");
    cluster.act(follower, Node::checkpoint);
    assert_eq!(stored(&cluster), 0, "no further one has arrived");

    cluster.pass_chunks(100);
    assert_eq!(cluster.add(follower, 0), 40);
}

#[test]
fn durable_state_is_copied_only_for_a_follower_that_needs_it() {
    // The log of the leader is empty in one of these, and it forgets what its snapshot has in others.
    for (missed, restarts) in (12..20).flat_map(|missed| [(missed, false), (missed, true)]) {
        let mut cluster = Cluster::with(with_durable_state);
        let follower = leave_behind(&mut cluster, missed);
        assert!(cluster.hosts.values().all(|host| host.app.stateless.len() == host.written_snapshots.len()));
        (1..=3).filter(|_| restarts).for_each(|id| cluster.restart(id));
        cluster.isolated.clear();
        cluster.advance(Duration::from_secs(3));
        assert_eq!(cluster.node(follower).applied(), cluster.node(cluster.leader()).applied());
    }
}

#[test]
fn durable_state_reaches_a_follower_that_the_quorum_needs() {
    // In one of these, the next leader has applied nothing after its snapshot.
    for missed in 12..20 {
        let mut cluster = Cluster::with(with_durable_state);
        let follower = leave_behind(&mut cluster, missed);
        cluster.isolated = vec![cluster.leader()];
        cluster.advance(Duration::from_secs(3));
        assert_eq!(cluster.add(follower, 0), missed);
    }
}

#[test]
fn transfer_of_a_durable_state_begins_again_after_its_follower_was_silent() {
    let mut cluster = Cluster::with(with_durable_state);
    let (leader, follower) = (cluster.leader(), leave_behind(&mut cluster, 12));
    cluster.heal();
    cluster.lose(is_chunk);
    cluster.advance(Duration::from_secs(1));
    cluster.isolated = vec![follower];
    (0..12).for_each(|_| _ = cluster.add(leader, 1));
    cluster.heal();
    cluster.advance(Duration::from_secs(2));
    assert_eq!(cluster.add(follower, 0), 24);
}

/// Offers a command at each interval, and returns the reason of the first refusal.
fn first_refusal(cluster: &mut Cluster, interval: Duration) -> Option<Reason> {
    (0..40).find_map(|_| {
        cluster.tick(interval);
        cluster.try_request(1, Request::Command(SumCommand::Add(1))).err().map(|refusal| refusal.reason)
    })
}

#[test]
fn unanswered_write_is_named_in_refusals() {
    for interval in [Duration::ZERO, Duration::from_secs(6)] {
        let (mut cluster, snapshot) = Cluster::writing_a_snapshot();
        assert_eq!(first_refusal(&mut cluster, interval), Some(Reason::SnapshotPending));

        cluster.host(1).holds_snapshots = false;
        cluster.end_snapshot(SnapshotResult::Written(snapshot));
        assert_eq!(first_refusal(&mut cluster, Duration::from_secs(1)), None);
    }
}

#[test]
fn command_that_expires_while_the_log_is_full_takes_no_entry() {
    // With a stalled disk, earlier commands are in the log, and still have to keep their numbers.
    for is_disk_stalled in [false, true] {
        let (mut cluster, snapshot) = Cluster::writing_a_snapshot();
        let applied = cluster.node(1).applied();
        let mut last = applied;
        for _ in 0..40 {
            cluster.host(1).is_disk_stalled = is_disk_stalled && last.get() >= applied.get() + 2;
            _ = cluster.try_request(1, Request::Command(SumCommand::Add(1)));
            last = cluster.node(1).last_entry().index;
        }
        cluster.advance(Duration::from_secs(8));

        cluster.host(1).holds_snapshots = false;
        cluster.end_snapshot(SnapshotResult::Written(snapshot));
        cluster.advance(Duration::from_secs(1));
        cluster.host(1).is_disk_stalled = false;
        cluster.advance(Duration::from_secs(1));

        assert_eq!(cluster.node(1).last_entry().index, last);
        assert_eq!(cluster.add(1, 100), 100 + last.get() - applied.get());
    }
}

#[test]
fn unanswered_load_is_named_after_the_first_timeout() {
    let (mut cluster, snapshot) = Cluster::writing_a_snapshot();
    cluster.end_snapshot(SnapshotResult::Written(snapshot));
    cluster.drain(1);
    cluster.host(1).held_snapshots.clear();
    cluster.restart_unpolled(1);

    let add = || Request::Command(SumCommand::Add(1));
    cluster.offer(1, add()).expect("a command may wait for a slow disk");
    cluster.now = cluster.now.after(Duration::from_secs(5));
    assert_eq!(cluster.offer(1, add()).unwrap_err().reason, Reason::SnapshotPending);
}

#[test]
fn later_state_is_not_lent_for_an_earlier_snapshot() {
    let (mut cluster, snapshot) = Cluster::writing_a_snapshot();
    cluster.request(1, Request::Command(SumCommand::Add(1)));
    assert!(cluster.node(1).snapshot_to_write(snapshot.group, snapshot.last_included).is_none());
}

#[test]
fn snapshot_that_was_not_requested_is_an_error() {
    let (mut cluster, snapshot) = Cluster::writing_a_snapshot();
    cluster.end_snapshot(SnapshotResult::Written(snapshot));

    let again = SnapshotResult::Written(snapshot);
    let result = cluster.call(1, |node, now| node.handle_snapshot_result(now, again));
    assert_eq!(result, Err(quorate::RestoreError::SnapshotUnrequested));
}
