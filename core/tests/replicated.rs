//! Replicated applications: exactly-once commands in order, across changes of leader, crashes and snapshots.
#![cfg(feature = "alloc")]

#[path = "support/sum.rs"]
mod sum;

use quorate::groups::Groups;
use quorate::multi_raft::GroupMachine;
use quorate::raft::Role;
use quorate::replicated::{
    DetachedState, Failure, Message, Outcome, Reason, Request, Sequence, SessionId, Settings, Ticket,
    WallClock,
};
use quorate::space::Heap;
use quorate::{
    DurableMachine, GroupId, Input, Instant, Machine, NodeId, Output, RecordKind, Replicated, Snapshot,
    SnapshotId, SnapshotRequest, StoredState, Timestamp,
};
use std::collections::BTreeMap;
use std::time::Duration;
use sum::{Sum, SumCommand};

type Space = Heap<3, 32, 16>;
type Node = Replicated<Sum, Space, 2, 8>;

struct Host {
    node: Node,
    records: Vec<Vec<u8>>,
    snapshots: Vec<(SnapshotId, Vec<u8>)>,
    outcomes: BTreeMap<Ticket, Outcome<Sum>>,
    notifications: Vec<Timestamp>,
    snapshot_writes: usize,
    /// Indexes of the snapshots that were loaded.
    loaded_snapshots: Vec<quorate::Index>,
    /// The snapshots that were written without the state.
    stateless: Vec<SnapshotId>,
    /// No snapshot that it begins to write ends.
    hangs_in_snapshots: bool,
    abandoned_fills: Vec<quorate::raft::AbandonedFill>,
    partial_checkpoints: usize,
    /// The first partial checkpoint and all later records wait for space.
    is_almost_full: bool,
}

struct Cluster {
    hosts: Vec<Host>,
    in_flight: Vec<(NodeId, NodeId, Vec<u8>)>,
    partitioned: Vec<NodeId>,
    /// Acknowledgements are lost.
    drop_acknowledgements: bool,
    /// A node that receives no appends.
    lagging: Option<NodeId>,
    /// Chunks of snapshots are lost.
    drop_chunks: bool,
    /// Chunks are lost after this many, and a store asks for a checkpoint after each one.
    chunks_with_checkpoints: Option<usize>,
    now: Instant,
    incarnations: u64,
    settings: fn(u64) -> Settings<Space>,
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
        let host = |id| Host {
            node: restore(&settings(id), id, Instant::default(), &[], &[]),
            stateless: Vec::new(),
            hangs_in_snapshots: false,
            abandoned_fills: Vec::new(),
            partial_checkpoints: 0,
            is_almost_full: false,
            records: Vec::new(),
            snapshots: Vec::new(),
            outcomes: BTreeMap::new(),
            snapshot_writes: 0,
            notifications: Vec::new(),
            loaded_snapshots: Vec::new(),
        };
        let hosts = (1..=3).map(host).collect();
        let mut cluster = Self {
            hosts,
            in_flight: Vec::new(),
            partitioned: Vec::new(),
            drop_acknowledgements: false,
            lagging: None,
            drop_chunks: false,
            chunks_with_checkpoints: None,
            now: Instant::from_micros(1),
            incarnations: 10,
            settings,
        };
        cluster.advance(Duration::from_secs(1));
        cluster
    }

    fn leader(&self) -> u64 {
        let up = |id: &u64| !self.partitioned.contains(&NodeId::new(*id));
        (1..=3)
            .filter(up)
            .find(|&id| self.hosts[id as usize - 1].node.status().role == Role::Leader)
            .expect("the cluster has a leader")
    }

    fn follower(&self) -> u64 {
        let leader = self.leader();
        (1..=3).find(|&id| id != leader).expect("the cluster has followers")
    }

    fn request(&mut self, id: u64, request: Request<Sum>) -> Ticket {
        let now = self.now;
        let ticket = self.hosts[id as usize - 1].node.request(now, request).expect("the request is accepted");
        self.drain(id);
        ticket
    }

    fn request_outcome(&mut self, id: u64, request: Request<Sum>) -> Outcome<Sum> {
        let ticket = self.request(id, request);
        self.advance(Duration::from_secs(1));
        self.hosts[id as usize - 1].outcomes.remove(&ticket).expect("the request is complete")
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

    fn drain(&mut self, id: u64) {
        let now = self.now;
        let host = &mut self.hosts[id as usize - 1];
        loop {
            let mut receipt = None;
            while let Some(output) = host.node.poll() {
                match output {
                    Output::Save(write) => {
                        let (record, pending) = write.split();
                        match Node::record_kind(&record) {
                            RecordKind::Log | RecordKind::Entries { .. } => {}
                            RecordKind::PartialCheckpoint(retained) => {
                                host.partial_checkpoints += 1;
                                host.snapshots
                                    .retain(|(id, _)| id.last_included.index >= retained.snapshots_from)
                            }
                            RecordKind::Checkpoint { snapshot } => {
                                host.snapshots.retain(|(id, _)| Some(*id) == snapshot)
                            }
                            RecordKind::SnapshotChunk { snapshot, offset, bytes } => {
                                if offset == 0 {
                                    host.snapshots.retain(|(id, _)| *id != snapshot);
                                    host.snapshots.push((snapshot, Vec::new()));
                                }
                                let stored = host
                                    .snapshots
                                    .iter_mut()
                                    .find(|(id, _)| *id == snapshot)
                                    .expect("an earlier chunk has created the snapshot");
                                stored.1.extend_from_slice(bytes);
                            }
                        }
                        let mut bytes = Vec::new();
                        Node::encode_record(&record, &mut bytes).expect("a vector is never full");
                        host.records.push(bytes);
                        receipt = Some(pending.assert_durable());
                    }
                    Output::Send { to, message } => {
                        let mut bytes = Vec::new();
                        Node::encode_message(&message, &mut bytes).expect("a vector is never full");
                        self.in_flight.push((NodeId::new(id), to, bytes));
                    }
                    Output::Event(event) => match Node::snapshot_request(&event) {
                        Some(SnapshotRequest::Write { .. }) if host.hangs_in_snapshots => {}
                        Some(SnapshotRequest::Write { last_included, snapshot, .. }) => {
                            let mut bytes = Vec::new();
                            snapshot.write(&mut bytes).expect("a vector is never full");
                            let (needs_state, snapshot) =
                                (snapshot.needs_state(), SnapshotId::of(last_included, &bytes));
                            // Here, a snapshot with the state has the same bytes as one without it.
                            host.stateless.retain(|earlier| *earlier != snapshot);
                            host.stateless.extend((!needs_state).then_some(snapshot));
                            host.snapshots.push((snapshot, bytes));
                            host.snapshot_writes += 1;
                            host.node
                                .handle_snapshot_result(now, quorate::SnapshotResult::Written(snapshot))
                                .expect("the snapshot is stored");
                        }
                        Some(SnapshotRequest::Read { to, snapshot, offset, len }) => {
                            assert!(
                                !host.stateless.contains(&snapshot),
                                "a follower gets a snapshot without the state"
                            );
                            let stored = host
                                .snapshots
                                .iter()
                                .find(|(id, _)| *id == snapshot)
                                .expect("the snapshot is stored");
                            let bytes = stored.1[offset as usize..offset as usize + len].to_vec();
                            let result =
                                quorate::SnapshotResult::Read { to, snapshot, offset, bytes: &bytes };
                            host.node.handle_snapshot_result(now, result).expect("the chunk is sent");
                        }
                        Some(SnapshotRequest::ReadEntries { group, .. }) => {
                            for record in &host.records {
                                let read = quorate::SnapshotResult::Entries { group, record };
                                host.node.handle_snapshot_result(now, read).expect("the record is valid");
                            }
                        }
                        Some(SnapshotRequest::Load { snapshot }) => {
                            let stored = host
                                .snapshots
                                .iter()
                                .find(|(id, _)| *id == snapshot)
                                .expect("the snapshot is stored");
                            let bytes = stored.1.clone();
                            host.node
                                .handle_snapshot_result(
                                    now,
                                    quorate::SnapshotResult::Loaded { snapshot, bytes: &bytes },
                                )
                                .expect("the snapshot is valid");
                        }
                        None => match Node::outcome(event) {
                            Ok((ticket, outcome)) => {
                                assert!(host.outcomes.insert(ticket, outcome).is_none(), "a ticket ends once")
                            }
                            Err(quorate::replicated::Event::Notification(notification)) => {
                                host.notifications.push(notification)
                            }
                            Err(quorate::replicated::Event::SnapshotLoaded { last_included }) => {
                                host.loaded_snapshots.push(last_included.index)
                            }
                            Err(quorate::replicated::Event::FillAbandoned(fill)) => {
                                host.abandoned_fills.push(fill)
                            }
                            Err(_) => {}
                        },
                    },
                }
            }
            match receipt.filter(|_| !host.is_almost_full || host.partial_checkpoints == 0) {
                Some(receipt) => host.node.handle(now, Input::Saved(receipt)),
                None => return,
            }
        }
    }

    fn run(&mut self) {
        for _ in 0..100_000 {
            if self.in_flight.is_empty() {
                return;
            }
            let (from, to, bytes) = self.in_flight.remove(0);
            if self.partitioned.contains(&from) || self.partitioned.contains(&to) {
                continue;
            }
            let message = Node::decode_message(&bytes).expect("nodes decode their own messages");
            let append = matches!(&message, Message::Raft(quorate::raft::Message::AppendEntries { .. }));
            let accepted =
                matches!(&message, Message::Raft(quorate::raft::Message::AppendEntriesReply { .. }));
            let chunk = matches!(&message, Message::Raft(quorate::raft::Message::InstallSnapshot { .. }));
            if append && self.lagging == Some(to)
                || accepted && self.drop_acknowledgements
                || chunk && (self.drop_chunks || self.chunks_with_checkpoints == Some(0))
            {
                continue;
            }
            self.hosts[to.get() as usize - 1].node.handle(self.now, Input::Message { from, message });
            self.drain(to.get());
            if let Some(left) = self.chunks_with_checkpoints.as_mut().filter(|_| chunk) {
                *left -= 1;
                self.hosts[to.get() as usize - 1].node.checkpoint(self.now);
                self.drain(to.get());
            }
        }
        panic!("the cluster exchanges messages endlessly");
    }

    fn advance(&mut self, duration: Duration) {
        let end = self.now.after(duration);
        self.run();
        loop {
            let next = self
                .hosts
                .iter()
                .filter_map(|host| host.node.deadline())
                .min()
                .expect("each node has a deadline");
            if next > end {
                self.now = end;
                return;
            }
            self.now = next.max(self.now.after(Duration::from_micros(1)));
            for id in 1..=3 {
                self.hosts[id as usize - 1].node.handle(self.now, Input::Wake);
                self.drain(id);
            }
            self.run();
        }
    }

    fn restart(&mut self, id: u64) {
        self.incarnations += 1;
        let (seed, now) = (self.incarnations, self.now);
        let host = &mut self.hosts[id as usize - 1];
        host.node = restore(&(self.settings)(id), seed, now, &host.records, &host.snapshots);
        host.outcomes.clear();
        self.drain(id);
    }
}

