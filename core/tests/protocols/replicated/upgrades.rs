//! The version of the application in the log.

use crate::driver::disk::encoded;
use crate::driver::{Driver, assert_outcome};
use quorate::codec::{BufferFull, Malformed, Sink};
use quorate::machine::group::Group;
use quorate::raft::Role;
use quorate::replicated::{Outcome, Reason, Request, Settings, UpgradeError};
use quorate::space::Heap;
use quorate::{EntryMeta, FrozenSnapshot, Replicated, Snapshot, State, Timestamp};
use std::time::Duration;

/// Counts its migrations.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Migrations(u8);

impl State for Migrations {
    const VERSION: u8 = 3;

    type Command = ();
    /// The version of the entry, and the number of migrations before it.
    type Reply = (u8, u8);

    fn apply(&mut self, entry: EntryMeta, (): &()) -> (u8, u8) {
        (entry.version, self.0)
    }

    fn migrate(&mut self, _: EntryMeta) {
        self.0 += 1;
    }
}

type Cluster = Driver<Replicated<Migrations, Heap<3, 32, 16>>>;

/// Three nodes whose host begins with version 1. The first node leads.
fn at_first_version<S: State>() -> Driver<Replicated<S, Heap<3, 32, 16>>> {
    let mut cluster = Driver::<Replicated<S, _>>::of(3, Settings::new);
    for id in 1..=3 {
        cluster.act(id, |node, _| node.require_version(1));
    }
    cluster.expire(1);
    cluster.run();
    cluster
}

/// Each node has opened its session.
fn started() -> Cluster {
    let mut cluster = at_first_version();
    for id in 1..=3 {
        assert_eq!(command(&mut cluster, id), (1, 0));
    }
    cluster
}

fn command(cluster: &mut Cluster, id: u64) -> (u8, u8) {
    match cluster.request_outcome(id, Request::Command(())) {
        Outcome::Applied { reply, .. } => reply,
        other => panic!("{other:?}"),
    }
}

#[test]
fn upgrade_runs_each_migration_once_and_survives_a_snapshot() {
    let mut cluster = started();
    assert_eq!(cluster.act(1, |node, now| node.upgrade(now, 3)), Ok(()));
    for _ in 0..40 {
        assert_eq!(command(&mut cluster, 1), (3, 2));
    }

    assert!(!cluster.host(2).disk.snapshots.is_empty(), "the log was compacted");
    cluster.restart(2);
    assert_eq!(cluster.node(2).version(), 3);
    assert_eq!(command(&mut cluster, 2), (3, 2));
}

#[test]
fn upgrade_that_cannot_be_appended_is_refused() {
    let mut cluster = started();
    assert_eq!(cluster.act(2, |node, now| node.upgrade(now, 2)), Err(UpgradeError::NotLeader));
    assert_eq!(cluster.act(1, |node, now| node.upgrade(now, 4)), Err(UpgradeError::UnknownVersion));

    assert_eq!(cluster.act(1, |node, now| node.upgrade(now, 2)), Ok(()));
    assert_eq!(cluster.act(1, |node, now| node.upgrade(now, 3)), Err(UpgradeError::Busy));
}

#[test]
fn required_version_becomes_active_without_a_command() {
    let mut cluster = started();
    cluster.act(1, |node, _| node.require_version(2));
    cluster.advance(Duration::from_millis(100));
    assert_eq!([1, 2, 3].map(|id| cluster.node(id).version()), [2; 3]);
}

#[test]
fn required_version_is_limited_to_that_of_the_release() {
    let mut cluster = started();
    cluster.act(1, |node, _| node.require_version(9));
    assert_eq!(command(&mut cluster, 1), (3, 2));
}

#[test]
fn version_of_a_follower_precedes_its_command_at_a_leader_that_lags() {
    let mut cluster = started();
    cluster.act(2, |node, _| node.require_version(2));
    assert_eq!(command(&mut cluster, 2), (2, 1));
}

