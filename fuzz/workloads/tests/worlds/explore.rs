//! Searches of all schedules, within bounds that take seconds.

use quorate::{DurableMachine, NodeId, Position};
use quorate_sim::explore::{Bounds, ExploredWorkload, RequestKind, SearchReport, search};
use quorate_sim::{At, Check, Workload, WorkloadContext, ensure};
use quorate_workloads::raft::{Machine, Proposals};
use quorate_workloads::{SimulatedMachine, three_phase};
use std::panic::{UnwindSafe, catch_unwind};

const BOUNDS: Bounds<'_> = Bounds {
    nodes: 3,
    timeouts: 1,
    requests: &[RequestKind::Write],
    setup: None,
    restarts: 0,
    duplicates: false,
    pre_vote: false,
    max_states: 100_000,
};

fn search_machine(name: &str, bounds: Bounds<'_>) -> SearchReport {
    let machine = SimulatedMachine::by_name(name).expect("the machine exists");
    let search = machine.search.expect("it can be explored");
    search(bounds, &mut |_, _| {}).expect("it accepts the requests")
}

fn assert_holds(machine: &str, bounds: Bounds<'_>) {
    let report = search_machine(machine, bounds);
    assert!(report.counterexample.is_none(), "{machine}: {}", report.counterexample.unwrap());
    assert!(report.is_complete, "{machine} has more than {} states within {bounds:?}", report.states);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn no_schedule_violates_an_invariant() {
    for machine in ["raft", "commit"] {
        assert_holds(machine, BOUNDS);
        assert_holds(machine, Bounds { duplicates: true, ..BOUNDS });
        assert_holds(machine, Bounds { requests: &[], restarts: 1, ..BOUNDS });
        assert_holds(machine, Bounds { nodes: 2, timeouts: 2, ..BOUNDS });
    }
    assert_holds("register", Bounds { timeouts: 0, restarts: 1, ..BOUNDS });
    assert_holds("register", Bounds { nodes: 2, timeouts: 2, ..BOUNDS });
    assert_holds("register", Bounds { nodes: 2, timeouts: 1, requests: &[RequestKind::Write; 2], ..BOUNDS });
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn no_schedule_with_read_only_participants_violates_an_invariant() {
    use RequestKind::{Other, Read};
    for request in [Read, Other("one-reader"), Other("one-writer")] {
        assert_holds("commit", Bounds { requests: &[request], restarts: 1, ..BOUNDS });
        assert_holds("commit", Bounds { requests: &[request], duplicates: true, ..BOUNDS });
    }
}

/// The only participant is the coordinator's node, or the other one of two.
#[test]
fn no_schedule_of_a_one_phase_commit_violates_an_invariant() {
    use RequestKind::{Other, Read, Write};
    let local = [Write, Read, Other("vote-no")].map(|request| (1, request));
    let remote = ["remote-write", "remote-read", "remote-vote-no"].map(|name| (2, Other(name)));
    for (nodes, request) in local.into_iter().chain(remote) {
        let bounds = Bounds { nodes, requests: &[request], ..BOUNDS };
        assert_holds("commit", Bounds { timeouts: 2, restarts: 2, ..bounds });
        let report =
            search_machine("commit", Bounds { restarts: 1, duplicates: true, max_states: 2_000, ..bounds });
        assert!(report.counterexample.is_none(), "{}", report.counterexample.unwrap());
        // The other two searches with duplicates end at the limit of states.
        assert!(report.is_complete || matches!(request, Other("remote-read" | "remote-vote-no")));
    }
}

/// The first search finds a stale read without the rule `raft.read.own-term`, and the last one finds a lost
/// entry without `raft.quorum.joint`.
#[test]
#[ignore = "slow: .ci/deep runs it"]
fn no_schedule_of_reads_snapshots_and_members_violates_an_invariant() {
    use RequestKind::{Join, Promote, Read, Snapshot, Write};
    let setup = Some(&[][..]);
    assert_holds("raft", Bounds { nodes: 2, requests: &[Write, Read], setup, ..BOUNDS });
    assert_holds("raft", Bounds { nodes: 2, requests: &[Snapshot], setup, restarts: 1, ..BOUNDS });
    assert_holds("members", Bounds { timeouts: 0, requests: &[Promote], setup: Some(&[Join]), ..BOUNDS });
}

#[test]
fn search_ends_at_its_limit_of_states() {
    let report = search_machine("raft", Bounds { max_states: 1_000, ..BOUNDS });
    assert!(!report.is_complete && (1_000..1_100).contains(&report.states), "{report:?}");
}

#[test]
fn three_phase_commit_splits_a_transaction() {
    let report = search_machine("three-phase", Bounds { timeouts: 3, ..BOUNDS });
    let counterexample = report.counterexample.expect("a node commits while another one aborts");
    assert_eq!(counterexample.broken.invariant, three_phase::SAME_DECISION);
    let replay = || counterexample.replay::<three_phase::Machine, three_phase::Transactions>();
    assert_violates(replay, three_phase::SAME_DECISION);
}

/// Checks that a script ends with this violation.
fn assert_violates(replay: impl FnOnce() + UnwindSafe, invariant: &str) {
    let panic = catch_unwind(replay).expect_err("the script ends with the violation");
    let text = panic.downcast_ref::<String>().expect("a formatted message");
    assert!(text.starts_with(&format!("failed: \"{invariant}\" does not hold")), "{text}");
}

/// A workload whose invariant is wrong: it holds until a node compacts its log. Contains the last applied
/// entry.
#[derive(Clone, Hash)]
struct NobodyCompacts(Position);

impl Workload<Machine> for NobodyCompacts {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> <Machine as DurableMachine>::Settings {
        Proposals::explored().settings(node, nodes)
    }

    fn after_step(&mut self, at: At, machine: &Machine) -> Check {
        self.0 = self.0.max(machine.applied());
        ensure(machine.snapshot().is_none(), "nobody compacts its log", || at.node.to_string())
    }
}

impl ExploredWorkload<Machine> for NobodyCompacts {
    const HAS_SYMMETRIC_NODES: bool = true;
    const IGNORED_FIELDS: &'static [&'static str] =
        &["incarnation", "foreign", "counters", "backlog", "stalls"];

    fn explored() -> Self {
        Self(Position::ORIGIN)
    }

    fn submit(
        &mut self,
        kind: RequestKind,
        _: u64,
        node: NodeId,
        context: &mut WorkloadContext<Machine>,
    ) -> bool {
        context.submit(node, 0, quorate::raft::Request::Compact { last_included: self.0, state: vec![0] });
        kind == RequestKind::Snapshot
    }
}

#[test]
fn shortest_schedule_is_a_script_that_repeats_the_violation() {
    let bounds = Bounds { requests: &[RequestKind::Snapshot], setup: Some(&[]), ..BOUNDS };
    let report = search::<Machine, NobodyCompacts>(bounds, &mut |_, _| {}).expect("it writes snapshots");
    let counterexample = report.counterexample.expect("a leader compacts its log");
    let begin = "\
let [a, b, c] = [1, 2, 3].map(NodeId::new);
let mut script = Script::by_step(3, NobodyCompacts::explored());
script.expire(a);
script.sync(a);
script.deliver(a, b, 0); // RequestVote { term: Term(1), ";
    let end = "\
script.submit(a, RequestKind::Snapshot, 1);
script.complete_snapshot_job(a);
script.complete_snapshot_job(a);
";
    let printed = counterexample.to_string();
    assert!(printed.contains(begin) && printed.ends_with(end), "{printed}");
    assert_violates(|| counterexample.replay::<Machine, NobodyCompacts>(), "nobody compacts its log");
}

#[test]
fn search_refuses_unknown_requests() {
    let search = SimulatedMachine::by_name("commit").and_then(|machine| machine.search).expect("it exists");
    let requests = &[RequestKind::Write, RequestKind::Join];
    let refused = search(Bounds { requests, ..BOUNDS }, &mut |_, _| {});
    assert_eq!(refused.err(), Some(RequestKind::Join));
}
