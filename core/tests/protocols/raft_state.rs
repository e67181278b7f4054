//! The application's state in the snapshots of bare Raft.

use crate::driver::{App, Driver, node};
use quorate::raft::{Config, Event, MembershipChange, Reason, Request, SnapshotState};
use quorate::space::Heap;
use quorate::{DurableMachine, Raft, RestoreError, SnapshotResult};

type Node<A = u64> = Raft<u64, Heap<3, 16>, A>;
type Cluster = Driver<Node, Total>;

#[derive(Default)]
struct Total(u64);

impl App<Node> for Total {
    fn on_start(&mut self) {
        self.0 = 0;
    }

    fn on_event(&mut self, event: &Event<'_, u64, u64>) -> Option<Request<u64, u64>> {
        event.apply_to(&mut self.0, |total, _, number| *total += number);
        None
    }
}

/// A single node that has applied the command 42.
fn leader<S: SnapshotState, A: App<Node<S>>>() -> Driver<Node<S>, A> {
    let mut cluster = Driver::of(1, Config::new);
    cluster.expire(1);
    cluster.run();
    cluster.request(1, Request::Propose(42));
    cluster
}

fn compact(cluster: &mut Cluster) -> Result<(), Reason> {
    let request = Request::Compact { last_included: cluster.node(1).applied(), state: cluster.app(1).0 };
    cluster.try_request(1, request).map(drop).map_err(|refusal| refusal.reason)
}

#[test]
fn snapshot_bytes_are_stable() {
    let mut cluster = leader();
    compact(&mut cluster).unwrap();
    assert_eq!(cluster.host(1).disk.snapshots[0].1, [1, 1, 1, 1, 42]);
}

#[test]
fn new_member_gets_the_state_and_the_members() {
    let mut cluster: Cluster = leader();
    cluster.start(2, Config::joining(node(2)));
    cluster.request(1, Request::ChangeMembership(MembershipChange::AddLearner(node(2))));
    cluster.run_millis(500);
    assert!(cluster.node(1).is_compaction_due(), "the learner waits for a snapshot");

    compact(&mut cluster).unwrap();
    cluster.run_millis(500);
    cluster.restart(2);

    assert_eq!(cluster.app(2).0, 42);
    assert_eq!(cluster.node(2).members().iter().filter(|member| member.role.is_member()).count(), 2);
}

#[test]
fn unanswered_write_is_named_in_refusals() {
    let mut cluster: Cluster = leader();
    cluster.host(1).holds_snapshots = true;
    compact(&mut cluster).unwrap();

    let refusal = (0..16).find_map(|_| cluster.try_request(1, Request::Propose(1)).err()).unwrap();
    assert_eq!(refusal.reason, Reason::SnapshotPending);
    assert_eq!(compact(&mut cluster), Err(Reason::SnapshotPending));
}

#[test]
fn unanswered_load_is_named_in_refusals() {
    let mut cluster = leader();
    compact(&mut cluster).unwrap();
    cluster.restart_unpolled(1);
    assert_eq!(cluster.offer(1, Request::Propose(1)).unwrap_err().reason, Reason::SnapshotPending);
}

#[test]
fn checkpoint_spares_the_snapshot_that_is_being_written() {
    let mut cluster: Cluster = leader();
    cluster.host(1).holds_snapshots = true;
    compact(&mut cluster).unwrap();

    cluster.act(1, Raft::checkpoint);
    let written = SnapshotResult::Written(cluster.host(1).held_snapshots.remove(0));
    cluster.act(1, |raft, now| raft.handle_snapshot_result(now, written)).unwrap();
    cluster.restart(1);

    assert_eq!(cluster.app(1).0, 42);
}

#[test]
fn snapshot_waits_for_a_checkpoint_in_progress() {
    let mut cluster: Cluster = leader();
    cluster.host(1).is_disk_stalled = true;
    cluster.act(1, Raft::checkpoint);

    compact(&mut cluster).unwrap();
    assert_eq!(cluster.host(1).written_snapshots, []);

    cluster.sync(1);
    assert_eq!(cluster.host(1).written_snapshots.len(), 1);
}

#[test]
fn unreadable_state_keeps_the_log() {
    #[derive(Debug, serde::Serialize, serde::Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        Number(u64),
    }

    let mut cluster = leader::<Untagged, ()>();
    let request = Request::Compact { last_included: cluster.node(1).applied(), state: Untagged::Number(42) };
    let reason = cluster.try_request(1, request).unwrap_err().reason;
    assert!(matches!(reason, Reason::StateEncoding(_)), "{reason:?}");
}

#[test]
fn state_of_another_type_is_not_discarded() {
    let mut cluster = leader();
    compact(&mut cluster).unwrap();
    let now = cluster.now;
    let disk = &cluster.host(1).disk;
    let (snapshot, bytes) = &disk.snapshots[0];

    let mut raft: Node<()> = disk.restore(&Config::new(node(1), &[node(1)]), 9, now).unwrap();
    let result = raft.handle_snapshot_result(now, SnapshotResult::Loaded { snapshot: *snapshot, bytes });
    assert!(matches!(result, Err(RestoreError::Malformed(_))), "{result:?}");
}

#[test]
fn second_snapshot_does_not_discard_the_first() {
    let mut cluster: Cluster = leader();
    let last_included = cluster.node(1).applied();
    cluster.offer(1, Request::Compact { last_included, state: 42 }).unwrap();

    let refusal = cluster.offer(1, Request::Compact { last_included, state: 43 }).unwrap_err();
    assert_eq!(refusal.reason, Reason::SnapshotPending);
}

/// A leader and its new learner, one of which ignores the snapshot that the learner needs.
fn stalled_transfer(ignoring: u64) -> Cluster {
    let mut cluster: Cluster = leader();
    cluster.start(2, Config::joining(node(2)));
    cluster.request(1, Request::ChangeMembership(MembershipChange::AddLearner(node(2))));
    cluster.lose(|_| true);
    compact(&mut cluster).unwrap();

    cluster.host(ignoring).ignores_snapshots = true;
    cluster.heal();
    cluster.run_millis(500);
    cluster
}

#[test]
fn stalled_transfer_is_named_by_the_node_that_causes_it() {
    for id in [1, 2] {
        let mut cluster = stalled_transfer(id);
        let refusal = (0..16).find_map(|_| cluster.try_request(id, Request::Propose(1)).err()).unwrap();
        assert_eq!(refusal.reason, Reason::SnapshotPending, "node {id}");
    }
}

#[test]
fn compaction_waits_for_a_transfer_until_the_log_is_full() {
    let mut cluster = stalled_transfer(1);
    while !cluster.node(1).is_compaction_due() {
        cluster.request(1, Request::Propose(1));
    }
    assert!(cluster.offer(1, Request::Propose(1)).is_err());
}
