//! Protocols from textbooks: the schedules that split them, what they keep, and what they cost.

#[path = "../../examples/split_brain.rs"]
mod split_brain;

use quorate::paxos::register::{self, Registers};
use quorate::space::Heap;
use quorate::textbook::election::{Algorithm, Bully, BullyMessage, Elect, Election, Ring, RingMessage};
use quorate::textbook::paxos_commit::Vote;
use quorate::textbook::ricart_agrawala;
use quorate::textbook::ricart_agrawala::{Reason, RicartAgrawala, SilentPeer};
use quorate::textbook::three_phase::{self, Body, State, ThreePhase};
use quorate::two_phase::{self, ByRole, Transaction, coordinator, participant};
use quorate::{
    ClusterConfig, DurableMachine, Input, Instant, Machine, NodeId, Output, Rng, StoredState, TxId,
};
use quorate_sim::{At, Check, Faults, MicrosRange, ProcessFault, Script, Workload, WorkloadContext, World};
use quorate_workloads::election::Observers;
use quorate_workloads::mutex::Clients;
use quorate_workloads::three_phase::Transactions;
use split_brain::{leaders, split_election, split_transaction};
use std::cell::Cell;
use std::time::Duration;

type Space = Heap<5, 8>;

const A: NodeId = NodeId::new(1);
const B: NodeId = NodeId::new(2);
const C: NodeId = NodeId::new(3);
const SECOND: Duration = Duration::from_secs(1);

#[test]
fn partition_splits_a_transaction_in_three_phases() {
    assert_eq!(split_transaction(), [State::Committed, State::Committed, State::Aborted]);
}

/// The assumptions of three-phase commit: nodes crash, also between two messages, and the others notice it in
/// time.
#[test]
#[ignore = "slow: .ci/deep runs it"]
fn crashes_alone_do_not_split_a_transaction() {
    let faults = Faults {
        duration: 5 * SECOND,
        processes: vec![ProcessFault::Crash, ProcessFault::RestartStorm, ProcessFault::RestartAll],
        interval: MicrosRange::new(10_000, 1_000_000),
        ..Faults::none()
    };
    for (seed, nodes) in (0..60).zip([3, 4, 5].into_iter().cycle()) {
        let mut world = World::new(seed, nodes, faults.clone(), Transactions::new(seed));
        world.run().unwrap_or_else(|violation| panic!("{nodes} nodes: {violation}"));
    }
}

/// The coordinator crashes when it has reached only one of two nodes with the second phase. The other one
/// takes over, decides, and crashes before it can tell anyone.
#[test]
fn second_phase_is_finished_by_the_nodes_that_are_left() {
    type Machine = quorate_workloads::three_phase::Machine;
    let mut script = Script::<Machine, _>::new(3, Transactions::allowing_split(0));
    let state = |script: &Script<Machine, _>, node| script.machine(node).latest(A).map(|(_, state)| state);
    script.hold(|from, to, message| {
        (from, to, message.body) == (A, B, Body::PreCommit)
            || from == B && matches!(message.body, Body::Decision { .. })
    });
    script.request(A, 0, three_phase::Request::Begin);
    script.run_until(SECOND, |script| state(script, C) == Some(State::PreCommitted));
    assert_eq!(state(&script, B), Some(State::Prepared));
    script.crash(A);
    script.run_until(10 * SECOND, |script| state(script, B).is_some_and(|state| state.decision().is_some()));
    script.run_for(Duration::from_millis(10));
    script.crash(B);
    script.run_for(10 * SECOND);
    script.restart(B);
    assert_eq!([B, C].map(|node| state(&script, node)), [Some(State::Committed); 2]);
}

fn assert_partition_elects_two_leaders<A: Algorithm>() {
    let mut script = split_election::<A>();
    assert_eq!(leaders(&script), [3, 5].map(NodeId::new));
    script.heal();
    script.request(B, 0, Elect);
    script.run_for(5 * SECOND);
    assert_eq!(leaders(&script), [NodeId::new(5)]);
}

#[test]
fn partition_elects_two_leaders() {
    assert_partition_elects_two_leaders::<Bully>();
    assert_partition_elects_two_leaders::<Ring>();
}

