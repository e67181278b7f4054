//! Replicated applications: exactly-once commands in order, across changes of leader, crashes and snapshots.

mod log_on_disk;
mod refills;
mod removal;
mod sessions;
mod snapshots;
mod time;
mod upgrades;

use crate::driver::assert_outcome;
use crate::driver::disk::{Checkpoint, Disk, Job, encoded};
use crate::driver::{App, Driver, Envelope};
use crate::sum::{Sum, SumCommand};
use quorate::machine::group::Group;
use quorate::raft::{self, Role};
use quorate::replicated::{
    DetachedState, Event, Failure, LogOperation, Message, Outcome, Reason, Request, Sequence, SessionId,
    Settings, WallClock,
};
use quorate::space::Heap;
use quorate::{
    Batch, DurableMachine, GroupId, HostedMachine, Instant, Machine, NodeId, Position, Replicated, Snapshot,
    SnapshotId, SnapshotRequest, SnapshotResult, StoredState, Timestamp,
};
use std::time::Duration;

type Space = Heap<3, 32, 16>;
type Node = Replicated<Sum, Space, 2, 8>;
type Cluster = Driver<Node, Reports>;

#[derive(Default)]
struct Reports {
    notifications: Vec<Timestamp>,
    /// Indexes of the snapshots that were loaded.
    loaded_snapshots: Vec<quorate::Index>,
    /// The snapshots that were written without the state.
    stateless: Vec<Position>,
    abandoned_catch_ups: Vec<raft::AbandonedCatchUp>,
}

impl App<Node> for Reports {
    fn on_event(&mut self, event: &<Node as Machine>::Event<'_>) -> Option<Request<Sum>> {
        match event {
            Event::Notification(notification) => self.notifications.push(*notification),
            Event::SnapshotLoaded { last_included } => self.loaded_snapshots.push(last_included.index),
            Event::CatchUpAbandoned(abandoned) => self.abandoned_catch_ups.push(*abandoned),
            _ => {}
        }
        None
    }

    fn on_snapshot_request(&mut self, node: &Node, request: SnapshotRequest) {
        match request {
            SnapshotRequest::Write { group, last_included } => {
                let snapshot = node.snapshot_to_write(group, last_included).expect("it was just requested");
                // Here, a snapshot with the state has the same bytes as one without it.
                self.stateless.retain(|earlier| *earlier != last_included);
                self.stateless.extend((!snapshot.needs_state()).then_some(last_included));
            }
            SnapshotRequest::Read { snapshot, .. } => {
                assert!(!self.stateless.contains(&snapshot.last_included), "a follower gets the state");
            }
            _ => {}
        }
    }
}

fn is_append_to(id: u64) -> impl Fn(&Envelope) -> bool {
    move |sent| {
        sent.to == id && matches!(sent.decode::<Node>(), Message::Raft(raft::Message::AppendEntries { .. }))
    }
}

fn is_acknowledgement(envelope: &Envelope) -> bool {
    matches!(envelope.decode::<Node>(), Message::Raft(raft::Message::AppendEntriesReply { .. }))
}

fn is_chunk(envelope: &Envelope) -> bool {
    matches!(envelope.decode::<Node>(), Message::Raft(raft::Message::InstallSnapshot { .. }))
}

fn settings(id: u64) -> Settings<Space> {
    let ids = [1, 2, 3].map(NodeId::new);
    Settings::new(NodeId::new(id), &ids)
}

impl Cluster {
    fn new() -> Self {
        Self::with(settings)
    }

    fn with(settings: fn(u64) -> Settings<Space>) -> Self {
        let mut cluster = Self::of(3, |id, _| settings(id.get()));
        cluster.advance(Duration::from_secs(1));
        cluster
    }

    fn leader(&self) -> u64 {
        let mut connected = self.up().filter(|id| !self.isolated.contains(id));
        connected.find(|&id| self.node(id).status().role == Role::Leader).expect("the cluster has a leader")
    }

