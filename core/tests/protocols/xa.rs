//! Schedules of `xa` that whole nodes seldom or never reach, and its bytes. `quorate-sim --workload xa` has
//! the rest.

use quorate::two_phase::xa::{
    Abort, Begin, Call, Command, Coordinator, Decision, Failure, Incarnation, Limits, Outcome, Participant,
    Rejection, Reply, Report,
};
use quorate::{ClusterId, CommandIndex, EntryMeta, Instant, NodeId, State, Timestamp, TxId, WallTime, codec};
use std::time::Duration;

const LIMITS: Limits = Limits { branches: 2, outcomes: 1 };
const NOW: Instant = Instant::from_micros(0);
const A: Incarnation = incarnation(1, 1);
const B: Incarnation = incarnation(1, 2);

const fn incarnation(cluster: u64, node: u64) -> Incarnation {
    Incarnation { cluster: ClusterId::new(cluster), node: NodeId::new(node), process: 7 }
}

const fn tx(number: u64) -> TxId {
    TxId { coordinator: NodeId::new(7), number }
}

fn begin(number: u64, key: &str, repeats: Option<u64>) -> Command {
    let writes = vec![("a".into(), "+".into()), ("b".into(), "-".into())];
    Command::Begin(Begin { tx: tx(number), key: Some(key.into()), repeats: repeats.map(tx), writes })
}

/// A coordinator with the resources "a" and "b", and the participant of "a".
struct World {
    coordinator: Coordinator,
    index: u64,
    participant: Participant,
}

impl World {
    /// Transaction 1 has begun, with the key "k".
    fn new() -> Self {
        let participant = Participant::new("a".into(), 7, LIMITS, Duration::from_secs(1));
        let mut world = Self { coordinator: Coordinator::default(), index: 0, participant };
        world.register(A, "a");
        world.register(B, "b");
        assert_eq!(world.apply(begin(1, "k", None)), Ok(Some(tx(1))));
        world
    }

    fn apply(&mut self, command: Command) -> Reply {
        self.index += 1;
        self.coordinator.apply(EntryMeta::new(CommandIndex::new(self.index), Timestamp::default()), &command)
    }

    fn register(&mut self, incarnation: Incarnation, address: &str) {
        assert_eq!(self.apply(Command::Register(incarnation, address.into(), LIMITS)), Ok(None));
    }

    fn report(&mut self, from: &[Incarnation], number: u64, report: Report) {
        for incarnation in from {
            assert_eq!(
                self.apply(Command::Report(*incarnation, vec![(tx(number), report.clone())])),
                Ok(None)
            );
        }
    }

    fn resolve(&mut self, number: u64, decision: Decision) {
        assert_eq!(self.apply(Command::Resolve(tx(number), decision, Vec::new())), Ok(None));
    }

    /// Lets the participant take a turn in which its calls succeed, and returns them. Its listings hang.
    fn turn(&mut self) -> Vec<Call> {
        self.participant.observe(NOW, Some((A.cluster, A.node)), &self.coordinator);
        let calls =
            Vec::from_iter(self.participant.calls(NOW).into_iter().filter(|call| *call != Call::List));
        for call in &calls {
            let (Call::Prepare(tx, _) | Call::End(tx, _)) = call else { continue };
            self.participant.on_result(NOW, *tx, Ok(()));
        }
        self.participant.command(NOW).map(|command| self.apply(command));
        calls
    }

    /// The resources at which a transaction is pending, and those at which it is mixed.
    fn waits_for(&self, number: u64) -> [String; 2] {
        let status = self.coordinator.status(tx(number), WallTime::default()).expect("it is known");
        [status.pending.concat(), status.mixed.concat()]
    }
}

#[test]
fn new_cluster_doubts_what_the_old_one_had_not_decided() {
    let mut world = World::new();
    world.coordinator.doubt_decisions_after(CommandIndex::new(world.index));
    world.register(incarnation(2, 3), "a");
    world.report(&[incarnation(2, 3)], 1, Report::Overdue);
    assert_eq!(world.coordinator.outcome(tx(1)), Some(&Outcome::InDoubt));
    assert_eq!(world.apply(begin(2, "k", Some(1))), Ok(Some(tx(1))));
    assert_eq!(world.apply(begin(3, "other", None)), Err(Rejection::Unavailable("b".into())));
}

