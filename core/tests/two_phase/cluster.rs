//! Cluster in one thread. Each message and record passes through its codec, and each application counts what
//! it applies.

use quorate::two_phase::{ByRole, Config, Message, Node, Transaction, coordinator, participant};
use quorate::{
    DurableMachine, GroupId, Input, Instant, Machine, NodeId, Output, Pending, RecordKind, StoredState, TxId,
    space::Heap,
};
use std::collections::{BTreeMap, VecDeque};

pub type Space = Heap<8, 16>;
pub type TestNode = Node<u32, Space>;

/// Message in transit.
#[derive(Clone, Debug)]
pub struct Envelope {
    pub from: NodeId,
    pub to: NodeId,
    pub bytes: Vec<u8>,
}

/// Kind of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind {
    Prepare,
    Vote,
    Decision,
    Ack,
    DecisionRequest,
    Wound,
}

impl Envelope {
    pub fn kind(&self) -> MessageKind {
        match TestNode::decode_message(&self.bytes).expect("its own messages") {
            Message::Prepare { .. } => MessageKind::Prepare,
            Message::Vote { .. } => MessageKind::Vote,
            Message::Decision { .. } => MessageKind::Decision,
            Message::Ack { .. } => MessageKind::Ack,
            Message::DecisionRequest { .. } => MessageKind::DecisionRequest,
            Message::Wound { .. } => MessageKind::Wound,
        }
    }

    /// Returns whether the message has this kind and this receiver.
    pub fn is(&self, kind: MessageKind, to: u64) -> bool {
        self.kind() == kind && self.to == node(to)
    }
}

/// Reaction of an application to `Prepare`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behavior {
    VotesPrepared,
    VotesReadOnly,
    VotesAbort,
    /// Does not vote until the test does.
    Withholds,
}

/// Node with its application and its disk, which syncs at once.
pub struct Process {
    pub id: NodeId,
    pub machine: Option<TestNode>,
    pub disk: Vec<(GroupId, Vec<u8>)>,
    pub behavior: Behavior,
    /// Decisions by transaction: how often they were applied, and the last one.
    pub decisions: BTreeMap<TxId, (u32, bool)>,
    pub prepares: Vec<TxId>,
    pub reacquired: Vec<TxId>,
    pub outcomes: BTreeMap<TxId, coordinator::Outcome>,
    pub syncs: u64,
    /// Heuristic decisions that the coordinator has contradicted.
    pub heuristic_mixed: u32,
    /// Writes that wait for a sync, while the disk is stalled.
    pub unsynced: Option<Vec<Pending>>,
}

pub struct Cluster {
    pub nodes: Vec<Process>,
    pub wire: VecDeque<Envelope>,
    pub now: Instant,
    pub seed: u64,
    pub messages: u64,
}

pub const fn node(number: u64) -> NodeId {
    NodeId::new(number)
}

impl Cluster {
    pub fn new(count: u64) -> Self {
        let nodes = (1..=count).map(|number| Process {
            id: node(number),
            machine: None,
            disk: Vec::new(),
            behavior: Behavior::VotesPrepared,
            decisions: BTreeMap::new(),
            prepares: Vec::new(),
            reacquired: Vec::new(),
            outcomes: BTreeMap::new(),
            syncs: 0,
            heuristic_mixed: 0,
            unsynced: None,
        });
        let mut cluster = Self {
            nodes: nodes.collect(),
            wire: VecDeque::new(),
            now: Instant::default(),
            seed: 1,
            messages: 0,
        };
        (1..=count).for_each(|number| cluster.start(number));
        cluster
    }

    pub fn at(&mut self, number: u64) -> &mut Process {
        &mut self.nodes[number as usize - 1]
    }