    fn follower(&self) -> u64 {
        let leader = self.leader();
        (1..=3).find(|&id| id != leader).expect("the cluster has followers")
    }

    fn add(&mut self, id: u64, number: u64) -> u64 {
        match self.request_outcome(id, Request::Command(SumCommand::Add(number))) {
            Outcome::Applied { reply, .. } => reply,
            other => panic!("{other:?}"),
        }
    }

    /// Passes operations to a leader, as if a follower had forwarded them.
    fn forward(&mut self, leader: u64, operations: &[LogOperation<SumCommand>]) {
        self.receive(
            leader % 3 + 1,
            leader,
            Message::Forward { version: 0, operations: Batch::from_slice(operations) },
        );
        self.drain(leader);
    }

    /// Lets a leader append entries that change nothing.
    fn pad_log(&mut self, leader: u64, entries: usize) {
        for _ in 0..entries {
            self.forward(leader, &[LogOperation::Tick]);
        }
    }

    /// Heals the network, and runs for a second. Only `count` chunks arrive, each followed by a checkpoint.
    fn pass_chunks(&mut self, mut count: usize) {
        self.heal();
        self.lose(is_chunk);
        self.lost.clear();
        for _ in 0..1000 {
            self.advance(Duration::from_millis(1));
            for chunk in std::mem::take(&mut self.lost).iter().take(count) {
                self.deliver(chunk);
                self.act(chunk.to, Node::checkpoint);
                count -= 1;
            }
        }
        self.heal();
    }
}

#[test]
fn any_node_accepts_commands_and_queries() {
    let mut cluster = Cluster::new();
    for id in 1..=3 {
        assert_eq!(cluster.add(id, 10), id * 10);
        let answer = cluster.request_outcome(id, Request::Query(()));
        assert!(matches!(answer, Outcome::Queried(total) if total == id * 10), "{answer:?}");
    }
}

#[test]
fn query_waits_until_earlier_writes_are_applied() {
    let mut cluster = Cluster::new();
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.lose(is_append_to(follower));
    cluster.request(leader, Request::Command(SumCommand::Add(5)));
    cluster.advance(Duration::from_millis(50));
    let ticket = cluster.request(follower, Request::Query(()));
    cluster.advance(Duration::from_millis(50));
    assert!(!cluster.hosts[&follower].outcomes.contains_key(&ticket), "the command has not arrived yet");
    cluster.heal();
    cluster.advance(Duration::from_secs(1));
    assert_outcome!(cluster, follower, ticket, Outcome::Queried(5));
}

#[test]
fn query_does_not_wait_for_the_read_index_of_a_later_one() {
    let mut cluster = Cluster::new();
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.add(leader, 1);
    // From now on, the follower applies one entry for each call.
    cluster.node_mut(follower).pace();
    cluster.add(leader, 1);
    let [first, second] = [10, 100].map(|number| {
        cluster.add(leader, number);
        let ticket = cluster.request(follower, Request::Query(()));
        cluster.advance(Duration::from_millis(50));
        ticket
    });
    cluster.act(follower, |node, _| node.pace());
    assert_outcome!(cluster, follower, first, Outcome::Queried(12));
    assert!(cluster.outcome(follower, second).is_none());
}

#[test]
fn lost_command_is_applied_once() {
    let mut cluster = Cluster::new();
    let follower = cluster.follower();
    cluster.add(follower, 1);
    let ticket = cluster.request(follower, Request::Command(SumCommand::Add(5)));
    cluster.in_flight.clear();
    cluster.advance(Duration::from_secs(2));
    assert_outcome!(cluster, follower, ticket, Outcome::Applied { reply: 6, .. });
}

#[test]
fn duplicated_command_is_applied_once() {
    let mut cluster = Cluster::new();
    let follower = cluster.follower();
    cluster.add(follower, 1);
    let ticket = cluster.request(follower, Request::Command(SumCommand::Add(5)));
    let doubled = cluster.in_flight.clone();
    cluster.in_flight.extend(doubled);
    cluster.advance(Duration::from_secs(1));
    assert_outcome!(cluster, follower, ticket, Outcome::Applied { reply: 6, .. });
    assert!(matches!(cluster.request_outcome(follower, Request::Query(())), Outcome::Queried(6)));
}

