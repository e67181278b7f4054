//! A log on the disk: evictions, limits, and followers that catch up.

use super::*;
use quorate::HostedMachine;
use quorate::raft::{MemberRole, WantedMember, WantedRole};
use std::cell::Cell;

/// The window has 32 entries of about 40 bytes.
fn on_disk<const LOG_BYTES: u64>(id: u64) -> Settings<Space> {
    let mut settings = settings(id);
    settings.log_bytes = LOG_BYTES;
    settings.snapshot_entries = 6;
    settings
}

#[test]
fn log_grows_beyond_memory_while_a_snapshot_is_written() {
    let mut cluster = Cluster::with(on_disk::<100_000>);
    (0..10).for_each(|_| _ = cluster.add(1, 1));
    cluster.hosts.values_mut().for_each(|host| host.holds_snapshots = true);
    let leader = cluster.leader();
    cluster.flood(leader, 300);
    assert_eq!(cluster.add(leader, 1), 11);
    for id in 1..=3 {
        cluster.restart(id);
        assert!(cluster.node(id).applied().get() > 300, "the entries on the disk are known to be committed");
    }
    cluster.assert_refilled(11);

    let applied = cluster.node(1).applied();
    cluster.restart_unpolled(1);
    let (now, host) = (cluster.now, cluster.host(1));
    let survivor = host.machine.as_mut().expect("it has restarted");
    let mut job = Some(Job::Load(host.disk.snapshots.last().expect("it has one").0));
    while let Some(next) = job {
        for result in host.disk.results(next).expect("it is stored") {
            survivor.handle_snapshot_result(now, result).expect("it is valid");
        }
        job = DetachedState::apply_log(survivor, |_| {}).map(|_| Job::ReadEntries(GroupId::default()));
    }
    assert_eq!(survivor.applied(), applied, "a recovery applies them too");
}

#[test]
fn log_on_disk_is_bounded_while_no_snapshot_ends() {
    let mut cluster = Cluster::with(on_disk::<2000>);
    cluster.hosts.values_mut().for_each(|host| host.holds_snapshots = true);
    let leader = cluster.leader();
    cluster.flood(leader, 500);
    let (bytes, limit_bytes) = cluster.node(leader).disk_usage().expect("the log is on the disk");
    assert!(
        cluster.node(leader).is_log_nearly_full()
            && (limit_bytes..limit_bytes * 9 / 8 + 2 * 32 * 20).contains(&bytes),
        "{bytes}"
    );
}

#[test]
fn log_on_disk_never_yields_an_entry_that_was_not_committed() {
    let mut cluster = Cluster::with(on_disk::<100_000>);
    cluster.hosts.values_mut().for_each(|host| host.holds_snapshots = true);
    let old = cluster.leader();
    cluster.add(old, 1);
    cluster.isolated.push(old);
    cluster.request(old, Request::Command(SumCommand::Add(1_000)));
    cluster.pad_log(old, 28);
    cluster.advance(Duration::from_secs(2));
    cluster.restart(old);
    assert_eq!(cluster.node(old).application().total, 1, "a full window does not evict it");
    cluster.assert_refilled(1);
    cluster.flood(cluster.leader(), 100);
    cluster.restart(old);
    assert_eq!(cluster.node(old).application().total, 1, "it was replaced, but its record is still there");
}

/// With a limit this large, one span summarizes many entries.
#[test]
fn evicted_entries_keep_their_terms_and_their_membership_changes() {
    let mut cluster = Cluster::with(on_disk::<100_000_000>);
    for host in cluster.hosts.values_mut() {
        host.holds_snapshots = true;
    }

    let old = cluster.leader();
    cluster.add(old, 1);
    cluster.restart(old);
    cluster.advance(Duration::from_secs(2));

    let leader = cluster.leader();
    let follower = cluster.follower();
    let learner = WantedMember { id: NodeId::new(follower), role: WantedRole::Learner };
    cluster.act(leader, |node, now| node.change_towards(now, &[learner])).unwrap();
    cluster.flood(leader, 100);

    cluster.restart(leader);
    let learners = cluster.node(leader).members().iter().filter(|it| it.role == MemberRole::Learner);
    assert_eq!(Vec::from_iter(learners.map(|it| it.id)), [learner.id]);
    cluster.assert_refilled(1);
}

