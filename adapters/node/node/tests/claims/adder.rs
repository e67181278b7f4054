//! A simple machine that needs every function of a driver. Each node adds numbers to its own sum. An addition
//! completes when the node and all its peers have made it durable.

use std::collections::VecDeque;
use std::time::Duration;

use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::machine::durable::{Gated, Ledger};
use quorate::{
    DurableMachine, GroupId, HostedMachine, Index, Input, Instant, Machine, NodeId, Output, Position,
    RecordKind, Records, RestoreError, Snapshot, SnapshotId, SnapshotRequest, SnapshotResult, StoredState,
    Term,
};

const RESEND_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Debug)]
pub struct Settings {
    pub id: NodeId,
    pub peers: Vec<NodeId>,
    /// Maximum number of additions in flight.
    pub window: usize,
    /// Records between two snapshots, or 0 for none.
    pub snapshot_after: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    Add(u64),
    /// Reads the newest snapshot.
    ReadSnapshot,
    /// Panics.
    Panic,
}

#[derive(Debug)]
pub struct Busy(pub Request);

#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The new sum of this node.
    Added(u64),
    Bytes(Vec<u8>),
}

#[derive(Clone, Copy, Debug)]
pub enum Message {
    Add { sequence: u64, amount: u64 },
    Acknowledge { sequence: u64 },
}

/// The sum of a node, after addition number `sequence`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeSum {
    pub of: NodeId,
    pub sequence: u64,
    pub total: u64,
}

#[derive(Debug)]
pub enum Record {
    Add { of: NodeId, sequence: u64, amount: u64 },
    Checkpoint { keep: SnapshotId, sums: Vec<NodeSum> },
}

#[derive(Debug)]
pub enum Event {
    Completed(u64, Outcome),
    /// A peer has added a number.
    PeerAdded(NodeId),
}

#[derive(Debug)]
pub struct Sums(pub Vec<NodeSum>);

#[derive(Debug)]
struct Addition {
    sequence: u64,
    ticket: u64,
    total: u64,
    amount: u64,
    saved: Gated<()>,
    unacknowledged: Vec<NodeId>,
}

#[derive(Debug)]
enum PendingEvent {
    Completed(u64, Outcome),
    WriteSnapshot(Position),
    Read(SnapshotId),
    Load(SnapshotId),
    PeerAdded(NodeId),
}

#[derive(Debug)]
pub struct Adder {
    settings: Settings,
    ledger: Ledger,
    sums: Sums,
    additions: VecDeque<Addition>,
    records: VecDeque<Record>,
    messages: VecDeque<Gated<(NodeId, Message)>>,
    events: VecDeque<PendingEvent>,
    last_ticket: u64,
    pending_read: Option<u64>,
    record_count: u64,
    pub snapshot: Option<SnapshotId>,
    pub loaded: Option<Vec<u8>>,
    resend_at: Option<Instant>,
}

impl Adder {
    pub fn total(&self, of: NodeId) -> u64 {
        self.sums.0.iter().find(|sum| sum.of == of).map_or(0, |sum| sum.total)
    }

    fn sum(&mut self, of: NodeId) -> &mut NodeSum {
        let at = self.sums.0.iter().position(|sum| sum.of == of).unwrap_or_else(|| {
            self.sums.0.push(NodeSum { of, sequence: 0, total: 0 });
            self.sums.0.len() - 1
        });
        &mut self.sums.0[at]
    }

    fn add(&mut self, of: NodeId, amount: u64) -> NodeSum {
        let sum = self.sum(of);
        sum.sequence += 1;
        sum.total += amount;
        let sum = *sum;
        self.records.push_back(Record::Add { of, sequence: sum.sequence, amount });
        self.ledger.stage();
        self.record_count += 1;
        if self.settings.snapshot_after > 0 && self.record_count.is_multiple_of(self.settings.snapshot_after)
        {
            let at = Position { term: Term::new(1), index: Index::new(self.record_count) };
            self.events.push_back(PendingEvent::WriteSnapshot(at));
        }
        sum
    }

    fn send(&mut self, to: NodeId, message: Message) {
        self.messages.push_back(self.ledger.gate((to, message)));
    }

    fn on_message(&mut self, from: NodeId, message: Message) {
        match message {
            Message::Add { sequence, amount } => {
                if sequence == self.sum(from).sequence + 1 {
                    self.add(from, amount);
                    self.events.push_back(PendingEvent::PeerAdded(from));
                }
                let sequence = self.sum(from).sequence;
                self.send(from, Message::Acknowledge { sequence });
            }
            Message::Acknowledge { sequence } => {
                let had = self.additions.iter_mut().filter(|addition| addition.sequence <= sequence);
                had.for_each(|addition| addition.unacknowledged.retain(|peer| *peer != from));
            }
        }
    }