#[test]
fn command_survives_a_leader_failure() {
    let mut cluster = Cluster::new();
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.add(follower, 1);
    let ticket = cluster.request(follower, Request::Command(SumCommand::Add(5)));
    cluster.isolated.push(leader);
    cluster.advance(Duration::from_secs(3));
    assert_outcome!(cluster, follower, ticket, Outcome::Applied { reply: 6, .. });
}

#[test]
fn reused_seed_does_not_return_old_replies() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.add(1, 5), 5);
    // Node 1 is created again with its first seed.
    cluster.seed = 0;
    cluster.restart(1);
    cluster.advance(Duration::from_secs(1));
    assert_eq!(cluster.add(1, 7), 12);
}

#[test]
fn loading_a_snapshot_is_reported_to_the_application() {
    let mut cluster = Cluster::new();
    let behind = cluster.follower();
    cluster.isolated.push(behind);
    for _ in 0..40 {
        let leader = cluster.leader();
        cluster.add(leader, 1);
    }
    cluster.isolated.clear();
    cluster.advance(Duration::from_secs(5));
    let host = &cluster.hosts[&behind];
    assert_eq!(cluster.node(behind).application().total, 40);
    assert!(
        matches!(host.app.loaded_snapshots[..], [at] if at <= cluster.node(behind).applied()),
        "{:?}",
        host.app.loaded_snapshots
    );
    assert!(
        cluster.hosts.values().filter(|host| host.app.loaded_snapshots.is_empty()).count() == 2,
        "the other nodes were not restarted"
    );
}

/// Otherwise each compaction begins the transfer anew, and the follower never catches up.
#[test]
fn leader_keeps_its_log_for_a_follower_that_catches_up() {
    let mut cluster = Cluster::new();
    let (leader, behind) = (cluster.leader(), cluster.follower());
    // The number of commands up to the leader's next snapshot.
    let fill_log = |cluster: &mut Cluster| {
        let before = cluster.hosts[&leader].written_snapshots.len();
        (1..=32).find(|_| {
            cluster.add(leader, 1);
            cluster.hosts[&leader].written_snapshots.len() > before
        })
    };
    cluster.isolated.push(behind);
    cluster.advance(Duration::from_secs(1));
    fill_log(&mut cluster);
    let usual = fill_log(&mut cluster).expect("the log is compacted");
    assert!(usual <= 16, "a silent follower does not count");
    cluster.heal();
    cluster.lose(is_chunk);
    cluster.advance(Duration::from_secs(1));
    let kept = fill_log(&mut cluster).expect("the log is compacted when it is nearly full");
    assert!(kept > 24, "proposals may fill 28 entries, and the log was compacted after {kept}");
}

/// Otherwise the first entry of a new leader does not fit into the full logs of its followers, and cannot
/// commit.
#[test]
fn nearly_full_log_is_compacted_even_for_few_entries() {
    let mut cluster = Cluster::new();
    cluster.add(1, 1);
    assert!(cluster.hosts.values().all(|host| host.disk.snapshots.is_empty()));
    let leader = cluster.leader();
    cluster.lose(is_acknowledgement);
    cluster.pad_log(leader, 30);
    cluster.advance(Duration::from_millis(100));
    assert!(cluster.hosts.values().all(|host| !host.disk.snapshots.is_empty()), "each node compacts its log");
    cluster.heal();
    cluster.advance(Duration::from_secs(2));
    let total = cluster.request_outcome(leader, Request::Query(()));
    assert!(matches!(total, Outcome::Queried(1)), "{total:?}");
}