    pub fn start(&mut self, number: u64) {
        let ids: Vec<_> = self.nodes.iter().map(|member| member.id).collect();
        self.seed += 1;
        let (seed, now) = (self.seed, self.now);
        let member = self.at(number);
        let records = member.disk.iter().map(|(_, bytes)| bytes.as_slice());
        let stored = StoredState { records, snapshots: &[] };
        let machine = <TestNode as DurableMachine>::restore(&Config::new(member.id, &ids), seed, now, stored)
            .expect("its own records");
        member.machine = Some(machine);
        self.drain(number);
    }

    pub fn crash(&mut self, number: u64) {
        self.at(number).machine = None;
    }

    /// Processes all outputs of a node.
    pub fn drain(&mut self, number: u64) {
        let (now, wire) = (self.now, &mut self.wire);
        let member = &mut self.nodes[number as usize - 1];
        let Some(machine) = &mut member.machine else { return };
        loop {
            let mut requests = Vec::new();
            let mut pending_writes = Vec::new();
            while let Some(output) = machine.poll() {
                match output {
                    Output::Save(write) => {
                        let (record, pending) = write.split();
                        let mut bytes = Vec::new();
                        TestNode::encode_record(&record, &mut bytes).expect("a vector has no limit");
                        let group = TestNode::record_group(&record);
                        if let RecordKind::Checkpoint { .. } = TestNode::record_kind(&record) {
                            member.disk.retain(|(of, _)| *of != group);
                        }
                        member.disk.push((group, bytes));
                        pending_writes.push(pending);
                    }
                    Output::Send { to, message } => {
                        let mut bytes = Vec::new();
                        TestNode::encode_message(&message, &mut bytes).expect("a vector has no limit");
                        wire.push_back(Envelope { from: member.id, to, bytes });
                        self.messages += 1;
                    }
                    Output::Event(event) => match event {
                        ByRole::Coordinator(coordinator::Event::Ended { tx, outcome, .. }) => {
                            assert!(
                                member.outcomes.insert(tx, outcome).is_none(),
                                "each transaction has one outcome"
                            );
                        }
                        ByRole::Coordinator(coordinator::Event::HeuristicMixed { .. }) => {
                            member.heuristic_mixed += 1
                        }
                        ByRole::Participant(participant::Event::Prepare { tx, .. }) => {
                            member.prepares.push(tx);
                            let is_done = member.decisions.get(&tx).is_some_and(|(_, commit)| *commit);
                            requests.extend(match member.behavior {
                                _ if is_done => Some(participant::Request::Acknowledge(tx)),
                                Behavior::VotesPrepared => Some(participant::Request::VotePrepared(tx)),
                                Behavior::VotesReadOnly => Some(participant::Request::VoteReadOnly(tx)),
                                Behavior::VotesAbort => Some(participant::Request::VoteAbort(tx)),
                                Behavior::Withholds => None,
                            });
                        }
                        ByRole::Participant(participant::Event::Decision { tx, commit, .. }) => {
                            let done = member.decisions.entry(tx).or_insert((0, commit));
                            *done = (done.0 + 1, commit);
                            if commit {
                                requests.push(participant::Request::Acknowledge(tx));
                            }
                        }
                        ByRole::Participant(participant::Event::ReacquireLocks { tx, .. }) => {
                            member.reacquired.push(tx)
                        }
                        ByRole::Participant(participant::Event::HeuristicMixed { .. }) => {
                            member.heuristic_mixed += 1
                        }
                        ByRole::Participant(participant::Event::Recovered) => {}
                    },
                }
            }
            if let Some(stalled) = &mut member.unsynced {
                stalled.append(&mut pending_writes);
            }
            let is_dry = requests.is_empty() && pending_writes.is_empty();
            member.syncs += u64::from(!pending_writes.is_empty());
            for claim in pending_writes {
                machine.handle(now, Input::Saved(claim.assert_durable()));
            }
            for request in requests {
                machine.request(now, ByRole::Participant(request)).expect("the participant may vote");
            }
            if is_dry {
                return;
            }
        }
    }