#[test]
fn greatest_node_leads_after_the_faults() {
    fn run<A: Algorithm>(seed: u64, nodes: usize) {
        let workload = Observers::allowing_two_leaders(seed);
        let mut world = World::<quorate_workloads::election::Machine<A>, _>::random(seed, nodes, workload);
        world.run().unwrap_or_else(|violation| panic!("{nodes} nodes: {violation}"));
    }
    for (seed, nodes) in (0..60).zip([1, 2, 3, 5, 7].into_iter().cycle()) {
        run::<Bully>(seed, nodes);
        run::<Ring>(seed, nodes);
    }
}

/// On the ring, B learns that C leads, and cannot tell C. The next election ends nevertheless.
#[test]
fn election_succeeds_after_one_that_failed() {
    fn run<A: Algorithm>() {
        let mut script = Script::new(3, Observers::allowing_two_leaders(0));
        script.cut(B, C);
        script.run_for(5 * SECOND);
        script.uncut(B, C);
        script.request(A, 0, Elect);
        script.run_for(5 * SECOND);
        let leader =
            |node| Script::<quorate_workloads::election::Machine<A>, _>::machine(&script, node).leader();
        assert_eq!([A, B, C].map(leader), [Some(C); 3]);
    }
    run::<Bully>();
    run::<Ring>();
}

#[test]
fn silent_node_blocks_the_others_until_it_is_reported_gone() {
    let mut script = Script::<RicartAgrawala<Space>, _>::new(3, Meter::new(settings, |_| None));
    script.run_for(SECOND);
    // The others know the first start of C.
    script.request(C, 0, ricart_agrawala::Request::Acquire);
    script.run_for(SECOND);
    script.crash(C);
    script.request(A, 0, ricart_agrawala::Request::Acquire);
    script.run_for(100 * SECOND);
    assert_eq!(script.workload().events, [C]);
    let silent: Vec<_> = script.machine(A).silent_peers().collect();
    assert_eq!(silent, [SilentPeer { node: C, incarnation: 1, observer_incarnation: 1 }]);
    script.request(A, 0, ricart_agrawala::Request::Gone(silent[0]));
    script.run_for(SECOND);
    assert_eq!(script.workload().events, [C, A]);
}

/// A waits for C, and B has agreed to that. Then B requests the resource too, also after a restart that has
/// made it forget its agreement.
#[test]
fn node_does_not_overtake_a_request_that_it_has_agreed_to() {
    for restarts in [false, true] {
        let mut script = Script::<quorate_workloads::mutex::Machine, _>::new(3, Clients::new(0));
        for _ in 0..3 {
            script.request(A, 0, ricart_agrawala::Request::Acquire);
            script.run_for(SECOND);
            script.request(A, Clients::RELEASE, ricart_agrawala::Request::Release);
        }
        script.hold(|from, to, _| (from, to) == (C, A));
        script.request(A, 0, ricart_agrawala::Request::Acquire);
        script.run_for(SECOND);
        if restarts {
            script.crash(B);
            script.restart(B);
        }
        script.request(B, 0, ricart_agrawala::Request::Acquire);
        script.run_for(SECOND);
        assert_eq!(script.workload().holder(), restarts.then_some(B));
        script.stop_holding();
        script.release(|_, _, _| true);
        // The workload checks that there is one holder.
        script.run_for(SECOND);
        assert_eq!(script.workload().holder(), Some(if restarts { B } else { A }));
    }
}

/// A repeats its request, so C replies several times. The later replies arrive when A waits again, and C
/// holds the resource.
#[test]
fn late_reply_is_no_agreement_to_the_next_request() {
    let mut script = Script::<quorate_workloads::mutex::Machine, _>::new(3, Clients::new(0));
    script.run_for(SECOND);
    script.hold(|from, to, _| (from, to) == (C, A));
    script.request(A, 0, ricart_agrawala::Request::Acquire);
    script.run_for(SECOND);
    script.stop_holding();
    let is_first = Cell::new(true);
    assert_eq!(script.release(|_, _, _| is_first.replace(false)), 1);
    script.run_for(SECOND);
    script.request(A, Clients::RELEASE, ricart_agrawala::Request::Release);
    script.request(C, 0, ricart_agrawala::Request::Acquire);
    script.run_for(SECOND);
    script.request(A, 0, ricart_agrawala::Request::Acquire);
    assert!(script.release(|_, _, _| true) > 0);
    // The workload checks that there is one holder.
    script.run_for(SECOND);
    assert_eq!(script.workload().holder(), Some(C));
}

