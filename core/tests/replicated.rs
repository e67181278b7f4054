//! Replicated applications: exactly-once commands in order, across changes of leader, crashes and snapshots.

use crate::driver::assert_outcome;
use crate::driver::disk::{Checkpoint, Disk, Job, encoded};
use crate::driver::{App, Driver, Envelope};
use crate::sum::{Sum, SumCommand};
use quorate::groups::Groups;
use quorate::multi_raft::GroupMachine;
use quorate::raft::{self, Role};
use quorate::replicated::{
    DetachedState, Event, Failure, Message, Outcome, Reason, Request, Sequence, SessionId, Settings,
    WallClock,
};
use quorate::space::Heap;
use quorate::{
    DurableMachine, GroupId, Instant, Machine, NodeId, Position, Replicated, Snapshot, SnapshotId,
    SnapshotRequest, SnapshotResult, StoredState, Timestamp,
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
    abandoned_fills: Vec<raft::AbandonedFill>,
}

impl App<Node> for Reports {
    fn on_event(&mut self, event: &<Node as Machine>::Event<'_>) -> Option<Request<Sum>> {
        match (event, Node::snapshot_request(event)) {
            (Event::Notification(notification), _) => self.notifications.push(*notification),
            (Event::SnapshotLoaded { last_included }, _) => self.loaded_snapshots.push(last_included.index),
            (Event::FillAbandoned(fill), _) => self.abandoned_fills.push(*fill),
            (_, Some(SnapshotRequest::Write { last_included, snapshot, .. })) => {
                // Here, a snapshot with the state has the same bytes as one without it.
                self.stateless.retain(|earlier| *earlier != last_included);
                self.stateless.extend((!snapshot.needs_state()).then_some(last_included));
            }
            (_, Some(SnapshotRequest::Read { snapshot, .. })) => {
                assert!(!self.stateless.contains(&snapshot.last_included), "a follower gets the state");
            }
            _ => {}
        }
        None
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

    fn open(&mut self, id: u64, client_id: u64) -> SessionId {
        match self.request_outcome(id, Request::OpenSession { client_id }) {
            Outcome::Opened(session) => session,
            other => panic!("{other:?}"),
        }
    }

    fn submit(&mut self, id: u64, session: SessionId, sequence: u64, acknowledged: u64) -> Outcome<Sum> {
        let (sequence, acknowledged) = (Sequence::new(sequence), Sequence::new(acknowledged));
        self.request_outcome(
            id,
            Request::Submit { session, sequence, acknowledged, command: SumCommand::Add(1) },
        )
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
fn retry_on_any_node_returns_the_identical_reply() {
    let mut cluster = Cluster::new();
    let session = cluster.open(1, 77);
    assert_eq!(cluster.open(2, 77), session, "opening again returns the same session");
    let first = format!("{:?}", cluster.submit(1, session, 1, 0));
    cluster.add(3, 100);
    assert_eq!(format!("{:?}", cluster.submit(2, session, 1, 0)), first);
    assert_eq!(format!("{:?}", cluster.submit(3, session, 1, 0)), first);
}

#[test]
fn snapshot_contains_the_cached_replies() {
    let mut cluster = Cluster::new();
    let session = cluster.open(1, 77);
    let first = format!("{:?}", cluster.submit(1, session, 1, 0));
    for _ in 0..40 {
        cluster.add(2, 1);
    }
    assert!(cluster.hosts.values().all(|host| !host.disk.snapshots.is_empty()), "the log was compacted");
    for id in 1..=3 {
        cluster.restart(id);
    }
    cluster.advance(Duration::from_secs(2));
    assert_eq!(format!("{:?}", cluster.submit(3, session, 1, 0)), first);
    assert!(matches!(cluster.request_outcome(1, Request::Query(())), Outcome::Queried(41)));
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

/// Found by simulation: each compaction began the transfer anew, and the follower never caught up.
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

/// Found by simulation: the first entry of a new leader did not fit into the full logs of its followers, and
/// could not commit.
#[test]
fn nearly_full_log_is_compacted_even_for_few_entries() {
    let mut cluster = Cluster::new();
    cluster.add(1, 1);
    assert!(cluster.hosts.values().all(|host| host.disk.snapshots.is_empty()));
    let leader = cluster.leader();
    cluster.lose(is_acknowledgement);
    for client_id in 100..130 {
        cluster.request(leader, Request::OpenSession { client_id });
    }
    cluster.advance(Duration::from_millis(100));
    assert!(cluster.hosts.values().all(|host| !host.disk.snapshots.is_empty()), "each node compacts its log");
    cluster.heal();
    cluster.advance(Duration::from_secs(2));
    let total = cluster.request_outcome(leader, Request::Query(()));
    assert!(matches!(total, Outcome::Queried(1)), "{total:?}");
}

#[test]
fn command_of_an_evicted_session_is_not_applied_again() {
    let mut cluster = Cluster::new();
    let session = cluster.open(1, 1);
    cluster.submit(1, session, 1, 0);
    for client in 2..=3 {
        cluster.open(1, client);
    }
    let again = cluster.submit(1, session, 1, 0);
    assert!(matches!(again, Outcome::Failed(Failure::SessionExpired)), "{again:?}");
    assert!(matches!(cluster.request_outcome(1, Request::Query(())), Outcome::Queried(1)));
}

#[test]
fn node_reopens_its_evicted_session() {
    let mut cluster = Cluster::new();
    cluster.add(1, 1);
    for client in 2..=3 {
        cluster.open(2, client);
    }
    assert_eq!(cluster.add(1, 1), 2);
}

#[test]
fn command_of_session_zero_does_not_fail_an_own_command() {
    let mut cluster = Cluster::new();
    let id = cluster.follower();
    let (session, sequence, acknowledged) = (SessionId::new(0), Sequence::new(1), Sequence::new(0));
    let invalid =
        cluster.request(id, Request::Submit { session, sequence, acknowledged, command: SumCommand::Add(7) });
    assert_eq!(cluster.add(id, 1), 1, "it waits for the node's own session meanwhile");
    assert_outcome!(cluster, id, invalid, Outcome::Failed(Failure::SessionExpired));
    assert_eq!(cluster.add(id, 1), 2);
}

#[test]
fn acknowledged_command_is_not_applied_again() {
    let mut cluster = Cluster::new();
    let session = cluster.open(1, 1);
    cluster.submit(1, session, 1, 0);
    cluster.submit(1, session, 2, 1);
    let again = cluster.submit(1, session, 1, 1);
    assert!(matches!(again, Outcome::Failed(Failure::OutOfOrder)), "{again:?}");
    assert!(matches!(cluster.request_outcome(1, Request::Query(())), Outcome::Queried(2)));
}

#[test]
fn commands_of_a_session_are_applied_in_order() {
    let mut cluster = Cluster::new();
    let session = cluster.open(1, 1);
    let later = Request::Submit {
        session,
        sequence: Sequence::new(2),
        acknowledged: Sequence::new(0),
        command: SumCommand::Add(9),
    };
    let late = cluster.request(1, later);
    cluster.advance(Duration::from_millis(100));
    assert!(cluster.hosts[&1].outcomes.is_empty(), "its predecessor is missing");
    assert!(matches!(cluster.submit(1, session, 1, 0), Outcome::Applied { reply: 1, .. }));
    cluster.advance(Duration::from_secs(1));
    assert_outcome!(cluster, 1, late, Outcome::Applied { reply: 10, .. });
}

#[test]
fn requests_without_a_quorum_time_out() {
    let mut cluster = Cluster::new();
    cluster.add(1, 1);
    cluster.isolated = vec![2, 3];
    let requests =
        [Request::Command(SumCommand::Add(5)), Request::Query(()), Request::OpenSession { client_id: 5 }];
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
fn full_node_refuses_and_returns_the_request() {
    let mut cluster = Cluster::new();
    cluster.isolated = vec![1, 2, 3];
    let mut refusals = (0..40).filter_map(|_| cluster.offer(1, Request::Command(SumCommand::Add(1))).err());
    let refusal = refusals.next().expect("the number of requests is bounded");
    assert_eq!(refusal.reason, Reason::Busy);
    assert!(matches!(refusal.request, Request::Command(SumCommand::Add(1))));
}

#[test]
fn cluster_time_advances_on_every_node() {
    let mut cluster = Cluster::new();
    cluster.request_outcome(1, Request::Command(SumCommand::Alarm(Duration::from_secs(10))));
    cluster.advance(Duration::from_secs(8));
    assert!(cluster.hosts.values().all(|host| host.app.notifications.is_empty()));
    cluster.advance(Duration::from_secs(3));
    let notifications: Vec<_> = cluster.hosts.values().map(|host| host.app.notifications.clone()).collect();
    let first = &notifications[0];
    assert!(notifications.iter().all(|other| other.len() == 1 && other == first), "{notifications:?}");
}

#[test]
fn frequent_leader_changes_do_not_stop_cluster_time() {
    let mut cluster = Cluster::new();
    cluster.request_outcome(1, Request::Command(SumCommand::Alarm(Duration::from_secs(10))));
    for _ in 0..8 {
        cluster.advance(Duration::from_secs(3));
        let leader = cluster.leader();
        cluster.restart(leader);
    }
    assert!(cluster.hosts.values().any(|host| !host.app.notifications.is_empty()), "the alarm has fired");
}

fn with_rare_ticks(id: u64) -> Settings<Space> {
    Settings { tick_interval: Duration::from_secs(3600), ..settings(id) }
}

#[test]
fn deadline_at_the_time_of_its_own_command_gets_a_tick_at_once() {
    let mut cluster = Cluster::with(with_rare_ticks);
    let leader = cluster.leader();
    cluster.request_outcome(leader, Request::Command(SumCommand::Alarm(Duration::ZERO)));
    cluster.advance(Duration::from_millis(50));
    assert_eq!(cluster.app(leader).notifications.len(), 1);
}

#[test]
fn time_passes_across_leaders_without_an_entry_each_second() {
    let mut cluster = Cluster::with(with_rare_ticks);
    cluster.request_outcome(1, Request::Command(SumCommand::Alarm(Duration::from_secs(100))));
    let has_fired = |cluster: &Cluster| cluster.hosts.values().any(|host| !host.app.notifications.is_empty());
    for _ in 0..4 {
        cluster.advance(Duration::from_secs(24));
        cluster.isolated = vec![cluster.leader()];
        cluster.advance(Duration::from_secs(1));
        cluster.isolated.clear();
    }
    assert!(!has_fired(&cluster), "time without a leader does not count");
    cluster.advance(Duration::from_secs(5));
    assert!(has_fired(&cluster));
    assert!(cluster.node(1).status().last.get() < 16, "two entries for each leader");
}

#[test]
fn new_leader_adds_no_time_to_an_entry_that_it_has_not_applied() {
    let mut cluster = Cluster::with(with_rare_ticks);
    let (leader, alarm) = (cluster.leader(), Request::Command(SumCommand::Alarm(Duration::from_secs(100))));
    cluster.request_outcome(leader, alarm);
    cluster.advance(Duration::from_secs(60));
    // The followers store a command, and do not learn that it is committed.
    cluster.lose(is_acknowledgement);
    cluster.request(leader, Request::Command(SumCommand::Add(1)));
    let before = cluster.node(leader).time();
    cluster.advance(Duration::from_secs(2));
    cluster.heal();
    cluster.isolated.push(leader);
    cluster.advance(Duration::from_secs(1));
    let after = cluster.node(cluster.leader()).time();
    assert!(after.since(before) < Duration::from_secs(1), "{before:?}, {after:?}");
}

/// Starts a transfer of the leadership to the next node, and returns that node.
fn start_transfer(cluster: &mut Cluster) -> u64 {
    let (leader, now) = (cluster.leader(), cluster.now);
    let next = leader % 3 + 1;
    assert!(cluster.node_mut(leader).transfer_leadership(now, NodeId::new(next)));
    cluster.drain(leader);
    next
}

#[test]
fn time_passes_while_leaders_change_faster_than_heartbeats() {
    let mut cluster = Cluster::with(with_rare_ticks);
    let (began, lease) = (cluster.now, Duration::from_secs(2));
    cluster.request_outcome(1, Request::Command(SumCommand::Alarm(lease)));
    while cluster.hosts[&1].app.notifications.is_empty() {
        assert!(cluster.now.since(began) < lease + lease / 10, "the alarm is late");
        cluster.advance(Duration::from_millis(40));
        start_transfer(&mut cluster);
        cluster.run();
    }
    assert!(cluster.now.since(began) >= lease);
}

#[test]
fn entry_without_a_timestamp_does_not_discard_time() {
    let mut cluster = Cluster::with(with_rare_ticks);
    cluster.request_outcome(1, Request::Command(SumCommand::Alarm(Duration::from_secs(100))));
    cluster.advance(Duration::from_secs(60));
    // A transfer that fails ends with an empty entry.
    let leader = cluster.leader();
    start_transfer(&mut cluster);
    cluster.in_flight.clear();
    cluster.advance(Duration::from_secs(1));
    cluster.isolated = vec![leader];
    cluster.advance(Duration::from_secs(41));
    assert_eq!(cluster.hosts[&cluster.leader()].app.notifications.len(), 1);
}

#[test]
fn command_in_the_batch_of_the_last_vote_gets_the_current_time() {
    let mut cluster = Cluster::with(with_rare_ticks);
    let sender = (cluster.leader() + 1) % 3 + 1;
    cluster.request_outcome(sender, Request::Command(SumCommand::Alarm(Duration::from_secs(100))));
    cluster.advance(Duration::from_secs(30));
    let ticket = cluster.request(sender, Request::Command(SumCommand::Add(1)));
    let forward = cluster.in_flight.pop().expect("the command is forwarded");
    let next = start_transfer(&mut cluster);
    // The new leader is not polled between the vote and the command.
    while cluster.node(next).status().role != Role::Leader {
        (1..=3).for_each(|id| cluster.drain(id));
        let envelope = cluster.in_flight.remove(0);
        cluster.receive(envelope.from, envelope.to, envelope.decode::<Node>());
    }
    cluster.deliver(&Envelope { to: next, ..forward });
    cluster.run();
    let outcome = cluster.outcome(sender, ticket);
    let Some(Outcome::Applied { entry, .. }) = outcome else { panic!("{outcome:?}") };
    assert!(entry.time.as_micros() >= 30_000_000, "{entry:?}");
}

#[test]
fn lost_command_is_repeated_after_the_forward_timeout() {
    let timeout = |id| Settings { forward_timeout: Some(Duration::from_millis(10)), ..settings(id) };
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
fn client_can_retry_a_timed_out_sequence_number() {
    let mut cluster = Cluster::new();
    cluster.add(1, 1);
    let session = cluster.open(2, 77);
    cluster.isolated = vec![1];
    cluster.request(1, Request::Command(SumCommand::Add(5)));
    let (sequence, acknowledged, command) = (Sequence::new(1), Sequence::new(0), SumCommand::Add(1));
    let given_up = cluster.request(1, Request::Submit { session, sequence, acknowledged, command });
    cluster.advance(Duration::from_secs(8));
    assert_outcome!(cluster, 1, given_up, Outcome::Failed(Failure::TimedOut));
    cluster.isolated.clear();
    cluster.advance(Duration::from_secs(3));
    let again = cluster.submit(2, session, 1, 0);
    assert!(matches!(again, Outcome::Applied { .. }), "{again:?}");
}

#[test]
fn failed_command_is_not_applied_under_the_next_session() {
    let mut cluster = Cluster::new();
    cluster.add(1, 1);
    let session = cluster.open(2, 77);
    // Its predecessor never arrives, so it remains ahead of later requests.
    let (sequence, acknowledged, command) = (Sequence::new(2), Sequence::new(0), SumCommand::Add(1000));
    cluster.request(1, Request::Submit { session, sequence, acknowledged, command });
    cluster.advance(Duration::from_millis(50));
    cluster.isolated = vec![1];
    let expired = cluster.request(1, Request::Command(SumCommand::Add(5)));
    // Opening this session removes the own session of node 1.
    let other = cluster.open(2, 78);
    assert_ne!(other, session);
    cluster.isolated.clear();
    cluster.advance(Duration::from_secs(2));
    assert_outcome!(cluster, 1, expired, Outcome::Failed(Failure::SessionExpired));
    let next = cluster.request(1, Request::Command(SumCommand::Add(100)));
    cluster.advance(Duration::from_millis(1500));
    assert_outcome!(cluster, 1, next, Outcome::Applied { reply: 101, .. });
    assert_eq!(cluster.node(1).application().total, 101, "a completed command has no second effect");
}

#[test]
fn lost_command_is_resent_while_others_progress() {
    let mut cluster = Cluster::new();
    let follower = cluster.follower();
    let (quiet, busy) = (cluster.open(1, 1), cluster.open(1, 2));
    let (sequence, acknowledged) = (Sequence::new(1), Sequence::new(0));
    let submit = Request::Submit { session: quiet, sequence, acknowledged, command: SumCommand::Add(1) };
    let expired = cluster.request(follower, submit);
    cluster.in_flight.clear();
    for number in 1..=20 {
        let (sequence, acknowledged) = (Sequence::new(number), Sequence::new(number - 1));
        cluster.request(
            follower,
            Request::Submit { session: busy, sequence, acknowledged, command: SumCommand::Add(1) },
        );
        cluster.advance(Duration::from_millis(100));
    }
    assert_outcome!(cluster, follower, expired, Outcome::Applied { .. });
}

#[test]
fn tick_without_log_space_does_not_busy_loop() {
    let mut cluster = Cluster::new();
    cluster.request_outcome(1, Request::Command(SumCommand::Alarm(Duration::from_secs(2))));
    let leader = cluster.leader();
    let others = (1..=3).filter(|&id| id != leader);
    cluster.isolated = others.collect();
    cluster.now = cluster.now.after(Duration::from_millis(900));
    for client_id in 0..28 {
        cluster.request(leader, Request::OpenSession { client_id });
    }
    let end = cluster.now.after(Duration::from_millis(200));
    cluster.now = end;
    assert_eq!(cluster.node(leader).status().role, Role::Leader);
    cluster.wake(leader);
    assert!(cluster.node(leader).deadline() > Some(end), "the node has no work before then");
}

#[test]
fn snapshot_is_written_only_if_it_frees_enough_log() {
    let mut cluster = Cluster::new();
    let leader = cluster.leader();
    cluster.advance(Duration::from_secs(1));
    for client_id in 0..26 {
        cluster.request(leader, Request::OpenSession { client_id });
    }
    cluster.advance(Duration::from_secs(1));
    let snapshots = cluster.hosts[&leader].written_snapshots.len();
    assert!((1..=3).contains(&snapshots), "{snapshots} snapshots for 26 entries");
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
        (0..20).for_each(|client_id| _ = cluster.request(1, Request::OpenSession { client_id }));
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
fn a_node_with_a_snapshot_due_does_not_quiesce() {
    let (mut cluster, _) = Cluster::writing_a_snapshot();
    cluster.end_snapshot(ABANDONED);
    cluster.call(1, Node::checkpoint);
    cluster.poll(1);
    assert_eq!(cluster.host(1).pending.len(), 1, "the checkpoint is written first");
    assert_eq!(cluster.node(1).quiescent_state(&|_| false), None, "the snapshot follows the checkpoint");
    cluster.host(1).holds_snapshots = false;
    cluster.drain(1);
    assert_eq!(cluster.host(1).written_snapshots.len(), 1);
    assert!(cluster.node(1).quiescent_state(&|_| false).is_some());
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
    let entries = Settings { snapshot_entries: 29, ..settings(1) };
    assert!(
        matches!(restore(&entries), Err(quorate::RestoreError::InvalidSettings(_))),
        "28 may be proposed"
    );
    let bytes = Settings { snapshot_bytes: (32 << 20) / 8 * 7, ..settings(1) };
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
    let bytes = encoded(|sink| state.snapshot(id).write(sink));
    let snapshot = SnapshotId::of(state.last_included(), &bytes);
    let record = encoded(|sink| Node::encode_record(&state.checkpoint(snapshot), sink));
    new.host(4).disk = Disk { snapshots: vec![(snapshot, bytes)], ..Disk::with_records([record]) };
    new.start(4, Settings::new(id, &[id]));
    assert_eq!(new.add(4, 1), 1_406);
    assert_eq!(new.sent, [], "there are no peers");
    let index = new.node(4).applied().get();
    assert!(index > last.index.get() + (1 << 40), "the lost nodes may have used any index after {last}");
}

/// Applies commands while a follower is cut off. Returns that follower.
fn leave_behind(cluster: &mut Cluster, commands: u64) -> u64 {
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.isolated = vec![follower];
    (0..commands).for_each(|_| _ = cluster.add(leader, 1));
    follower
}

#[test]
fn follower_that_is_a_little_behind_a_snapshot_gets_entries() {
    let keeping = |id| Settings {
        raft: raft::Config { trailing_entries: 8, ..settings(id).raft },
        snapshot_entries: 6,
        ..settings(id)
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
    let mut cluster = Cluster::with(|id| Settings {
        raft: raft::Config { trailing_entries: 1000, ..settings(id).raft },
        ..settings(id)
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

fn with_durable_state(id: u64) -> Settings<Space> {
    Settings { is_state_durable: true, snapshot_entries: 4, ..settings(id) }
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

/// The window has 32 entries of about 20 bytes.
fn on_disk<const LOG_BYTES: u64>(id: u64) -> Settings<Space> {
    Settings { log_bytes: LOG_BYTES, snapshot_entries: 6, ..settings(id) }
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
        job = DetachedState::apply_log(survivor, drop).map(|_| Job::ReadEntries(GroupId::default()));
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
    (0..28).for_each(|client_id| _ = cluster.request(old, Request::OpenSession { client_id }));
    cluster.advance(Duration::from_secs(2));
    cluster.restart(old);
    assert_eq!(cluster.node(old).application().total, 1, "a full window does not evict it");
    cluster.assert_refilled(1);
    cluster.flood(cluster.leader(), 100);
    cluster.restart(old);
    assert_eq!(cluster.node(old).application().total, 1, "it was replaced, but its record is still there");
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
    let mut cluster =
        Cluster::with(|id| Settings { log_bytes: 100_000, snapshot_bytes: 100, ..settings(id) });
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

/// Lets a follower store the first chunk of a snapshot, and then cuts it off. Returns the leader and the follower.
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
        assert!(!matches!(output, quorate::Output::Event(Event::ReadEntries { .. })));
    }
}

#[test]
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
    assert_eq!(cluster.host(leader).disk.log.len(), records, "a checkpoint waits for the end of the fill");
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
fn fill_is_abandoned_at_the_limit_or_on_a_full_disk() {
    for (is_full, advice) in [(false, "Raise the size"), (true, "Free some space")] {
        let mut cluster = Cluster::with(on_disk::<2000>);
        let (leader, follower) = begin_transfer(&mut cluster);
        cluster.flood(leader, 50);
        assert_eq!(cluster.hosts[&leader].app.abandoned_fills, []);
        cluster.node_mut(leader).set_lacks_space(is_full);
        cluster.call(leader, Node::free_storage);
        cluster.flood(leader, if is_full { 1 } else { 200 });
        let [fill] = cluster.hosts[&leader].app.abandoned_fills[..] else { panic!("one report") };
        assert!(fill.node.get() == follower && fill.to_string().contains(advice), "{fill}");
        assert!(cluster.node(leader).disk_usage().is_some_and(|(bytes, _)| bytes < 500));
        cluster.assert_refilled(20);
    }
}

fn durable_on_disk(id: u64) -> Settings<Space> {
    Settings { is_state_durable: true, ..on_disk::<100_000>(id) }
}

#[test]
fn snapshot_of_a_follower_that_is_behind_does_not_copy_its_window() {
    let mut cluster = Cluster::with(|id| Settings {
        raft: raft::Config { append_bytes: 100, record_bytes: 100, ..settings(id).raft },
        snapshot_entries: 24,
        ..on_disk::<100_000_000>(id)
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
        cluster.lose(is_chunk);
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
const FILL_TIME: Duration = Duration::from_secs(100);

#[test]
fn quiescent_group_holds_no_log_for_a_lost_follower() {
    let mut cluster = Cluster::with(on_disk::<100_000>);
    let (leader, follower) = begin_transfer(&mut cluster);
    cluster.flood(leader, 300);
    cluster.advance(Duration::from_secs(10));
    assert!(cluster.node(leader).quiescent_state(&|id| id.get() == follower).is_some());
    cluster.node_mut(leader).shrink_to_fit();
    cluster.act(leader, Node::checkpoint);
    assert!(cluster.node(leader).disk_usage().is_some_and(|(bytes, _)| bytes < 500));
}

#[test]
fn follower_that_answers_and_stores_nothing_holds_the_log_only_once() {
    for (wait, reports) in [(Duration::ZERO, 1), (FILL_TIME, 0)] {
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
        assert_eq!(cluster.hosts[&leader].app.abandoned_fills.len(), reports);
        cluster.pass_chunks(1);
        assert!(cluster.node(leader).statuses()[0].is_filling, "it has stored a chunk");
    }
}

#[test]
fn fill_ends_for_a_follower_that_always_has_entries_in_flight() {
    let mut cluster = Cluster::with(on_disk::<100_000>);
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
        cluster.advance(FILL_TIME / 1000);
        assert!(step > 100 || cluster.node(leader).statuses()[0].is_filling, "it may still be slow");
    }
    assert!(!cluster.node(leader).statuses()[0].is_filling);
    assert_eq!(cluster.hosts[&follower].app.loaded_snapshots.len(), 1);
}

impl Cluster {
    fn lacks_state(&mut self, id: u64) -> bool {
        self.node(id).statuses()[0].lacks_state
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
fn two_lost_states_are_refilled_whoever_leads() {
    // The leader has no snapshot in one of these, and the copy replaces one with the same index in others.
    for (holder, count, restarts) in
        (1..=3).flat_map(|id| (0..8).flat_map(move |count| [(id, count, false), (id, count, true)]))
    {
        let mut cluster = Cluster::with(with_durable_state);
        (0..count).for_each(|_| _ = cluster.add(holder, 1));
        for id in (1..=3).filter(|id| *id != holder) {
            restarts.then(|| cluster.restart(id));
            cluster.node_mut(id).lose_state();
        }
        cluster.assert_refilled(count);
        assert_eq!(cluster.leader(), holder);
        assert!((1..=3).all(|id| id == holder || !cluster.hosts[&id].app.loaded_snapshots.is_empty()));
    }
}

#[test]
fn followers_without_the_state_acknowledge_and_apply_nothing() {
    let mut cluster = Cluster::with(with_durable_state);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.add(leader, 1);
    (1..=3).filter(|id| *id != leader).for_each(|id| cluster.node_mut(id).lose_state());
    let applied = cluster.node(follower).applied();
    cluster.call(follower, Node::free_storage);
    cluster.lose(is_chunk);
    let read = cluster.request(follower, Request::Query(()));
    (2..=4).for_each(|sum| assert_eq!(cluster.add(leader, 1), sum));
    assert!(!cluster.node_mut(follower).pace());
    cluster.drain(follower);
    let host = &cluster.hosts[&follower];
    assert_eq!((cluster.node(follower).applied(), host.written_snapshots.len()), (applied, 0));
    assert!(!host.outcomes.contains_key(&read));
}

#[test]
fn refill_keeps_the_later_entries_and_the_commit_index() {
    let mut cluster = Cluster::with(with_durable_state);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.node_mut(follower).lose_state();
    cluster.lose(is_chunk);
    cluster.advance(Duration::from_secs(1));
    (0..3).for_each(|_| _ = cluster.add(leader, 1));
    let before = cluster.node(follower).status();
    cluster.heal();
    while cluster.lacks_state(follower) {
        cluster.advance(Duration::from_millis(1));
    }
    assert!(cluster.hosts[&follower].app.loaded_snapshots[0] < before.commit);
    let after = cluster.node(follower).status();
    assert_eq!((after.last, after.commit, after.applied), (before.last, before.commit, before.commit));
}

#[test]
fn refill_refuses_a_copy_from_before_the_applied_entry() {
    let mut cluster = Cluster::with(|id| Settings { is_state_durable: true, ..settings(id) });
    let (leader, follower) = (cluster.leader(), cluster.follower());
    let old = cluster.node(leader).last_entry();
    cluster.add(leader, 1);
    cluster.node_mut(follower).lose_state();
    let (term, round, snapshot) = (old.term, raft::Round::default(), SnapshotId::new(old, 100));
    let chunk = raft::Message::InstallSnapshot { term, round, snapshot, offset: 0, bytes: &[0; 16] };
    cluster.receive(leader, follower, Message::Raft(chunk));
    cluster.drain(follower);
    assert_eq!(cluster.host(follower).disk.snapshots, []);
}

#[test]
fn refill_request_tells_the_leader_of_a_commit() {
    let mut cluster = Cluster::with(with_durable_state);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.request(leader, Request::OpenSession { client_id: 1 });
    let applied = cluster.node(leader).last_entry();
    assert!(cluster.node(leader).status().commit < applied.index);
    let request =
        raft::Message::RequestSnapshot { term: applied.term, applied, round: raft::Round::default() };
    cluster.receive(follower, leader, Message::Raft(request));
    assert_eq!(cluster.node(leader).status().commit, applied.index);
}

#[test]
fn lost_states_are_refilled_after_their_logs_have_run_full() {
    for holder in 1..=3 {
        let mut cluster = Cluster::with(with_durable_state);
        cluster.add(holder, 7);
        (1..=3).filter(|id| *id != holder).for_each(|id| cluster.node_mut(id).lose_state());
        cluster.lose(is_chunk);
        cluster.flood(holder, 40);
        cluster.advance(Duration::from_secs(20));
        cluster.assert_refilled(7);
    }
}

#[test]
fn leader_without_the_state_steps_down_if_its_log_is_full() {
    let mut cluster = Cluster::with(with_durable_state);
    let (leader, holder) = (cluster.leader(), cluster.follower());
    cluster.add(holder, 7);
    (1..=3).filter(|id| *id != holder).for_each(|id| cluster.node_mut(id).lose_state());
    // Each refusal to take over adds an entry.
    for _ in 0..200 {
        cluster.call(holder, |node, now| node.hand_over(now, None));
        cluster.advance(Duration::from_millis(100));
    }
    assert!(cluster.node(leader).last_entry().index.get() >= 31);
    cluster.assert_refilled(7);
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
fn notification_reaches_all_followers_at_once() {
    let mut cluster = Cluster::new();
    let leader = cluster.leader();
    cluster.add(leader, 1);
    cluster.request(leader, Request::Command(SumCommand::Alarm(Duration::ZERO)));
    cluster.request(leader, Request::Command(SumCommand::Add(1)));
    cluster.run();
    assert!(cluster.hosts.values().all(|host| host.app.notifications.len() == 1));
}
