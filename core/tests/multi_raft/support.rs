//! Three nodes with some groups each, a network that the test controls, and disks that never fail.

pub use crate::sum::{Sum, SumCommand};
use quorate::codec;
use quorate::multi_raft::{Message, MultiRaft, Request, Settings, WithGroup};
use quorate::raft::{self, Role, Status};
use quorate::replicated::{self, Outcome};
use quorate::space::Heap;
use quorate::{
    DurableMachine, GroupId, Input, Instant, Machine, NodeId, Output, Receipt, RecordKind, Replicated,
    RestoreError, SnapshotId, SnapshotRequest, SnapshotResult, StoredState, Timestamp,
};
use std::collections::BTreeMap;
use std::time::Duration;

pub type Space = Heap<3, 32, 16>;
pub type Member = Replicated<Sum, Space, 2, 8>;
pub type Node = MultiRaft<Member>;
pub type Ticket = <Node as Machine>::Ticket;

pub const SECOND: Duration = Duration::from_secs(1);
pub const NODES: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];

pub fn group(number: u64) -> GroupId {
    GroupId::new(number)
}

/// The settings of one group on a node.
pub fn group_settings(id: NodeId) -> replicated::Settings<Space> {
    replicated::Settings::new(id, &NODES)
}

pub fn settings(id: NodeId, groups: u64) -> Settings<replicated::Settings<Space>> {
    Settings::new((0..groups).map(|number| (group(number), group_settings(id))))
}

pub fn four_groups(id: NodeId) -> Settings<replicated::Settings<Space>> {
    settings(id, 4)
}

pub fn add(number: u64) -> replicated::Request<Sum> {
    replicated::Request::Command(SumCommand::Add(number))
}

/// A message on its way.
#[derive(Clone)]
pub struct Envelope {
    pub from: NodeId,
    pub to: NodeId,
    pub bytes: Vec<u8>,
}

impl Envelope {
    pub fn message(&self) -> <Node as Machine>::Message<'_> {
        Node::decode_message(&self.bytes).expect("what is sent can be read")
    }

    pub fn is_of(&self, number: u64) -> bool {
        matches!(self.message(), Message::Group { group: id, .. } if id == group(number))
    }

    pub fn is_heartbeat(&self) -> bool {
        matches!(self.message(), Message::Heartbeat { .. })
    }

    pub fn is_quiesce(&self) -> bool {
        matches!(self.message(), Message::Quiesce { .. })
    }

    pub fn is_timeout_now(&self) -> bool {
        let Message::Group { message: replicated::Message::Raft(message), .. } = self.message() else {
            return false;
        };
        matches!(message, raft::Message::TimeoutNow { .. })
    }

    /// Returns whether it travels between these two nodes, in either direction.
    pub fn is_between(&self, one: NodeId, other: NodeId) -> bool {
        (self.from, self.to) == (one, other) || (self.from, self.to) == (other, one)
    }
}

pub struct Host {
    pub id: NodeId,
    pub node: Node,
    pub up: bool,
    pub records: Vec<Vec<u8>>,
    pub snapshots: Vec<(SnapshotId, Vec<u8>)>,
    pub outcomes: BTreeMap<Ticket, Outcome<Sum>>,
    pub notices: Vec<(GroupId, Timestamp)>,
    pub snapshot_writes: Vec<SnapshotId>,
    /// True if its disk confirms no write.
    pub is_disk_stalled: bool,
    /// The number of timers that expired.
    pub wake_count: u64,
    /// The last receipt of each group, when the disk is slow.
    pub receipts: Vec<(GroupId, Receipt)>,
}

pub struct Cluster {
    pub hosts: Vec<Host>,
    pub in_flight: Vec<Envelope>,
    /// All messages since the test last cleared the list.
    pub sent: Vec<Envelope>,
    pub now: Instant,
    pub settings: fn(NodeId) -> Settings<replicated::Settings<Space>>,
    incarnations: u64,
}

