//! A Raft cluster for tests, with a network that the test controls, and disks that lose unsynced data in a
//! crash.

#![allow(dead_code, reason = "each test uses only some items")]

use quorate::raft::{
    CommitPropagation, Config, Event, Member, MembershipChange, Message, Reason, Record, Request, Role,
    Ticket,
};
use quorate::space::Heap;
use quorate::{
    DurableMachine, Input, Instant, Machine, NodeId, Output, Pending, Position, Raft, Receipt, RecordKind,
    SnapshotId, StoredState,
};
use std::collections::BTreeMap;
use std::time::Duration;

pub type Space = Heap<7, 64, 16, 64, { crate::MEMBERSHIP_CHANGES }>;
pub type Node = Raft<u64, Space>;

/// A message in flight.
#[derive(Clone, Debug)]
pub struct Envelope {
    pub from: NodeId,
    pub to: NodeId,
    pub bytes: Vec<u8>,
}

impl Envelope {
    pub fn message(&self) -> Message<'_, u64> {
        Node::decode_message(&self.bytes).expect("nodes decode their own messages")
    }
}

/// The contents of a disk. Only the first `durable_records` survive a crash.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    pub records: Vec<Vec<u8>>,
    pub durable_records: usize,
    pub snapshots: BTreeMap<SnapshotIdKey, Vec<u8>>,
}

type SnapshotIdKey = (u64, u64, u64, u64);

pub fn key(snapshot: SnapshotId) -> SnapshotIdKey {
    (
        snapshot.last_included.index.get(),
        snapshot.last_included.term.get(),
        snapshot.size_bytes,
        snapshot.digest,
    )
}

pub struct Host {
    pub raft: Node,
    pub disk: Disk,
    pub pending: Option<(usize, Pending)>,
    pub applied: Vec<(u64, u64)>,
    pub readable: Vec<Event<'static, u64>>,
    pub loads: Vec<SnapshotId>,
    pub is_up: bool,
}

pub struct Cluster {
    pub hosts: Vec<Host>,
    pub in_flight: Vec<Envelope>,
    pub now: Instant,
    /// Nodes whose writes are not synced.
    pub unsynced: Vec<NodeId>,
    /// The members in each snapshot, which real snapshots contain.
    members: BTreeMap<SnapshotIdKey, Vec<Member>>,
    settings: Vec<Config<Space>>,
    incarnations: u64,
    pub sent_messages: u64,
}

pub fn node(id: u64) -> NodeId {
    NodeId::new(id)
}

impl Host {
    fn new(config: &Config<Space>) -> Self {
        Self {
            raft: Raft::new(config.clone(), 1, Instant::default()).expect("valid settings"),
            disk: Disk::default(),
            pending: None,
            applied: Vec::new(),
            readable: Vec::new(),
            loads: Vec::new(),
            is_up: true,
        }
    }
}

impl Cluster {
    pub fn new(count: u64) -> Self {
        Self::with(count, |_| {})
    }

    pub fn with(count: u64, adjust: impl Fn(&mut Config<Space>)) -> Self {
        let ids: Vec<_> = (1..=count).map(node).collect();
        let settings: Vec<_> = ids
            .iter()
            .map(|&id| {
                let mut config = Config::new(id, &ids);
                // No time passes in `run`, so a script would have to wait for each delayed commit notice.
                config.commit_propagation = CommitPropagation::Immediate;
                adjust(&mut config);
                config
            })
            .collect();
        let hosts = settings.iter().map(Host::new).collect();
        Self {
            hosts,
            in_flight: Vec::new(),
            now: Instant::default(),
            unsynced: Vec::new(),
            members: BTreeMap::new(),
            settings,
            incarnations: 1,
            sent_messages: 0,
        }
    }

    /// Starts a new node, which no other node knows yet. Returns its ID.
    pub fn join(&mut self) -> u64 {
        let id = self.hosts.len() as u64 + 1;
        let Config { commit_propagation, lease_drift_percent, .. } = self.settings[0];
        let config = Config { commit_propagation, lease_drift_percent, ..Config::joining(node(id)) };
        self.hosts.push(Host::new(&config));
        self.settings.push(config);
        id
    }

    /// Changes the members through their leader, with all messages delivered.
    pub fn change(&mut self, leader: u64, change: MembershipChange) -> Result<Position, Reason> {
        let now = self.now;
        let changed = self.host(leader).raft.change_membership(now, change);
        self.drain_and_sync(leader);
        self.run();
        changed
    }

    pub fn host(&mut self, id: u64) -> &mut Host {
        &mut self.hosts[id as usize - 1]
    }

    pub fn raft(&self, id: u64) -> &Node {
        &self.hosts[id as usize - 1].raft
    }

