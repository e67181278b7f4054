//! Drives a node of two-phase commit, with its disk and its application.

mod application;
mod oracle;

use super::Operations;
use super::generate::{self, KnownTransactions};
use crate::Tape;
use application::ParticipantState;
use oracle::{DurableFact, ParticipantEvent, assert_canonical};
use quorate::two_phase::{ByRole, Config, Message, Node, PrepareId, Vote};
use quorate::{
    DurableMachine, Input, Instant, Machine, NodeId, Output, Pending, RecordKind, Space, StoredState, TxId,
};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;

/// Limit for the outputs of one poll loop. No correct machine reaches it.
const MAX_OUTPUTS: usize = 10_000;
/// Limit for the wake-ups until all transactions complete.
const MAX_WAKEUPS: usize = 100;

const ME: NodeId = NodeId::new(1);

/// The records on a disk, each with the number of its log.
pub type DiskRecords = Vec<(u64, Vec<u8>)>;

struct DiskEntry {
    log: usize,
    bytes: Vec<u8>,
    is_checkpoint: bool,
    facts: Vec<DurableFact>,
}

/// A node with its complete history.
pub struct NodeHarness<S: Space> {
    machine: Node<Operations, S>,
    now: u64,
    incarnation: u64,
    /// True if the node wrote its disk itself. Otherwise, the harness only checks that it does not panic.
    wrote_its_own_disk: bool,
    /// All records since the first start that were not lost.
    entries: Vec<DiskEntry>,
    /// Number of durable records.
    durable_entries: usize,
    /// Writes without a receipt, each with the number of records up to it.
    unconfirmed: Vec<(usize, Pending)>,
    /// Number of records with a receipt, for each log.
    confirmed_through: [usize; 2],

    // State of the application for each transaction.
    states: BTreeMap<TxId, ParticipantState>,
    is_ready: bool,
    /// Applied transactions, with the number of records at that time.
    finished: BTreeMap<TxId, usize>,
    /// Transactions that a peer reports as committed after an earlier prepare, which the node may have
    /// forgotten.
    committed_earlier: BTreeSet<TxId>,
    heuristic: BTreeSet<TxId>,
    begun: Vec<TxId>,
    /// Transactions that peers know, with the incarnation in which they began.
    named_in: BTreeMap<TxId, u64>,
    /// Participants of each transaction.
    participants: BTreeMap<TxId, Vec<NodeId>>,
    ended: BTreeSet<TxId>,

    // Received messages.
    /// Transactions of other coordinators, with the last prepare ID.
    received: Vec<(TxId, u64)>,
    one_phase: BTreeSet<TxId>,
    /// The number below which all transactions of a coordinator have ended, as it says.
    ended_below: BTreeMap<NodeId, u64>,
    received_decisions: BTreeSet<(TxId, bool)>,
    /// Participants of other coordinators' transactions, as received in messages.
    known_participants: BTreeSet<(TxId, NodeId)>,
    /// Decisions received from authoritative nodes since the last prepare, with its ID.
    authoritative_decisions: Vec<(TxId, bool, PrepareId)>,
    /// Read-only participants.
    read_only: BTreeSet<(NodeId, TxId)>,
    /// The outputs since the last check.
    pub transcript: Vec<u8>,
}

fn config<S: Space>() -> Config<S> {
    let mut config = Config::new(ME, &[1, 2, 3].map(NodeId::new));
    config.write_set_bytes = 8;
    config
}

fn restore<S: Space>(disk: &DiskRecords, incarnation: u64, now: Instant) -> Option<Node<Operations, S>> {
    let records = disk.iter().map(|(_, record)| record.as_slice());
    <Node<Operations, S> as DurableMachine>::restore(
        &config(),
        incarnation,
        now,
        StoredState { records, snapshots: &[] },
    )
    .ok()
}

impl<S: Space> NodeHarness<S> {
    /// A new node.
    pub fn new() -> Self {
        Self::of(restore(&DiskRecords::new(), 1, Instant::default()).expect("sound settings"), true)
    }

    /// A node restored from arbitrary records, if the restore succeeds.
    pub fn restored(disk: &DiskRecords) -> Option<Self> {
        let mut harness = Self::of(restore(disk, 1, Instant::default())?, false);
        let entry = |(log, bytes): &(u64, Vec<u8>)| DiskEntry {
            log: usize::from(*log == 1),
            bytes: bytes.clone(),
            is_checkpoint: false,
            facts: Vec::new(),
        };
        harness.entries = disk.iter().map(entry).collect();
        harness.durable_entries = harness.entries.len();
        Some(harness)
    }

