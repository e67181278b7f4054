//! One transaction that runs again and again with different faults, and the invariants that must hold each
//! time.

use quorate::two_phase::coordinator::{self, AbortReason, Outcome};
use quorate::two_phase::{ByRole, Config, Message, Node, Transaction, Vote, participant};
use quorate::{
    DurableMachine, GroupId, Input, Instant, Machine, NodeId, Output, Pending, RecordKind, StoredState, TxId,
    space::Heap,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

type TestNode = Node<u32, Heap<8, 8>>;

/// Reaction of an application to `Prepare`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behavior {
    Writes,
    /// Votes yes after this many milliseconds.
    WritesAfterMillis(u64),
    Reads,
    VotesAbort,
}

/// Transaction that the first node coordinates.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    pub nodes: usize,
    pub participants: &'static [(u64, Behavior)],
}

/// Fault to inject at a point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The node crashes. Its unsynced writes survive or not, and it restarts at once or after a while.
    Crash { keeps_unsynced: bool, is_long_outage: bool },
    /// The message is lost.
    Drop,
    /// The message arrives again after this time.
    DuplicateAfter(Duration),
    /// The message arrives again after the end of the run.
    DuplicateAtTheEnd,
    /// Later messages overtake it.
    Delay,
}

/// Point of a run at which a fault is possible.
#[derive(Clone, Copy)]
pub struct FaultPoint {
    node: usize,
    is_message: bool,
    has_unsynced: bool,
    description: &'static str,
}

const OUTAGE: Duration = Duration::from_millis(300);
const DELAY: Duration = Duration::from_millis(400);

impl FaultPoint {
    /// All faults that are possible here.
    pub fn faults(&self) -> Vec<Fault> {
        let mut all = Vec::new();
        for is_long_outage in [false, true] {
            all.push(Fault::Crash { keeps_unsynced: false, is_long_outage });
            if self.has_unsynced {
                all.push(Fault::Crash { keeps_unsynced: true, is_long_outage });
            }
        }
        if self.is_message {
            let again = Fault::DuplicateAfter;
            all.extend([
                Fault::Drop,
                again(Duration::ZERO),
                again(DELAY),
                Fault::DuplicateAtTheEnd,
                Fault::Delay,
            ]);
        }
        all
    }
}

#[derive(Clone, Debug)]
struct Envelope {
    from: usize,
    to: usize,
    bytes: Vec<u8>,
}

/// Application whose writes survive a crash, and whose locks do not.
#[derive(Debug, Default)]
struct Application {
    applied: BTreeSet<TxId>,
    locked: BTreeSet<TxId>,
    pending_votes: Vec<(Instant, TxId)>,
}

#[derive(Default)]
struct Process {
    machine: Option<TestNode>,
    durable: Vec<(GroupId, Vec<u8>)>,
    unsynced: Vec<(GroupId, bool, Vec<u8>)>,
    restarts_at: Option<Instant>,
    application: Application,
    behaviors: BTreeMap<TxId, Behavior>,
}

/// Observations that no crash may contradict.
#[derive(Debug, Default)]
struct History {
    prepared: BTreeSet<(usize, TxId)>,
    decisions: BTreeMap<(usize, TxId), BTreeSet<bool>>,
    /// Votes whose application has not received a decision.
    undecided_votes: BTreeSet<(usize, TxId)>,
    outcomes: BTreeMap<TxId, Outcome>,
}

/// Run in progress.
pub struct Run {
    scenario: Scenario,
    nodes: Vec<Process>,
    wire: VecDeque<Envelope>,
    delayed: Vec<(Instant, Envelope)>,
    duplicates_at_the_end: Vec<Envelope>,
    now: Instant,
    seed: u64,
    faults: Vec<(usize, Fault)>,
    pub fault_points: Vec<FaultPoint>,
    is_fault_free: bool,
    history: History,
}

type FaultResult = Result<(), Fault>;