impl Cluster {
    /// A cluster that has just started.
    pub fn new(settings: fn(NodeId) -> Settings<replicated::Settings<Space>>) -> Self {
        let now = Instant::from_micros(1);
        let host = |id| Host {
            id,
            node: restore(&settings(id), id.get(), now, &[], &[]).expect("the settings make sense"),
            up: true,
            records: Vec::new(),
            snapshots: Vec::new(),
            outcomes: BTreeMap::new(),
            notices: Vec::new(),
            snapshot_writes: Vec::new(),
            is_disk_stalled: false,
            wake_count: 0,
            receipts: Vec::new(),
        };
        let (in_flight, sent) = Default::default();
        Self { hosts: NODES.map(host).into(), in_flight, sent, now, settings, incarnations: 10 }
    }

    /// A cluster whose groups are all quiescent.
    pub fn quiescent(settings: fn(NodeId) -> Settings<replicated::Settings<Space>>) -> Self {
        let mut cluster = Self::new(settings);
        cluster.advance(Duration::from_secs(5));
        cluster.assert_quiescent();
        cluster.sent.clear();
        cluster
    }

    pub fn assert_quiescent(&self) {
        for host in &self.hosts {
            let groups = host.node.iter().len();
            assert_eq!(host.node.quiescent_count(), groups, "all groups of {} are quiescent", host.id);
        }
    }

    pub fn host(&mut self, id: NodeId) -> &mut Host {
        &mut self.hosts[id.get() as usize - 1]
    }

    pub fn node(&self, id: NodeId) -> &Node {
        &self.hosts[id.get() as usize - 1].node
    }

    pub fn status(&self, id: NodeId, number: u64) -> Status {
        self.node(id).get(group(number)).expect("it is hosted").status()
    }

    /// The running node that leads a group.
    pub fn leader(&self, number: u64) -> NodeId {
        let up = self.hosts.iter().filter(|host| host.up).map(|host| host.id);
        up.max_by_key(|&id| {
            let status = self.status(id, number);
            (status.role == Role::Leader).then_some(status.term)
        })
        .filter(|&id| self.status(id, number).role == Role::Leader)
        .expect("somebody leads")
    }

    /// The followers of a group.
    pub fn followers(&self, number: u64) -> [NodeId; 2] {
        let leader = self.leader(number);
        let followers: Vec<_> = NODES.into_iter().filter(|&id| id != leader).collect();
        followers.try_into().expect("one of three leads")
    }

    pub fn request(&mut self, id: NodeId, number: u64, request: replicated::Request<Sum>) -> Ticket {
        let now = self.now;
        let request = Request { group: group(number), request };
        let ticket = self.host(id).node.request(now, request).expect("it is taken up");
        self.drain(id);
        ticket
    }

    /// Sends a request and returns its outcome a second later.
    pub fn request_outcome(
        &mut self,
        id: NodeId,
        number: u64,
        request: replicated::Request<Sum>,
    ) -> Outcome<Sum> {
        let ticket = self.request(id, number, request);
        self.advance(SECOND);
        self.host(id).outcomes.remove(&ticket).expect("it ended")
    }

    pub fn add(&mut self, id: NodeId, of: u64, number: u64) -> u64 {
        match self.request_outcome(id, of, add(number)) {
            Outcome::Applied { reply, .. } => reply,
            other => panic!("{other:?}"),
        }
    }

    pub fn total(&mut self, id: NodeId, number: u64) -> u64 {
        match self.request_outcome(id, number, replicated::Request::Query(())) {
            Outcome::Queried(total) => total,
            other => panic!("{other:?}"),
        }
    }

    /// Handles all outputs of a node.
    pub fn drain(&mut self, id: NodeId) {
        while self.drain_once(id) && !self.host(id).is_disk_stalled {
            let now = self.now;
            let host = self.host(id);
            for (_, receipt) in std::mem::take(&mut host.receipts) {
                host.node.handle(now, Input::Saved(receipt));
            }
        }
    }

