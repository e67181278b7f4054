//! Cluster in one thread. Each node hosts all groups, and each message and record passes through its codec.

use crate::bank::{Bank, BankWriteSet, Pay};
use quorate::raft::Role;
use quorate::replicated::Settings;
use quorate::space::Heap;
use quorate::transaction::{self, Event, Outcome, Request, Ticket, TransactionManager};
use quorate::{
    DurableMachine, GroupId, Input, Instant, Machine, NodeId, Output, RecordKind, SnapshotId,
    SnapshotRequest, SnapshotResult, StoredState,
};
use std::collections::{BTreeMap, VecDeque};

pub type Space = Heap<3, 64>;
pub type BankNode = TransactionManager<Bank, Space>;

pub struct Envelope {
    pub from: usize,
    pub to: usize,
    pub bytes: Vec<u8>,
}

pub struct Node {
    pub machine: Option<BankNode>,
    pub disk: Vec<(GroupId, Vec<u8>)>,
    pub snapshots: Vec<(SnapshotId, Vec<u8>)>,
    pub outcomes: BTreeMap<Ticket, Outcome<Bank>>,
    pub heuristic_mixed: u32,
}

pub struct Cluster {
    pub nodes: Vec<Node>,
    pub wire: VecDeque<Envelope>,
    pub now: Instant,
    pub incarnations: u64,
    pub groups: u64,
    pub partitioned: Vec<(usize, usize)>,
    /// Links whose messages are held back, and these messages.
    pub delayed_links: Vec<(usize, usize)>,
    pub delayed: Vec<Envelope>,
    /// Messages, records and syncs so far.
    pub costs: [u32; 3],
    /// Nodes whose clocks are stopped.
    pub paused_clocks: BTreeMap<usize, Instant>,
}

pub const fn group(number: u64) -> GroupId {
    GroupId::new(number)
}

pub fn pay(account: u8, amount: i64) -> BankWriteSet {
    BankWriteSet::Pay(Pay { account, amount })
}

impl Cluster {
    pub fn new(count: usize, groups: u64) -> Self {
        let node = |_| Node {
            machine: None,
            disk: Vec::new(),
            snapshots: Vec::new(),
            outcomes: BTreeMap::new(),
            heuristic_mixed: 0,
        };
        let nodes = (0..count).map(node).collect();
        let now = Instant::from_micros(1);
        let (delayed_links, delayed, paused_clocks) = (Vec::new(), Vec::new(), BTreeMap::new());
        let (wire, partitioned) = (VecDeque::new(), Vec::new());
        let mut cluster = Self {
            nodes,
            wire,
            now,
            incarnations: 0,
            groups,
            partitioned,
            delayed_links,
            delayed,
            costs: [0; 3],
            paused_clocks,
        };
        (0..count).for_each(|at| cluster.start(at));
        cluster.advance(3_000);
        cluster
    }

    /// Time on the clock of a node.
    fn clock(&self, at: usize) -> Instant {
        self.paused_clocks.get(&at).copied().unwrap_or(self.now)
    }

    /// Delivers the messages that were held back.
    pub fn deliver_delayed(&mut self) {
        self.delayed_links.clear();
        self.wire.extend(self.delayed.drain(..));
        self.deliver_all();
    }

    pub fn start(&mut self, at: usize) {
        self.incarnations += 1;
        let ids: Vec<_> = (1..=self.nodes.len() as u64).map(NodeId::new).collect();
        let node = &mut self.nodes[at];
        let settings = transaction::spread_leaders(self.groups, &ids, &Settings::<Space>::new(ids[at], &ids));
        let snapshots: Vec<_> = node.snapshots.iter().map(|(of, bytes)| (*of, bytes.len() as u64)).collect();
        let records = node.disk.iter().map(|(_, bytes)| bytes.as_slice());
        let stored = StoredState { records, snapshots: &snapshots };
        node.machine =
            Some(BankNode::restore(&settings, self.incarnations, self.now, stored).expect("its own records"));
        self.drain(at);
    }

    pub fn crash(&mut self, at: usize) {
        self.nodes[at].machine = None;
        self.nodes[at].outcomes.clear();
    }