fn restore(
    settings: &Settings<Space>,
    seed: u64,
    now: Instant,
    records: &[Vec<u8>],
    snapshots: &[(SnapshotId, Vec<u8>)],
) -> Node {
    let snapshots: Vec<_> = snapshots.iter().map(|(id, bytes)| (*id, bytes.len() as u64)).collect();
    let stored = StoredState { records: records.iter().map(Vec::as_slice), snapshots: &snapshots };
    Node::restore(settings, seed, now, stored).expect("consistent records")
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
    cluster.lagging = Some(NodeId::new(follower));
    cluster.request(leader, Request::Command(SumCommand::Add(5)));
    cluster.advance(Duration::from_millis(50));
    let ticket = cluster.request(follower, Request::Query(()));
    cluster.advance(Duration::from_millis(50));
    assert!(
        !cluster.hosts[follower as usize - 1].outcomes.contains_key(&ticket),
        "the command has not arrived yet"
    );
    cluster.lagging = None;
    cluster.advance(Duration::from_secs(1));
    let outcome = cluster.hosts[follower as usize - 1].outcomes.remove(&ticket);
    assert!(matches!(outcome, Some(Outcome::Queried(5))), "{outcome:?}");
}

#[test]
fn lost_command_is_applied_once() {
    let mut cluster = Cluster::new();
    let follower = cluster.follower();
    cluster.add(follower, 1);
    let ticket = cluster.request(follower, Request::Command(SumCommand::Add(5)));
    cluster.in_flight.clear();
    cluster.advance(Duration::from_secs(2));
    let outcome = cluster.hosts[follower as usize - 1].outcomes.remove(&ticket);
    assert!(matches!(outcome, Some(Outcome::Applied { reply: 6, .. })), "{outcome:?}");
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
    let outcome = cluster.hosts[follower as usize - 1].outcomes.remove(&ticket);
    assert!(matches!(outcome, Some(Outcome::Applied { reply: 6, .. })), "{outcome:?}");
    assert!(matches!(cluster.request_outcome(follower, Request::Query(())), Outcome::Queried(6)));
}

#[test]
fn command_survives_a_leader_failure() {
    let mut cluster = Cluster::new();
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.add(follower, 1);
    let ticket = cluster.request(follower, Request::Command(SumCommand::Add(5)));
    cluster.partitioned.push(NodeId::new(leader));
    cluster.advance(Duration::from_secs(3));
    let outcome = cluster.hosts[follower as usize - 1].outcomes.remove(&ticket);
    assert!(matches!(outcome, Some(Outcome::Applied { reply: 6, .. })), "{outcome:?}");
}

