//! The peers of a node of two-phase commit, and all that has happened to it.

mod application;
mod oracle;

use super::Operations;
use super::generate::{self, KnownTransactions};
use crate::driver::{Driver, Environment};
use crate::tape::Tape;
use application::ParticipantState;
use oracle::DurableFact;
use quorate::two_phase::{ByRole, Config, Message, PrepareId, TwoPhase, Vote};
use quorate::{DurableMachine, GroupId, Instant, Machine, NodeId, RestoreError, Space, TxId};
use std::collections::{BTreeMap, BTreeSet};

/// Limit for the wake-ups until all transactions complete.
const MAX_WAKEUPS: usize = 100;

const ME: NodeId = NodeId::new(1);

type TestNode<S> = TwoPhase<Operations, S>;
pub type NodeDriver<S> = Driver<TestNode<S>, History>;

#[derive(Default)]
struct DiskEntry {
    log: usize,
    facts: Vec<DurableFact>,
}

#[derive(Default)]
pub struct History {
    incarnation: u64,
    /// True if the node did not write its disk itself. It must not panic, but its outputs may be wrong.
    pub has_foreign_disk: bool,
    /// All records since the first start that were not lost.
    entries: Vec<DiskEntry>,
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
}

impl<S: Space> NodeDriver<S> {
    /// Runs without faults, but also without replies of the peers. All requests must complete.
    pub fn run_to_completion(&mut self) {
        self.run_without_faults(MAX_WAKEUPS).expect("there are no snapshots");
        let History { begun, ended, .. } = &self.environment;
        let unanswered: Vec<_> = begun.iter().filter(|tx| !ended.contains(tx)).collect();
        assert!(unanswered.is_empty(), "{unanswered:?} have no outcome");
    }
}

impl<S: Space> Environment<TestNode<S>> for History {
    fn settings(&self) -> Config<S> {
        Config { write_set_bytes: 8, ..Config::new(ME, &[1, 2, 3].map(NodeId::new)) }
    }

    fn step(driver: &mut NodeDriver<S>, what: u8, tape: &mut Tape<'_>) -> Result<(), RestoreError> {
        match what % 16 {
            1..=6 => {
                let (from, mut bytes) = (2 + tape.below(2) as u64, Vec::new());
                let Self { begun, received, .. } = &driver.environment;
                generate::put_message(tape, from, &KnownTransactions { begun, received }, &mut bytes);
                driver.deliver(from, &bytes);
            }
            7 | 8 => driver.begin(tape),
            9 | 10 => driver.answer_prepare(tape),
            11 if what & 16 == 0 => driver.make_any_request(tape),
            11 => driver.cancel(tape),
            12 => {
                driver.persist(tape.below(8));
                if tape.byte() >= 32 {
                    driver.confirm();
                }
            }
            13 => driver.sync(),
            14 => match tape.byte() {
                0..200 => driver.expire(),
                later => driver.wait(later - 200),
            },
            _ => {
                driver.persist(tape.below(8));
                let result = driver.restart();
                assert!(result.is_ok() || driver.environment.has_foreign_disk, "a node restores its records");
                return result;
            }
        }
        Ok(())
    }

    fn on_start(&mut self, records: usize) {
        self.incarnation += 1;
        self.entries.resize_with(records, DiskEntry::default);
        self.confirmed_through = [records; 2];
        self.finished.retain(|_, at| *at < records);
        self.states.clear();
        self.committed_earlier.clear();
        self.authoritative_decisions.clear();
        self.begun.clear();
        self.ended.clear();
        self.is_ready = false;
    }

    fn on_delivered(&mut self, from: NodeId, message: &Message<'_, Operations>) {
        let tx = message.tx();
        match *message {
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
    }

    fn on_record(&mut self, record: &<TestNode<S> as Machine>::Record<'_>) {
        let (log, mut facts) = (TestNode::<S>::record_group(record).get() as usize, Vec::new());
        let (_, ByRole::Coordinator(record) | ByRole::Participant(record)) = record;
        oracle::facts(record, &mut facts);
        self.entries.push(DiskEntry { log, facts });
    }

    fn on_receipt(&mut self, group: GroupId, records: usize) {
        self.confirmed_through[group.get() as usize] = records;
    }

    fn on_sent(&mut self, to: NodeId, message: &Message<'_, Operations>, bytes: &[u8]) {
        self.check_message(to, message, bytes);
    }

    fn on_event(&mut self, event: &<TestNode<S> as Machine>::Event<'_>, _: &mut Vec<u8>) {
        match event {
            ByRole::Coordinator(event) => self.on_coordinator(event),
            ByRole::Participant(event) => self.on_participant(event),
        }
    }

    fn after_wake(node: &TestNode<S>, now: Instant) {
        assert!(node.deadline().is_none_or(|at| at > now), "a wake-up moves the deadline");
    }

    fn after_poll(node: &TestNode<S>) {
        assert!(node.coordinator().transactions().count() <= S::REQUESTS, "a coordinator keeps its limit");
        assert!(node.participant().transactions().count() <= S::REQUESTS, "a participant keeps its limit");
    }
}