#[test]
fn large_state_is_written_when_the_log_reaches_its_limit() {
    let mut cluster = Cluster::with(on_disk::<20_000>);
    cluster.host(1).holds_snapshots = true;
    cluster.flood(1, 10);
    let last = cluster.host(1).held_snapshots.pop().expect("a snapshot is due");
    cluster.end_snapshot(SnapshotResult::Written(SnapshotId::new(last.last_included, 1 << 30)));
    for (bytes, snapshots) in [(19_000, 0), (22_000, 1)] {
        while cluster.node(1).disk_usage().is_some_and(|(used, _)| used < bytes) {
            cluster.flood(1, 1);
        }
        assert_eq!(cluster.host(1).held_snapshots.len(), snapshots);
    }
}

#[test]
fn short_wait_for_a_snapshot_costs_no_eviction() {
    let mut cluster = Cluster::with(on_disk::<100_000>);
    cluster.hosts.values_mut().for_each(|host| host.holds_snapshots = true);
    let leader = cluster.leader();
    for (entries, checkpoints) in [(8, 0), (9, 1)] {
        while cluster.node(leader).last_entry().index.get() < entries {
            cluster.flood(leader, 1);
        }
        assert_eq!(cluster.hosts[&leader].disk.checkpoints(Checkpoint::Partial), checkpoints);
    }
}

#[test]
fn eviction_that_waits_for_space_does_not_hold_up_the_snapshot() {
    let mut cluster = Cluster::with(|id| {
        let mut settings = settings(id);
        settings.log_bytes = 100_000;
        settings.snapshot_bytes = 100;
        settings
    });
    let (leader, follower) = (cluster.leader(), cluster.follower());
    // The first partial checkpoint and all later records wait for space.
    cluster.host(follower).is_disk_stalled = true;
    for _ in 0..10 {
        cluster.flood(leader, 1);
        if cluster.host(follower).disk.checkpoints(Checkpoint::Partial) == 0 {
            cluster.sync(follower);
        }
    }
    let host = &cluster.hosts[&follower];
    assert_eq!((host.disk.checkpoints(Checkpoint::Partial), host.written_snapshots.len()), (1, 0));
    cluster.act(follower, Node::free_storage);
    assert_eq!(cluster.hosts[&follower].written_snapshots.len(), 1);
}

/// Lets a follower store the first chunk of a snapshot, and then cuts it off. Returns the leader and the
/// follower.
fn begin_transfer(cluster: &mut Cluster) -> (u64, u64) {
    let (leader, follower) = (cluster.leader(), leave_behind(cluster, 20));
    cluster.pass_chunks(1);
    cluster.isolated = vec![follower];
    cluster.advance(Duration::from_secs(1));
    (leader, follower)
}

#[test]
fn own_snapshot_does_not_end_the_transfer_of_a_later_one() {
    let mut cluster = Cluster::with(on_disk::<100_000>);
    let follower = cluster.follower();
    cluster.host(follower).holds_snapshots = true;
    cluster.flood(cluster.leader(), 7);
    let own = cluster.host(follower).held_snapshots.pop().expect("a snapshot is due");
    assert_eq!(begin_transfer(&mut cluster).1, follower);
    cluster
        .act(follower, |node, now| node.handle_snapshot_result(now, SnapshotResult::Written(own)))
        .expect("it has no data");
    cluster.sent.clear();
    cluster.assert_refilled(20);
    let is_first_chunk = |sent: &Envelope| {
        matches!(sent.decode::<Node>(), Message::Raft(raft::Message::InstallSnapshot { offset: 0, .. }))
    };
    assert!(cluster.sent.iter().any(is_chunk) && !cluster.sent.iter().any(is_first_chunk));
}