    pub fn begin(&mut self, number: u64, participants: &[u64]) -> TxId {
        self.try_begin(number, participants).expect("there is room")
    }

    pub fn try_begin(&mut self, number: u64, participants: &[u64]) -> Result<TxId, coordinator::Reason> {
        let now = self.now;
        let transaction =
            Transaction::of(participants.iter().map(|&part| (node(part), part as u32))).expect("sound");
        let request = ByRole::Coordinator(coordinator::Request::Begin(transaction));
        let accepted = self.at(number).machine.as_mut().expect("the node is running").request(now, request);
        self.drain(number);
        match accepted {
            Ok(ByRole::Coordinator(coordinator::Ticket::Begun(tx))) => Ok(tx),
            Err(ByRole::Coordinator(refusal)) => Err(refusal.reason),
            other => panic!("{other:?}"),
        }
    }

    /// Sends a request of the application.
    pub fn request_participant(
        &mut self,
        number: u64,
        request: participant::Request,
    ) -> Result<(), participant::Reason> {
        let now = self.now;
        let delivered = self.machine(number).request(now, ByRole::Participant(request));
        self.drain(number);
        match delivered {
            Ok(_) => Ok(()),
            Err(ByRole::Participant(refusal)) => Err(refusal.reason),
            Err(ByRole::Coordinator(_)) => panic!("it is for the participant"),
        }
    }

    pub fn machine(&mut self, number: u64) -> &mut TestNode {
        self.at(number).machine.as_mut().expect("the node is running")
    }

    /// Delivers the messages that match, and the messages that follow from them. Returns the others.
    pub fn deliver_only(&mut self, which: impl Fn(&Envelope) -> bool) -> Vec<Envelope> {
        let mut others = Vec::new();
        while let Some(envelope) = self.wire.pop_front() {
            if which(&envelope) {
                self.deliver(&envelope);
            } else {
                others.push(envelope);
            }
        }
        others
    }

    /// Stops the disk of a node: no sync completes.
    pub fn stall_disk(&mut self, number: u64) {
        self.at(number).unsynced = Some(Vec::new());
    }

    /// Completes the outstanding syncs of a node one by one.
    pub fn resume_disk(&mut self, number: u64) {
        let now = self.now;
        for pending in self.at(number).unsynced.take().expect("it is stalled") {
            self.machine(number).handle(now, Input::Saved(pending.assert_durable()));
            self.drain(number);
        }
    }

    /// Occupied slots of a node, as coordinator and as participant.
    pub fn transaction_counts(&mut self, number: u64) -> (usize, usize) {
        let machine = self.machine(number);
        (machine.coordinator().transactions().count(), machine.participant().transactions().count())
    }

    pub fn deliver(&mut self, envelope: &Envelope) {
        let now = self.now;
        let message = TestNode::decode_message(&envelope.bytes).expect("its own messages");
        if let Some(machine) = &mut self.nodes[envelope.to.get() as usize - 1].machine {
            machine.handle(now, Input::Message { from: envelope.from, message });
        }
        self.drain(envelope.to.get());
    }

    /// Delivers messages until none is in transit.
    pub fn deliver_all(&mut self) {
        for _ in 0..10_000 {
            let Some(envelope) = self.wire.pop_front() else { return };
            self.deliver(&envelope);
        }
        panic!("they talk for ever");
    }

    /// Advances time, and delivers all messages.
    pub fn advance(&mut self, duration_millis: u64) {
        for _ in 0..duration_millis.div_ceil(10) {
            self.tick();
            self.deliver_all();
        }
    }

    /// Advances time by 10 ms, and delivers no messages.
    pub fn tick(&mut self) {
        self.now = Instant::from_micros(self.now.as_micros() + 10_000);
        for number in 1..=self.nodes.len() as u64 {
            let now = self.now;
            if let Some(machine) = &mut self.at(number).machine {
                machine.handle(now, Input::Wake);
            }
            self.drain(number);
        }
    }
}