    fn resend(&mut self, now: Instant) {
        if self.resend_at.is_none_or(|at| at > now) {
            return;
        }
        let unsent: Vec<_> = self.additions.iter().take(64).flat_map(Addition::messages).collect();
        unsent.into_iter().for_each(|(to, message)| self.send(to, message));
        self.resend_at = (!self.additions.is_empty()).then(|| now.after(RESEND_INTERVAL));
    }

    fn complete_additions(&mut self) {
        while let Some(addition) = self.additions.front() {
            if self.ledger.open(&addition.saved).is_none() || !addition.unacknowledged.is_empty() {
                break;
            }
            self.events.push_back(PendingEvent::Completed(addition.ticket, Outcome::Added(addition.total)));
            self.additions.pop_front();
        }
    }
}

impl Addition {
    fn messages(&self) -> impl Iterator<Item = (NodeId, Message)> {
        let message = Message::Add { sequence: self.sequence, amount: self.amount };
        self.unacknowledged.iter().map(move |peer| (*peer, message))
    }
}

impl Machine for Adder {
    type Request = Request;
    type Ticket = u64;
    type Refusal = Busy;
    type Message<'a> = Message;
    type Record<'a> = Record;
    type Event<'a> = Event;

    fn request(&mut self, now: Instant, request: Request) -> Result<u64, Busy> {
        if self.additions.len() >= self.settings.window {
            return Err(Busy(request));
        }
        let ticket = self.last_ticket + 1;
        match request {
            Request::Add(amount) => {
                let NodeSum { sequence, total, .. } = self.add(self.settings.id, amount);
                let unacknowledged = self.settings.peers.clone();
                let saved = self.ledger.gate(());
                let addition = Addition { sequence, ticket, total, amount, saved, unacknowledged };
                let messages: Vec<_> = addition.messages().collect();
                messages.into_iter().for_each(|(to, message)| self.send(to, message));
                self.additions.push_back(addition);
                self.resend_at.get_or_insert(now.after(RESEND_INTERVAL));
            }
            Request::ReadSnapshot => match self.snapshot {
                Some(of) if self.pending_read.is_none() => {
                    self.pending_read = Some(ticket);
                    self.events.push_back(PendingEvent::Read(of));
                }
                Some(_) | None => return Err(Busy(request)),
            },
            Request::Panic => panic!("test panic"),
        }
        self.last_ticket = ticket;
        Ok(ticket)
    }

    fn handle(&mut self, now: Instant, input: Input<Message>) {
        match input {
            Input::Message { from, message } => self.on_message(from, message),
            Input::Saved(receipt) => drop(self.ledger.accept(receipt)),
            Input::Wake => {}
        }
        self.resend(now);
        self.complete_additions();
    }

    fn poll(&mut self) -> Option<Output<Message, Record, Event>> {
        if let Some(record) = self.records.pop_front() {
            let closes = self.records.is_empty();
            return Some(Output::Save(self.ledger.write(record, closes)));
        }
        if let Some(&(to, message)) = self.messages.front().and_then(|gated| self.ledger.open(gated)) {
            self.messages.pop_front();
            return Some(Output::Send { to, message });
        }
        Some(match self.events.pop_front()? {
            PendingEvent::Completed(ticket, outcome) => Output::Event(Event::Completed(ticket, outcome)),
            PendingEvent::PeerAdded(from) => Output::Event(Event::PeerAdded(from)),
            PendingEvent::WriteSnapshot(last_included) => {
                Output::Snapshot(SnapshotRequest::Write { group: GroupId::default(), last_included })
            }
            PendingEvent::Read(snapshot) => {
                let len = snapshot.size_bytes as usize;
                Output::Snapshot(SnapshotRequest::Read { to: NodeId::new(0), snapshot, offset: 0, len })
            }
            PendingEvent::Load(snapshot) => Output::Snapshot(SnapshotRequest::Load { snapshot }),
        })
    }

    fn deadline(&self) -> Option<Instant> {
        self.resend_at
    }
}

impl DurableMachine for Adder {
    type Settings = Settings;

    fn unrestored(settings: &Settings, _: Instant) -> Self {
        Self {
            settings: settings.clone(),
            ledger: Ledger::new(0),
            sums: Sums(Vec::new()),
            additions: VecDeque::new(),
            records: VecDeque::new(),
            messages: VecDeque::new(),
            events: VecDeque::new(),
            last_ticket: 0,
            pending_read: None,
            record_count: 0,
            snapshot: None,
            loaded: None,
            resend_at: None,
        }
    }