#[test]
fn reused_seed_does_not_return_old_replies() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.add(1, 5), 5);
    // Node 1 is created again with its first seed.
    cluster.incarnations = 0;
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
    assert!(cluster.hosts.iter().all(|host| !host.snapshots.is_empty()), "the log was compacted");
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
    cluster.partitioned.push(NodeId::new(behind));
    for _ in 0..40 {
        let leader = cluster.leader();
        cluster.add(leader, 1);
    }
    cluster.partitioned.clear();
    cluster.advance(Duration::from_secs(5));
    let host = &cluster.hosts[behind as usize - 1];
    assert_eq!(host.node.application().total, 40);
    assert!(
        matches!(host.loaded_snapshots[..], [at] if at <= host.node.applied()),
        "{:?}",
        host.loaded_snapshots
    );
    assert!(
        cluster.hosts.iter().filter(|host| host.loaded_snapshots.is_empty()).count() == 2,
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
        let before = cluster.hosts[leader as usize - 1].snapshot_writes;
        (1..=32).find(|_| {
            cluster.add(leader, 1);
            cluster.hosts[leader as usize - 1].snapshot_writes > before
        })
    };
    cluster.partitioned.push(NodeId::new(behind));
    cluster.advance(Duration::from_secs(1));
    fill_log(&mut cluster);
    let usual = fill_log(&mut cluster).expect("the log is compacted");
    assert!(usual <= 16, "a silent follower does not count");
    (cluster.partitioned, cluster.drop_chunks) = (Vec::new(), true);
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
    assert!(cluster.hosts.iter().all(|host| host.snapshots.is_empty()));
    let leader = cluster.leader();
    cluster.drop_acknowledgements = true;
    for client_id in 100..130 {
        cluster.request(leader, Request::OpenSession { client_id });
    }
    cluster.advance(Duration::from_millis(100));
    assert!(cluster.hosts.iter().all(|host| !host.snapshots.is_empty()), "each node compacts its log");
    cluster.drop_acknowledgements = false;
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
    let outcome = cluster.hosts[id as usize - 1].outcomes.remove(&invalid);
    assert!(matches!(outcome, Some(Outcome::Failed(Failure::SessionExpired))), "{outcome:?}");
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
    assert!(cluster.hosts[0].outcomes.is_empty(), "its predecessor is missing");
    assert!(matches!(cluster.submit(1, session, 1, 0), Outcome::Applied { reply: 1, .. }));
    cluster.advance(Duration::from_secs(1));
    let outcome = cluster.hosts[0].outcomes.remove(&late);
    assert!(matches!(outcome, Some(Outcome::Applied { reply: 10, .. })), "{outcome:?}");
}

#[test]
fn requests_without_a_quorum_time_out() {
    let mut cluster = Cluster::new();
    cluster.add(1, 1);
    cluster.partitioned = [2, 3].map(NodeId::new).to_vec();
    let requests =
        [Request::Command(SumCommand::Add(5)), Request::Query(()), Request::OpenSession { client_id: 5 }];
    let tickets = requests.map(|request| cluster.request(1, request));
    cluster.advance(Duration::from_secs(8));
    for ticket in tickets {
        let outcome = cluster.hosts[0].outcomes.remove(&ticket);
        assert!(matches!(outcome, Some(Outcome::Failed(Failure::TimedOut))), "{outcome:?}");
    }
    cluster.partitioned.clear();
    cluster.advance(Duration::from_secs(3));
    let total = cluster.add(1, 10);
    assert!(total == 11 || total == 16, "at most one execution: {total}");
}

#[test]
fn full_node_refuses_and_returns_the_request() {
    let mut cluster = Cluster::new();
    cluster.partitioned = [1, 2, 3].map(NodeId::new).to_vec();
    let now = cluster.now;
    let mut refusals = (0..40)
        .filter_map(|_| cluster.hosts[0].node.request(now, Request::Command(SumCommand::Add(1))).err());
    let refusal = refusals.next().expect("the number of requests is bounded");
    assert_eq!(refusal.reason, Reason::Busy);
    assert!(matches!(refusal.request, Request::Command(SumCommand::Add(1))));
}

#[test]
fn cluster_time_advances_on_every_node() {
    let mut cluster = Cluster::new();
    cluster.request_outcome(1, Request::Command(SumCommand::Alarm(Duration::from_secs(10))));
    cluster.advance(Duration::from_secs(8));
    assert!(cluster.hosts.iter().all(|host| host.notifications.is_empty()));
    cluster.advance(Duration::from_secs(3));
    let notifications: Vec<_> = cluster.hosts.iter().map(|host| host.notifications.clone()).collect();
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
    assert!(cluster.hosts.iter().any(|host| !host.notifications.is_empty()), "the alarm has fired");
}

fn with_rare_ticks(id: u64) -> Settings<Space> {
    Settings { tick_interval: Duration::from_secs(3600), ..settings(id) }
}

#[test]
fn time_passes_across_leaders_without_an_entry_each_second() {
    let mut cluster = Cluster::with(with_rare_ticks);
    cluster.request_outcome(1, Request::Command(SumCommand::Alarm(Duration::from_secs(100))));
    let has_fired = |cluster: &Cluster| cluster.hosts.iter().any(|host| !host.notifications.is_empty());
    for _ in 0..4 {
        cluster.advance(Duration::from_secs(24));
        cluster.partitioned = vec![NodeId::new(cluster.leader())];
        cluster.advance(Duration::from_secs(1));
        cluster.partitioned.clear();
    }
    assert!(!has_fired(&cluster), "time without a leader does not count");
    cluster.advance(Duration::from_secs(5));
    assert!(has_fired(&cluster));
    assert!(cluster.hosts[0].node.status().last.get() < 16, "two entries for each leader");
}

#[test]
fn new_leader_adds_no_time_to_an_entry_that_it_has_not_applied() {
    let mut cluster = Cluster::with(with_rare_ticks);
    let (leader, alarm) = (cluster.leader(), Request::Command(SumCommand::Alarm(Duration::from_secs(100))));
    cluster.request_outcome(leader, alarm);
    cluster.advance(Duration::from_secs(60));
    // The followers store a command, and do not learn that it is committed.
    cluster.drop_acknowledgements = true;
    cluster.request(leader, Request::Command(SumCommand::Add(1)));
    let before = cluster.hosts[leader as usize - 1].node.time();
    cluster.advance(Duration::from_secs(2));
    (cluster.partitioned, cluster.drop_acknowledgements) = (vec![NodeId::new(leader)], false);
    cluster.advance(Duration::from_secs(1));
    let after = cluster.hosts[cluster.leader() as usize - 1].node.time();
    assert!(after.since(before) < Duration::from_secs(1), "{before:?}, {after:?}");
}

/// Starts a transfer of the leadership to the next node, and returns that node.
fn start_transfer(cluster: &mut Cluster) -> u64 {
    let (leader, now) = (cluster.leader(), cluster.now);
    let next = leader % 3 + 1;
    assert!(cluster.hosts[leader as usize - 1].node.transfer_leadership(now, NodeId::new(next)));
    cluster.drain(leader);
    next
}