impl Run {
    /// Runs the scenario with these faults, each at a numbered point, and checks all invariants.
    pub fn of(scenario: Scenario, faults: &[(usize, Fault)]) -> Self {
        let mut run = Self {
            scenario,
            nodes: (0..scenario.nodes).map(|_| Process::default()).collect(),
            wire: VecDeque::new(),
            delayed: Vec::new(),
            duplicates_at_the_end: Vec::new(),
            now: Instant::default(),
            seed: 0,
            faults: faults.to_vec(),
            fault_points: Vec::new(),
            is_fault_free: false,
            history: History::default(),
        };
        (0..scenario.nodes).for_each(|at| run.start(at));
        let tx = run.begin(scenario.participants);
        run.run();
        for envelope in std::mem::take(&mut run.duplicates_at_the_end) {
            run.wire.push_back(envelope);
            run.run();
        }
        run.is_fault_free = true;
        if let Some(tx) = tx {
            run.check(tx, scenario.participants);
        }
        run.check_empty();
        // The next transaction must work as if there had been no fault.
        let participants: Vec<_> =
            scenario.participants.iter().map(|&(node, _)| (node, Behavior::Writes)).collect();
        let tx = run.begin(&participants).expect("all are up");
        run.run();
        assert_eq!(run.history.outcomes.get(&tx), Some(&Outcome::Committed), "a fresh transaction");
        run.check(tx, &participants);
        run.check_empty();
        run
    }

    /// Registers a point at which a fault is possible, and injects the planned one.
    fn fault_point(&mut self, node: usize, is_message: bool, description: &'static str) -> FaultResult {
        if self.is_fault_free {
            return Ok(());
        }
        let has_unsynced = !self.nodes[node].unsynced.is_empty();
        self.fault_points.push(FaultPoint { node, is_message, has_unsynced, description });
        let number = self.fault_points.len() - 1;
        let fault = self.faults.iter().find(|(at, _)| *at == number);
        fault.map_or(Ok(()), |&(_, mishap)| Err(mishap))
    }

    fn start(&mut self, at: usize) {
        self.seed += 1;
        let ids: Vec<_> = (1..=self.nodes.len() as u64).map(NodeId::new).collect();
        let mut config = Config::new(ids[at], &ids);
        config.vote_timeout = Duration::from_millis(200);
        let process = &mut self.nodes[at];
        process.restarts_at = None;
        let records = process.durable.iter().map(|(_, bytes)| bytes.as_slice());
        let stored = StoredState { records, snapshots: &[] };
        process.machine = Some(
            <TestNode as DurableMachine>::restore(&config, self.seed, self.now, stored)
                .expect("its own records"),
        );
        self.drain(at);
    }

    fn begin(&mut self, participants: &[(u64, Behavior)]) -> Option<TxId> {
        let write_set = participants.iter().map(|&(node, _)| (NodeId::new(node), node as u32));
        let request = coordinator::Request::Begin(Transaction::of(write_set).expect("sound"));
        let machine = self.nodes[0].machine.as_mut()?;
        let ticket = machine.request(self.now, ByRole::Coordinator(request)).expect("there is room");
        let ByRole::Coordinator(coordinator::Ticket::Begun(tx)) = ticket else { panic!("it has begun") };
        for &(node, behavior) in participants {
            self.nodes[node as usize - 1].behaviors.insert(tx, behavior);
        }
        self.drain(0);
        Some(tx)
    }

    /// Runs until nothing is left to do, in bounded time.
    fn run(&mut self) {
        let end = self.now.after(Duration::from_secs(20));
        loop {
            while let Some(envelope) = self.wire.pop_front() {
                self.deliver(envelope);
            }
            let deadlines = self.nodes.iter().filter_map(|node| node.machine.as_ref()?.deadline());
            let returns = self.nodes.iter().filter_map(|node| node.restarts_at);
            let ponders =
                self.nodes.iter().flat_map(|node| node.application.pending_votes.iter().map(|(at, _)| *at));
            let later = self.delayed.iter().map(|(at, _)| *at);
            let Some(next) = deadlines.chain(returns).chain(ponders).chain(later).min() else { return };
            assert!(next < end, "it does not come to an end: {}", self.describe());
            self.now = self.now.max(next);
            self.on_time();
        }
    }