#[test]
fn new_cluster_doubts_each_decision_that_is_not_known_to_be_committed() {
    let decisions: [fn(&mut World); 5] = [
        |world| world.report(&[B], 1, Report::Prepared),
        |world| world.report(&[B], 1, Report::Refused(Failure::new("no", None))),
        |world| world.report(&[A], 1, Report::Overdue),
        |world| world.register(Incarnation { process: 8, ..B }, "b"),
        |world| world.resolve(1, Decision::Abort),
    ];
    for decide in decisions {
        let mut world = World::new();
        world.report(&[A], 1, Report::Prepared);
        decide(&mut world);
        world.coordinator.doubt_decisions_after(CommandIndex::new(world.index));
        assert!(world.coordinator.outcome(tx(1)).and_then(Outcome::decision).is_some());

        world.coordinator.doubt_decisions_after(CommandIndex::new(world.index - 1));
        assert_eq!(world.coordinator.outcome(tx(1)), Some(&Outcome::InDoubt));
        assert_eq!(world.turn(), []);
        assert_eq!(world.apply(begin(2, "k", Some(1))), Ok(Some(tx(1))));

        // The decision of an operator may be lost with the next cluster.
        world.resolve(1, Decision::Commit);
        world.coordinator.doubt_decisions_after(CommandIndex::new(world.index - 1));
        assert_eq!(world.coordinator.outcome(tx(1)), Some(&Outcome::InDoubt));
    }
}

#[test]
fn doubt_without_a_branch_is_kept_and_listed_until_it_is_decided() {
    let listed = |world: &World| world.participant.in_doubt(NOW, WallTime::default(), &world.coordinator);
    let mut world = World::new();
    for number in [8, 9] {
        world.report(&[A], number, Report::Found);
        world.report(&[A], number, Report::Ended);
    }
    assert_eq!(Vec::from_iter(listed(&world).iter().map(|status| status.id)), [tx(8), tx(9)]);

    world.resolve(8, Decision::Abort);
    world.resolve(9, Decision::Commit);
    assert_eq!(listed(&world), []);
    assert_eq!(world.coordinator.outcome(tx(8)), None, "only one outcome is kept");
}

#[test]
fn prepare_of_an_aborted_transaction_is_cancelled_and_then_undone() {
    for result in [Ok(()), Err(Failure::new("cancelled", None))] {
        let mut world = World::new();
        world.participant.observe(NOW, Some((A.cluster, A.node)), &world.coordinator);
        assert_eq!(world.participant.calls(NOW), [Call::Prepare(tx(1), "+".into()), Call::List]);
        world.resolve(1, Decision::Abort);
        assert_eq!([world.turn(), world.turn()], [vec![Call::Cancel(tx(1))], vec![]]);
        world.participant.on_result(NOW, tx(1), result);
        assert_eq!(world.turn(), [Call::End(tx(1), Decision::Abort)]);
    }
}

#[test]
fn delayed_begin_does_not_run_a_key_after_its_abort() {
    let mut world = World::new();
    world.resolve(1, Decision::Abort);
    assert_eq!(world.apply(begin(2, "k", None)), Err(Rejection::Aborted(tx(1))));
    assert_eq!(world.apply(begin(3, "k", Some(1))), Ok(Some(tx(3))));
    world.resolve(3, Decision::Abort);
    assert_eq!(world.apply(begin(4, "k", Some(1))), Err(Rejection::Aborted(tx(3))));
}

#[test]
fn key_outlasts_the_record_of_its_aborted_transaction() {
    let mut world = World::new();
    world.resolve(1, Decision::Abort);
    world.report(&[A, B], 1, Report::Ended);
    assert_eq!(world.apply(begin(2, "k", Some(1))), Ok(Some(tx(2))));
    world.report(&[A, B], 2, Report::Prepared);
    world.report(&[A, B], 2, Report::Ended);

    assert_eq!(world.coordinator.outcome(tx(1)), None);
    assert_eq!(world.apply(begin(3, "k", Some(1))), Ok(Some(tx(2))));
}

#[test]
fn late_refusal_and_reports_of_a_former_process_change_nothing() {
    let mut world = World::new();
    world.report(&[A, B], 1, Report::Prepared);
    world.report(&[A], 1, Report::Refused(Failure::new("lost", None)));
    world.register(Incarnation { process: 8, ..B }, "b");
    world.report(&[A, B], 1, Report::Ended);
    assert_eq!(world.coordinator.outcome(tx(1)), Some(&Outcome::Committed));
    assert_eq!(world.waits_for(1), ["b", ""]);
}