#[test]
fn time_passes_while_leaders_change_faster_than_heartbeats() {
    let mut cluster = Cluster::with(with_rare_ticks);
    let (began, lease) = (cluster.now, Duration::from_secs(2));
    cluster.request_outcome(1, Request::Command(SumCommand::Alarm(lease)));
    while cluster.hosts[0].notifications.is_empty() {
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
    cluster.partitioned = vec![NodeId::new(leader)];
    cluster.advance(Duration::from_secs(41));
    assert_eq!(cluster.hosts[cluster.leader() as usize - 1].notifications.len(), 1);
}

#[test]
fn command_in_the_batch_of_the_last_vote_gets_the_current_time() {
    let mut cluster = Cluster::with(with_rare_ticks);
    let sender = (cluster.leader() + 1) % 3 + 1;
    cluster.request_outcome(sender, Request::Command(SumCommand::Alarm(Duration::from_secs(100))));
    cluster.advance(Duration::from_secs(30));
    let ticket = cluster.request(sender, Request::Command(SumCommand::Add(1)));
    let (from, _, forward) = cluster.in_flight.pop().expect("the command is forwarded");
    let next = start_transfer(&mut cluster);
    // The new leader is not polled between the vote and the command.
    while cluster.hosts[next as usize - 1].node.status().role != Role::Leader {
        (1..=3).for_each(|id| cluster.drain(id));
        let (from, to, bytes) = cluster.in_flight.remove(0);
        let message = Node::decode_message(&bytes).expect("a message");
        cluster.hosts[to.get() as usize - 1].node.handle(cluster.now, Input::Message { from, message });
    }
    let message = Node::decode_message(&forward).expect("a message");
    cluster.hosts[next as usize - 1].node.handle(cluster.now, Input::Message { from, message });
    cluster.drain(next);
    cluster.run();
    let outcome = cluster.hosts[sender as usize - 1].outcomes.remove(&ticket);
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
    let outcome = cluster.hosts[follower as usize - 1].outcomes.remove(&ticket);
    assert!(matches!(outcome, Some(Outcome::Applied { reply: 6, .. })), "{outcome:?}");
}

#[test]
fn all_replicas_have_identical_state() {
    let mut cluster = Cluster::new();
    for round in 0..50 {
        cluster.add(round % 2 + 1, round);
    }
    cluster.advance(Duration::from_secs(1));
    let snapshots: Vec<Vec<u8>> = cluster
        .hosts
        .iter()
        .map(|host| {
            let mut bytes = Vec::new();
            quorate::Snapshot::write(&host.node.snapshot(), &mut bytes).expect("a vector is never full");
            bytes
        })
        .collect();
    assert_eq!(snapshots[0], snapshots[1]);
    assert_eq!(snapshots[1], snapshots[2]);
}

#[test]
fn client_can_retry_a_timed_out_sequence_number() {
    let mut cluster = Cluster::new();
    cluster.add(1, 1);
    let session = cluster.open(2, 77);
    cluster.partitioned = vec![NodeId::new(1)];
    cluster.request(1, Request::Command(SumCommand::Add(5)));
    let (sequence, acknowledged, command) = (Sequence::new(1), Sequence::new(0), SumCommand::Add(1));
    let given_up = cluster.request(1, Request::Submit { session, sequence, acknowledged, command });
    cluster.advance(Duration::from_secs(8));
    let outcome = cluster.hosts[0].outcomes.remove(&given_up);
    assert!(matches!(outcome, Some(Outcome::Failed(Failure::TimedOut))), "{outcome:?}");
    cluster.partitioned.clear();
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
    cluster.partitioned = vec![NodeId::new(1)];
    let expired = cluster.request(1, Request::Command(SumCommand::Add(5)));
    // Opening this session removes the own session of node 1.
    let other = cluster.open(2, 78);
    assert_ne!(other, session);
    cluster.partitioned.clear();
    cluster.advance(Duration::from_secs(2));
    let outcome = cluster.hosts[0].outcomes.remove(&expired);
    assert!(matches!(outcome, Some(Outcome::Failed(Failure::SessionExpired))), "{outcome:?}");
    let next = cluster.request(1, Request::Command(SumCommand::Add(100)));
    cluster.advance(Duration::from_millis(1500));
    let outcome = cluster.hosts[0].outcomes.remove(&next);
    assert!(matches!(outcome, Some(Outcome::Applied { reply: 101, .. })), "{outcome:?}");
    assert_eq!(cluster.hosts[0].node.application().total, 101, "a completed command has no second effect");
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
    let outcome = cluster.hosts[follower as usize - 1].outcomes.remove(&expired);
    assert!(matches!(outcome, Some(Outcome::Applied { .. })), "{outcome:?}");
}

#[test]
fn tick_without_log_space_does_not_busy_loop() {
    let mut cluster = Cluster::new();
    cluster.request_outcome(1, Request::Command(SumCommand::Alarm(Duration::from_secs(2))));
    let leader = cluster.leader();
    let others = (1..=3).filter(|&id| id != leader).map(NodeId::new);
    cluster.partitioned = others.collect();
    cluster.now = cluster.now.after(Duration::from_millis(900));
    for client_id in 0..28 {
        cluster.request(leader, Request::OpenSession { client_id });
    }
    let (host, end) = (leader as usize - 1, cluster.now.after(Duration::from_millis(200)));
    cluster.now = end;
    assert_eq!(cluster.hosts[host].node.status().role, Role::Leader);
    cluster.hosts[host].node.handle(end, Input::Wake);
    cluster.drain(leader);
    assert!(cluster.hosts[host].node.deadline() > Some(end), "the node has no work before then");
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
    let snapshots = cluster.hosts[leader as usize - 1].snapshot_writes;
    assert!((1..=3).contains(&snapshots), "{snapshots} snapshots for 26 entries");
}

#[test]
fn single_node_works_with_the_minimum_request_capacity() {
    type Small<const CALLS: usize> = Replicated<Sum, Heap<1, 32, 16, CALLS>, 2, 8>;
    fn node<const CALLS: usize>() -> (Small<CALLS>, Instant) {
        let (id, now) = (NodeId::new(1), Instant::default());
        let stored = StoredState { records: std::iter::empty(), snapshots: &[] };
        let mut node = Small::restore(&Settings::new(id, &[id]), 1, now, stored).expect("valid settings");
        let now = node.deadline().expect("the node has an election timeout");
        node.handle(now, Input::Wake);
        (node, now)
    }
    fn ended<const CALLS: usize>(node: &mut Small<CALLS>, now: Instant) -> Vec<Ticket> {
        let mut ended = Vec::new();
        while let Some(output) = node.poll() {
            match output {
                Output::Save(write) => {
                    let receipt = write.split().1.assert_durable();
                    node.handle(now, Input::Saved(receipt));
                }
                Output::Send { .. } => {}
                Output::Event(event) => {
                    ended.extend(Small::<CALLS>::outcome(event).ok().map(|(ticket, _)| ticket))
                }
            }
        }
        ended
    }
    // One place is reserved for opening the own session.
    let (mut two, now) = node::<2>();
    ended(&mut two, now);
    for _ in 0..5 {
        let ticket = two.request(now, Request::Command(SumCommand::Add(1))).expect("the node has capacity");
        let refused = two
            .request(now, Request::Command(SumCommand::Add(2)))
            .expect_err("the node has no capacity left");
        assert!(matches!(
            (refused.reason, refused.request),
            (Reason::Busy, Request::Command(SumCommand::Add(2)))
        ));
        assert_eq!(ended(&mut two, now), [ticket]);
    }
    let stored = StoredState { records: std::iter::empty(), snapshots: &[] };
    let id = NodeId::new(1);
    let none = Small::<1>::restore(&Settings::new(id, &[id]), 1, now, stored);
    assert!(
        matches!(none.err(), Some(quorate::RestoreError::InvalidSettings(_))),
        "a single place is reserved for the node itself"
    );
}

/// Executes all actions of a single node. `snapshot_writes` are the snapshots in its store, of which a
/// checkpoint keeps one. Returns the number of checkpoints.
fn run_single_node(node: &mut Node, now: Instant, snapshots: &mut Vec<SnapshotId>) -> usize {
    let mut checkpoints = 0;
    loop {
        match node.poll() {
            None => return checkpoints,
            Some(Output::Save(write)) => {
                let (record, pending) = write.split();
                if let RecordKind::Checkpoint { snapshot } = Node::record_kind(&record) {
                    assert!(
                        snapshot.is_none_or(|keep| snapshots.contains(&keep)),
                        "the store has deleted {snapshot:?}"
                    );
                    snapshots.retain(|id| Some(*id) == snapshot);
                    checkpoints += 1;
                }
                node.handle(now, Input::Saved(pending.assert_durable()));
            }
            Some(Output::Send { .. }) => {}
            Some(Output::Event(event)) => {
                if let Some(SnapshotRequest::Write { last_included, snapshot, .. }) =
                    Node::snapshot_request(&event)
                {
                    let mut bytes = Vec::new();
                    snapshot.write(&mut bytes).expect("a vector is never full");
                    snapshots.push(SnapshotId::of(last_included, &bytes));
                }
            }
        }
    }
}

/// A single node that has requested the writing of a snapshot, and the current time.
fn node_writing_a_snapshot() -> (Node, Instant, Vec<SnapshotId>) {
    let id = NodeId::new(1);
    let (now, stored) = (Instant::default(), StoredState { records: std::iter::empty(), snapshots: &[] });
    let mut node = Node::restore(&Settings::new(id, &[id]), 1, now, stored).expect("good");
    let now = node.deadline().expect("the node has an election timeout");
    node.handle(now, Input::Wake);
    let mut snapshots = Vec::new();
    for client_id in 0..20 {
        run_single_node(&mut node, now, &mut snapshots);
        node.request(now, Request::OpenSession { client_id }).expect("the node has capacity");
    }
    run_single_node(&mut node, now, &mut snapshots);
    assert_eq!(snapshots.len(), 1);
    (node, now, snapshots)
}

#[test]
fn an_abandoned_snapshot_is_requested_again_at_once() {
    let (mut node, now, mut snapshots) = node_writing_a_snapshot();
    run_single_node(&mut node, now, &mut snapshots);
    assert_eq!(snapshots.len(), 1, "the node waits for the first snapshot");
    node.handle_snapshot_result(now, quorate::SnapshotResult::Abandoned(GroupId::default()))
        .expect("the result contains no data");
    run_single_node(&mut node, now, &mut snapshots);
    assert_eq!(snapshots.len(), 2);
}

#[test]
fn a_log_grows_by_half_if_it_is_smaller_than_the_last_snapshot() {
    let commands_until_the_next_snapshot = |last_size_bytes| {
        let (mut node, now, mut snapshots) = node_writing_a_snapshot();
        let last = SnapshotId::new(snapshots[0].last_included, last_size_bytes);
        snapshots = vec![last];
        node.handle_snapshot_result(now, quorate::SnapshotResult::Written(last)).expect("it is stored");
        run_single_node(&mut node, now, &mut snapshots);
        (1..=32).find(|_| {
            node.request(now, Request::Command(SumCommand::Add(1))).expect("the log has space");
            run_single_node(&mut node, now, &mut snapshots);
            snapshots.len() > 1
        })
    };
    let after_small = commands_until_the_next_snapshot(1).expect("the log is compacted");
    let after_large =
        commands_until_the_next_snapshot(1 << 30).expect("the log is compacted before it is full");
    assert_eq!(after_large, after_small + 8, "the threshold is 16 entries");
}

#[test]
fn a_node_with_a_snapshot_due_does_not_quiesce() {
    let (mut node, now, mut snapshots) = node_writing_a_snapshot();
    node.handle_snapshot_result(now, quorate::SnapshotResult::Abandoned(GroupId::default()))
        .expect("the result contains no data");
    node.checkpoint(now);
    let Some(Output::Save(write)) = node.poll() else { panic!("the checkpoint is written first") };
    let pending = write.split().1;
    while let Some(output) = node.poll() {
        assert!(matches!(output, Output::Event(_)));
    }
    assert_eq!(node.quiescent_state(&|_| false), None, "the snapshot follows the checkpoint");
    node.handle(now, Input::Saved(pending.assert_durable()));
    run_single_node(&mut node, now, &mut snapshots);
    node.handle_snapshot_result(now, quorate::SnapshotResult::Written(snapshots[1])).expect("it is stored");
    run_single_node(&mut node, now, &mut snapshots);
    assert!(node.quiescent_state(&|_| false).is_some());
}

#[test]
fn checkpoint_does_not_delete_a_snapshot_being_written() {
    let (mut node, now, mut snapshots) = node_writing_a_snapshot();
    let [snapshot] = snapshots[..] else { panic!("{} snapshots", snapshots.len()) };

    node.checkpoint(now);
    assert_eq!(
        run_single_node(&mut node, now, &mut snapshots),
        0,
        "the snapshot causes a checkpoint as well"
    );
    node.handle_snapshot_result(now, quorate::SnapshotResult::Written(snapshot))
        .expect("the snapshot is stored");
    assert_eq!((run_single_node(&mut node, now, &mut snapshots), &snapshots[..]), (1, &[snapshot][..]));
    node.checkpoint(now);
    assert_eq!((run_single_node(&mut node, now, &mut snapshots), &snapshots[..]), (1, &[snapshot][..]));
}

#[test]
fn a_snapshot_may_take_any_time_to_write() {
    let (mut node, mut now, mut snapshots) = node_writing_a_snapshot();
    let [snapshot] = snapshots[..] else { panic!("{} snapshots", snapshots.len()) };
    for _ in 0..60 {
        now = now.after(Duration::from_secs(60));
        node.handle(now, Input::Wake);
        // The store requests a checkpoint, which would delete the unfinished snapshot.
        node.checkpoint(now);
        assert_eq!((run_single_node(&mut node, now, &mut snapshots), snapshots.len()), (0, 1));
    }
    node.handle_snapshot_result(now, quorate::SnapshotResult::Written(snapshot))
        .expect("the snapshot is stored");
    assert_eq!((run_single_node(&mut node, now, &mut snapshots), &snapshots[..]), (1, &[snapshot][..]));
}

#[test]
fn a_checkpoint_is_possible_again_once_the_snapshot_is_abandoned() {
    let (mut node, now, mut snapshots) = node_writing_a_snapshot();
    node.handle_snapshot_result(now, quorate::SnapshotResult::Abandoned(GroupId::default()))
        .expect("the result contains no data");
    snapshots.clear();
    node.checkpoint(now);
    assert_eq!(
        (run_single_node(&mut node, now, &mut snapshots), snapshots.len()),
        (1, 1),
        "a new snapshot follows"
    );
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

/// Adds a number on a node that has no peers, and returns the sum and the index of the entry.
fn add_alone(mut node: Node, snapshot: (SnapshotId, &[u8])) -> (u64, u64) {
    let (mut now, mut ticket) = (Instant::default(), None);
    for _ in 0..100 {
        while let Some(output) = node.poll() {
            match output {
                Output::Save(write) => {
                    let receipt = write.commit(|_| Ok::<_, ()>(())).expect("this disk never fails");
                    node.handle(now, Input::Saved(receipt));
                }
                Output::Send { .. } => panic!("there are no peers"),
                Output::Event(quorate::replicated::Event::LoadSnapshot { .. }) => {
                    let (snapshot, bytes) = snapshot;
                    let loaded = quorate::SnapshotResult::Loaded { snapshot, bytes };
                    node.handle_snapshot_result(now, loaded).expect("a valid snapshot");
                }
                Output::Event(quorate::replicated::Event::RequestCompleted {
                    outcome: Outcome::Applied { reply, entry },
                    ..
                }) => return (reply, entry.index.get()),
                Output::Event(_) => {}
            }
        }
        let add = || Request::Command(SumCommand::Add(1));
        ticket = ticket.or_else(|| node.request(now, add()).ok());
        now = node.deadline().expect("a node has an election timeout");
        node.handle(now, Input::Wake);
    }
    panic!("the node does not lead")
}

#[test]
fn new_cluster_starts_from_the_whole_log_of_one_node() {
    let mut cluster = Cluster::new();
    // The log begins with a snapshot.
    (0..40).for_each(|_| _ = cluster.add(1, 10));
    let leader = cluster.leader();
    cluster.partitioned = (1..=3).filter(|&id| id != leader).map(NodeId::new).collect();
    cluster.request(leader, Request::Command(SumCommand::Add(1_000)));
    let Host { records, snapshots, .. } = &cluster.hosts[leader as usize - 1];
    assert!(!snapshots.is_empty());

    let mut survivor = restore(&settings(leader), 99, cluster.now, records, snapshots);
    let last = survivor.last_entry();
    let mut loads = Vec::new();
    while let Some(output) = survivor.poll() {
        if let Output::Event(quorate::replicated::Event::LoadSnapshot { snapshot }) = output {
            loads.push(snapshot);
        }
    }
    for snapshot in loads {
        let (_, bytes) = snapshots.iter().find(|(id, _)| *id == snapshot).expect("it is stored");
        let loaded = quorate::SnapshotResult::Loaded { snapshot, bytes };
        survivor.handle_snapshot_result(cluster.now, loaded).expect("a valid snapshot");
    }
    let clock = WallClock { now: Duration::from_secs(1_800_000_000), written_at: Duration::ZERO };
    let mut state = DetachedState::new(survivor, clock, drop).expect("the clock is right");
    assert_eq!(state.apply(&SumCommand::Add(5)), 1_405, "an entry that is not committed counts too");

    let (new, mut bytes, mut record) = (NodeId::new(4), Vec::new(), Vec::new());
    state.snapshot(new).write(&mut bytes).expect("a vector is never full");
    let snapshot = quorate::SnapshotId::of(state.last_included(), &bytes);
    Node::encode_record(&state.checkpoint(snapshot), &mut record).expect("a vector is never full");
    let stored = [(snapshot, snapshot.size_bytes)];
    let stored = StoredState { records: [&*record].into_iter(), snapshots: &stored };
    let node = Node::restore(&Settings::new(new, &[new]), 7, Instant::default(), stored);
    let (sum, index) = add_alone(node.expect("valid records"), (snapshot, &bytes));
    assert_eq!(sum, 1_406);
    assert!(index > last.index.get() + (1 << 40), "the lost nodes may have used any index after {last}");
}

/// Applies commands while a follower is cut off. Returns that follower.
fn leave_behind(cluster: &mut Cluster, commands: u64) -> u64 {
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.partitioned = vec![NodeId::new(follower)];
    (0..commands).for_each(|_| _ = cluster.add(leader, 1));
    follower
}

#[test]
fn follower_that_is_a_little_behind_a_snapshot_gets_entries() {
    let keeping = |id| Settings {
        raft: quorate::raft::Config { trailing_entries: 8, ..settings(id).raft },
        snapshot_entries: 6,
        ..settings(id)
    };
    for (missed, snapshots) in [(8, 0), (20, 1)] {
        let mut cluster = Cluster::with(keeping);
        let (leader, sum) = (cluster.leader(), cluster.add(1, 100));
        let follower = leave_behind(&mut cluster, missed);
        assert!(cluster.hosts[leader as usize - 1].snapshot_writes > 0);
        cluster.partitioned.clear();
        cluster.advance(Duration::from_secs(2));
        assert_eq!(cluster.add(follower, 0), sum + missed);
        assert_eq!(cluster.hosts[follower as usize - 1].loaded_snapshots.len(), snapshots);
    }
}

#[test]
fn trailing_entries_yield_their_places_to_new_ones() {
    let mut cluster = Cluster::with(|id| Settings {
        raft: quorate::raft::Config { trailing_entries: 1000, ..settings(id).raft },
        ..settings(id)
    });
    let follower = leave_behind(&mut cluster, 100);
    cluster.partitioned.clear();
    cluster.advance(Duration::from_secs(2));
    assert_eq!(cluster.add(follower, 0), 100);
}

#[test]
fn checkpoint_ends_a_transfer_only_if_that_stands_still() {
    let mut cluster = Cluster::new();
    let follower = leave_behind(&mut cluster, 40);
    (cluster.partitioned, cluster.chunks_with_checkpoints) = (Vec::new(), Some(1));
    cluster.advance(Duration::from_secs(1));
    let stored = |cluster: &Cluster| cluster.hosts[follower as usize - 1].snapshots.len();
    assert_eq!(stored(&cluster), 1, "the first chunk is kept");
    cluster.hosts[follower as usize - 1].node.checkpoint(cluster.now);
    cluster.drain(follower);
    assert_eq!(stored(&cluster), 0, "no further one has arrived");

    cluster.chunks_with_checkpoints = Some(100);
    cluster.advance(Duration::from_secs(2));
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
        assert!(cluster.hosts.iter().all(|host| host.stateless.len() == host.snapshot_writes));
        (1..=3).filter(|_| restarts).for_each(|id| cluster.restart(id));
        cluster.partitioned.clear();
        cluster.advance(Duration::from_secs(3));
        assert_eq!(
            cluster.hosts[follower as usize - 1].node.applied(),
            cluster.hosts[cluster.leader() as usize - 1].node.applied()
        );
    }
}

#[test]
fn durable_state_reaches_a_follower_that_the_quorum_needs() {
    // In one of these, the next leader has applied nothing after its snapshot.
    for missed in 12..20 {
        let mut cluster = Cluster::with(with_durable_state);
        let follower = leave_behind(&mut cluster, missed);
        cluster.partitioned = vec![NodeId::new(cluster.leader())];
        cluster.advance(Duration::from_secs(3));
        assert_eq!(cluster.add(follower, 0), missed);
    }
}

#[test]
fn transfer_of_a_durable_state_begins_again_after_its_follower_was_silent() {
    let mut cluster = Cluster::with(with_durable_state);
    let (leader, follower) = (cluster.leader(), leave_behind(&mut cluster, 12));
    (cluster.partitioned, cluster.drop_chunks) = (Vec::new(), true);
    cluster.advance(Duration::from_secs(1));
    cluster.partitioned = vec![NodeId::new(follower)];
    (0..12).for_each(|_| _ = cluster.add(leader, 1));
    (cluster.partitioned, cluster.drop_chunks) = (Vec::new(), false);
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
    cluster.hosts.iter_mut().for_each(|host| host.hangs_in_snapshots = true);
    let leader = cluster.leader();
    cluster.flood(leader, 300);
    assert_eq!(cluster.add(leader, 1), 11);
    for id in 1..=3 {
        cluster.restart(id);
        assert!(cluster.node(id).applied().get() > 300, "the entries on the disk are known to be committed");
    }
    cluster.assert_refilled(11);

    let Host { node, records, snapshots, .. } = cluster.hosts.remove(0);
    let mut survivor = restore(&on_disk::<100_000>(1), 9, cluster.now, &records, &snapshots);
    let (snapshot, bytes) = snapshots.last().expect("it has one");
    let loaded = quorate::SnapshotResult::Loaded { snapshot: *snapshot, bytes };
    survivor.handle_snapshot_result(cluster.now, loaded).expect("it is valid");
    while DetachedState::apply_log(&mut survivor, drop).is_some() {
        for record in &records {
            let read = quorate::SnapshotResult::Entries { group: snapshot.group, record };
            survivor.handle_snapshot_result(cluster.now, read).expect("it is valid");
        }
    }
    assert_eq!(survivor.applied(), node.applied(), "a recovery applies them too");
}

#[test]
fn log_on_disk_is_bounded_while_no_snapshot_ends() {
    let mut cluster = Cluster::with(on_disk::<2000>);
    cluster.hosts.iter_mut().for_each(|host| host.hangs_in_snapshots = true);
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
fn short_wait_for_a_snapshot_costs_no_eviction() {
    let mut cluster = Cluster::with(on_disk::<100_000>);
    cluster.hosts.iter_mut().for_each(|host| host.hangs_in_snapshots = true);
    let leader = cluster.leader();
    for (entries, checkpoints) in [(8, 0), (9, 1)] {
        while cluster.node(leader).last_entry().index.get() < entries {
            cluster.flood(leader, 1);
        }
        assert_eq!(cluster.hosts[leader as usize - 1].partial_checkpoints, checkpoints);
    }
}

#[test]
fn eviction_that_waits_for_space_does_not_hold_up_the_snapshot() {
    let mut cluster =
        Cluster::with(|id| Settings { log_bytes: 100_000, snapshot_bytes: 100, ..settings(id) });
    let (leader, follower, now) = (cluster.leader(), cluster.follower(), cluster.now);
    cluster.hosts[follower as usize - 1].is_almost_full = true;
    cluster.flood(leader, 10);
    let host = &cluster.hosts[follower as usize - 1];
    assert_eq!((host.partial_checkpoints, host.snapshot_writes), (1, 0));
    cluster.node(follower).free_storage(now);
    cluster.drain(follower);
    assert_eq!(cluster.hosts[follower as usize - 1].snapshot_writes, 1);
}

/// Lets a follower store the first chunk of a snapshot, and then cuts it off. Returns the leader and the follower.
fn begin_transfer(cluster: &mut Cluster) -> (u64, u64) {
    let (leader, follower) = (cluster.leader(), leave_behind(cluster, 20));
    (cluster.partitioned, cluster.chunks_with_checkpoints) = (Vec::new(), Some(1));
    cluster.advance(Duration::from_secs(1));
    (cluster.partitioned, cluster.chunks_with_checkpoints) = (vec![NodeId::new(follower)], None);
    cluster.advance(Duration::from_secs(1));
    (leader, follower)
}

#[test]
fn transfer_ends_although_the_leader_writes_many_windows() {
    let mut cluster = Cluster::with(on_disk::<100_000>);
    let (leader, follower) = begin_transfer(&mut cluster);
    let first = cluster.hosts[follower as usize - 1].snapshots.last().expect("it has a chunk").0;
    cluster.flood(leader, 300);
    cluster.advance(Duration::from_secs(10));
    let now = cluster.now;
    cluster.node(leader).checkpoint(now);
    cluster.flood(leader, 300);
    cluster.assert_refilled(20);
    assert_eq!(cluster.hosts[follower as usize - 1].loaded_snapshots, [first.last_included.index]);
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
        assert_eq!(cluster.hosts[leader as usize - 1].abandoned_fills, []);
        let now = cluster.now;
        cluster.node(leader).set_lacks_space(is_full);
        cluster.node(leader).free_storage(now);
        cluster.flood(leader, if is_full { 1 } else { 200 });
        let [fill] = cluster.hosts[leader as usize - 1].abandoned_fills[..] else { panic!("one report") };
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
        raft: quorate::raft::Config { append_bytes: 100, record_bytes: 100, ..settings(id).raft },
        snapshot_entries: 24,
        ..on_disk::<100_000_000>(id)
    });
    let (leader, follower, now) = (cluster.leader(), cluster.follower(), cluster.now);
    cluster.node(follower).pace();
    cluster.flood(leader, 18);
    cluster.node(follower).free_storage(now);
    cluster.drain(follower);
    let host = &cluster.hosts[follower as usize - 1];
    let checkpoint_bytes = host.records.last().expect("it has a checkpoint").len();
    assert!(host.snapshot_writes == 1 && checkpoint_bytes < 100, "{checkpoint_bytes}");
}

