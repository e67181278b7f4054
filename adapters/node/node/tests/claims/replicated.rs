//! Claims about a replicated counter on three nodes.

use std::thread::sleep;
use std::time::Duration;

use quorate::raft::Role;
use quorate::replicated::{Outcome, Request, Settings};
use quorate::space::Heap;
use quorate::{Index, NodeId, Replicated};
use quorate_node::{MemoryDisk, StopReason};
use quorate_threads::node::{Handle, Node};

use super::cluster::TestCluster;
use super::counter::{Command, Counter};
use super::{ONE, THREE, TWO, run_with_timeout, wait_for_outcome, wait_until};

pub type Store = Replicated<Counter, Heap<3, 1024>>;
/// Takes snapshots often and sends them in small chunks.
type SmallStore = Replicated<Counter, Heap<3, 64, 256>>;
type ReplicatedCounter<const PEERS: usize, const WINDOW: usize, const CHUNK: usize> =
    Replicated<Counter, Heap<PEERS, WINDOW, CHUNK>>;

/// Repeats a request until its outcome is known.
fn request_until_known<const P: usize, const W: usize, const C: usize>(
    handle: &Handle<ReplicatedCounter<P, W, C>>,
    request: impl Fn() -> Request<Counter>,
) -> Outcome<Counter> {
    for _ in 0..1000 {
        let pending = handle.submit(request()).expect("the node runs");
        match wait_for_outcome("request", pending).expect("the node runs") {
            Outcome::Failed(_) => {}
            outcome => return outcome,
        }
    }
    panic!("no outcome is known after 1000 requests")
}

/// Adds one to the counter.
pub fn addition() -> Request<Counter> {
    Request::Command(Command::AddOne)
}

/// Adds one to the counter and returns the sum. A repeated request may add more than one.
pub fn count<const P: usize, const W: usize, const C: usize>(
    handle: &Handle<ReplicatedCounter<P, W, C>>,
) -> u64 {
    match request_until_known(handle, addition) {
        Outcome::Applied { reply: sum, .. } => sum,
        other => panic!("another outcome: {other:?}"),
    }
}

/// Reads the counter.
fn read(handle: &Handle<Store>) -> u64 {
    match request_until_known(handle, || Request::Query(())) {
        Outcome::Queried(sum) => sum,
        other => panic!("another outcome: {other:?}"),
    }
}

fn leader(cluster: &TestCluster<Store>) -> NodeId {
    for _ in 0..10_000 {
        for handle in cluster.handles() {
            let status = handle.inspect(Replicated::status).expect("the node runs");
            if status.role == Role::Leader {
                return status.id;
            }
        }
        sleep(Duration::from_millis(5));
    }
    panic!("no leader")
}

#[test]
fn every_node_serves_commands_and_queries() {
    let cluster = TestCluster::<Store>::start(3, Settings::new);
    let mut least = 0;
    for handle in cluster.handles() {
        let sum = count(&handle);
        assert!(sum > least, "{sum} after {least}");
        for handle in cluster.handles() {
            let seen = read(&handle);
            assert!(seen >= sum, "{seen} after {sum}");
            least = seen.max(least);
        }
    }
}

#[test]
fn killed_leader_is_replaced_without_data_loss() {
    let mut cluster = TestCluster::<Store>::start(3, Settings::new);
    let mut least = 0;
    for _ in 0..3 {
        let old = leader(&cluster);
        least = count(&cluster.handle(old));
        cluster.kill(old);
        let sum = count(&cluster.handles()[0]);
        assert!(sum > least, "{sum} after {least}");
        least = sum;
        cluster.restart(old);
    }
    for handle in cluster.handles() {
        let seen = read(&handle);
        assert!(seen >= least, "{seen} after {least}");
    }
}

/// Settings with which a busy computer hands over in time.
fn long_timeouts(id: NodeId, ids: &[NodeId]) -> Settings<Heap<3, 1024>> {
    let mut settings = Settings::new(id, ids);
    settings.raft.election_timeout = Duration::from_secs(2);
    settings
}

#[test]
fn leader_hands_over_before_it_shuts_down() {
    let cluster = TestCluster::<Store>::start(3, long_timeouts);
    let old = leader(&cluster);
    count(&cluster.handle(old));
    let term = |id| cluster.handle(id).inspect(Replicated::status).expect("the node runs").term;
    let before = term(old);
    cluster.handle(old).shutdown();
    // The successor has begun its election before the leader stopped.
    assert!([ONE, TWO, THREE].into_iter().any(|id| id != old && term(id) > before));
}

#[test]
fn leader_that_has_handed_over_still_serves() {
    let cluster = TestCluster::<Store>::start(3, long_timeouts);
    let old = cluster.handle(leader(&cluster));
    let before = count(&old);
    old.hand_over();
    assert_ne!(old.inspect(Replicated::status).expect("the node runs").role, Role::Leader);
    assert!(count(&old) > before);
}