#[test]
fn decision_on_an_orphan_outlasts_later_transactions() {
    let mut world = World::new();
    world.resolve(1, Decision::Abort);
    world.report(&[A, B], 1, Report::Ended);
    world.report(&[A], 1, Report::Found);
    assert_eq!(world.apply(begin(2, "other", None)), Ok(Some(tx(2))));
    world.resolve(2, Decision::Abort);
    world.report(&[A, B], 2, Report::Ended);
    assert_eq!(world.turn(), [Call::End(tx(1), Decision::Abort)]);
    assert_eq!((world.coordinator.outcome(tx(2)), world.coordinator.find("other")), (None, None));
}

#[test]
fn resource_prepares_in_the_order_of_the_log() {
    let mut world = World::new();
    assert_eq!(world.apply(begin(0, "later", None)), Ok(Some(tx(0))));
    assert_eq!(world.turn(), [1, 0].map(|number| Call::Prepare(tx(number), "+".into())));
}

#[test]
fn resource_prepares_after_the_vote_of_a_lower_address() {
    let mut world = World::new();
    world.register(A, "c");
    assert_eq!(world.turn(), []);

    world.report(&[B], 1, Report::Prepared);
    assert_eq!(world.turn(), [Call::Prepare(tx(1), "+".into())]);
}

#[test]
fn timeout_spares_a_resource_that_waits_for_its_turn() {
    let mut world = World::new();
    world.report(&[B], 1, Report::Overdue);

    assert_eq!(world.coordinator.outcome(tx(1)), Some(&Outcome::Aborted(Abort::TimedOut("a".into()))));
    assert_eq!(world.coordinator.check_resource("a"), Err(Rejection::Unavailable("a".into())));
    assert_eq!(world.coordinator.check_resource("b"), Ok(()));
}

#[test]
fn copy_that_goes_back_repeats_no_prepare() {
    let mut world = World::new();
    assert_eq!(world.turn(), [Call::Prepare(tx(1), "+".into())]);
    world.resolve(1, Decision::Abort);
    assert_eq!([world.turn(), world.turn()], [vec![Call::End(tx(1), Decision::Abort)], vec![]]);
    world.coordinator = World::new().coordinator;
    assert_eq!(world.turn(), []);
}

#[test]
fn operator_cannot_contradict_a_log_that_has_no_majority() {
    let mut world = World::new();
    world.report(&[A, B], 1, Report::Prepared);
    world.participant.on_listing(NOW, Ok([tx(1)].into()));
    assert_eq!(
        world.participant.decide(NOW, tx(1), Decision::Abort, &world.coordinator),
        Err(Rejection::Decided)
    );
}

#[test]
fn operator_commits_past_a_listing_that_hangs() {
    let mut world = World::new();
    world.turn();
    world.report(&[B], 1, Report::Prepared);
    assert_eq!(world.turn(), []);
    assert_eq!(world.participant.decide(NOW, tx(1), Decision::Commit, &world.coordinator), Ok(()));
    assert_eq!(world.turn(), [Call::End(tx(1), Decision::Commit)]);
}

#[test]
fn two_operators_that_disagree_about_a_doubt_leave_it_mixed() {
    let mut world = World::new();
    world.report(&[A, B], 9, Report::Found);
    world.turn();
    assert_eq!(world.participant.decide(NOW, tx(9), Decision::Abort, &world.coordinator), Ok(()));
    world.turn();
    world.resolve(9, Decision::Commit);
    world.turn();
    assert_eq!(world.waits_for(9), ["b", "a"]);
}

#[test]
fn branch_of_a_former_member_ends_though_another_has_its_address() {
    let mut world = World::new();
    world.report(&[A, B], 1, Report::Prepared);
    world.register(A, "b");
    world.resolve(1, Decision::Commit);
    assert_eq!(world.turn(), [Call::End(tx(1), Decision::Commit)]);
    assert_eq!(world.waits_for(1), ["", ""]);
}

#[test]
fn resources_come_and_go_without_taking_the_branches_of_others() {
    let mut world = World::new();
    (3..100).for_each(|node| world.register(incarnation(1, node), &node.to_string()));
    assert_eq!(world.waits_for(1), ["ab", ""]);
    assert_eq!(world.coordinator.registration("3"), None);
}