    /// Executes all actions of a node, without syncing its disk.
    pub fn drain(&mut self, id: u64) {
        let host = &mut self.hosts[id as usize - 1];
        let mut chunk_reads = 0;
        while let Some(output) = host.raft.poll() {
            match output {
                Output::Save(write) => {
                    let (record, pending) = write.split();
                    host.disk.save(&record);
                    host.pending = Some((host.disk.records.len(), pending));
                }
                Output::Send { to, message } => {
                    let mut bytes = Vec::new();
                    Node::encode_message(&message, &mut bytes).expect("a vector is never full");
                    self.in_flight.push(Envelope { from: node(id), to, bytes });
                    self.sent_messages += 1;
                }
                Output::Event(Event::Committed { first_index, entries }) => {
                    assert_eq!(
                        first_index.get(),
                        host.applied.last().map_or(first_index.get(), |last| last.0 + 1),
                        "committed entries have no gaps"
                    );
                    let mut index = first_index.get();
                    entries.for_each(|entry| {
                        let value = match entry.content {
                            quorate::raft::Content::Command(value) => value,
                            quorate::raft::Content::Noop
                            | quorate::raft::Content::Placeholder
                            | quorate::raft::Content::Membership(_)
                            | quorate::raft::Content::LeaveJoint => 0,
                        };
                        host.applied.push((index, value));
                        index += 1;
                    });
                }
                Output::Event(Event::Readable { through, read_index }) => {
                    host.readable.push(Event::Readable { through, read_index });
                }
                Output::Event(Event::LoadSnapshot { snapshot }) => host.loads.push(snapshot),
                Output::Event(Event::ReadSnapshot { to, snapshot, offset, len }) => {
                    chunk_reads += 1;
                    assert!(chunk_reads < 100, "a node does not read the same chunk again and again");
                    let bytes =
                        host.disk.snapshots[&key(snapshot)][offset as usize..offset as usize + len].to_vec();
                    host.raft.handle_snapshot_chunk(self.now, to, snapshot, offset, &bytes);
                }
                Output::Event(Event::Status(_)) => {}
            }
        }
        if let Some(snapshot) = host.loads.pop() {
            host.applied = vec![(snapshot.last_included.index.get(), 0)];
            // A snapshot that a test has made up contains the members that the node knows.
            let known = host.raft.members().to_vec();
            let members = self.members.get(&key(snapshot)).unwrap_or(&known);
            let loaded = host.raft.handle_snapshot_loaded(self.now, snapshot, members);
            assert_eq!(loaded, Ok(true), "the node waited for this snapshot");
            self.drain(id);
        }
    }

    /// Syncs the disk of a node and delivers the receipt.
    pub fn sync(&mut self, id: u64) {
        if let Some(receipt) = self.sync_without_receipt(id) {
            let now = self.now;
            self.host(id).raft.handle(now, Input::Saved(receipt));
            self.drain(id);
        }
    }

    /// Syncs the disk of a node and returns the receipt without delivering it.
    pub fn sync_without_receipt(&mut self, id: u64) -> Option<Receipt> {
        let host = self.host(id);
        let (records, pending) = host.pending.take()?;
        host.disk.durable_records = records;
        Some(pending.assert_durable())
    }

    fn drain_and_sync(&mut self, id: u64) {
        self.drain(id);
        while !self.unsynced.contains(&node(id)) && self.host(id).pending.is_some() {
            self.sync(id);
        }
    }

    pub fn wake(&mut self, id: u64) {
        let now = self.now;
        self.host(id).raft.handle(now, Input::Wake);
        self.drain_and_sync(id);
    }

    pub fn deliver(&mut self, envelope: &Envelope) {
        let now = self.now;
        let (id, from) = (envelope.to.get(), envelope.from);
        let host = self.host(id);
        if host.is_up {
            host.raft.handle(now, Input::Message { from, message: envelope.message() });
            self.drain_and_sync(id);
        }
    }

    /// Delivers all messages and their consequences, except dropped ones.
    pub fn run_dropping(&mut self, is_dropped: impl Fn(&Envelope) -> bool) {
        for _ in 0..10_000 {
            if self.in_flight.is_empty() {
                return;
            }
            let envelope = self.in_flight.remove(0);
            if !is_dropped(&envelope) {
                self.deliver(&envelope);
            }
        }
        panic!("the cluster exchanges messages endlessly");
    }

    pub fn run(&mut self) {
        self.run_dropping(|_| false);
    }