    /// Handles all outputs of a node, but keeps the receipts. Returns whether there are any.
    pub fn drain_once(&mut self, id: NodeId) -> bool {
        let now = self.now;
        let host = &mut self.hosts[id.get() as usize - 1];
        while let Some(output) = host.node.poll() {
            match output {
                Output::Save(write) => {
                    let (record, pending) = write.split();
                    store_record(&mut host.records, &mut host.snapshots, &record);
                    host.receipts.retain(|(of, _)| *of != record.group);
                    host.receipts.push((record.group, pending.assert_durable()));
                }
                Output::Send { to, message } => {
                    let mut bytes = Vec::new();
                    Node::encode_message(&message, &mut bytes).expect("a vector is never full");
                    let envelope = Envelope { from: id, to, bytes };
                    self.sent.push(envelope.clone());
                    self.in_flight.push(envelope);
                }
                Output::Event(event) => {
                    if let Some(request) = Node::snapshot_request(&event) {
                        run_snapshot_request(
                            request,
                            now,
                            host_snapshots(&mut host.snapshots, &mut host.snapshot_writes),
                        )(&mut host.node);
                        continue;
                    }
                    match Node::outcome(event) {
                        Ok((ticket, outcome)) => {
                            assert!(host.outcomes.insert(ticket, outcome).is_none(), "a ticket ends once");
                        }
                        Err(WithGroup { group, inner: replicated::Event::Notification(notice) }) => {
                            host.notices.push((group, notice));
                        }
                        Err(_) => {}
                    }
                }
            }
        }
        !host.receipts.is_empty()
    }

    /// Delivers messages until there are none, except those that `is_dropped` selects.
    pub fn run_dropping(&mut self, is_dropped: &dyn Fn(&Envelope) -> bool) {
        for _ in 0..1_000_000 {
            if self.in_flight.is_empty() {
                return;
            }
            let flying = self.in_flight.remove(0);
            if !is_dropped(&flying) {
                self.deliver(&flying);
            }
        }
        panic!("the nodes do not stop sending messages");
    }

    pub fn deliver(&mut self, envelope: &Envelope) {
        let now = self.now;
        let host = self.host(envelope.to);
        if host.up {
            host.node.handle(now, Input::Message { from: envelope.from, message: envelope.message() });
            self.drain(envelope.to);
        }
    }

    /// Lets time pass, waking each node when it wants and no earlier.
    pub fn advance_dropping(&mut self, duration: Duration, is_dropped: &dyn Fn(&Envelope) -> bool) {
        let end = self.now.after(duration);
        for id in NODES {
            if self.host(id).up {
                self.drain(id);
            }
        }
        self.run_dropping(is_dropped);
        let mut again = 0;
        loop {
            let up = self.hosts.iter().filter(|host| host.up);
            let Some(next) = up.filter_map(|host| host.node.deadline()).min().filter(|&next| next <= end)
            else {
                self.now = end;
                return;
            };
            // The deadline of a new request may have passed.
            again = if next > self.now { 0 } else { again + 1 };
            assert!(again < 10, "a node that was woken wants to be woken later");
            let next = next.max(self.now);
            self.now = next;
            for id in NODES {
                let host = self.host(id);
                if host.up && host.node.deadline().is_some_and(|at| at <= next) {
                    host.wake_count += 1;
                    host.node.handle(next, Input::Wake);
                    self.drain(id);
                }
            }
            self.run_dropping(is_dropped);
        }
    }

    pub fn advance(&mut self, duration: Duration) {
        self.advance_dropping(duration, &|_| false);
    }

    /// A node crashes and loses its memory.
    pub fn crash(&mut self, id: NodeId) {
        let host = self.host(id);
        host.up = false;
        host.outcomes.clear();
        host.receipts.clear();
        self.in_flight.retain(|flying| flying.from != id && flying.to != id);
    }

    pub fn restart(&mut self, id: NodeId) {
        self.incarnations += 1;
        let (lives, now, settings) = (self.incarnations, self.now, (self.settings)(id));
        let host = self.host(id);
        host.node = restore(&settings, lives, now, &host.records, &host.snapshots).expect("its disk is good");
        host.up = true;
        self.drain(id);
    }
}

type HostSnapshots<'h> = (&'h mut Vec<(SnapshotId, Vec<u8>)>, &'h mut Vec<SnapshotId>);

fn host_snapshots<'h>(
    snapshots: &'h mut Vec<(SnapshotId, Vec<u8>)>,
    images: &'h mut Vec<SnapshotId>,
) -> HostSnapshots<'h> {
    (snapshots, images)
}