    pub fn drain(&mut self, at: usize) {
        let now = self.clock(at);
        let node = &mut self.nodes[at];
        let Some(machine) = &mut node.machine else { return };
        for _ in 0..10_000 {
            let (mut pending_writes, mut done) = (Vec::new(), Vec::new());
            while let Some(output) = machine.poll() {
                match output {
                    Output::Save(write) => {
                        let (record, pending) = write.split();
                        let group = BankNode::record_group(&record);
                        match BankNode::record_kind(&record) {
                            RecordKind::SnapshotChunk { snapshot: of, offset, bytes } => {
                                if offset == 0 {
                                    node.snapshots.push((of, Vec::new()));
                                }
                                let snapshot =
                                    node.snapshots.iter_mut().find(|(id, _)| *id == of).expect("begun");
                                snapshot.1.truncate(offset as usize);
                                snapshot.1.extend_from_slice(bytes);
                            }
                            place => {
                                if let RecordKind::Checkpoint { snapshot: keep } = place {
                                    node.disk.retain(|(of, _)| *of != group);
                                    node.snapshots.retain(|(of, _)| of.group != group || Some(*of) == keep);
                                }
                                let mut bytes = Vec::new();
                                BankNode::encode_record(&record, &mut bytes).expect("a vector has no limit");
                                node.disk.push((group, bytes));
                            }
                        }
                        pending_writes.push(pending);
                    }
                    Output::Send { to, message } => {
                        let mut bytes = Vec::new();
                        BankNode::encode_message(&message, &mut bytes).expect("a vector has no limit");
                        self.costs[0] += 1;
                        self.wire.push_back(Envelope { from: at, to: to.get() as usize - 1, bytes });
                    }
                    Output::Event(event) => {
                        match BankNode::snapshot_request(&event) {
                            Some(SnapshotRequest::Write { group, last_included, snapshot }) => {
                                let mut bytes = Vec::new();
                                snapshot.write(&mut bytes).expect("a vector has no limit");
                                let of = SnapshotId::of(last_included, &bytes).in_group(group);
                                node.snapshots.push((of, bytes));
                                done.push((of, None));
                            }
                            Some(SnapshotRequest::Read { to, snapshot: of, offset, len }) => {
                                done.push((of, Some((to, offset, len))))
                            }
                            Some(SnapshotRequest::ReadEntries { .. }) => unreachable!("the log is in memory"),
                            Some(SnapshotRequest::Load { snapshot: of }) => {
                                done.push((of, Some((NodeId::default(), 0, usize::MAX))))
                            }
                            None => {}
                        }
                        match event {
                            Event::Ended { ticket, outcome } => {
                                assert!(
                                    node.outcomes.insert(ticket, outcome).is_none(),
                                    "each request has one outcome"
                                );
                            }
                            Event::HeuristicMixed { .. } => node.heuristic_mixed += 1,
                            Event::Notification { .. } | Event::Group(_) => {}
                        }
                    }
                }
            }
            self.costs[1] += pending_writes.len() as u32;
            self.costs[2] += u32::from(!pending_writes.is_empty());
            let is_dry = pending_writes.is_empty() && done.is_empty();
            for claim in pending_writes {
                machine.handle(now, Input::Saved(claim.assert_durable()));
            }
            for (of, what) in done {
                let snapshot =
                    node.snapshots.iter().find(|(id, _)| *id == of).map(|(_, bytes)| bytes.as_slice());
                let done = match (what, snapshot) {
                    (None, _) => SnapshotResult::Written(of),
                    (Some((_, _, usize::MAX)), Some(bytes)) => SnapshotResult::Loaded { snapshot: of, bytes },
                    (Some((to, offset, len)), Some(bytes)) => SnapshotResult::Read {
                        to,
                        snapshot: of,
                        offset,
                        bytes: &bytes[offset as usize..offset as usize + len],
                    },
                    (Some(_), None) => continue,
                };
                machine.handle_snapshot_result(now, done).expect("its own snapshot");
            }
            if is_dry {
                return;
            }
        }
        panic!("it talks for ever");
    }

    /// Delivers the oldest message. Returns whether there was one.
    pub fn deliver_first(&mut self) -> bool {
        let Some(envelope) = self.wire.pop_front() else { return false };
        if self.delayed_links.contains(&(envelope.from, envelope.to)) {
            self.delayed.push(envelope);
            return true;
        }
        let Envelope { from, to, bytes } = envelope;
        let now = self.clock(to);
        if self.partitioned.contains(&(from, to)) || self.partitioned.contains(&(to, from)) {
            return true;
        }
        let message = BankNode::decode_message(&bytes).expect("its own messages");
        if let Some(machine) = &mut self.nodes[to].machine {
            machine.handle(now, Input::Message { from: NodeId::new(from as u64 + 1), message });
        }
        self.drain(to);
        true
    }

    pub fn deliver_all(&mut self) {
        for _ in 0..100_000 {
            if !self.deliver_first() {
                return;
            }
        }
        panic!("they talk for ever");
    }

    /// Advances time by 10 ms.
    pub fn step(&mut self) {
        self.now = Instant::from_micros(self.now.as_micros() + 10_000);
        for at in 0..self.nodes.len() {
            let now = self.clock(at);
            if let Some(machine) = &mut self.nodes[at].machine {
                machine.handle(now, Input::Wake);
            }
            self.drain(at);
        }
    }

    pub fn advance(&mut self, duration_millis: u64) {
        for _ in 0..duration_millis.div_ceil(10) {
            self.step();
            self.deliver_all();
        }
    }

    pub fn request(&mut self, at: usize, request: Request<Bank>) -> Ticket {
        let now = self.clock(at);
        let machine = self.nodes[at].machine.as_mut().expect("the node is running");
        let ticket = machine.request(now, request).expect("there is room");
        self.drain(at);
        ticket
    }

    pub fn transact(&mut self, at: usize, write_sets: &[(u64, BankWriteSet)]) -> Ticket {
        let write_sets =
            write_sets.iter().map(|(number, write_set)| (group(*number), write_set.clone())).collect();
        self.request(at, Request::Transact { write_sets })
    }

    pub fn outcome(&self, at: usize, ticket: Ticket) -> Option<&Outcome<Bank>> {
        self.nodes[at].outcomes.get(&ticket)
    }

    pub fn leader(&self, number: u64) -> Option<usize> {
        self.nodes.iter().position(|node| {
            node.machine
                .as_ref()
                .and_then(|machine| machine.groups().get(group(number)))
                .is_some_and(|group| group.status().role == Role::Leader)
        })
    }

    pub fn machine(&self, at: usize) -> &BankNode {
        self.nodes[at].machine.as_ref().expect("the node is running")
    }

    /// Returns whether no group has pending transactions or records, on any running node.
    pub fn is_idle(&self) -> bool {
        self.nodes.iter().filter_map(|node| node.machine.as_ref()).all(|machine| {
            machine.transaction_count() == 0
                && machine.groups().iter().all(|(_, group)| group.application().is_idle())
        })
    }

    pub fn balance(&self, at: usize, number: u64, account: u8) -> i64 {
        let machine = self.nodes[at].machine.as_ref().expect("the node is running");
        let bank = machine.groups().get(group(number)).expect("it is hosted").application().application();
        bank.accounts.get(&account).copied().unwrap_or(100)
    }
}