#[test]
fn leader_shuts_down_although_nobody_takes_over() {
    let mut cluster = TestCluster::<Store>::start(3, Settings::new);
    let old = leader(&cluster);
    [ONE, TWO, THREE].into_iter().for_each(|other| cluster.set_cut(old, other, true));
    let old = cluster.handle(old);
    assert!(matches!(run_with_timeout("shutdown", move || old.shutdown()), StopReason::Shutdown));
}

#[test]
fn isolated_leader_is_replaced_and_catches_up() {
    let mut cluster = TestCluster::<Store>::start(3, Settings::new);
    let old = leader(&cluster);
    let before = count(&cluster.handle(old));
    let others: Vec<_> = [ONE, TWO, THREE].into_iter().filter(|id| *id != old).collect();
    others.iter().for_each(|other| cluster.set_cut(old, *other, true));
    let after = count(&cluster.handle(others[0]));
    assert!(after > before);
    others.iter().for_each(|other| cluster.set_cut(old, *other, false));
    assert!(read(&cluster.handle(old)) >= after);
}

#[test]
fn free_storage_replaces_even_a_short_log_by_a_snapshot() {
    let cluster = TestCluster::<Store>::start(3, Settings::new);
    let handle = cluster.handle(ONE);
    count(&handle);
    assert_eq!(handle.counters().snapshot_tasks, 0);
    handle.free_storage();
    // A leader may already read the snapshot to send it, which counts as well.
    wait_until("a snapshot is written", || handle.counters().snapshot_tasks > 0);
}

#[test]
fn lagging_node_receives_a_snapshot() {
    let mut cluster = TestCluster::<SmallStore>::start(3, Settings::new);
    count(&cluster.handle(ONE));
    cluster.kill(THREE);
    let large = || Request::Command(Command::Pad("x".repeat(3000)));
    request_until_known(&cluster.handle(ONE), large);
    let mut sum = 0;
    for _ in 0..200 {
        sum = count(&cluster.handle(ONE));
    }
    cluster.restart(THREE);
    assert!(count(&cluster.handle(THREE)) > sum);
    let counters = cluster.handle(THREE).counters();
    assert!(counters.snapshot_tasks > 0, "no snapshot was loaded: {counters:?}");
    let applied = cluster.handle(THREE).inspect(|store| store.status().applied).expect("the node runs");
    assert!(applied > Index::new(200));
}

/// Each command takes a while.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Slow;

impl quorate::State for Slow {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, _: quorate::EntryMeta, (): &()) {
        sleep(Duration::from_millis(5));
    }
}

#[test]
fn slow_application_lets_its_node_work_between_two_commands() {
    let cluster = TestCluster::<Replicated<Slow, Heap>>::start(1, Settings::new);
    let handle = cluster.handle(ONE);
    let submit = || handle.submit(Request::Command(())).expect("the node runs");
    wait_for_outcome("the first command", submit()).expect("the node runs");
    let pending: Vec<_> = (0..60).map(|_| submit()).collect();
    // An inspection takes place between two steps, as a heartbeat does.
    let mut backlogs = std::collections::BTreeSet::new();
    let status = || handle.inspect(Replicated::status).expect("the node runs");
    while status().applied < Index::new(63) {
        let status = status();
        backlogs.insert(status.commit.get() - status.applied.get());
    }
    assert!(backlogs.iter().any(|backlog| *backlog > 0), "it applies all entries in one step");
    drop(pending);
}

/// A later release of `Slow`, with commands that it does not know.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Later;

impl quorate::State for Later {
    type Command = Option<u8>;
    type Reply = ();

    fn apply(&mut self, _: quorate::EntryMeta, _: &Option<u8>) {}
}

#[test]
fn follower_that_cannot_decode_the_log_stops_with_the_reason() {
    let ([(first, one), (second, two)], ids) = ([super::bind(), super::bind()], [ONE, TWO]);
    let peers = [(ONE, one), (TWO, two)];
    let mut long_settings = Settings::new(TWO, &ids);
    (long_settings.raft.election_timeout, long_settings.raft.max_election_timeout) =
        (super::TIMEOUT, super::TIMEOUT);
    let new = Node::<Replicated<Later, Heap>>::builder(super::CLUSTER, ONE, Settings::new(ONE, &ids));
    let new =
        new.peers(peers.clone()).listener(first).start(MemoryDisk::default().open()).expect("it starts");
    let old = Node::<Replicated<Slow, Heap>>::builder(super::CLUSTER, TWO, long_settings);
    let old = old.peers(peers).listener(second).start(MemoryDisk::default().open()).expect("it starts");
    wait_until("it leads", || {
        new.handle().inspect(|node| node.status().role == Role::Leader).expect("it runs")
    });
    let (_pending, handle) = (new.handle().submit(Request::Command(Some(200))), old.handle().clone());
    let reason = run_with_timeout("it stops", move || handle.stopped()).to_string();
    assert!(reason.contains("node 1, sends commands that this release cannot decode"), "{reason}");
}