    fn of(machine: Node<Operations, S>, wrote_its_own_disk: bool) -> Self {
        Self {
            machine,
            now: 0,
            incarnation: 1,
            wrote_its_own_disk,
            entries: Vec::new(),
            durable_entries: 0,
            unconfirmed: Vec::new(),
            confirmed_through: [0; 2],
            states: BTreeMap::new(),
            is_ready: false,
            finished: BTreeMap::new(),
            committed_earlier: BTreeSet::new(),
            heuristic: BTreeSet::new(),
            begun: Vec::new(),
            named_in: BTreeMap::new(),
            participants: BTreeMap::new(),
            ended: BTreeSet::new(),
            received: Vec::new(),
            one_phase: BTreeSet::new(),
            ended_below: BTreeMap::new(),
            received_decisions: BTreeSet::new(),
            known_participants: BTreeSet::new(),
            authoritative_decisions: Vec::new(),
            read_only: BTreeSet::new(),
            transcript: Vec::new(),
        }
    }

    /// The records on disk. A checkpoint replaces earlier records of its log.
    pub fn disk(&self) -> DiskRecords {
        let first = |log| self.entries.iter().rposition(|entry| entry.log == log && entry.is_checkpoint);
        let first = [0, 1].map(|log| first(log).unwrap_or_default());
        let kept = self.entries.iter().enumerate().filter(|(at, entry)| *at >= first[entry.log]);
        kept.map(|(_, entry)| (entry.log as u64, entry.bytes.clone())).collect()
    }

    fn now(&self) -> Instant {
        Instant::from_micros(self.now)
    }

    /// Performs the next step.
    pub fn step(&mut self, tape: &mut Tape<'_>) {
        let what = tape.byte();
        match what % 16 {
            0 => {
                let (from, bytes) = (tape.byte().into(), tape.length_prefixed_bytes());
                self.deliver(from, bytes);
            }
            1..=6 => {
                let from = 2 + tape.below(2) as u64;
                let mut bytes = Vec::new();
                let known = KnownTransactions { begun: &self.begun, received: &self.received };
                generate::put_message(tape, from, &known, &mut bytes);
                self.deliver(from, &bytes);
            }
            7 | 8 => self.begin(tape),
            9 | 10 => self.answer_prepare(tape),
            11 if what & 16 == 0 => self.make_any_request(tape),
            11 => self.cancel(tape),
            12 => self.confirm_writes(tape.below(8), tape.byte() >= 32),
            13 => self.confirm_writes(usize::MAX, true),
            14 => {
                self.now = match tape.byte() {
                    0..200 => self.machine.deadline().map_or(self.now, Instant::as_micros).max(self.now),
                    later => self.now + u64::from(later - 200) * 10_000,
                };
                self.wake();
            }
            _ => self.crash_and_restore(tape.below(8)),
        }
        // The driver can delay the poll.
        if what < 0xE0 {
            self.process_outputs();
        }
    }

    /// Runs without faults, but also without replies of the peers. All requests must complete.
    pub fn run_to_completion(&mut self) {
        self.process_outputs();
        for _ in 0..MAX_WAKEUPS {
            self.confirm_writes(usize::MAX, true);
            self.process_outputs();
            let Some(deadline) = self.machine.deadline() else { break };
            self.now = self.now.max(deadline.as_micros());
            self.wake();
            self.process_outputs();
        }
        let unanswered: Vec<_> = self.begun.iter().filter(|tx| !self.ended.contains(tx)).collect();
        assert!(unanswered.is_empty(), "{unanswered:?} have no outcome");
    }

    fn wake(&mut self) {
        self.machine.handle(self.now(), Input::Wake);
        let deadline = self.machine.deadline();
        assert!(deadline.is_none_or(|at| at > self.now()), "a wake-up moves the deadline");
    }

    // Passes a message to the node, if the bytes decode.