#[test]
fn requests_without_a_quorum_time_out() {
    let mut cluster = Cluster::new();
    cluster.add(1, 1);
    cluster.isolated = vec![2, 3];
    let requests = [Request::Command(SumCommand::Add(5)), Request::Query(())];
    let tickets = requests.map(|request| cluster.request(1, request));
    cluster.advance(Duration::from_secs(8));
    for ticket in tickets {
        assert_outcome!(cluster, 1, ticket, Outcome::Failed(Failure::TimedOut));
    }
    cluster.isolated.clear();
    cluster.advance(Duration::from_secs(3));
    let total = cluster.add(1, 10);
    assert!(total == 11 || total == 16, "at most one execution: {total}");
}

#[test]
fn command_that_expires_before_it_is_sent_takes_no_entry() {
    for has_session in [false, true] {
        let mut cluster = Cluster::new();
        let follower = cluster.follower();
        let total = if has_session { cluster.add(follower, 1) } else { 0 };
        cluster.isolated = vec![follower];
        cluster.advance(Duration::from_secs(2));

        for _ in 0..5 {
            cluster.request(follower, Request::Command(SumCommand::Add(100)));
        }
        cluster.advance(Duration::from_secs(8));
        let ticket = cluster.request(follower, Request::Command(SumCommand::Add(10)));
        let leader = cluster.leader();
        let before = cluster.node(leader).last_entry().index.get();
        cluster.isolated.clear();
        cluster.advance(Duration::from_secs(2));

        assert_outcome!(cluster, follower, ticket, Outcome::Applied { .. });
        assert_eq!(cluster.node(leader).last_entry().index.get() - before, if has_session { 1 } else { 2 });
        assert_eq!(cluster.add(follower, 10), total + 20);
    }
}

#[test]
fn command_that_expires_while_its_session_opens_takes_no_entry() {
    let mut cluster = Cluster::new();
    let follower = cluster.follower();
    cluster.lose(is_append_to(follower));
    cluster.request(follower, Request::Command(SumCommand::Add(100)));
    cluster.advance(Duration::from_secs(8));

    let leader = cluster.leader();
    let before = cluster.node(leader).last_entry().index;
    cluster.heal();
    cluster.advance(Duration::from_secs(2));
    assert_eq!(cluster.node(leader).last_entry().index, before);
    assert_eq!(cluster.add(follower, 10), 10);
}

#[test]
fn command_that_expires_after_it_was_sent_keeps_its_number() {
    let mut cluster = Cluster::new();
    let follower = cluster.follower();
    cluster.add(follower, 1);

    // The cluster applies the command, and its sender does not learn of that.
    cluster.lose(is_append_to(follower));
    cluster.request(follower, Request::Command(SumCommand::Add(100)));
    cluster.run();
    cluster.isolated = vec![follower];
    cluster.advance(Duration::from_secs(2));

    // These are never sent.
    for _ in 0..2 {
        cluster.request(follower, Request::Command(SumCommand::Add(1000)));
    }
    cluster.advance(Duration::from_secs(8));

    let ticket = cluster.request(follower, Request::Command(SumCommand::Add(10)));
    cluster.heal();
    cluster.isolated.clear();
    cluster.advance(Duration::from_secs(2));
    assert_outcome!(cluster, follower, ticket, Outcome::Applied { reply: 111, .. });
}

#[test]
fn full_node_refuses_and_returns_the_request() {
    let mut cluster = Cluster::new();
    cluster.isolated = vec![1, 2, 3];
    let mut refusals = (0..40).filter_map(|_| cluster.offer(1, Request::Command(SumCommand::Add(1))).err());
    let refusal = refusals.next().expect("the number of requests is bounded");
    assert_eq!(refusal.reason, Reason::Busy);
    assert!(matches!(refusal.request, Request::Command(SumCommand::Add(1))));
}

