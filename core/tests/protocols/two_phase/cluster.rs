//! The verbs of scripts for two-phase commit, and an application that counts what it applies.

pub use crate::driver::{Envelope, node};

use crate::driver::{App, Driver};
use quorate::two_phase::participant::{self, Event, Request};
use quorate::two_phase::{ByRole, Config, Message, Transaction, TwoPhase, coordinator};
use quorate::{Input, Machine, TxId, space::Heap};
use std::collections::BTreeMap;

pub type Space = Heap<8, 16>;
pub type TestNode = TwoPhase<u32, Space>;
pub type Cluster = Driver<TestNode, Resource>;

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
        match self.decode::<TestNode>() {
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
        self.kind() == kind && self.to == to
    }
}

/// Reaction of an application to `Prepare`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Behavior {
    #[default]
    VotesPrepared,
    VotesReadOnly,
    VotesAbort,
    /// Does not vote until the test does.
    Withholds,
}

#[derive(Default)]
pub struct Resource {
    pub behavior: Behavior,
    /// Decisions by transaction: how often they were applied, and the last one.
    pub decisions: BTreeMap<TxId, (u32, bool)>,
    pub prepares: Vec<TxId>,
    pub reacquired: Vec<TxId>,
    pub outcomes: BTreeMap<TxId, coordinator::Outcome>,
    /// Heuristic decisions that the coordinator has contradicted.
    pub heuristic_mixed: u32,
}

impl App<TestNode> for Resource {
    fn on_event(
        &mut self,
        event: &<TestNode as Machine>::Event<'_>,
    ) -> Option<<TestNode as Machine>::Request> {
        match *event {
            ByRole::Coordinator(coordinator::Event::Ended { tx, outcome, .. }) => {
                assert!(self.outcomes.insert(tx, outcome).is_none(), "a restart repeats no outcome");
            }
            ByRole::Coordinator(coordinator::Event::HeuristicMixed { .. })
            | ByRole::Participant(Event::HeuristicMixed { .. }) => self.heuristic_mixed += 1,
            ByRole::Participant(Event::Prepare { tx, .. }) => {
                self.prepares.push(tx);
                let is_applied = self.decisions.get(&tx).is_some_and(|(_, commit)| *commit);
                return Some(ByRole::Participant(match self.behavior {
                    _ if is_applied => Request::Acknowledge(tx),
                    Behavior::VotesPrepared => Request::VotePrepared(tx),
                    Behavior::VotesReadOnly => Request::VoteReadOnly(tx),
                    Behavior::VotesAbort => Request::VoteAbort(tx),
                    Behavior::Withholds => return None,
                }));
            }
            ByRole::Participant(Event::Decision { tx, commit, .. }) => {
                let decision = self.decisions.entry(tx).or_default();
                *decision = (decision.0 + 1, commit);
                return commit.then_some(ByRole::Participant(Request::Acknowledge(tx)));
            }
            ByRole::Participant(Event::ReacquireLocks { tx, .. }) => self.reacquired.push(tx),
            ByRole::Participant(Event::Recovered) => {}
        }
        None
    }
}

impl Cluster {
    pub fn new(count: u64) -> Self {
        let mut cluster = Self::of(count, Config::new);
        cluster.up().for_each(|number| cluster.drain(number));
        cluster
    }

    pub fn begin(&mut self, number: u64, participants: &[u64]) -> TxId {
        self.try_begin(number, participants).expect("there is capacity")
    }

    pub fn try_begin(&mut self, number: u64, participants: &[u64]) -> Result<TxId, coordinator::Reason> {
        let transaction =
            Transaction::of(participants.iter().map(|&part| (node(part), part as u32))).expect("sound");
        let request = ByRole::Coordinator(coordinator::Request::Begin(transaction));
        match self.try_request(number, request) {
            Ok(ByRole::Coordinator(coordinator::Ticket::Begun(tx))) => Ok(tx),
            Err(ByRole::Coordinator(refusal)) => Err(refusal.reason),
            other => panic!("{other:?}"),
        }
    }

    /// Sends a request of the application.
    pub fn request_participant(&mut self, number: u64, request: Request) -> Result<(), participant::Reason> {
        match self.try_request(number, ByRole::Participant(request)) {
            Ok(_) => Ok(()),
            Err(ByRole::Participant(refusal)) => Err(refusal.reason),
            Err(ByRole::Coordinator(_)) => panic!("it is for the participant"),
        }
    }

    /// Delivers the messages that match, and the messages that follow from them. Returns the others.
    pub fn deliver_only(&mut self, which: impl Fn(&Envelope) -> bool) -> Vec<Envelope> {
        self.run_dropping(|envelope| !which(envelope))
    }

    /// Completes the outstanding syncs of a node one by one.
    pub fn resume_disk(&mut self, number: u64) {
        self.host(number).is_disk_stalled = false;
        self.host(number).disk.sync();
        for (_, pending) in std::mem::take(&mut self.host(number).pending) {
            self.handle(number, Input::Saved(pending.assert_durable()));
            self.drain(number);
        }
    }

    /// Occupied slots of a node, as coordinator and as participant.
    pub fn transaction_counts(&self, number: u64) -> (usize, usize) {
        let machine = self.node(number);
        (machine.coordinator().transactions().count(), machine.participant().transactions().count())
    }
}