#[test]
fn slow_follower_on_a_full_disk_does_not_copy_its_window_for_each_entry() {
    let mut cluster = Cluster::with(on_disk::<100_000>);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.hosts.iter_mut().for_each(|host| host.hangs_in_snapshots = true);
    cluster.node(follower).set_lacks_space(true);
    cluster.node(follower).pace();
    cluster.flood(leader, 60);
    for _ in 0..8 {
        cluster.node(follower).pace();
        cluster.advance(Duration::from_secs(1));
    }
    assert!(cluster.hosts[follower as usize - 1].partial_checkpoints <= 1);
}

#[test]
fn follower_that_applies_nothing_leaves_the_last_space_on_its_disk() {
    for lacks_space in [false, true] {
        let mut cluster = Cluster::with(durable_on_disk);
        let (leader, follower) = (cluster.leader(), cluster.follower());
        cluster.node(follower).lose_state();
        cluster.node(follower).set_lacks_space(lacks_space);
        cluster.drop_chunks = true;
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
    cluster.node(follower).lose_state();
    cluster.drop_chunks = true;
    cluster.advance(Duration::from_secs(1));
    cluster.flood(leader, 3);
    let (before, now) = (cluster.hosts[leader as usize - 1].snapshot_writes, cluster.now);
    cluster.node(leader).free_storage(now);
    cluster.assert_refilled(20);
    let host = &cluster.hosts[leader as usize - 1];
    assert!(host.snapshot_writes > before);
    assert_eq!(host.snapshot_writes - host.stateless.len(), 1);
}

#[test]
fn refill_keeps_its_copy_through_a_pause() {
    for pause_millis in (100..2000).step_by(100) {
        let mut cluster = Cluster::with(durable_on_disk);
        let (leader, follower) = (cluster.leader(), cluster.follower());
        cluster.flood(leader, 20);
        cluster.node(follower).lose_state();
        cluster.chunks_with_checkpoints = Some(1);
        cluster.advance(Duration::from_secs(1));
        cluster.flood(leader, 100);
        (cluster.partitioned, cluster.chunks_with_checkpoints) = (vec![NodeId::new(follower)], None);
        cluster.advance(Duration::from_millis(pause_millis));
        cluster.assert_refilled(0);
        let host = &cluster.hosts[leader as usize - 1];
        assert_eq!(host.snapshot_writes - host.stateless.len(), 1, "after {pause_millis} ms");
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
    cluster.node(leader).shrink_to_fit();
    let now = cluster.now;
    cluster.node(leader).checkpoint(now);
    cluster.drain(leader);
    assert!(cluster.node(leader).disk_usage().is_some_and(|(bytes, _)| bytes < 500));
}

#[test]
fn follower_that_answers_and_stores_nothing_holds_the_log_only_once() {
    for (wait, reports) in [(Duration::ZERO, 1), (FILL_TIME, 0)] {
        let mut cluster = Cluster::with(on_disk::<2000>);
        let leader = cluster.leader();
        leave_behind(&mut cluster, 20);
        (cluster.partitioned, cluster.drop_chunks) = (Vec::new(), true);
        cluster.advance(wait);
        for _ in 0..5 {
            cluster.advance(Duration::from_secs(1));
            cluster.flood(leader, 200);
        }
        assert_eq!(cluster.hosts[leader as usize - 1].abandoned_fills.len(), reports);
        (cluster.drop_chunks, cluster.chunks_with_checkpoints) = (false, Some(1));
        cluster.advance(Duration::from_secs(1));
        assert!(cluster.node(leader).statuses()[0].is_filling, "it has stored a chunk");
    }
}

#[test]
fn fill_ends_for_a_follower_that_always_has_entries_in_flight() {
    let mut cluster = Cluster::with(on_disk::<100_000>);
    let (leader, follower) = begin_transfer(&mut cluster);
    cluster.partitioned.clear();
    while cluster.hosts[follower as usize - 1].loaded_snapshots.is_empty() {
        cluster.advance(Duration::from_millis(1));
    }
    for step in 0..1000 {
        for lagging in [None, Some(NodeId::new(follower))] {
            cluster.lagging = lagging;
            cluster.flood(leader, 1);
        }
        cluster.advance(FILL_TIME / 1000);
        assert!(step > 100 || cluster.node(leader).statuses()[0].is_filling, "it may still be slow");
    }
    assert!(!cluster.node(leader).statuses()[0].is_filling);
    assert_eq!(cluster.hosts[follower as usize - 1].loaded_snapshots.len(), 1);
}

impl Cluster {
    fn node(&mut self, id: u64) -> &mut Node {
        &mut self.hosts[id as usize - 1].node
    }

    fn lacks_state(&mut self, id: u64) -> bool {
        self.node(id).statuses()[0].lacks_state
    }

    /// Submits commands through a node, whether they commit or not.
    fn flood(&mut self, id: u64, count: u64) {
        for _ in 0..count {
            let now = self.now;
            _ = self.node(id).request(now, Request::Command(SumCommand::Add(0)));
            self.drain(id);
            self.run();
        }
    }

    #[track_caller]
    fn assert_refilled(&mut self, sum: u64) {
        (self.partitioned, self.drop_chunks) = (Vec::new(), false);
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
            cluster.node(id).lose_state();
        }
        cluster.assert_refilled(count);
        assert_eq!(cluster.leader(), holder);
        assert!(
            (1..=3).all(|id| id == holder || !cluster.hosts[id as usize - 1].loaded_snapshots.is_empty())
        );
    }
}

#[test]
fn followers_without_the_state_acknowledge_and_apply_nothing() {
    let mut cluster = Cluster::with(with_durable_state);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.add(leader, 1);
    (1..=3).filter(|id| *id != leader).for_each(|id| cluster.node(id).lose_state());
    let (applied, now) = (cluster.node(follower).applied(), cluster.now);
    cluster.node(follower).free_storage(now);
    cluster.drop_chunks = true;
    let read = cluster.request(follower, Request::Query(()));
    (2..=4).for_each(|sum| assert_eq!(cluster.add(leader, 1), sum));
    assert!(!cluster.node(follower).pace());
    cluster.drain(follower);
    let host = &cluster.hosts[follower as usize - 1];
    assert_eq!((host.node.applied(), host.snapshot_writes), (applied, 0));
    assert!(!host.outcomes.contains_key(&read));
}

#[test]
fn refill_keeps_the_later_entries_and_the_commit_index() {
    let mut cluster = Cluster::with(with_durable_state);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.node(follower).lose_state();
    cluster.drop_chunks = true;
    cluster.advance(Duration::from_secs(1));
    (0..3).for_each(|_| _ = cluster.add(leader, 1));
    let before = cluster.node(follower).status();
    (cluster.drop_chunks, cluster.lagging) = (false, None);
    while cluster.lacks_state(follower) {
        cluster.advance(Duration::from_millis(1));
    }
    assert!(cluster.hosts[follower as usize - 1].loaded_snapshots[0] < before.commit);
    let after = cluster.node(follower).status();
    assert_eq!((after.last, after.commit, after.applied), (before.last, before.commit, before.commit));
}

#[test]
fn lost_states_are_refilled_after_their_logs_have_run_full() {
    for holder in 1..=3 {
        let mut cluster = Cluster::with(with_durable_state);
        cluster.add(holder, 7);
        (1..=3).filter(|id| *id != holder).for_each(|id| cluster.node(id).lose_state());
        cluster.drop_chunks = true;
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
    (1..=3).filter(|id| *id != holder).for_each(|id| cluster.node(id).lose_state());
    // Each refusal to take over adds an entry.
    for _ in 0..200 {
        let now = cluster.now;
        cluster.node(holder).hand_over(now, None);
        cluster.advance(Duration::from_millis(100));
    }
    assert!(cluster.node(leader).last_entry().index.get() >= 31);
    cluster.assert_refilled(7);
}

#[test]
fn paced_node_applies_one_entry_for_each_call() {
    let mut cluster = Cluster::new();
    let (leader, follower) = (cluster.leader(), cluster.follower());
    assert!(!cluster.hosts[follower as usize - 1].node.pace());
    let before = cluster.hosts[follower as usize - 1].node.applied().get();
    (0..3).for_each(|_| _ = cluster.add(leader, 1));
    // The first command has opened a session.
    for (applied, waits) in [(1, true), (2, true), (3, true), (4, false)] {
        let node = &mut cluster.hosts[follower as usize - 1].node;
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
    assert!(cluster.hosts[follower as usize - 1].outcomes.contains_key(&ticket));
    let applied = |id: u64| cluster.hosts[id as usize - 1].node.applied();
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
    assert!(cluster.hosts.iter().all(|host| host.notifications.len() == 1));
}