/// A start whose record is lost has the same number as the next one. Both wait for a peer that is down; a
/// report for the first must not count for the second.
#[test]
fn start_is_hidden_until_it_is_durable() {
    let mut script = Script::<RicartAgrawala<Space>, _>::new(2, Meter::new(settings, |_| None));
    script.crash(A);
    script.crash(B);
    script.hold_syncs(A);
    script.restart(A);
    script.request(A, 0, ricart_agrawala::Request::Acquire);
    script.run_for(SECOND);
    assert_eq!(script.machine(A).silent_peers().count(), 0);
    script.release_syncs(A);
    script.run_for(SECOND);
    assert_eq!(script.machine(A).silent_peers().count(), 1);
}

/// A report that C has stopped arrives after C has restarted, and A too. Meanwhile A has agreed to a request
/// of C.
#[test]
fn late_report_does_not_exclude_a_restarted_node() {
    let mut script = Script::<RicartAgrawala<Space>, _>::new(3, Meter::new(settings, |_| None));
    script.crash(C);
    script.request(A, 0, ricart_agrawala::Request::Acquire);
    script.run_for(SECOND);
    let silent = script.machine(A).silent_peers().next().expect("A waits for C");
    script.crash(A);
    script.restart(A);
    script.restart(C);
    script.request(C, 0, ricart_agrawala::Request::Acquire);
    script.run_for(SECOND);
    script.crash(A);
    script.restart(A);
    script.request(A, 0, ricart_agrawala::Request::Acquire);
    script.request(A, 0, ricart_agrawala::Request::Gone(silent));
    script.run_for(SECOND);
    assert_eq!(script.workload().events, [C]);
    let refusals = &script.workload().refusals;
    assert!(matches!(refusals.as_slice(), [ricart_agrawala::Refusal { reason: Reason::Outdated, .. }]));
}

/// Checks both directions of the encoding.
fn assert_bytes<M: DurableMachine>(message: &M::Message<'_>, golden: &[u8]) {
    let (mut bytes, mut again) = (Vec::new(), Vec::new());
    M::encode_message(message, &mut bytes).expect("a vector grows");
    M::encode_message(&M::decode_message(golden).expect("a message"), &mut again).expect("a vector grows");
    assert_eq!((bytes.as_slice(), again.as_slice()), (golden, golden));
}

/// The tables of `docs/internals/reference/wire-format.md` and `docs/internals/reference/record-formats.md`.
/// A change here is a change of the format, and needs a new `codec::VERSION`.
#[test]
fn messages_and_records_have_golden_bytes() {
    let tx = TxId { coordinator: B, number: 300 };
    for (body, golden) in [
        (Body::Prepare, &[2, 0xAC, 2, 0][..]),
        (Body::StateRequest, &[2, 0xAC, 2, 1]),
        (Body::PreCommit, &[2, 0xAC, 2, 2]),
        (Body::Decision { commit: true }, &[2, 0xAC, 2, 3, 1]),
        (Body::State(State::Voting), &[2, 0xAC, 2, 4, 0]),
        (Body::State(State::Aborted), &[2, 0xAC, 2, 4, 5]),
    ] {
        assert_bytes::<ThreePhase<Space>>(&three_phase::Message { tx, body }, golden);
    }
    for (message, golden) in
        [(BullyMessage::Election, 0), (BullyMessage::Answer, 1), (BullyMessage::Leader, 2)]
    {
        assert_bytes::<Election<Bully, Space>>(&message, &[golden]);
    }
    let id = NodeId::new(300);
    assert_bytes::<Election<Ring, Space>>(&RingMessage::Received, &[0]);
    assert_bytes::<Election<Ring, Space>>(&RingMessage::Election(id), &[1, 0xAC, 2]);
    assert_bytes::<Election<Ring, Space>>(&RingMessage::Leader(id), &[2, 0xAC, 2]);
    for (body, golden) in [
        (ricart_agrawala::Body::Request { clock: 7 }, &[0xAC, 2, 0, 7][..]),
        (ricart_agrawala::Body::Reply { incarnation: 3, clock: 7 }, &[0xAC, 2, 1, 3, 7]),
    ] {
        assert_bytes::<RicartAgrawala<Space>>(&ricart_agrawala::Message { incarnation: 300, body }, golden);
    }
    let record = |fields: &[u8]| [&[2, 1, 133, 188, 160, 153, 10], fields].concat();
    assert_eq!(first_record::<RicartAgrawala<Space>>(ricart_agrawala::Request::Acquire), record(&[1]));
    assert_eq!(first_record::<ThreePhase<Space>>(three_phase::Request::Begin), record(&[1, 1, 0, 5, 0, 5]));
}