#[test]
fn key_with_a_mark_never_commits_twice() {
    let (mut repeated, mut refused) = (0, 0);
    for outcomes in [1, 2, 5, 40] {
        for later_keys in 0..2 * u64::from(outcomes) {
            let mut world = World::new();
            world
                .apply(Command::Register(A, "a".into(), Limits { outcomes, ..LIMITS }))
                .expect("it is known");
            let commit = |world: &mut World, number| {
                world.report(&[A, B], number, Report::Prepared);
                world.report(&[A, B], number, Report::Ended);
            };
            let mark = |world: &mut World| world.apply(Command::Mark).ok().flatten().expect("a mark").number;
            let attempt = |number, mark| {
                let Command::Begin(begin) = begin(number, "rent", None) else { unreachable!() };
                Command::BeginSince(begin, CommandIndex::new(mark))
            };

            commit(&mut world, 1);
            let since = mark(&mut world);
            assert_eq!(mark(&mut world), since, "callers share a mark");
            assert_eq!(world.apply(attempt(2, since)), Ok(Some(tx(2))));
            commit(&mut world, 2);
            for number in 10..10 + later_keys {
                world.apply(begin(number, &number.to_string(), None)).expect("there is space");
                commit(&mut world, number);
            }

            // Later marks do not stand in for the forgotten one.
            let fresh = mark(&mut world);
            world.coordinator = codec::round_trip(&world.coordinator).expect("a snapshot holds the marks");
            if later_keys < u64::from(outcomes) {
                assert_eq!(world.apply(attempt(3, since)), Ok(Some(tx(2))));
                repeated += 1;
            } else {
                assert_eq!(world.apply(attempt(3, since)), Err(Rejection::Unknown));
                assert_eq!(world.apply(attempt(3, fresh)), Ok(Some(tx(3))));
                refused += 1;
            }
        }
    }
    assert_eq!((repeated, refused), (48, 48));
}

#[test]
fn mark_of_a_backup_begins_no_transaction_after_its_restore() {
    let mut world = World::new();
    let mark = world.apply(Command::Mark).ok().flatten().expect("a mark").number;

    // The old cluster may have committed the key after this state was copied.
    world.coordinator.doubt_decisions_after(CommandIndex::new(world.index));

    let Command::Begin(retry) = begin(1, "rent", None) else { unreachable!() };
    assert_eq!(world.apply(Command::BeginSince(retry, CommandIndex::new(mark))), Err(Rejection::Unknown));
}

#[test]
fn bytes_are_golden() {
    fn bytes(value: &impl serde::Serialize) -> Vec<u8> {
        let mut bytes = Vec::new();
        codec::encode(value, &mut bytes).expect("a vector grows");
        bytes
    }
    let refused = Report::Refused(Failure::new("n", Some("v".into())));
    let reports = [Report::Prepared, refused, Report::Ended, Report::Mixed, Report::Found, Report::Overdue];
    assert_eq!(bytes(&reports), b"\0\x01\x01n\x01\x01v\x02\x03\x04\x05");
    assert_eq!(bytes(&Command::Register(B, "b".into(), LIMITS)), b"\0\x01\x02\x07\x01b\x02\x01");
    assert_eq!(bytes(&begin(2, "k", Some(1))), b"\x01\x07\x02\x01\x01k\x01\x07\x01\x02\x01a\x01+\x01b\x01-");
    assert_eq!(bytes(&Command::Report(B, vec![(tx(1), Report::Ended)])), b"\x02\x01\x02\x07\x01\x07\x01\x02");
    assert_eq!(bytes(&Command::Close(B)), b"\x03\x01\x02\x07");
    assert_eq!(
        bytes(&Command::Resolve(tx(1), Decision::Abort, vec!["b".into()])),
        b"\x04\x07\x01\x01\x01\x01b"
    );
    assert_eq!(bytes(&Command::Mark), b"\x05");
    let since = Begin { tx: tx(2), key: None, repeats: None, writes: Vec::new() };
    assert_eq!(bytes(&Command::BeginSince(since, CommandIndex::new(9))), b"\x06\x07\x02\0\0\0\x09");
    let snapshot: [&[u8]; 4] = [
        b"\x02\x01a\x01a\x01\x01\x07\0\x02\x01\x01\x07\x01\0\x03\x01+",
        b"\x01b\x01b\x01\x02\x07\0\x02\x01\x01\x07\x01\0\x03\x01-",
        b"\x01\x07\x01\0\x01\x01k\0\0\0",
        b"\x01\x01k\x07\x01\x8c\xf9\xca\xd7\xba\x9f\xab\x98\x1c\0",
    ];
    assert_eq!(bytes(&World::new().coordinator), snapshot.concat());
}