#[test]
fn lost_command_is_repeated_after_the_forward_timeout() {
    let timeout = |id| {
        let mut settings = settings(id);
        settings.forward_timeout = Some(Duration::from_millis(10));
        settings
    };
    let mut cluster = Cluster::with(timeout);
    let follower = cluster.follower();
    cluster.add(follower, 1);
    let ticket = cluster.request(follower, Request::Command(SumCommand::Add(5)));
    cluster.in_flight.clear();
    cluster.advance(Duration::from_millis(11));
    assert_outcome!(cluster, follower, ticket, Outcome::Applied { reply: 6, .. });
}

#[test]
fn all_replicas_have_identical_state() {
    let mut cluster = Cluster::new();
    for round in 0..50 {
        cluster.add(round % 2 + 1, round);
    }
    cluster.advance(Duration::from_secs(1));
    let snapshots = [1, 2, 3].map(|id| encoded(|sink| cluster.node(id).snapshot().write(sink)));
    assert_eq!(snapshots[0], snapshots[1]);
    assert_eq!(snapshots[1], snapshots[2]);
}

#[test]
fn tick_without_log_space_does_not_busy_loop() {
    let mut cluster = Cluster::new();
    cluster.request_outcome(1, Request::Command(SumCommand::Alarm(Duration::from_secs(2))));
    let leader = cluster.leader();
    let others = (1..=3).filter(|&id| id != leader);
    cluster.isolated = others.collect();
    cluster.now = cluster.now.after(Duration::from_millis(900));
    cluster.pad_log(leader, 28);
    let end = cluster.now.after(Duration::from_millis(200));
    cluster.now = end;
    assert_eq!(cluster.node(leader).status().role, Role::Leader);
    cluster.wake(leader);
    assert!(cluster.node(leader).deadline() > Some(end), "the node has no work before then");
}

#[test]
fn single_node_works_with_the_minimum_request_capacity() {
    type Small<const CALLS: usize> = Replicated<Sum, Heap<1, 32, 16, CALLS>, 2, 8>;
    // One place is reserved for opening the own session.
    let mut two = Driver::<Small<2>>::of(1, Settings::new);
    two.expire(1);
    for _ in 0..5 {
        let ticket = two.offer(1, Request::Command(SumCommand::Add(1))).expect("the node has capacity");
        let refused = two.try_request(1, Request::Command(SumCommand::Add(2))).expect_err("it has no more");
        assert_eq!(refused.reason, Reason::Busy);
        assert!(matches!(refused.request, Request::Command(SumCommand::Add(2))));
        assert!(two.host(1).outcomes.drain().map(|(ended, _)| ended).eq([ticket]));
    }
    let stored = StoredState { records: std::iter::empty(), snapshots: &[] };
    let id = NodeId::new(1);
    let none = Small::<1>::restore(&Settings::new(id, &[id]), 1, two.now, stored);
    assert!(
        matches!(none.err(), Some(quorate::RestoreError::InvalidSettings(_))),
        "a single place is reserved for the node itself"
    );
}

/// A single node whose snapshots end when the test says so.
impl Cluster {
    fn writing_a_snapshot() -> (Self, SnapshotId) {
        let mut cluster = Self::of(1, Settings::new);
        cluster.host(1).holds_snapshots = true;
        cluster.expire(1);
        for _ in 0..19 {
            cluster.request(1, Request::Command(SumCommand::Add(0)));
        }
        let [snapshot] = cluster.host(1).held_snapshots[..] else { panic!("it requests one snapshot") };
        (cluster, snapshot)
    }

    fn end_snapshot(&mut self, result: SnapshotResult<'_>) {
        self.call(1, |node, now| node.handle_snapshot_result(now, result)).expect("the result has no data");
    }

    /// Drains the node. Returns the number of its checkpoints, and the snapshots in its store.
    fn stored(&mut self) -> (usize, Vec<SnapshotId>) {
        self.drain(1);
        let disk = &self.host(1).disk;
        (disk.checkpoints(Checkpoint::Full), disk.snapshots.iter().map(|(id, _)| *id).collect())
    }
}

/// Applies commands while a follower is cut off. Returns that follower.
fn leave_behind(cluster: &mut Cluster, commands: u64) -> u64 {
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.isolated = vec![follower];
    (0..commands).for_each(|_| _ = cluster.add(leader, 1));
    follower
}