#[test]
fn required_version_is_appended_again_after_its_entry_was_lost() {
    let mut cluster = started();
    cluster.isolated = vec![1];
    cluster.act(1, |node, _| node.require_version(2));
    cluster.advance(Duration::from_secs(2));
    cluster.heal();
    cluster.advance(Duration::from_secs(2));
    assert_eq!(cluster.node(1).version(), 1, "the next leader has replaced the entry");

    for id in [2, 3] {
        cluster.act(id, |node, now| node.hand_over(now, Some(quorate::NodeId::new(1))));
    }
    cluster.advance(Duration::from_millis(500));
    assert_eq!(cluster.node(1).status().role, Role::Leader);

    let ticket = cluster.request(3, Request::Command(()));
    cluster.advance(Duration::from_millis(100));
    assert_outcome!(cluster, 3, ticket, Outcome::Applied { reply: (2, 1), .. });
}

/// Has only a command of its second version.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Later;

impl State for Later {
    const VERSION: u8 = 2;

    type Command = ();
    /// The version of the entry.
    type Reply = u8;

    fn apply(&mut self, entry: EntryMeta, (): &()) -> u8 {
        entry.version
    }

    fn version_of((): &()) -> u8 {
        2
    }
}

#[test]
fn command_of_a_later_version_is_refused_until_the_upgrade() {
    let mut cluster = at_first_version::<Later>();
    let refusal = cluster.try_request(2, Request::Command(())).expect_err("version 1 is active");
    assert_eq!(refusal.reason, Reason::NeedsUpgrade);

    assert_eq!(cluster.act(1, |node, now| node.upgrade(now, 2)), Ok(()));
    cluster.advance(Duration::from_millis(100));
    let outcome = cluster.request_outcome(2, Request::Command(()));
    assert!(matches!(outcome, Outcome::Applied { reply: 2, .. }), "{outcome:?}");
}

#[test]
fn earlier_release_stops_before_an_upgrade_that_it_does_not_know() {
    let mut newer = started();
    assert_eq!(newer.act(1, |node, now| node.upgrade(now, 3)), Ok(()));
    assert_eq!(command(&mut newer, 1), (3, 2));

    let mut earlier = Driver::<Replicated<Later, Heap<3, 32, 16>>>::of(3, Settings::new);
    for id in 1..=3 {
        earlier.host(id).disk = std::mem::take(&mut newer.host(id).disk);
        earlier.restart(id);
    }
    earlier.advance(Duration::from_secs(2));
    assert_eq!(
        [1, 2, 3].map(|id| (earlier.node(id).is_outdated(), earlier.node(id).version())),
        [(true, 1); 3]
    );
}

/// Its snapshot has only the version for which it was made.
#[derive(Debug, Default)]
struct Layouts;

struct Layout(u8);

impl Snapshot for Layout {
    fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        sink.put(&[self.0])
    }
}

impl quorate::Application for Layouts {
    const VERSION: u8 = 2;

    type Command = ();
    type Reply = ();
    type Query = ();
    type QueryReply = ();
    type Notification = ();

    fn apply(&mut self, _: EntryMeta, (): &()) {}

    fn query(&self, _: Timestamp, (): &()) {}

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        Layout(2).write(sink)
    }

    fn write_snapshot_for(&self, version: u8, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        Layout(version).write(sink)
    }

    fn freeze(&self, version: u8) -> Option<FrozenSnapshot> {
        Some(Box::new(Layout(version)))
    }

    fn load_snapshot(&mut self, _: &[u8]) -> Result<(), Malformed> {
        Ok(())
    }
}

#[test]
fn state_is_written_and_frozen_in_the_active_layout_before_the_upgrade() {
    let cluster = Driver::<Replicated<Layouts, Heap<3, 32, 16>>>::of(3, Settings::new);
    let snapshot = cluster.node(1).snapshot();
    let frozen = snapshot.freeze().expect("the application can be copied");

    assert_eq!(encoded(|sink| snapshot.write(sink)).last(), Some(&1));
    assert_eq!(encoded(|sink| frozen.write(sink)).last(), Some(&1));
}
