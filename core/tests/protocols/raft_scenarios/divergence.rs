//! Leaders that contradict committed entries, because nodes have lost data.

use super::membership::SECOND;
use super::support::Cluster;
use super::{append_entries, deliver_as, entry, position, term};
use quorate::raft::{Message, Round};
use quorate::{Position, SnapshotId};

#[test]
fn restarted_node_keeps_entries_that_an_old_copy_would_overwrite() {
    for (leader, follower) in [(1, 2), (2, 1)] {
        let mut cluster = Cluster::new(3);
        cluster.elect(leader);
        cluster.advance(SECOND);
        let copy = cluster.host(2).disk.clone();
        cluster.host(3).is_paused = true;
        cluster.propose(leader, 7);
        cluster.advance(SECOND);
        cluster.host(1).is_paused = true;
        cluster.host(2).disk = copy;
        (2..=3).for_each(|id| cluster.restart(id));
        cluster.advance(3 * SECOND);
        cluster.restart(1);
        let records = cluster.host(1).disk.log.len();
        cluster.advance(3 * SECOND);
        assert!(cluster.node(1).has_diverged(), "after node {follower} had followed");
        assert_eq!(cluster.node(1).status().leader, None);
        assert_eq!(cluster.host(1).disk.log.len(), records + 1, "it saves only the new term");
    }
}

/// Node 2 has the entries 1 to 4 of term 2, knows from its records that 3 are committed, and has compacted
/// `base`.
fn restarted_follower(base: u64) -> Cluster {
    let mut cluster = Cluster::new(3);
    let entries = [1, 2, 3, 4].map(|value| entry(2, value));
    let (compacted, rest) = entries.split_at(base as usize);
    deliver_as(&mut cluster, 1, 2, append_entries(2, Position::ORIGIN, compacted, base));
    cluster.sync(2);
    cluster.compact(2, 8);
    deliver_as(&mut cluster, 1, 2, append_entries(2, position(2, base), rest, 3));
    cluster.sync(2);
    cluster.restart(2);
    cluster
}

#[test]
fn only_a_position_that_contradicts_a_committed_entry_is_noticed() {
    let cases = [
        (position(3, 1), true),
        (position(3, 2), true),
        (position(3, 3), true),
        (position(1, 9), true),
        (position(2, 1), false),
        (position(3, 4), false),
        (position(3, 9), false),
    ];
    for (at, contradicts) in cases {
        let (round, snapshot) = (Round::default(), SnapshotId::new(at, 20));
        let chunk = Message::InstallSnapshot { term: term(3), round, snapshot, offset: 0, bytes: &[1] };
        for message in [append_entries(3, at, &[], 0), chunk] {
            let mut cluster = restarted_follower(2);
            deliver_as(&mut cluster, 3, 2, message);
            assert_eq!(cluster.node(2).has_diverged(), contradicts, "{message:?}");
        }
    }
}

#[test]
fn diverged_node_accepts_no_entries_and_does_not_stand() {
    let mut cluster = restarted_follower(1);
    deliver_as(&mut cluster, 3, 2, append_entries(3, position(2, 2), &[entry(3, 66)], 3));
    deliver_as(&mut cluster, 3, 2, append_entries(3, position(2, 4), &[entry(3, 67)], 5));
    cluster.sync(2);
    cluster.in_flight.clear();
    cluster.expire(2);
    assert_eq!(cluster.node(2).status().last.get(), 4);
    assert!(cluster.in_flight.iter().all(|envelope| envelope.from != 2));
}

#[test]
fn entry_is_applied_only_after_the_term_that_commits_it_is_durable() {
    let mut cluster = Cluster::new(3);
    deliver_as(&mut cluster, 1, 3, append_entries(2, Position::ORIGIN, &[entry(2, 7)], 0));
    cluster.sync(3);
    cluster.host(3).is_disk_stalled = true;
    // After a crash, a snapshot of the entry would contradict a late append of term 3.
    deliver_as(&mut cluster, 1, 3, append_entries(4, position(2, 1), &[], 1));
    assert_eq!(cluster.values(3), []);
    cluster.sync(3);
    assert_eq!(cluster.values(3), [7]);
}
