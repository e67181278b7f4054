//! The verbs of scripts for Raft alone.

#![allow(dead_code, unused_imports, reason = "each test uses only some items")]

pub use crate::driver::{Envelope, node};

use crate::driver::{App, Driver, disk::encoded};
use quorate::raft::{
    CommitPropagation, Config, Content, Event, Member, MembershipChange, Reason, Request, Role, Ticket,
};
use quorate::space::Heap;
use quorate::{
    DurableMachine, Instant, Machine, Position, Raft, Receipt, RestoreError, SnapshotId, SnapshotResult,
    codec,
};
use std::collections::HashMap;

pub type Space = Heap<7, 64, 16, 64, { super::MEMBERSHIP_CHANGES }>;
pub type Node = Raft<u64, Space, ()>;
pub type Cluster = Driver<Node, Values>;

#[derive(Default)]
pub struct Values {
    /// The commands since the last start or snapshot.
    applied: Vec<u64>,
    next_index: Option<u64>,
    /// The last applied index at each `Readable`.
    pub readable: Vec<u64>,
    /// The members in each snapshot of the cluster, which real snapshots contain.
    members: HashMap<SnapshotId, Vec<Member>>,
}

impl App<Node> for Values {
    fn on_start(&mut self) {
        (self.applied, self.next_index) = (Vec::new(), None);
    }

    fn on_event(&mut self, event: &Event<'_, u64, ()>) -> Option<Request<u64, ()>> {
        match *event {
            Event::Committed { first_index, ref entries } => {
                let expected = self.next_index.replace(first_index.get() + entries.len() as u64);
                assert!(expected.is_none_or(|index| index == first_index.get()), "entries have no gaps");
                entries.for_each(|entry| {
                    if let Content::Command(value @ 1..) = entry.content {
                        self.applied.push(value);
                    }
                });
            }
            Event::Readable { .. } => self.readable.push(self.next_index.map_or(0, |next| next - 1)),
            Event::SnapshotLoaded { last_included, .. } => {
                self.applied.clear();
                self.next_index = Some(last_included.index.next().get());
            }
            Event::Status(_) => {}
        }
        None
    }

    fn on_snapshot_result(&mut self, raft: &mut Node, now: Instant, result: SnapshotResult<'_>) {
        let SnapshotResult::Loaded { snapshot, .. } = result else {
            return raft.handle_snapshot_result(now, result).expect("a chunk needs no members");
        };
        // A snapshot that a test has made up contains the members that the node knows.
        let members = self.members.get(&snapshot).cloned().unwrap_or_else(|| raft.members().to_vec());
        load(raft, now, snapshot, &members).expect("the members fit");
    }
}

/// Loads a snapshot with these members. The stored bytes are made up, so that a test can choose their size.
pub fn load(
    raft: &mut Node,
    now: Instant,
    snapshot: SnapshotId,
    members: &[Member],
) -> Result<(), RestoreError> {
    let bytes = &encoded(|sink| codec::encode(&(codec::VERSION, members), sink));
    raft.handle_snapshot_result(now, SnapshotResult::Loaded { snapshot, bytes })
}

/// Compacts the log with a snapshot that is stored already.
pub fn compact(raft: &mut Node, now: Instant, snapshot: SnapshotId) {
    let request = Request::Compact { last_included: snapshot.last_included, state: () };
    raft.request(now, request).expect("the entries are applied");
    raft.handle_snapshot_result(now, SnapshotResult::Written(snapshot)).expect("it was requested");
}

impl Cluster {
    pub fn new(count: u64) -> Self {
        Self::with(count, |_| {})
    }

    pub fn with(count: u64, adjust: impl Fn(&mut Config<Space>)) -> Self {
        Self::of(count, |id, ids| {
            let mut config = Config::new(id, ids);
            // No time passes in `run`, so a script would have to wait for each delayed commit notice.
            config.commit_propagation = CommitPropagation::Immediate;
            adjust(&mut config);
            config
        })
    }

    /// Starts a new node, which no other node knows yet. Returns its ID.
    pub fn join(&mut self) -> u64 {
        let id = self.hosts.len() as u64 + 1;
        let Config { commit_propagation, lease_drift_percent, .. } = *self.node(1).config();
        let config = Config { commit_propagation, lease_drift_percent, ..Config::joining(node(id)) };
        self.start(id, config);
        self.app(id).members = self.app(1).members.clone();
        id
    }

    /// Changes the members through their leader, with all messages delivered.
    pub fn change(&mut self, leader: u64, change: MembershipChange) -> Result<Position, Reason> {
        let changed = self.act(leader, |raft, now| raft.change_membership(now, change));
        self.run();
        changed
    }

    /// Syncs the disk of a node and returns the receipt without delivering it.
    pub fn sync_without_receipt(&mut self, id: u64) -> Option<Receipt> {
        self.take_receipts(id).pop().map(|(_, receipt)| receipt)
    }

    /// Elects a node, with all messages delivered.
    pub fn elect(&mut self, id: u64) {
        self.expire(id);
        self.run();
        assert_eq!(self.node(id).status().role, Role::Leader, "node {id} was to be elected");
    }

    pub fn propose(&mut self, id: u64, value: u64) -> Position {
        let ticket = self.request(id, Request::Propose(value));
        let Ticket::Proposed(at) = ticket else { panic!("a proposal has a position") };
        at
    }

    /// Compacts the log of a node up to its last applied entry.
    pub fn compact(&mut self, id: u64, size: u64) -> SnapshotId {
        let bytes: Vec<u8> = (0..size).map(|byte| byte as u8).collect();
        self.compact_to(id, SnapshotId::of(self.node(id).applied(), &bytes), bytes)
    }

    /// Compacts the log of a node with a snapshot that has these bytes.
    pub fn compact_to(&mut self, id: u64, snapshot: SnapshotId, bytes: Vec<u8>) -> SnapshotId {
        let members = self.node(id).members_at(snapshot.last_included.index).to_vec();
        self.hosts.values_mut().for_each(|host| _ = host.app.members.insert(snapshot, members.clone()));
        self.host(id).disk.save_snapshot(snapshot, bytes);
        self.act(id, |raft, now| compact(raft, now, snapshot));
        snapshot
    }

    pub fn values(&self, id: u64) -> Vec<u64> {
        self.hosts[&id].app.applied.clone()
    }
}