    /// Advances time, and wakes each node at its deadline.
    pub fn advance_dropping(&mut self, duration: Duration, is_dropped: impl Fn(&Envelope) -> bool) {
        let end = self.now.after(duration);
        self.run_dropping(&is_dropped);
        loop {
            let up = self.hosts.iter().filter(|host| host.is_up);
            let next = up.filter_map(|host| host.raft.deadline()).min().unwrap_or(end).max(self.now);
            if next > end {
                self.now = end;
                return;
            }
            self.now = next.max(self.now.after(Duration::from_micros(1)));
            for id in 1..=self.hosts.len() as u64 {
                if self.host(id).is_up {
                    self.wake(id);
                }
            }
            self.run_dropping(&is_dropped);
        }
    }

    pub fn advance(&mut self, duration: Duration) {
        self.advance_dropping(duration, |_| false);
    }

    /// Lets the election timeout of a node expire.
    pub fn start_election(&mut self, id: u64) {
        let deadline = self.raft(id).deadline().expect("a node always has a deadline");
        self.now = self.now.max(deadline);
        self.wake(id);
    }

    /// Elects a node, with all messages delivered.
    pub fn elect(&mut self, id: u64) {
        self.start_election(id);
        self.run();
        assert_eq!(self.raft(id).status().role, Role::Leader, "node {id} was to be elected");
    }

    pub fn propose(&mut self, id: u64, value: u64) -> Position {
        let now = self.now;
        let ticket =
            self.host(id).raft.request(now, Request::Propose(value)).expect("the leader accepts proposals");
        self.drain_and_sync(id);
        let Ticket::Proposed(at) = ticket else { panic!("a proposal has a position") };
        at
    }

    /// Compacts the log of a node up to its last applied entry.
    pub fn compact(&mut self, id: u64, size: u64) -> SnapshotId {
        let bytes: Vec<u8> = (0..size).map(|byte| byte as u8).collect();
        self.compact_to(id, SnapshotId::of(self.raft(id).applied(), &bytes), bytes)
    }

    /// Compacts the log of a node with a snapshot that has these bytes.
    pub fn compact_to(&mut self, id: u64, snapshot: SnapshotId, bytes: Vec<u8>) -> SnapshotId {
        let (now, at) = (self.now, snapshot.last_included);
        self.members.insert(key(snapshot), self.raft(id).members_at(at.index).to_vec());
        let host = self.host(id);
        host.disk.snapshots.insert(key(snapshot), bytes);
        host.raft.request(now, Request::Compact(snapshot)).expect("the entries are applied");
        self.drain_and_sync(id);
        snapshot
    }

    /// Restarts a node from its durable data.
    pub fn restart(&mut self, id: u64) {
        self.restart_without_outputs(id);
        self.drain_and_sync(id);
    }

    /// Restarts a node, and does not execute its actions yet.
    pub fn restart_without_outputs(&mut self, id: u64) {
        self.incarnations += 1;
        let (now, seed, settings) = (self.now, self.incarnations, self.settings[id as usize - 1].clone());
        let host = self.host(id);
        host.disk.records.truncate(host.disk.durable_records);
        host.pending = None;
        host.applied.clear();
        host.raft = restore(&settings, seed, now, &host.disk).expect("durable records are consistent");
        host.is_up = true;
    }

    pub fn values(&self, id: u64) -> Vec<u64> {
        self.hosts[id as usize - 1].applied.iter().map(|entry| entry.1).filter(|&value| value != 0).collect()
    }
}

pub fn restore(
    settings: &Config<Space>,
    seed: u64,
    now: Instant,
    disk: &Disk,
) -> Result<Node, quorate::RestoreError> {
    let records = disk.records.iter().take(disk.durable_records).map(Vec::as_slice);
    let id = |&(index, term, size, digest): &SnapshotIdKey| {
        let at = Position { term: quorate::Term::new(term), index: quorate::Index::new(index) };
        SnapshotId { digest, ..SnapshotId::new(at, size) }
    };
    let snapshots: Vec<_> = disk.snapshots.iter().map(|(key, bytes)| (id(key), bytes.len() as u64)).collect();
    <Node as DurableMachine>::restore(settings, seed, now, StoredState { records, snapshots: &snapshots })
}

impl Disk {
    pub fn save(&mut self, record: &Record<'_, u64>) {
        match Node::record_kind(record) {
            RecordKind::Log | RecordKind::Entries { .. } | RecordKind::PartialCheckpoint(_) => {}
            RecordKind::Checkpoint { snapshot } => {
                self.snapshots.retain(|id, _| snapshot.is_some_and(|kept| key(kept) == *id))
            }
            RecordKind::SnapshotChunk { snapshot, offset, bytes } => {
                let stored = self.snapshots.entry(key(snapshot)).or_default();
                assert!(offset as usize <= stored.len(), "chunks arrive in order");
                stored.truncate(offset as usize);
                stored.extend_from_slice(bytes);
            }
        }
        let mut bytes = Vec::new();
        Node::encode_record(record, &mut bytes).expect("a vector is never full");
        self.records.push(bytes);
    }
}