    /// Processes everything that is due.
    fn on_time(&mut self) {
        for at in 0..self.nodes.len() {
            if self.nodes[at].restarts_at.is_some_and(|returns| returns <= self.now) {
                self.start(at);
            }
        }
        let (due, later) = std::mem::take(&mut self.delayed).into_iter().partition(|(at, _)| *at <= self.now);
        self.delayed = later;
        self.wire.extend(Vec::into_iter(due).map(|(_, envelope)| envelope));
        for at in 0..self.nodes.len() {
            let now = self.now;
            let requests = self.nodes[at].application.due_votes(now);
            if let Some(machine) = &mut self.nodes[at].machine {
                for tx in requests {
                    if machine
                        .request(now, ByRole::Participant(participant::Request::VotePrepared(tx)))
                        .is_ok()
                    {
                        self.history.prepared.insert((at, tx));
                    }
                }
                machine.handle(now, Input::Wake);
            }
            self.drain(at);
        }
    }

    fn deliver(&mut self, envelope: Envelope) {
        let to = envelope.to;
        if self.nodes[to].machine.is_none() {
            return;
        }
        match self.fault_point(to, true, "before a message is delivered") {
            Ok(()) => {}
            Err(Fault::DuplicateAfter(after)) if after.is_zero() => self.wire.push_front(envelope.clone()),
            Err(Fault::DuplicateAfter(after)) => self.delayed.push((self.now.after(after), envelope.clone())),
            Err(Fault::DuplicateAtTheEnd) => self.duplicates_at_the_end.push(envelope.clone()),
            Err(Fault::Delay) => return self.delayed.push((self.now.after(DELAY), envelope)),
            Err(Fault::Drop) => return,
            Err(crash @ Fault::Crash { .. }) => return self.crash(to, crash),
        }
        let message = TestNode::decode_message(&envelope.bytes).expect("its own messages");
        if let Some(machine) = &mut self.nodes[to].machine {
            let from = NodeId::new(envelope.from as u64 + 1);
            machine.handle(self.now, Input::Message { from, message });
        }
        match self.fault_point(to, false, "after a message is delivered") {
            Ok(()) => self.drain(to),
            Err(fault) => self.crash(to, fault),
        }
    }

    fn crash(&mut self, at: usize, fault: Fault) {
        let Fault::Crash { keeps_unsynced, is_long_outage } = fault else { panic!("{fault:?} of a node") };
        if keeps_unsynced {
            self.sync(at);
        }
        let process = &mut self.nodes[at];
        process.machine = None;
        process.unsynced.clear();
        process.application.locked.clear();
        process.application.pending_votes.clear();
        if is_long_outage {
            process.restarts_at = Some(self.now.after(OUTAGE));
        } else {
            self.start(at);
        }
    }

    fn sync(&mut self, at: usize) {
        let process = &mut self.nodes[at];
        for (group, is_restart, bytes) in process.unsynced.drain(..) {
            if is_restart {
                process.durable.retain(|(of, _)| *of != group);
            }
            process.durable.push((group, bytes));
        }
    }

    /// Processes all outputs of a node.
    fn drain(&mut self, at: usize) {
        let Some(mut machine) = self.nodes[at].machine.take() else { return };
        match self.execute_outputs(at, &mut machine) {
            Ok(()) => self.nodes[at].machine = Some(machine),
            Err(fault) => self.crash(at, fault),
        }
    }