fn new_node<M: DurableMachine<Settings = ClusterConfig<Space>>>() -> M {
    let stored = StoredState { records: std::iter::empty(), snapshots: &[] };
    M::restore(&settings(A, &[A, B, C]), 7, Instant::default(), stored).expect("valid settings")
}

fn first_record<M: DurableMachine<Settings = ClusterConfig<Space>>>(request: M::Request) -> Vec<u8> {
    let mut node = new_node::<M>();
    assert!(node.request(Instant::default(), request).is_ok());
    let Some(Output::Save(write)) = node.poll() else { panic!("the node saves first") };
    let mut bytes = Vec::new();
    M::encode_record(write.record(), &mut bytes).expect("a vector grows");
    bytes
}

/// Messages that no correct node sends are dropped or harmless.
#[test]
fn forged_messages_cause_no_panic() {
    fn run<M: DurableMachine<Settings = ClusterConfig<Space>>>() {
        let (mut node, mut rng, mut handled) = (new_node::<M>(), Rng::new(7), 0);
        for step in 0..50_000 {
            let now = Instant::from_micros(step * 1_000);
            let bytes: Vec<u8> = (0..rng.below(7)).map(|_| rng.below(6) as u8).collect();
            if let Ok(message) = M::decode_message(&bytes) {
                node.handle(now, Input::Message { from: NodeId::new(rng.below(5)), message });
                handled += 1;
            }
            loop {
                let receipt = match node.poll() {
                    None => break,
                    Some(Output::Save(write)) => write.split().1.assert_durable(),
                    Some(Output::Snapshot(_)) => unreachable!("this protocol has no snapshots"),
                    Some(Output::Send { .. } | Output::Event(_)) => continue,
                };
                node.handle(now, Input::Saved(receipt));
            }
        }
        assert!(handled > 1_000, "only {handled} messages");
    }
    run::<ThreePhase<Space>>();
    run::<Election<Bully, Space>>();
    run::<Election<Ring, Space>>();
    run::<RicartAgrawala<Space>>();

    let mut node = new_node::<RicartAgrawala<Space>>();
    let message =
        ricart_agrawala::Message { incarnation: 1, body: ricart_agrawala::Body::Request { clock: u64::MAX } };
    node.handle(Instant::default(), Input::Message { from: B, message });
    assert!(node.request(Instant::default(), ricart_agrawala::Request::Acquire).is_ok());
}

/// Answers each event at once, and counts. It has no invariants.
struct Meter<M: DurableMachine> {
    settings: fn(NodeId, &[NodeId]) -> M::Settings,
    answer: for<'a> fn(M::Event<'a>) -> Option<M::Request>,
    messages: usize,
    syncs: usize,
    /// The nodes that had an event, in order.
    events: Vec<NodeId>,
    /// Time of the last event at the first node.
    last_event: Instant,
    refusals: Vec<M::Refusal>,
}

impl<M: DurableMachine> Meter<M> {
    fn new(
        settings: fn(NodeId, &[NodeId]) -> M::Settings,
        answer: for<'a> fn(M::Event<'a>) -> Option<M::Request>,
    ) -> Self {
        let (events, last_event, refusals) = (Vec::new(), Instant::default(), Vec::new());
        Self { settings, answer, messages: 0, syncs: 0, events, last_event, refusals }
    }
}

impl<M: DurableMachine + 'static> Workload<M> for Meter<M> {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> M::Settings {
        (self.settings)(node, nodes)
    }

    fn on_submitted(
        &mut self,
        _: At,
        _: u64,
        answer: quorate_sim::SubmitResult<M>,
        _: &mut WorkloadContext<M>,
    ) -> Check {
        if let quorate_sim::SubmitResult::Refused(refusal) = answer {
            self.refusals.push(refusal);
        }
        Ok(())
    }

    fn on_sent(&mut self, _: At, _: NodeId, _: &M::Message<'_>) -> Check {
        self.messages += 1;
        Ok(())
    }

    fn on_durable(&mut self, _: At, _: usize) -> Check {
        self.syncs += 1;
        Ok(())
    }

    fn on_event(&mut self, at: At, event: M::Event<'_>, context: &mut WorkloadContext<M>) -> Check {
        self.events.push(at.node);
        if at.node == A {
            self.last_event = at.now;
        }
        if let Some(request) = (self.answer)(event) {
            context.submit(at.node, 0, request);
        }
        Ok(())
    }
}

