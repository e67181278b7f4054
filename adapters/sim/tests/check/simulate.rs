//! Mistakes that are planted in a protocol, and what `simulate` says about them.

use crate::support::{assert_has_printed_test, output_of, panic_of};
use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::machine::durable::{Gated, Ledger};
use quorate::{DurableMachine, Input, Instant, Machine, NodeId, Output, Records, RestoreError, StoredState};
use quorate_sim::{
    At, Check, Deviation, Fault, Faults, Simulation, Workload, WorkloadContext, ensure, simulate,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mistake {
    None,
    PromisesEarly,
    AcceptsEarly,
    DoesNotSavePromise,
    DoesNotSaveValue,
    ForgetsPromise,
    ForgetsValue,
    RestoresFirstRecord,
    PollsForEver,
    StaysDue,
    Echoes,
    Loops,
}

/// A ballot. Its proposer also offers it as the value.
type Ballot = u64;
type Accepted = Option<(Ballot, u64)>;
type Record = (Ballot, Accepted);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Message {
    Prepare(Ballot),
    Promise(Ballot, Accepted),
    Accept(Ballot, u64),
    Accepted(Ballot, u64),
}

/// Paxos for one value among three nodes. It decides in its first milliseconds.
#[derive(Debug)]
struct Synod {
    id: NodeId,
    mistake: Mistake,
    ledger: Ledger,
    promised: Ballot,
    accepted: Accepted,
    ballot: Ballot,
    promises: BTreeMap<NodeId, Accepted>,
    acceptors: Vec<NodeId>,
    decided: Option<u64>,
    outbox: VecDeque<Gated<(NodeId, Message)>>,
}

impl Synod {
    fn broadcast(&mut self, message: Message) {
        self.outbox.extend([1, 2, 3].map(|to| self.ledger.gate((NodeId::new(to), message))));
    }

    fn save_and_send(&mut self, reply: (NodeId, Message), early: Mistake, unsaved: Mistake) {
        let before_the_change = self.ledger.gate(reply);
        if self.mistake != unsaved {
            self.ledger.stage();
        }
        self.outbox.push_back(if self.mistake == early {
            before_the_change
        } else {
            self.ledger.gate(reply)
        });
    }

    fn on_message(&mut self, from: NodeId, message: Message) {
        match message {
            _ if self.mistake == Mistake::Echoes && from != self.id => self.broadcast(message),
            _ if self.mistake == Mistake::Loops => loop {
                std::thread::park();
            },
            Message::Prepare(ballot) if ballot > self.promised => {
                self.promised = ballot;
                let reply = (from, Message::Promise(ballot, self.accepted));
                self.save_and_send(reply, Mistake::PromisesEarly, Mistake::DoesNotSavePromise);
            }
            Message::Promise(ballot, accepted) if ballot == self.ballot => {
                if self.promises.insert(from, accepted).is_none() && self.promises.len() == 2 {
                    let value = self.promises.values().flatten().max().map_or(ballot, |(_, value)| *value);
                    self.broadcast(Message::Accept(ballot, value));
                }
            }
            Message::Accept(ballot, value) if ballot >= self.promised => {
                (self.promised, self.accepted) = (ballot, Some((ballot, value)));
                let reply = (from, Message::Accepted(ballot, value));
                self.save_and_send(reply, Mistake::AcceptsEarly, Mistake::DoesNotSaveValue);
            }
            Message::Accepted(ballot, value) if ballot == self.ballot && !self.acceptors.contains(&from) => {
                self.acceptors.push(from);
                self.decided = (self.acceptors.len() >= 2).then_some(value);
            }
            Message::Prepare(_) | Message::Promise(..) | Message::Accept(..) | Message::Accepted(..) => {}
        }
    }
}

impl Machine for Synod {
    type Request = Ballot;
    type Ticket = ();
    type Refusal = ();
    type Message<'a> = Message;
    type Record<'a> = Record;
    type Event<'a> = u64;

    fn request(&mut self, _: Instant, ballot: Ballot) -> Result<(), ()> {
        (self.ballot, self.promises, self.acceptors) = (ballot, BTreeMap::new(), Vec::new());
        self.broadcast(Message::Prepare(ballot));
        Ok(())
    }

    fn handle(&mut self, _: Instant, input: Input<Message>) {
        match input {
            Input::Message { from, message } => self.on_message(from, message),
            Input::Saved(receipt) => _ = self.ledger.accept(receipt),
            Input::Wake => {}
        }
    }

    fn poll(&mut self) -> Option<Output<Message, Record, u64>> {
        if self.ledger.has_unsaved() {
            let closes_epoch = self.mistake != Mistake::PollsForEver;
            return Some(Output::Save(self.ledger.write((self.promised, self.accepted), closes_epoch)));
        } else if let Some(value) = self.decided.take() {
            return Some(Output::Event(value));
        }
        let &(to, message) = self.ledger.open(self.outbox.front()?)?;
        self.outbox.pop_front();
        if to != self.id {
            return Some(Output::Send { to, message });
        }
        self.on_message(to, message);
        self.poll()
    }

    fn deadline(&self) -> Option<Instant> {
        (self.mistake == Mistake::StaysDue).then(Instant::default)
    }
}

impl DurableMachine for Synod {
    type Settings = (NodeId, Mistake);

    fn unrestored(&(id, mistake): &Self::Settings, _: Instant) -> Self {
        let (promised, accepted, ballot, promises, acceptors, decided, outbox) = Default::default();
        Self {
            id,
            mistake,
            ledger: Ledger::new(0),
            promised,
            accepted,
            ballot,
            promises,
            acceptors,
            decided,
            outbox,
        }
    }

    fn restore_in_place(
        &mut self,
        seed: u64,
        stored: StoredState<'_, impl Records>,
    ) -> Result<(), RestoreError> {
        self.ledger = Ledger::new(seed);
        stored.records.try_for_each_record(|record| {
            let (promised, accepted) = codec::decode_exact(record)?;
            match self.mistake {
                Mistake::ForgetsPromise => self.accepted = accepted,
                Mistake::ForgetsValue => self.promised = promised,
                Mistake::RestoresFirstRecord if self.promised > 0 => {}
                _ => (self.promised, self.accepted) = (promised, accepted),
            }
            Ok(())
        })
    }

    fn encode_message(message: &Message, sink: &mut impl Sink) -> Result<(), BufferFull> {
        codec::encode(message, sink)
    }

    fn decode_message(bytes: &[u8]) -> Result<Message, Malformed> {
        codec::decode_exact(bytes)
    }

    fn encode_record(record: &Record, sink: &mut impl Sink) -> Result<(), BufferFull> {
        codec::encode(record, sink)
    }
}

/// Sees only the decisions, so a mistake has to do harm.
struct Proposers {
    mistake: Mistake,
    ballots: u64,
    decided: Option<u64>,
}

const AGREEMENT: &str = "all nodes decide the same value";

const fn proposers(mistake: Mistake) -> Proposers {
    Proposers { mistake, ballots: 6, decided: None }
}

impl Workload<Synod> for Proposers {
    fn settings(&self, id: NodeId, _: &[NodeId]) -> (NodeId, Mistake) {
        (id, self.mistake)
    }

    fn on_clients_start(&mut self, context: &mut WorkloadContext<Synod>) {
        let mut delay = Duration::ZERO;
        for ballot in 1..=self.ballots {
            delay += Duration::from_micros(context.rng.below(15_000));
            context.set_timer(delay, ballot);
        }
    }

    fn on_timer(&mut self, _: Instant, ballot: Ballot, context: &mut WorkloadContext<Synod>) -> Check {
        let node = NodeId::new(1 + context.rng.below(3));
        context.submit(node, ballot, ballot);
        Ok(())
    }

    fn on_event(&mut self, at: At, value: u64, _: &mut WorkloadContext<Synod>) -> Check {
        let first = *self.decided.get_or_insert(value);
        ensure(first == value, AGREEMENT, || format!("{at} decides {value} after {first}"))
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn search_alone_finds_promises_and_values_that_a_restart_loses() {
    for mistake in [Mistake::DoesNotSavePromise, Mistake::ForgetsPromise, Mistake::ForgetsValue] {
        let report = panic_of(|| simulate(0..0, 3, |_| proposers(mistake)));
        assert!(report.contains(AGREEMENT) && report.contains(" crashes"), "{mistake:?}: {report}");
    }
}

#[test]
fn aimed_seeds_alone_find_early_answers_and_lost_values() {
    use Mistake::*;
    for mistake in [PromisesEarly, AcceptsEarly, DoesNotSaveValue, ForgetsValue, RestoresFirstRecord] {
        let run = |seed| Simulation::random(seed, 3).aimed().workload(|_| proposers(mistake)).violation;
        assert_eq!(
            (0..2_000).find_map(run).map(|violation| violation.invariant),
            Some(AGREEMENT),
            "{mistake:?}"
        );
    }
}

#[test]
fn correct_protocol_passes_and_reports_what_has_hit() {
    let (passes, text) = output_of(&[], || simulate(0..100, 3, |_| proposers(Mistake::None)));
    assert!(passes && !text.contains("warning") && !text.contains(" 0 "));
    assert!(
        ["search: ", "seeds: 100,", "injected: ", "aimed: ", "hit: "].iter().all(|part| text.contains(part))
    );
}

#[test]
fn faults_that_hit_nothing_cause_a_warning() {
    let idle = |_| Proposers { ballots: 0, ..proposers(Mistake::None) };
    let (passes, text) = output_of(&[], || simulate(0..10, 3, idle));
    assert!(passes && text.contains("no fault has hit, because the machines did nothing"));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn search_of_a_large_cluster_ends_and_states_its_extent() {
    let (passes, text) = output_of(&[], || simulate(0..0, 64, |_| proposers(Mistake::None)));
    assert!(passes && text.contains("all with one fault in the first 4 choices"));
}

#[test]
fn crash_of_all_nodes_spares_none() {
    let crashes = |choice| {
        let faults = Faults { duration: Duration::from_secs(1), ..Faults::none() };
        let simulation = Simulation::new(2, 3, faults).deviating(&[(choice, Deviation::CrashAll)]);
        simulation.workload(|_| proposers(Mistake::None)).report.faults.count(Fault::Crash as usize)
    };
    let usual = crashes(usize::MAX);
    assert_eq!(BTreeSet::from_iter((0..80).map(crashes)), [usual, usual + 3].into());
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn endless_outputs_and_steps_are_reported() {
    let no_faults = || Faults { duration: Duration::from_secs(5), ..Faults::none() };
    let report = |mistake| panic_of(move || Simulation::new(0, 3, no_faults()).check(|_| proposers(mistake)));
    assert!(report(Mistake::PollsForEver).contains("a bounded number of outputs"));
    for mistake in [Mistake::StaysDue, Mistake::Echoes] {
        assert!(report(mistake).contains("the run has exceeded its limit of steps"));
    }
}

#[test]
fn endless_call_ends_the_process_with_a_report() {
    let (passes, text) =
        output_of(&[("QUORATE_CALL_TIMEOUT", "1")], || simulate(0..1, 3, |_| proposers(Mistake::Loops)));
    assert!(!passes && text.contains("failed: a call has not returned") && text.contains("QUORATE_SEED=0"));
}

#[test]
fn schedule_of_the_search_is_printed_as_a_test() {
    let report = panic_of(|| simulate::<Synod, _>(0..0, 3, |_| proposers(Mistake::AcceptsEarly)));
    assert_has_printed_test(include_str!("simulate.rs"), &report);
}

#[test]
#[should_panic(expected = "failed: \"all nodes decide the same value\" does not hold")]
fn printed_schedule_fails() {
    use quorate_sim::*;
    let faults = Faults {
        duration: std::time::Duration::from_micros(500000),
        disk: DiskFaults { sync_time: MicrosRange { min: 5000, max: 5000 }, ..DiskFaults::NONE },
        ..Faults::none()
    };
    let simulation = Simulation::new(2, 3, faults).deviating(&[(17, Deviation::CrashAll)]);
    simulation.check::<Synod, _>(|_| proposers(Mistake::AcceptsEarly));
}

#[test]
fn violation_that_does_not_repeat_is_reported() {
    let report = panic_of(|| {
        let mistake = std::cell::Cell::new(Mistake::PollsForEver);
        simulate(0..0, 3, |_| proposers(mistake.replace(Mistake::None)));
    });
    assert!(report.contains("a bounded number of outputs") && report.contains("is not deterministic"));
}