    fn deliver(&mut self, from: u64, bytes: &[u8]) {
        let Ok(message) = <Node<Operations, S> as DurableMachine>::decode_message(bytes) else { return };
        assert_canonical::<S>(&message, bytes);
        let (tx, from) = (message.tx(), NodeId::new(from));
        match message {
            Message::Prepare { is_one_phase, ended_below, ref participants, .. } => {
                if from == tx.coordinator {
                    let known = self.ended_below.entry(from).or_default();
                    *known = ended_below.max(*known);
                }
                participants.for_each(|node, _| _ = self.known_participants.insert((tx, node)));
                if is_one_phase {
                    self.one_phase.insert(tx);
                }
                if !self.received.iter().any(|(known, _)| *known == tx) {
                    self.received.push((tx, 0));
                }
            }
            Message::Decision { commit, prepare_id, .. } => {
                self.received_decisions.insert((tx, commit));
                let is_own = self.participants.get(&tx).is_some_and(|parts| parts.contains(&from));
                if is_own || from == tx.coordinator || self.known_participants.contains(&(tx, from)) {
                    self.authoritative_decisions.push((tx, commit, prepare_id));
                }
                let stands = self.facts().any(|fact| *fact == DurableFact::Prepared(tx, prepare_id))
                    && self.states.get(&tx) != Some(&ParticipantState::Preparing);
                if commit && !stands && !self.finished.contains_key(&tx) {
                    self.committed_earlier.insert(tx);
                }
            }
            Message::Vote { vote: Vote::ReadOnly, .. } => _ = self.read_only.insert((from, tx)),
            Message::Vote { .. }
            | Message::Ack { .. }
            | Message::DecisionRequest { .. }
            | Message::Wound { .. } => {}
        }
        self.machine.handle(Instant::from_micros(self.now), Input::Message { from, message });
    }

    /// Makes the next `count` writes durable, and returns their receipt if `tells` is set.
    fn confirm_writes(&mut self, count: usize, tells: bool) {
        self.durable_entries = self.durable_entries.saturating_add(count).min(self.entries.len());
        if !tells {
            return;
        }
        let confirmed =
            self.unconfirmed.iter().take_while(|(through, _)| *through <= self.durable_entries).count();
        for (through, pending) in self.unconfirmed.drain(..confirmed) {
            let now = Instant::from_micros(self.now);
            self.machine.handle(now, Input::Saved(pending.assert_durable()));
            self.confirmed_through[self.entries[through - 1].log] = through;
        }
    }

    /// Crashes and restarts the node. Durable records survive, and some of the others.
    fn crash_and_restore(&mut self, extra_durable: usize) {
        self.unconfirmed.clear();
        self.entries.truncate(self.durable_entries.saturating_add(extra_durable));
        self.durable_entries = self.entries.len();
        self.incarnation += 1;
        self.now += 1_000;
        let Some(machine) = restore(&self.disk(), self.incarnation, self.now()) else {
            assert!(!self.wrote_its_own_disk, "a node restores from its own records");
            return;
        };
        self.machine = machine;
        self.confirmed_through = [self.entries.len(); 2];
        self.finished.retain(|_, at| *at < self.entries.len());
        self.states.clear();
        self.committed_earlier.clear();
        self.authoritative_decisions.clear();
        self.begun.clear();
        self.ended.clear();
        self.is_ready = false;
    }

    /// Carries out all outputs of the node.
    fn process_outputs(&mut self) {
        for _ in 0..MAX_OUTPUTS {
            let Some(output) = self.machine.poll() else {
                let (coordinator, participant) = (self.machine.coordinator(), self.machine.participant());
                assert!(
                    coordinator.transactions().count() <= S::REQUESTS,
                    "a coordinator does not exceed its limits"
                );
                assert!(
                    participant.transactions().count() <= S::REQUESTS,
                    "a participant does not exceed its limits"
                );
                return;
            };
            match output {
                Output::Save(write) => {
                    let (record, pending) = write.split();
                    let log = Node::<Operations, S>::record_group(&record).get() as usize;
                    let is_checkpoint =
                        matches!(Node::<Operations, S>::record_kind(&record), RecordKind::Checkpoint { .. });
                    let (mut bytes, mut facts) = (Vec::new(), Vec::new());
                    Node::<Operations, S>::encode_record(&record, &mut bytes)
                        .expect("a vector is never full");
                    let (ByRole::Coordinator(record) | ByRole::Participant(record)) = &record;
                    oracle::facts(record, &mut facts);
                    self.transcript.extend(&bytes);
                    self.entries.push(DiskEntry { log, bytes, is_checkpoint, facts });
                    self.unconfirmed.push((self.entries.len(), pending));
                }
                Output::Send { to, message } => {
                    let mut bytes = Vec::new();
                    Node::<Operations, S>::encode_message(&message, &mut bytes)
                        .expect("a vector is never full");
                    self.transcript.push(to.get() as u8);
                    self.transcript.extend(&bytes);
                    self.on_sent(to, &bytes);
                }
                Output::Event(event) => {
                    write!(self.transcript, "{event:?}").expect("a vector is never full");
                    match event {
                        ByRole::Coordinator(event) => self.on_coordinator(event),
                        ByRole::Participant(event) => {
                            let event = ParticipantEvent::of(&event);
                            self.on_participant(event);
                        }
                    }
                }
            }
        }
        panic!("a drain comes to an end");
    }
}