    fn execute_outputs(&mut self, at: usize, machine: &mut TestNode) -> FaultResult {
        loop {
            let (mut requests, mut pending_writes) = (Vec::new(), Vec::new());
            while let Some(output) = machine.poll() {
                match output {
                    Output::Save(write) => {
                        self.fault_point(at, false, "before a write")?;
                        let (record, pending) = write.split();
                        let mut bytes = Vec::new();
                        TestNode::encode_record(&record, &mut bytes).expect("a vector has no limit");
                        let is_restart =
                            matches!(TestNode::record_kind(&record), RecordKind::Checkpoint { .. });
                        self.nodes[at].unsynced.push((TestNode::record_group(&record), is_restart, bytes));
                        pending_writes.push(pending);
                        self.fault_point(at, false, "after a write")?;
                    }
                    Output::Send { to, message } => {
                        if let Message::Vote { tx, vote: Vote::Prepared(_) | Vote::ReadOnly, .. } = message
                            && self.nodes[at].application.locked.contains(&tx)
                        {
                            self.history.undecided_votes.insert((at, tx));
                        }
                        let mut bytes = Vec::new();
                        TestNode::encode_message(&message, &mut bytes).expect("a vector has no limit");
                        self.wire.push_back(Envelope { from: at, to: to.get() as usize - 1, bytes });
                        self.fault_point(at, false, "after a message is sent")?;
                    }
                    Output::Event(ByRole::Coordinator(coordinator::Event::Ended { tx, outcome, .. })) => {
                        let before = self.history.outcomes.insert(tx, outcome);
                        assert_eq!(before, None, "each transaction has one outcome");
                        self.fault_point(at, false, "after an outcome")?;
                    }
                    Output::Event(ByRole::Coordinator(event)) => panic!("{event:?}"),
                    Output::Event(ByRole::Participant(event)) => {
                        requests.extend(self.on_event(at, &event)?);
                        self.fault_point(at, false, "after an event")?;
                    }
                }
            }
            if pending_writes.is_empty() && requests.is_empty() {
                return Ok(());
            }
            self.sync_and_acknowledge(at, machine, pending_writes)?;
            for request in requests {
                if machine.request(self.now, ByRole::Participant(request)).is_ok()
                    && let participant::Request::VotePrepared(tx) | participant::Request::VoteReadOnly(tx) =
                        request
                {
                    self.history.prepared.insert((at, tx));
                }
                self.fault_point(at, false, "after the application has spoken")?;
            }
        }
    }

    fn sync_and_acknowledge(
        &mut self,
        at: usize,
        machine: &mut TestNode,
        pending_writes: Vec<Pending>,
    ) -> FaultResult {
        if pending_writes.is_empty() {
            return Ok(());
        }
        self.sync(at);
        self.fault_point(at, false, "before a receipt")?;
        pending_writes
            .into_iter()
            .for_each(|pending| machine.handle(self.now, Input::Saved(pending.assert_durable())));
        Ok(())
    }

    fn on_event(
        &mut self,
        at: usize,
        event: &participant::Event<'_, u32>,
    ) -> Result<Option<participant::Request>, Fault> {
        use participant::{Event, Request};
        let now = self.now;
        let Process { application, behaviors, .. } = &mut self.nodes[at];
        Ok(match *event {
            Event::Prepare { tx, .. } if application.applied.contains(&tx) => Some(Request::Acknowledge(tx)),
            Event::Prepare { tx, .. } => {
                application.locked.insert(tx);
                match behaviors[&tx] {
                    Behavior::Writes => Some(Request::VotePrepared(tx)),
                    Behavior::Reads => Some(Request::VoteReadOnly(tx)),
                    Behavior::WritesAfterMillis(duration_millis) => {
                        application
                            .pending_votes
                            .push((now.after(Duration::from_millis(duration_millis)), tx));
                        None
                    }
                    Behavior::VotesAbort => {
                        application.locked.remove(&tx);
                        Some(Request::VoteAbort(tx))
                    }
                }
            }
            Event::ReacquireLocks { tx, .. } => {
                application.locked.insert(tx);
                None
            }
            Event::Recovered => {
                let open = self.history.undecided_votes.iter().filter(|(node, _)| *node == at);
                for (_, tx) in open {
                    assert!(application.locked.contains(tx), "a voter keeps its locks: {}", self.describe());
                }
                None
            }
            Event::Decision { tx, commit, .. } => {
                self.history.undecided_votes.remove(&(at, tx));
                if behaviors[&tx] != Behavior::Reads {
                    self.history.decisions.entry((at, tx)).or_default().insert(commit);
                }
                application.locked.remove(&tx);
                if !commit {
                    return Ok(None);
                }
                self.fault_point(at, false, "before the application does it")?;
                self.nodes[at].application.applied.insert(tx);
                self.fault_point(at, false, "after the application did it")?;
                Some(Request::Acknowledge(tx))
            }
            Event::HeuristicMixed { .. } => panic!("there is no heuristic decision"),
        })
    }