fn settings(node: NodeId, nodes: &[NodeId]) -> ClusterConfig<Space> {
    ClusterConfig::new(node, nodes, Duration::from_millis(100))
}

/// Messages, syncs, and microseconds until the first node has its last event. The second request counts,
/// because the first one also reserves numbers.
fn measure<M: DurableMachine + 'static>(
    nodes: usize,
    meter: Meter<M>,
    request: impl Fn() -> M::Request,
) -> (usize, usize, u64) {
    let mut script = Script::new(nodes, meter);
    script.run_for(10 * SECOND);
    script.request(A, 0, request());
    script.run_for(10 * SECOND);
    let (begin, before) = (script.now(), (script.workload().messages, script.workload().syncs));
    script.request(A, 0, request());
    script.run_for(10 * SECOND);
    let after = script.workload();
    let micros = after.last_event.since(begin).as_micros() as u64;
    (after.messages - before.0, after.syncs - before.1, micros)
}

type TwoPhase = two_phase::TwoPhase<u32, Space>;

/// Votes yes, and applies the decision.
fn take_part(event: <TwoPhase as Machine>::Event<'_>) -> Option<<TwoPhase as Machine>::Request> {
    Some(ByRole::Participant(match event {
        ByRole::Participant(participant::Event::Prepare { tx, .. }) => participant::Request::VotePrepared(tx),
        ByRole::Participant(participant::Event::Decision { tx, .. }) => participant::Request::Acknowledge(tx),
        _ => return None,
    }))
}

fn vote_yes(event: three_phase::Event) -> Option<three_phase::Request> {
    match event {
        three_phase::Event::Prepare(tx) => Some(three_phase::Request::Vote { tx, commit: true }),
        three_phase::Event::Decided { .. } => None,
    }
}

/// The table of `docs/protocols/reference/two-phase-commit.md`. A message takes 1 ms and a sync 0.2 ms.
#[test]
fn atomic_commit_costs() {
    let two_phase = measure(4, Meter::<TwoPhase>::new(two_phase::Config::new, take_part), || {
        let transaction = Transaction::of([2, 3, 4].map(|node| (NodeId::new(node), 7)));
        ByRole::Coordinator(coordinator::Request::Begin(transaction.expect("three nodes")))
    });
    let meter = Meter::<ThreePhase<Space>>::new(settings, vote_yes);
    let three_phase = measure(4, meter, || three_phase::Request::Begin);
    // The coordinator writes the votes of all four nodes.
    let transaction = Cell::new(0);
    let meter = Meter::<Registers<Vote, Space, 1>>::new(register::Config::new, |_| None);
    let register = measure(4, meter, || {
        transaction.set(transaction.get() + 1);
        let change = Vote::Yes { transaction: transaction.get(), participants: 0b1111, all: 0b1111 };
        register::Request::Change { register: 0, change }
    });
    println!("form          messages  syncs  microseconds");
    for (form, (messages, syncs, micros)) in
        [("two phases", two_phase), ("three phases", three_phase), ("register", register)]
    {
        println!("{form:12} {messages:9} {syncs:6} {micros:13}");
    }
    assert_eq!(two_phase, (12, 7, 2_400));
    assert_eq!(three_phase, (18, 8, 4_600));
    assert_eq!(register, (6, 4, 2_200));
}

/// The numbers of `docs/protocols/reference/elections.md` and `docs/protocols/reference/mutual-exclusion.md`.
#[test]
fn elections_and_mutual_exclusion_cost() {
    fn election<A: Algorithm>() -> usize {
        measure::<Election<A, Space>>(5, Meter::new(settings, |_| None), || Elect).0
    }
    let mutex = measure::<RicartAgrawala<Space>>(
        5,
        Meter::new(settings, |_| Some(ricart_agrawala::Request::Release)),
        || ricart_agrawala::Request::Acquire,
    );
    println!("5 nodes: bully {}, ring {}, mutex {mutex:?}", election::<Bully>(), election::<Ring>());
    assert_eq!((election::<Bully>(), election::<Ring>()), (36, 28));
    assert_eq!(mutex, (8, 0, 2_000));
}