    fn restore_in_place(
        &mut self,
        seed: u64,
        stored: StoredState<'_, impl Records>,
    ) -> Result<(), RestoreError> {
        self.ledger = Ledger::new(seed);
        stored.records.try_for_each_record(|bytes| {
            match Record::decode(bytes)? {
                Record::Add { of, sequence, amount } => {
                    let sum = self.sum(of);
                    *sum = NodeSum { of, sequence, total: sum.total + amount };
                    self.record_count += 1;
                }
                Record::Checkpoint { keep, sums } => {
                    if !stored.snapshots.contains(&(keep, keep.size_bytes)) {
                        return Err(RestoreError::SnapshotMissing(keep));
                    }
                    self.sums = Sums(sums);
                    self.record_count = keep.last_included.index.get();
                    self.snapshot = Some(keep);
                    self.events = VecDeque::from([PendingEvent::Load(keep)]);
                }
            }
            Ok(())
        })
    }

    fn encode_message(message: &Message, sink: &mut impl Sink) -> Result<(), BufferFull> {
        match message {
            Message::Add { sequence, amount } => codec::encode(&(0_u8, sequence, amount), sink),
            Message::Acknowledge { sequence } => codec::encode(&(1_u8, sequence, 0_u64), sink),
        }
    }

    fn decode_message(bytes: &[u8]) -> Result<Message, Malformed> {
        match codec::decode_exact(bytes)? {
            (0_u8, sequence, amount) => Ok(Message::Add { sequence, amount }),
            (1, sequence, 0) => Ok(Message::Acknowledge { sequence }),
            _ => Err(Malformed::Content),
        }
    }

    fn is_urgent(message: &Message) -> bool {
        matches!(message, Message::Acknowledge { .. })
    }

    fn encode_record(record: &Record, sink: &mut impl Sink) -> Result<(), BufferFull> {
        match record {
            Record::Add { of, sequence, amount } => codec::encode(&(0_u8, of.get(), sequence, amount), sink),
            Record::Checkpoint { keep, sums } => {
                codec::encode(
                    &(1_u8, keep.last_included.index.get(), keep.size_bytes, sums.len() as u64),
                    sink,
                )?;
                Sums(sums.clone()).write(sink)?;
                codec::encode(&keep.digest, sink)
            }
        }
    }

    fn record_kind<'r>(record: &'r Record) -> RecordKind<'r> {
        match record {
            Record::Add { .. } => RecordKind::Log,
            Record::Checkpoint { keep, .. } => RecordKind::Checkpoint { snapshot: Some(*keep) },
        }
    }

    fn snapshot_to_write(&self, _: GroupId, _: Position) -> Option<&dyn Snapshot> {
        Some(&self.sums)
    }

    fn handle_snapshot_result(&mut self, _: Instant, done: SnapshotResult<'_>) -> Result<(), RestoreError> {
        match done {
            SnapshotResult::Written(keep) => {
                self.records.clear();
                self.records.push_back(Record::Checkpoint { keep, sums: self.sums.0.clone() });
                self.ledger.stage();
                self.snapshot = Some(keep);
            }
            SnapshotResult::Abandoned(_) => {}
            SnapshotResult::Read { bytes, .. } => {
                let ended = self
                    .pending_read
                    .take()
                    .map(|ticket| PendingEvent::Completed(ticket, Outcome::Bytes(bytes.to_vec())));
                self.events.extend(ended);
            }
            SnapshotResult::Loaded { bytes, .. } => self.loaded = Some(bytes.to_vec()),
            SnapshotResult::Entries { .. } => unreachable!("no entries are requested"),
        }
        Ok(())
    }
}

impl HostedMachine for Adder {
    type Outcome = Outcome;

    fn outcome(event: Self::Event<'_>) -> Result<(u64, Outcome), Self::Event<'_>> {
        match event {
            Event::Completed(ticket, outcome) => Ok((ticket, outcome)),
            Event::PeerAdded(_) => Err(event),
        }
    }
}

impl Record {
    fn decode(mut bytes: &[u8]) -> Result<Self, Malformed> {
        let (kind, a, b, c): (u8, u64, u64, u64) = codec::decode(&mut bytes)?;
        if kind == 0 {
            return Ok(Self::Add { of: NodeId::new(a), sequence: b, amount: c });
        }
        let at = Position { term: Term::new(1), index: Index::new(a) };
        let mut sums = Vec::new();
        for _ in 0..c {
            let (of, sequence, total): (u64, u64, u64) = codec::decode(&mut bytes)?;
            sums.push(NodeSum { of: NodeId::new(of), sequence, total });
        }
        let keep = SnapshotId { digest: codec::decode(&mut bytes)?, ..SnapshotId::new(at, b) };
        Ok(Self::Checkpoint { keep, sums })
    }
}

impl Snapshot for Sums {
    fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        self.0.iter().try_for_each(|sum| codec::encode(&(sum.of.get(), sum.sequence, sum.total), sink))
    }
}