    fn check(&self, tx: TxId, participants: &[(u64, Behavior)]) {
        let decisions: BTreeSet<bool> = self
            .history
            .decisions
            .iter()
            .filter(|((_, of), _)| *of == tx)
            .flat_map(|(_, reported)| reported)
            .copied()
            .collect();
        assert!(decisions.len() <= 1, "all decide the same, once and for all: {}", self.describe());
        let writers = participants.iter().filter(|(_, behavior)| *behavior != Behavior::Reads);
        let did: BTreeSet<bool> = writers
            .map(|&(node, _)| self.nodes[node as usize - 1].application.applied.contains(&tx))
            .collect();
        assert!(did.len() <= 1, "all do it, or none: {}", self.describe());
        let is_done = did.contains(&true);
        if is_done {
            let all = participants
                .iter()
                .all(|&(node, _)| self.history.prepared.contains(&(node as usize - 1, tx)));
            assert!(all, "a commit needs all votes: {}", self.describe());
        }
        match self.history.outcomes.get(&tx) {
            Some(Outcome::Committed) => {
                assert!(is_done || did.is_empty(), "a committed transaction is applied: {}", self.describe());
            }
            Some(Outcome::Aborted(_)) => {
                assert!(!is_done, "an aborted transaction is not applied: {}", self.describe())
            }
            Some(Outcome::Unknown) | None => {}
        }
        if self.faults.is_empty() {
            let cause = participants.iter().find_map(|&(node, manner)| match manner {
                Behavior::VotesAbort => Some(AbortReason::VotedAbort(NodeId::new(node))),
                Behavior::WritesAfterMillis(200..) => Some(AbortReason::TimedOut),
                Behavior::Writes | Behavior::Reads | Behavior::WritesAfterMillis(_) => None,
            });
            let expected = cause.map_or(Outcome::Committed, Outcome::Aborted);
            assert_eq!(self.history.outcomes.get(&tx), Some(&expected));
        }
    }

    fn check_empty(&self) {
        for node in &self.nodes {
            let machine = node.machine.as_ref().expect("all came back");
            assert_eq!(machine.coordinator().transactions().count(), 0, "{}", self.describe());
            assert_eq!(machine.participant().transactions().count(), 0, "{}", self.describe());
            assert_eq!(node.application.locked.len(), 0, "nothing is held for ever: {}", self.describe());
        }
    }

    fn describe(&self) -> String {
        let faults: String = (self.faults.iter())
            .filter_map(|(at, fault)| {
                let FaultPoint { node, description, .. } = self.fault_points.get(*at)?;
                Some(format!("{description}, node {}, point {at}: {fault:?}\n", node + 1))
            })
            .collect();
        let done: Vec<_> = self.nodes.iter().map(|node| &node.application.applied).collect();
        format!("{:?}\n{faults}{:?}\ndone {done:?}", self.scenario, self.history)
    }
}

impl Application {
    /// Votes that the application has ready.
    fn due_votes(&mut self, now: Instant) -> Vec<TxId> {
        let (due, ponders) = self.pending_votes.iter().partition(|(at, _)| *at <= now);
        self.pending_votes = ponders;
        Vec::into_iter(due).map(|(_, tx)| tx).collect()
    }
}