#[test]
fn restarted_node_reads_no_entries_before_it_has_loaded_its_snapshot() {
    let mut cluster = Cluster::with(on_disk::<100_000>);
    (0..10).for_each(|_| _ = cluster.add(1, 1));
    cluster.restart_unpolled(1);
    while let Some(output) = cluster.node_mut(1).poll() {
        assert!(!matches!(output, quorate::Output::Snapshot(SnapshotRequest::ReadEntries { .. })));
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn transfer_ends_although_the_leader_writes_many_windows() {
    let mut cluster = Cluster::with(on_disk::<100_000>);
    let (leader, follower) = begin_transfer(&mut cluster);
    let first = cluster.hosts[&follower].disk.snapshots.last().expect("it has a chunk").0;
    cluster.flood(leader, 300);
    cluster.advance(Duration::from_secs(10));
    // The first call gives up the trailing entries.
    cluster.act(leader, Node::checkpoint);
    let records = cluster.host(leader).disk.log.len();
    cluster.act(leader, Node::checkpoint);
    assert_eq!(
        cluster.host(leader).disk.log.len(),
        records,
        "a checkpoint waits for the end of the catch-up"
    );
    cluster.flood(leader, 300);
    cluster.assert_refilled(20);
    assert_eq!(cluster.hosts[&follower].app.loaded_snapshots, [first.last_included.index]);
    cluster.flood(leader, 20);
    assert!(
        cluster.node(leader).disk_usage().is_some_and(|(bytes, _)| bytes < 500),
        "the log is freed again"
    );
}

#[test]
fn catch_up_is_abandoned_at_the_limit_or_on_a_full_disk() {
    for (is_full, advice) in [(false, "Raise the size"), (true, "Free some space")] {
        let mut cluster = Cluster::with(on_disk::<2600>);
        let (leader, follower) = begin_transfer(&mut cluster);
        cluster.flood(leader, 50);
        assert_eq!(cluster.hosts[&leader].app.abandoned_catch_ups, []);
        cluster.node_mut(leader).set_lacks_space(is_full);
        cluster.call(leader, Node::free_storage);
        cluster.flood(leader, if is_full { 1 } else { 200 });
        let [report] = cluster.hosts[&leader].app.abandoned_catch_ups[..] else { panic!("one report") };
        assert!(report.node.get() == follower && report.to_string().contains(advice), "{report}");
        assert!(cluster.node(leader).disk_usage().is_some_and(|(bytes, _)| bytes < 500));
        cluster.assert_refilled(20);
    }
}

fn durable_on_disk(id: u64) -> Settings<Space> {
    let mut settings = on_disk::<100_000>(id);
    settings.is_state_durable = true;
    settings
}

#[test]
fn snapshot_of_a_follower_that_is_behind_does_not_copy_its_window() {
    let mut cluster = Cluster::with(|id| {
        let mut settings = on_disk::<100_000_000>(id);
        settings.raft.append_bytes = 100;
        settings.raft.record_bytes = 100;
        settings.snapshot_entries = 24;
        settings
    });
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.node_mut(follower).pace();
    cluster.flood(leader, 18);
    cluster.act(follower, Node::free_storage);
    let host = &cluster.hosts[&follower];
    let checkpoint_bytes = host.disk.log.last().expect("it has a checkpoint").bytes.len();
    assert!(host.written_snapshots.len() == 1 && checkpoint_bytes < 100, "{checkpoint_bytes}");
}

#[test]
fn slow_follower_on_a_full_disk_does_not_copy_its_window_for_each_entry() {
    let mut cluster = Cluster::with(on_disk::<100_000>);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.hosts.values_mut().for_each(|host| host.holds_snapshots = true);
    cluster.node_mut(follower).set_lacks_space(true);
    cluster.node_mut(follower).pace();
    cluster.flood(leader, 60);
    for _ in 0..8 {
        cluster.node_mut(follower).pace();
        cluster.advance(Duration::from_secs(1));
    }
    assert!(cluster.hosts[&follower].disk.checkpoints(Checkpoint::Partial) <= 1);
}

#[test]
fn follower_that_applies_nothing_leaves_the_last_space_on_its_disk() {
    for lacks_space in [false, true] {
        let mut cluster = Cluster::with(durable_on_disk);
        let (leader, follower) = (cluster.leader(), cluster.follower());
        cluster.node_mut(follower).lose_state();
        cluster.node_mut(follower).set_lacks_space(lacks_space);
        let messages = Cell::new(0);
        cluster.lose(move |sent| {
            messages.set(messages.get() + 1);
            assert!(messages.get() < 2000, "the leader repeats rejected entries without a pause");
            is_chunk(sent)
        });
        cluster.flood(leader, 100);
        cluster.advance(Duration::from_secs(3));
        assert_eq!(cluster.node(follower).last_entry().index.get() <= 32, lacks_space);
        cluster.assert_refilled(0);
    }
}

#[test]
fn snapshot_during_a_transfer_makes_no_second_copy() {
    let mut cluster = Cluster::with(durable_on_disk);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.add(leader, 20);
    cluster.node_mut(follower).lose_state();
    cluster.lose(is_chunk);
    cluster.advance(Duration::from_secs(1));
    cluster.flood(leader, 3);
    let before = cluster.hosts[&leader].written_snapshots.len();
    cluster.call(leader, Node::free_storage);
    cluster.assert_refilled(20);
    let host = &cluster.hosts[&leader];
    assert!(host.written_snapshots.len() > before);
    assert_eq!(host.written_snapshots.len() - host.app.stateless.len(), 1);
}

#[test]
fn refill_keeps_its_copy_through_a_pause() {
    for pause_millis in (100..2000).step_by(100) {
        let mut cluster = Cluster::with(durable_on_disk);
        let (leader, follower) = (cluster.leader(), cluster.follower());
        cluster.flood(leader, 20);
        cluster.node_mut(follower).lose_state();
        cluster.pass_chunks(1);
        cluster.flood(leader, 100);
        cluster.isolated = vec![follower];
        cluster.advance(Duration::from_millis(pause_millis));
        cluster.assert_refilled(0);
        let host = &cluster.hosts[&leader];
        assert_eq!(host.written_snapshots.len() - host.app.stateless.len(), 1, "after {pause_millis} ms");
    }
}

/// More than 200 election timeouts.
const CATCH_UP_TIME: Duration = Duration::from_secs(100);

#[test]
fn follower_that_answers_and_stores_nothing_holds_the_log_only_once() {
    for (wait, reports) in [(Duration::ZERO, 1), (CATCH_UP_TIME, 0)] {
        let mut cluster = Cluster::with(on_disk::<2000>);
        let leader = cluster.leader();
        leave_behind(&mut cluster, 20);
        cluster.heal();
        cluster.lose(is_chunk);
        cluster.advance(wait);
        for _ in 0..5 {
            cluster.advance(Duration::from_secs(1));
            cluster.flood(leader, 200);
        }
        assert_eq!(cluster.hosts[&leader].app.abandoned_catch_ups.len(), reports);
        cluster.pass_chunks(1);
        assert!(cluster.node(leader).group_status().is_follower_catching_up, "it has stored a chunk");
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn catch_up_ends_for_a_follower_that_always_has_entries_in_flight() {
    let mut cluster = Cluster::with(on_disk::<100_000>);
    // A leader keeps trailing entries up to the size of its snapshot. With a second session, that is one
    // entry.
    cluster.add(cluster.follower(), 0);
    let (leader, follower) = begin_transfer(&mut cluster);
    cluster.isolated.clear();
    while cluster.hosts[&follower].app.loaded_snapshots.is_empty() {
        cluster.advance(Duration::from_millis(1));
    }
    for step in 0..1000 {
        cluster.heal();
        cluster.flood(leader, 1);
        cluster.lose(is_append_to(follower));
        cluster.flood(leader, 1);
        cluster.advance(CATCH_UP_TIME / 1000);
        assert!(
            step > 100 || cluster.node(leader).group_status().is_follower_catching_up,
            "it may still be slow"
        );
    }
    assert!(!cluster.node(leader).group_status().is_follower_catching_up);
    assert_eq!(cluster.hosts[&follower].app.loaded_snapshots.len(), 1);
}