/// Handles a snapshot request. Returns the call that passes the result to the node, for when the event is
/// dropped.
fn run_snapshot_request(
    request: SnapshotRequest<'_>,
    now: Instant,
    (snapshots, images): HostSnapshots<'_>,
) -> impl FnOnce(&mut Node) + use<> {
    let held = |of| snapshots.iter().find(|(id, _)| *id == of).map(|(_, bytes)| bytes.clone());
    let (of, peer, bytes) = match request {
        SnapshotRequest::Write { group, last_included, snapshot } => {
            let mut bytes = Vec::new();
            snapshot.write(&mut bytes).expect("a vector is never full");
            let of = SnapshotId::of(last_included, &bytes).in_group(group);
            snapshots.push((of, bytes));
            images.push(of);
            (of, None, None)
        }
        SnapshotRequest::Read { to, snapshot: of, offset, len } => {
            let bytes = held(of).expect("it is kept")[offset as usize..offset as usize + len].to_vec();
            (of, Some((to, offset)), Some(bytes))
        }
        SnapshotRequest::ReadEntries { .. } => unreachable!("the log is in memory"),
        SnapshotRequest::Load { snapshot: of } => (of, None, Some(held(of).expect("it is kept"))),
    };
    move |node| {
        let done = match (peer, &bytes) {
            (Some((to, offset)), Some(bytes)) => SnapshotResult::Read { to, snapshot: of, offset, bytes },
            (None, Some(bytes)) => SnapshotResult::Loaded { snapshot: of, bytes },
            (_, None) => SnapshotResult::Written(of),
        };
        node.handle_snapshot_result(now, done).expect("it is good");
    }
}

fn store_record(
    records: &mut Vec<Vec<u8>>,
    snapshots: &mut Vec<(SnapshotId, Vec<u8>)>,
    record: &<Node as Machine>::Record<'_>,
) {
    let group = Node::record_group(record);
    match Node::record_kind(record) {
        RecordKind::Log | RecordKind::Entries { .. } | RecordKind::PartialCheckpoint(_) => {}
        RecordKind::Checkpoint { snapshot } => {
            snapshots.retain(|(of, _)| of.group != group || Some(*of) == snapshot);
            records.retain(|record| group_of(record) != group);
        }
        RecordKind::SnapshotChunk { snapshot: of, offset, bytes } => {
            if offset == 0 {
                snapshots.push((of, Vec::new()));
            }
            let held = snapshots.iter_mut().find(|(id, _)| *id == of).expect("it began");
            held.1.extend_from_slice(bytes);
        }
    }
    let mut bytes = Vec::new();
    Node::encode_record(record, &mut bytes).expect("a vector is never full");
    assert_eq!(group_of(&bytes), group, "a record says of which group it is");
    records.push(bytes);
}

/// The group of a stored record: after the version.
pub fn group_of(record: &[u8]) -> GroupId {
    codec::decode(&mut &record[1..]).expect("a record has a group")
}

pub fn restore(
    settings: &Settings<replicated::Settings<Space>>,
    seed: u64,
    now: Instant,
    records: &[Vec<u8>],
    snapshots: &[(SnapshotId, Vec<u8>)],
) -> Result<Node, RestoreError> {
    let snapshots: Vec<_> = snapshots.iter().map(|(of, bytes)| (*of, bytes.len() as u64)).collect();
    let stored = StoredState { records: records.iter().map(Vec::as_slice), snapshots: &snapshots };
    Node::restore(settings, seed, now, stored)
}

impl Cluster {
    /// The incarnation in the last heartbeat or quiesce message of a node.
    pub fn sent_incarnation(&mut self, id: NodeId) -> Option<u64> {
        self.advance(Duration::from_millis(200));
        self.sent.iter().rev().filter(|sent| sent.from == id).find_map(|sent| match sent.message() {
            Message::Heartbeat { incarnation, .. } | Message::Quiesce { incarnation, .. } => {
                Some(incarnation)
            }
            Message::Group { .. } => None,
        })
    }
}

/// A message of Raft in a group, as bytes.
pub fn encode_raft_message(
    number: u64,
    message: raft::Message<'_, replicated::StampedOperation<SumCommand>>,
) -> Vec<u8> {
    let message = Message::Group { group: group(number), message: replicated::Message::Raft(message) };
    let mut bytes = Vec::new();
    Node::encode_message(&message, &mut bytes).expect("a vector is never full");
    bytes
}