fn with_durable_state(id: u64) -> Settings<Space> {
    let mut settings = settings(id);
    settings.is_state_durable = true;
    settings.snapshot_entries = 4;
    settings
}

impl Cluster {
    fn lacks_state(&mut self, id: u64) -> bool {
        self.node(id).group_status().lacks_state
    }

    /// Submits commands through a node, whether they commit or not.
    fn flood(&mut self, id: u64, count: u64) {
        for _ in 0..count {
            _ = self.try_request(id, Request::Command(SumCommand::Add(0)));
            self.run();
        }
    }

    #[track_caller]
    fn assert_refilled(&mut self, sum: u64) {
        self.heal();
        self.advance(Duration::from_secs(10));
        for id in 1..=3 {
            let read = self.request_outcome(id, Request::Query(()));
            assert!(matches!(read, Outcome::Queried(total) if total == sum), "node {id}: {read:?}");
        }
    }
}

#[test]
fn paced_node_applies_one_entry_for_each_call() {
    let mut cluster = Cluster::new();
    let (leader, follower) = (cluster.leader(), cluster.follower());
    assert!(!cluster.node_mut(follower).pace());
    let before = cluster.node(follower).applied().get();
    (0..3).for_each(|_| _ = cluster.add(leader, 1));
    // The first command has opened a session.
    for (applied, waits) in [(1, true), (2, true), (3, true), (4, false)] {
        let node = cluster.node_mut(follower);
        assert_eq!((node.applied().get() - before, node.pace()), (applied, waits));
        cluster.drain(follower);
    }
}

#[test]
fn only_the_forwarding_follower_gets_the_commit_at_once() {
    let mut cluster = Cluster::new();
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.add(follower, 1);
    let ticket = cluster.request(follower, Request::Command(SumCommand::Add(1)));
    cluster.run();
    assert!(cluster.hosts[&follower].outcomes.contains_key(&ticket));
    let applied = |id: u64| cluster.node(id).applied();
    assert!(applied(6 - leader - follower) < applied(leader));
}

#[test]
fn follower_gets_commits_at_once_only_while_it_awaits_them() {
    let mut cluster = Cluster::new();
    let (leader, follower) = (cluster.leader(), cluster.follower());
    let requests = std::cell::Cell::new(0);
    // Commits a command while no time passes. Returns whether each of the followers has applied it.
    let mut commit = |is_awaited: bool| {
        if is_awaited {
            cluster.act(follower, |node, _| node.await_commits());
        }
        cluster.request(leader, Request::Command(SumCommand::Add(1)));
        cluster.run_dropping(|sent| {
            let is_request = matches!(sent.decode::<Node>(), Message::Forward { .. });
            requests.update(|count| count + usize::from(is_request));
            false
        });
        [follower, 6 - leader - follower]
            .map(|id| cluster.node(id).applied() == cluster.node(leader).applied())
    };

    assert_eq!(commit(false), [false, false]);
    let awaited = Vec::from_iter((0..100).map(|_| commit(true)));
    assert!(awaited.iter().all(|[has_applied, _]| *has_applied));
    // A leader also announces the commits that it compacts.
    assert!(awaited.iter().filter(|[_, has_applied]| *has_applied).count() < 20);

    let later = Vec::from_iter((0..100).map(|_| commit(false)));
    assert!(later[64..].contains(&[false, false]));
    assert_eq!(requests.get(), 4);
}

#[test]
fn notification_reaches_all_followers_at_once() {
    let mut cluster = Cluster::new();
    let leader = cluster.leader();
    cluster.add(leader, 1);
    cluster.request(leader, Request::Command(SumCommand::Alarm(Duration::ZERO)));
    cluster.request(leader, Request::Command(SumCommand::Add(1)));
    cluster.run();
    assert!(cluster.hosts.values().all(|host| host.app.notifications.len() == 1));
}
