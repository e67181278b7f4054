//! Schedules that broke other systems, or could break this one.

use super::cluster::{Behavior, Cluster, Envelope, MessageKind, TestNode, node};
use quorate::two_phase::coordinator::{self, AbortReason, Outcome};
use quorate::two_phase::participant::{self, Request};
use quorate::two_phase::{ByRole, Message, PrepareId, Vote};
use quorate::{DurableMachine, Machine, TxId, TxTimestamp};

/// Runs a transaction, and returns its messages for later repetition.
fn run_and_record(cluster: &mut Cluster, participants: &[u64]) -> (TxId, Vec<Envelope>) {
    let tx = cluster.begin(1, participants);
    let mut delivered = Vec::new();
    while let Some(envelope) = cluster.wire.pop_front() {
        cluster.deliver(&envelope);
        delivered.push(envelope);
    }
    (tx, delivered)
}

fn select_messages<'l>(
    envelopes: impl IntoIterator<Item = &'l Envelope>,
    kind: MessageKind,
    to: u64,
) -> Vec<Envelope> {
    envelopes.into_iter().filter(|envelope| envelope.is(kind, to)).cloned().collect()
}

/// Delivers `Prepare` to node 2 again, and everything that follows from it.
fn redeliver_prepare(cluster: &mut Cluster, delivered: &[Envelope]) {
    select_messages(delivered, MessageKind::Prepare, 2).iter().for_each(|envelope| cluster.deliver(envelope));
    cluster.deliver_all();
}

fn assert_no_transactions(cluster: &mut Cluster) {
    for number in 1..=cluster.nodes.len() as u64 {
        assert_eq!(cluster.transaction_counts(number), (0, 0), "node {number}");
    }
}

// Crashes of the coordinator.

#[test]
fn restarted_coordinator_resends_its_commit_decision() {
    let mut cluster = Cluster::new(3);
    let tx = cluster.begin(1, &[2, 3]);
    let lost = cluster.deliver_only(|envelope| !envelope.is(MessageKind::Decision, 3));
    assert_eq!((lost.len(), cluster.at(2).decisions[&tx]), (1, (1, true)));
    cluster.crash(1);
    cluster.advance(300);
    assert_eq!(cluster.at(3).decisions.get(&tx), None, "the other one does not guess");
    cluster.start(1);
    cluster.advance(300);
    assert_eq!(cluster.at(3).decisions[&tx], (1, true));
    assert_no_transactions(&mut cluster);
}

#[test]
fn transaction_numbers_are_not_reused_after_a_crash() {
    let mut cluster = Cluster::new(2);
    cluster.stall_disk(1);
    let lost = cluster.begin(1, &[2]);
    assert!(cluster.wire.is_empty(), "nothing leaves before the numbers are durable");
    let unsynced = cluster.at(1).disk.pop();
    assert!(unsynced.is_some());
    cluster.crash(1);
    cluster.at(1).unsynced = None;
    cluster.start(1);
    assert_eq!(cluster.begin(1, &[2]), lost, "nobody has heard of it");
    cluster.deliver_all();
    cluster.crash(1);
    cluster.start(1);
    let next = cluster.begin(1, &[2]);
    assert!(next > lost);
    cluster.deliver_all();
    assert_eq!((cluster.at(2).decisions[&lost], cluster.at(2).decisions[&next]), ((1, true), (1, true)));
}

// Delayed messages.

#[test]
fn late_prepare_after_the_end_has_no_effect() {
    let mut cluster = Cluster::new(3);
    let (tx, delivered) = run_and_record(&mut cluster, &[2, 3]);
    // The application has forgotten the transaction.
    cluster.at(2).decisions.clear();
    redeliver_prepare(&mut cluster, &delivered);
    cluster.advance(200);
    assert_eq!((cluster.at(2).prepares.len(), cluster.at(2).decisions[&tx]), (2, (1, false)));
    assert_no_transactions(&mut cluster);
}

#[test]
fn late_prepare_after_apply_has_no_effect() {
    let mut cluster = Cluster::new(3);
    let tx = cluster.begin(1, &[2, 3]);
    let prepare = select_messages(&cluster.wire, MessageKind::Prepare, 2);
    cluster.deliver_only(|envelope| !envelope.is(MessageKind::Decision, 3));
    assert_eq!(cluster.at(2).decisions.remove(&tx), Some((1, true)));
    cluster.deliver(&prepare[0]);
    cluster.deliver_only(|envelope| !envelope.is(MessageKind::Decision, 3));
    assert_eq!(cluster.at(2).decisions[&tx], (1, false), "the first vote counts");
    cluster.advance(200);
    assert_eq!(cluster.at(3).decisions[&tx], (1, true));
    assert_eq!(cluster.at(1).outcomes[&tx], Outcome::Committed);
    assert_no_transactions(&mut cluster);
}

#[test]
fn late_prepare_after_apply_waits_for_the_coordinator() {
    for crashes in [false, true] {
        let mut cluster = Cluster::new(3);
        let tx = cluster.begin(1, &[2, 3]);
        let prepare = select_messages(&cluster.wire, MessageKind::Prepare, 2);
        cluster.deliver_only(|envelope| !envelope.is(MessageKind::Decision, 3));
        cluster.crash(1);
        if crashes {
            cluster.crash(2);
            cluster.start(2);
        }
        cluster.at(2).decisions.clear();
        cluster.at(2).behavior = Behavior::Withholds;
        cluster.deliver(&prepare[0]);
        // The other participant is in doubt and asks. This one has not voted yet in this round, and must not
        // vote no.
        cluster.advance(2_000);
        assert_eq!(
            !cluster.at(3).decisions.contains_key(&tx),
            crashes,
            "a participant that knows the decision answers"
        );
        cluster.request_participant(2, Request::VotePrepared(tx)).expect("the participant may vote");
        assert!(
            cluster.machine(2).participant().in_doubt().all(|part| part.may_be_duplicate),
            "an operator can see it"
        );
        cluster.start(1);
        cluster.advance(500);
        assert_eq!((cluster.at(2).decisions[&tx], cluster.at(3).decisions[&tx]), ((1, false), (1, true)));
        assert_no_transactions(&mut cluster);
    }
}

#[test]
fn applied_transaction_is_acked_on_a_repeated_prepare() {
    let mut cluster = Cluster::new(2);
    let (tx, delivered) = run_and_record(&mut cluster, &[2]);
    // The node loses everything but the writes of its application.
    cluster.crash(2);
    cluster.at(2).disk.clear();
    cluster.start(2);
    redeliver_prepare(&mut cluster, &delivered);
    assert_eq!((cluster.at(2).prepares.len(), cluster.at(2).decisions[&tx]), (2, (1, true)));
}

#[test]
fn duplicate_decision_is_applied_once() {
    let mut cluster = Cluster::new(3);
    let (tx, delivered) = run_and_record(&mut cluster, &[2, 3]);
    for envelope in select_messages(&delivered, MessageKind::Decision, 2) {
        cluster.deliver(&envelope);
    }
    let answers = cluster.deliver_only(|_| false);
    assert_eq!(answers.len(), 1, "a decision of long ago is said to be done");
    assert!(answers[0].is(MessageKind::Ack, 1));
    cluster.deliver(&answers[0]);
    assert_eq!(cluster.at(2).decisions[&tx], (1, true));
    assert_no_transactions(&mut cluster);
}

#[test]
fn duplicate_vote_has_no_effect() {
    let mut cluster = Cluster::new(3);
    let (tx, delivered) = run_and_record(&mut cluster, &[2, 3]);
    for envelope in select_messages(&delivered, MessageKind::Vote, 1) {
        cluster.deliver(&envelope);
    }
    cluster.deliver_all();
    cluster.advance(200);
    assert_eq!((cluster.at(2).decisions[&tx], cluster.at(3).decisions[&tx]), ((1, true), (1, true)));
    assert_no_transactions(&mut cluster);
}

#[test]
fn one_phase_abort_is_final() {
    let mut cluster = Cluster::new(2);
    cluster.at(2).behavior = Behavior::VotesAbort;
    let (tx, delivered) = run_and_record(&mut cluster, &[2]);
    assert_eq!(cluster.at(1).outcomes[&tx], Outcome::Aborted(AbortReason::VotedAbort(node(2))));
    for crashes in [false, true] {
        if crashes {
            cluster.crash(2);
            cluster.start(2);
        }
        // The application could vote yes now, but the coordinator's application already has the abort.
        cluster.at(2).behavior = Behavior::VotesPrepared;
        redeliver_prepare(&mut cluster, &delivered);
        cluster.advance(200);
        assert_eq!(cluster.at(2).decisions.remove(&tx), Some((1, false)));
    }
    assert_no_transactions(&mut cluster);
}

#[test]
fn one_phase_reader_applies_nothing_later() {
    let mut cluster = Cluster::new(2);
    cluster.at(2).behavior = Behavior::VotesReadOnly;
    let (tx, delivered) = run_and_record(&mut cluster, &[2]);
    assert_eq!(cluster.at(1).outcomes[&tx], Outcome::Committed);
    cluster.crash(2);
    cluster.start(2);
    cluster.at(2).decisions.clear();
    cluster.at(2).behavior = Behavior::VotesPrepared;
    redeliver_prepare(&mut cluster, &delivered);
    cluster.advance(200);
    assert_eq!(cluster.at(2).decisions[&tx], (1, false));
    assert_no_transactions(&mut cluster);
}

#[test]
fn one_phase_commit_is_forgotten_after_the_ack() {
    let mut cluster = Cluster::new(2);
    let (tx, delivered) = run_and_record(&mut cluster, &[2]);
    assert_eq!(cluster.transaction_counts(2), (0, 1), "the outcome is retained");
    redeliver_prepare(&mut cluster, &delivered);
    assert_eq!((cluster.at(2).prepares.len(), cluster.at(2).decisions[&tx]), (1, (1, true)));
    cluster.advance(200);
    assert_no_transactions(&mut cluster);
}

// Read-only participants.

#[test]
fn read_locks_survive_a_crash() {
    let mut cluster = Cluster::new(3);
    cluster.at(2).behavior = Behavior::VotesReadOnly;
    let tx = cluster.begin(1, &[2, 3]);
    let held = cluster.deliver_only(|envelope| envelope.to != node(3));
    assert!(held[0].is(MessageKind::Prepare, 3), "the other participant has no message yet");
    cluster.crash(2);
    cluster.start(2);
    assert_eq!(cluster.at(2).reacquired, [tx]);
    held.iter().for_each(|envelope| cluster.deliver(envelope));
    cluster.deliver_all();
    assert_eq!((cluster.at(2).decisions[&tx], cluster.at(3).decisions[&tx]), ((1, false), (1, true)));
    cluster.advance(200);
    assert_no_transactions(&mut cluster);
}

#[test]
fn reader_does_not_vote_abort_for_a_peer() {
    let mut cluster = Cluster::new(4);
    cluster.at(2).behavior = Behavior::VotesReadOnly;
    let tx = cluster.begin(1, &[2, 3, 4]);
    let prepare = select_messages(&cluster.wire, MessageKind::Prepare, 2);
    // One of two writers has the decision, and crashes together with the coordinator.
    cluster.deliver_only(|envelope| !envelope.is(MessageKind::Decision, 3));
    assert_eq!(cluster.at(4).decisions[&tx], (1, true));
    cluster.crash(1);
    cluster.crash(4);
    cluster.crash(2);
    cluster.start(2);
    cluster.at(2).behavior = Behavior::Withholds;
    cluster.deliver(&prepare[0]);
    cluster.advance(2_000);
    assert_eq!(cluster.at(3).decisions.get(&tx), None);
    cluster.start(4);
    cluster.start(1);
    cluster.advance(500);
    assert_eq!((cluster.at(3).decisions[&tx], cluster.at(4).decisions[&tx]), ((1, true), (1, true)));
}

#[test]
fn single_writer_among_readers_keeps_its_commit() {
    let mut cluster = Cluster::new(3);
    cluster.at(2).behavior = Behavior::VotesReadOnly;
    let tx = cluster.begin(1, &[2, 3]);
    cluster.stall_disk(3);
    cluster.at(3).unsynced = None;
    cluster.deliver_only(|envelope| !envelope.is(MessageKind::Decision, 3));
    cluster.advance(100);
    // The node has applied the decision, and crashes before its record is durable.
    let before = cluster.at(3).disk.clone();
    cluster.deliver_all();
    assert_eq!(cluster.at(3).decisions[&tx], (1, true));
    cluster.crash(1);
    cluster.crash(3);
    cluster.at(3).disk = before;
    cluster.start(3);
    cluster.start(1);
    cluster.advance(500);
    assert!(cluster.at(3).decisions[&tx].1, "the decision does not change");
}

// Recovery with the help of other participants.

#[test]
fn informed_peer_answers_a_decision_request() {
    let mut cluster = Cluster::new(3);
    let tx = cluster.begin(1, &[2, 3]);
    cluster.deliver_only(|envelope| !envelope.is(MessageKind::Decision, 3));
    cluster.crash(1);
    cluster.advance(2_000);
    assert_eq!(cluster.at(3).decisions[&tx], (1, true));
}

#[test]
fn unvoted_peer_aborts_for_a_participant_in_doubt() {
    let mut cluster = Cluster::new(3);
    cluster.at(2).behavior = Behavior::Withholds;
    let tx = cluster.begin(1, &[2, 3]);
    cluster.deliver_all();
    cluster.crash(1);
    cluster.advance(2_000);
    assert_eq!((cluster.at(2).decisions[&tx], cluster.at(3).decisions[&tx]), ((1, false), (1, false)));
    assert_eq!(
        cluster.request_participant(2, Request::VotePrepared(tx)),
        Err(participant::Reason::WrongState)
    );
    cluster.start(1);
    cluster.advance(500);
    assert_no_transactions(&mut cluster);
}

/// Node 3 is in doubt and asks node 2, which votes no. The vote is durable, and its message is lost.
fn refuse_in_vain(cluster: &mut Cluster, tx: TxId) {
    for _ in 0..200 {
        cluster.now = quorate::Instant::from_micros(cluster.now.as_micros() + 10_000);
        let now = cluster.now;
        for number in [2, 3] {
            cluster.machine(number).handle(now, quorate::Input::Wake);
            cluster.drain(number);
        }
        cluster.deliver_only(|envelope| envelope.to == node(2));
    }
    assert_eq!(cluster.at(2).decisions[&tx], (1, false));
    assert_eq!(in_doubt(cluster, 3), [(tx, None)]);
}

#[test]
fn participant_repeats_its_refusal_to_a_peer_after_a_restart() {
    let mut cluster = Cluster::new(3);
    cluster.at(2).behavior = Behavior::Withholds;
    let tx = cluster.begin(1, &[2, 3]);
    cluster.deliver_all();
    cluster.crash(1);
    refuse_in_vain(&mut cluster, tx);
    cluster.crash(2);
    cluster.start(2);
    cluster.advance(2_000);
    assert_eq!(cluster.at(3).decisions[&tx], (1, false));
    assert_eq!(cluster.machine(2).participant().counters().invalid_messages, 0);
    cluster.start(1);
    cluster.advance(500);
    assert_no_transactions(&mut cluster);
}

#[test]
fn participant_that_restarts_before_it_votes_refuses_for_a_peer_in_doubt() {
    let mut cluster = Cluster::new(3);
    cluster.at(2).behavior = Behavior::Withholds;
    let tx = cluster.begin(1, &[2, 3]);
    let prepare = select_messages(&cluster.wire, MessageKind::Prepare, 2);
    cluster.deliver_all();
    cluster.crash(1);
    cluster.crash(2);
    cluster.start(2);
    cluster.advance(2_000);
    assert_eq!(cluster.at(3).decisions[&tx], (1, false));
    // A delayed `Prepare` does not reopen the transaction.
    let requests = cluster.at(2).prepares.len();
    cluster.deliver(&prepare[0]);
    assert_eq!(cluster.at(2).prepares.len(), requests);
    assert!(cluster.wire.iter().any(|envelope| envelope.is(MessageKind::Vote, 1)), "{:?}", cluster.wire);
    cluster.start(1);
    cluster.advance(500);
    assert_no_transactions(&mut cluster);
}

#[test]
fn participant_that_voted_no_tells_a_peer_in_doubt() {
    let mut cluster = Cluster::new(3);
    cluster.at(2).behavior = Behavior::VotesAbort;
    let tx = cluster.begin(1, &[2, 3]);
    // The coordinator crashes before it receives the no vote.
    cluster.deliver_only(|envelope| !envelope.is(MessageKind::Vote, 1));
    cluster.crash(1);
    cluster.advance(2_000);
    assert_eq!(cluster.at(3).decisions[&tx], (1, false));
}

#[test]
fn late_vote_within_the_timeout_commits() {
    let mut cluster = Cluster::new(3);
    cluster.at(2).behavior = Behavior::Withholds;
    let tx = cluster.begin(1, &[2, 3]);
    cluster.advance(400);
    cluster.request_participant(2, Request::VotePrepared(tx)).expect("the participant may vote");
    cluster.deliver_all();
    assert_eq!(cluster.at(1).outcomes[&tx], Outcome::Committed);
}

#[test]
fn participant_learns_of_a_presumed_abort() {
    let mut cluster = Cluster::new(3);
    cluster.at(2).behavior = Behavior::Withholds;
    let tx = cluster.begin(1, &[2, 3]);
    cluster.deliver_all();
    cluster.crash(1);
    cluster.start(1);
    // Node 2 has nothing to repeat, and its earlier reply is lost. The participant in doubt asks again.
    cluster.advance(200);
    assert_eq!(cluster.at(2).decisions[&tx], (1, false));
    assert_no_transactions(&mut cluster);
}

// Invalid messages.

#[test]
fn decision_of_a_non_participant_is_dropped() {
    let mut cluster = Cluster::new(4);
    let tx = cluster.begin(1, &[2, 3]);
    let (votes, mut decisions) =
        (cluster.deliver_only(|envelope| envelope.kind() == MessageKind::Prepare), Vec::new());
    for envelope in votes {
        cluster.deliver(&envelope);
    }
    decisions.extend(cluster.wire.drain(..).filter(|envelope| envelope.is(MessageKind::Decision, 2)));
    let forged = Envelope { from: node(4), ..decisions[0].clone() };
    cluster.deliver(&forged);
    assert_eq!(cluster.at(2).decisions.get(&tx), None);
    assert_eq!(cluster.machine(2).participant().counters().invalid_messages, 1);
    let stranger = Envelope { from: node(9), ..decisions[0].clone() };
    cluster.deliver(&stranger);
    assert_eq!(cluster.machine(2).participant().counters().unknown_nodes, 1);
    cluster.deliver(&decisions[0]);
    assert_eq!(cluster.at(2).decisions[&tx], (1, true));
}

#[test]
fn vote_of_a_non_participant_is_dropped() {
    let mut cluster = Cluster::new(4);
    let tx = cluster.begin(1, &[2, 3]);
    let votes = cluster.deliver_only(|envelope| envelope.kind() == MessageKind::Prepare);
    cluster.deliver(&votes[0]);
    cluster.deliver(&Envelope { from: node(4), ..votes[1].clone() });
    cluster.deliver(&Envelope { from: node(9), ..votes[1].clone() });
    let counters = cluster.machine(1).coordinator().counters();
    assert_eq!((counters.invalid_messages, counters.unknown_nodes), (1, 1));
    assert_eq!(cluster.at(1).outcomes.get(&tx), None);
    cluster.deliver(&votes[1]);
    assert_eq!(cluster.at(1).outcomes[&tx], Outcome::Committed);
}

#[test]
fn coordinator_replies_only_to_known_participants() {
    let mut cluster = Cluster::new(4);
    let tx = cluster.begin(1, &[2, 3]);
    cluster.wire.clear();
    let of = |coordinator, number| TxId { coordinator: node(coordinator), number };
    // A transaction that never began is aborted. A node that does not participate learns nothing about an
    // active one.
    for (from, about, answers, dropped) in [
        (3, of(1, 9_999), 1, (0, 0)),
        (4, tx, 0, (1, 0)),
        (9, tx, 0, (1, 1)),
        (9, of(1, 9_999), 0, (1, 2)),
        (3, of(2, 9_999), 0, (2, 2)),
    ] {
        cluster.deliver(&Envelope { from: node(from), to: node(1), bytes: read_only_vote_bytes(about) });
        let counters = cluster.machine(1).coordinator().counters();
        assert_eq!(
            (counters.invalid_messages, counters.unknown_nodes),
            dropped,
            "{from} says that it reads in {about}"
        );
        let wire = core::mem::take(&mut cluster.wire);
        assert_eq!(
            select_messages(&wire, MessageKind::Decision, from).len(),
            answers,
            "{from} says that it reads in {about}"
        );
    }
}

#[test]
fn requests_on_an_unknown_transaction_are_refused() {
    let mut cluster = Cluster::new(2);
    let tx = TxId { coordinator: node(1), number: 99 };
    for request in
        [Request::VotePrepared(tx), Request::VoteReadOnly(tx), Request::VoteAbort(tx), Request::Wound(tx)]
    {
        assert_eq!(cluster.request_participant(2, request), Err(participant::Reason::UnknownTransaction));
    }
    assert_eq!(
        cluster.request_participant(2, Request::DecideHeuristically { tx, commit: true }),
        Err(participant::Reason::UnknownTransaction)
    );
    let now = cluster.now;
    let cancel = quorate::two_phase::ByRole::Coordinator(coordinator::Request::Cancel(tx));
    assert!(quorate::Machine::request(cluster.machine(1), now, cancel).is_err());
    assert_eq!(cluster.try_begin(1, &[9]), Err(coordinator::Reason::UnknownNode(node(9))));
}

// Limits.

#[test]
fn full_coordinator_refuses_then_recovers() {
    let mut cluster = Cluster::new(3);
    (0..16).for_each(|_| _ = cluster.begin(1, &[2, 3]));
    assert_eq!(cluster.try_begin(1, &[2, 3]), Err(coordinator::Reason::Busy));
    cluster.deliver_all();
    assert_eq!(cluster.at(1).outcomes.len(), 16);
    let tx = cluster.begin(1, &[2, 3]);
    cluster.deliver_all();
    assert_eq!(cluster.at(1).outcomes[&tx], Outcome::Committed);
}

#[test]
fn full_participant_votes_abort_then_recovers() {
    let mut cluster = Cluster::new(4);
    cluster.at(4).behavior = Behavior::Withholds;
    (0..8).for_each(|_| _ = cluster.begin(1, &[3, 4]));
    (0..8).for_each(|_| _ = cluster.begin(2, &[3, 4]));
    cluster.deliver_all();
    let refused = cluster.begin(1, &[3, 2]);
    let alone = cluster.begin(1, &[3]);
    cluster.deliver_all();
    assert_eq!(cluster.at(1).outcomes[&refused], Outcome::Aborted(AbortReason::VotedAbort(node(3))));
    assert_eq!(cluster.at(1).outcomes.get(&alone), None, "a no of the only one would be for good");
    cluster.advance(1_500);
    assert_eq!((cluster.at(3).decisions[&alone], cluster.transaction_counts(3)), ((1, true), (0, 0)));
    cluster.at(4).behavior = Behavior::VotesPrepared;
    let tx = cluster.begin(1, &[3, 4]);
    cluster.deliver_all();
    assert_eq!(cluster.at(1).outcomes[&tx], Outcome::Committed);
}

#[test]
fn stalled_disk_delays_but_loses_nothing() {
    let mut cluster = Cluster::new(3);
    cluster.begin(1, &[2, 3]);
    cluster.deliver_all();
    cluster.stall_disk(2);
    // More transactions abort and restart than there are slots, and none of their records is written.
    for _ in 0..6 {
        (0..12).for_each(|_| _ = cluster.begin(1, &[2, 3]));
        cluster.advance(600);
    }
    let last: Vec<_> = (0..8).map(|_| cluster.begin(1, &[2, 3])).collect();
    cluster.deliver_all();
    cluster.resume_disk(2);
    cluster.deliver_all();
    cluster.advance(300);
    for tx in last {
        assert_eq!(cluster.at(1).outcomes[&tx], Outcome::Committed);
        assert_eq!(cluster.at(2).decisions[&tx], (1, true));
    }
    assert_no_transactions(&mut cluster);
}

#[test]
fn coordinator_with_exhausted_numbers_is_rejected() {
    let ids = [node(1), node(2)];
    let config = quorate::two_phase::Config::new(ids[0], &ids);
    let records = [quorate::two_phase::ByRole::Coordinator(quorate::two_phase::Record::NumbersReserved {
        below: u64::MAX,
    })];
    assert!(super::cluster::TestNode::restore(config, 1, quorate::Instant::default(), records).is_err());
}

#[test]
fn too_many_nodes_are_rejected() {
    use quorate::two_phase::{Config, Coordinator, Participant};
    type Room = quorate::space::Fixed<2, 4>;
    let (ids, now) = ([1, 2, 3].map(node), quorate::Instant::default());
    let config = |some: &[quorate::NodeId]| Config::<Room>::new(ids[0], some);
    assert!(Coordinator::<u32, Room>::new(config(&ids[..2]), 1, now).is_ok());
    assert!(Coordinator::<u32, Room>::new(config(&ids), 1, now).is_err());
    assert!(Participant::<u32, Room>::new(config(&ids), 1, now).is_err());
}

// Operators.

fn in_doubt(cluster: &mut Cluster, number: u64) -> Vec<(TxId, Option<bool>)> {
    cluster.machine(number).participant().in_doubt().map(|part| (part.tx, part.heuristic_commit)).collect()
}

/// Two prepared participants whose coordinator has decided and crashed before it sent the decision.
fn in_doubt_transaction(cluster: &mut Cluster) -> TxId {
    let tx = cluster.begin(1, &[2, 3]);
    cluster.deliver_only(|envelope| envelope.kind() != MessageKind::Decision);
    cluster.crash(1);
    tx
}

#[test]
fn matching_heuristic_decision_is_forgotten() {
    let mut cluster = Cluster::new(3);
    let tx = in_doubt_transaction(&mut cluster);
    assert_eq!(in_doubt(&mut cluster, 2), [(tx, None)]);
    cluster
        .request_participant(2, Request::DecideHeuristically { tx, commit: true })
        .expect("it is in doubt");
    assert_eq!(cluster.at(2).decisions[&tx], (1, true));
    assert_eq!(in_doubt(&mut cluster, 2), [(tx, Some(true))], "until it is known to be right");
    cluster.crash(2);
    cluster.start(2);
    assert_eq!(in_doubt(&mut cluster, 2), [(tx, Some(true))], "also after a crash");
    cluster.start(1);
    cluster.advance(500);
    assert_eq!(in_doubt(&mut cluster, 2), []);
    assert_eq!((cluster.at(1).heuristic_mixed, cluster.at(2).heuristic_mixed), (0, 0));
    assert_no_transactions(&mut cluster);
}

#[test]
fn heuristic_mixed_outcome_is_reported_by_both() {
    let mut cluster = Cluster::new(3);
    let tx = in_doubt_transaction(&mut cluster);
    cluster
        .request_participant(2, Request::DecideHeuristically { tx, commit: false })
        .expect("it is in doubt");
    assert_eq!(cluster.at(2).decisions[&tx], (1, false));
    assert!(
        cluster.request_participant(2, Request::DecideHeuristically { tx, commit: true }).is_err(),
        "once"
    );
    cluster.start(1);
    cluster.advance(500);
    assert_eq!(cluster.at(3).decisions[&tx], (1, true));
    assert_eq!((cluster.at(1).heuristic_mixed, cluster.at(2).heuristic_mixed), (1, 1));
    assert_eq!(cluster.machine(2).participant().counters().heuristic_mixed, 1);
    assert_no_transactions(&mut cluster);
}

#[test]
fn heuristic_mixed_outcome_is_reported_although_its_acknowledgement_is_lost() {
    let mut cluster = Cluster::new(3);
    let tx = in_doubt_transaction(&mut cluster);
    let abort = Request::DecideHeuristically { tx, commit: false };
    cluster.request_participant(2, abort).expect("it is in doubt");
    cluster.start(1);
    // The participant acknowledges the second copy of the decision.
    let is_lost = |envelope: &Envelope| envelope.is(MessageKind::Ack, 1) && envelope.from == node(2);
    let mut lost = 0;
    while lost == 0 {
        lost = cluster.deliver_only(|envelope| !is_lost(envelope)).len();
        cluster.tick();
    }
    cluster.advance(500);
    assert_eq!((cluster.at(1).heuristic_mixed, cluster.at(2).heuristic_mixed), (1, 1));
    assert_no_transactions(&mut cluster);
}

#[test]
fn heuristic_abort_releases_a_reader() {
    let mut cluster = Cluster::new(3);
    cluster.at(2).behavior = Behavior::VotesReadOnly;
    cluster.at(3).behavior = Behavior::Withholds;
    let tx = cluster.begin(1, &[2, 3]);
    cluster.deliver_all();
    cluster.crash(1);
    assert_eq!(in_doubt(&mut cluster, 2), [(tx, None)]);
    cluster
        .request_participant(2, Request::DecideHeuristically { tx, commit: false })
        .expect("it is in doubt");
    cluster.advance(200);
    assert_eq!((cluster.at(2).decisions[&tx], cluster.transaction_counts(2)), ((1, false), (0, 0)));
}

#[test]
fn released_reader_votes_abort_on_retry() {
    for lets_go_first in [true, false] {
        let mut cluster = Cluster::new(3);
        cluster.at(2).behavior = Behavior::VotesReadOnly;
        cluster.at(3).behavior = Behavior::Withholds;
        let tx = cluster.begin(1, &[2, 3]);
        let prepare = select_messages(&cluster.wire, MessageKind::Prepare, 2);
        cluster.deliver_all();
        // The vote has arrived. The decision comes before the application gets the heuristic one.
        let (now, request) =
            (cluster.now, ByRole::Participant(Request::DecideHeuristically { tx, commit: false }));
        cluster.machine(2).request(now, request).expect("it is in doubt");
        if lets_go_first {
            cluster.drain(2);
        }
        cluster.deliver(&prepare[0]);
        cluster.deliver_all();
        assert_eq!(cluster.at(1).outcomes[&tx], Outcome::Aborted(AbortReason::VotedAbort(node(2))));
        assert_eq!((cluster.at(2).decisions[&tx], cluster.at(3).decisions[&tx]), ((1, false), (1, false)));
        cluster.advance(200);
        assert_no_transactions(&mut cluster);
    }
}

// Checkpoints.

#[test]
fn checkpoint_keeps_every_participant_state() {
    let mut cluster = Cluster::new(4);
    // One transaction in each state that survives a restart.
    let refused = {
        cluster.at(2).behavior = Behavior::Withholds;
        let tx = cluster.begin(1, &[2, 3]);
        cluster.deliver_all();
        cluster.crash(1);
        cluster.advance(1_000);
        tx
    };
    cluster.at(2).behavior = Behavior::VotesPrepared;
    let kept = cluster.begin(4, &[2]);
    let forced = cluster.begin(4, &[2, 3]);
    cluster
        .deliver_only(|envelope| envelope.kind() == MessageKind::Prepare || envelope.is(MessageKind::Ack, 4));
    cluster
        .request_participant(2, Request::DecideHeuristically { tx: forced, commit: true })
        .expect("the participant is prepared");
    let promised = cluster.begin(4, &[2, 3]);
    cluster.at(2).behavior = Behavior::VotesReadOnly;
    let read = cluster.begin(4, &[2, 3]);
    cluster.deliver_only(|envelope| envelope.kind() == MessageKind::Prepare);
    cluster.crash(4);
    let held = [refused, kept, forced, promised, read];
    let holds = |cluster: &mut Cluster| {
        let mut all: Vec<_> = cluster.machine(2).participant().transactions().collect();
        all.sort_unstable();
        all
    };
    let before = holds(&mut cluster);
    assert!(held.iter().all(|tx| before.contains(tx)), "{before:?}");
    // Enough transactions to cause a checkpoint.
    cluster.at(2).behavior = Behavior::VotesPrepared;
    let records = cluster.at(2).disk.len();
    for _ in 0..100 {
        cluster.begin(3, &[2, 3]);
        cluster.deliver_all();
    }
    assert!(cluster.at(2).disk.len() < records + 150, "a checkpoint replaced the records");
    cluster.crash(2);
    cluster.start(2);
    let mut expected = vec![read, promised];
    expected.sort_unstable();
    cluster.at(2).reacquired.sort_unstable();
    assert_eq!(cluster.at(2).reacquired, expected);
    assert_eq!(holds(&mut cluster), before);
    assert_eq!(in_doubt(&mut cluster, 2).iter().filter(|(_, forced)| *forced == Some(true)).count(), 1);
    cluster.start(4);
    cluster.start(1);
    cluster.advance(500);
    assert_no_transactions(&mut cluster);
}

// Aborts for other reasons than a no vote.

#[test]
fn wounded_transaction_aborts() {
    let mut cluster = Cluster::new(3);
    cluster.at(3).behavior = Behavior::Withholds;
    let tx = cluster.begin(1, &[2, 3]);
    cluster.deliver_all();
    cluster.request_participant(2, Request::Wound(tx)).expect("the participant is prepared");
    cluster.deliver_all();
    assert_eq!(cluster.at(1).outcomes[&tx], Outcome::Aborted(AbortReason::Wounded));
    assert_eq!((cluster.at(2).decisions[&tx], cluster.at(3).decisions[&tx]), ((1, false), (1, false)));
}

#[test]
fn timed_out_or_cancelled_transaction_aborts() {
    let mut cluster = Cluster::new(3);
    cluster.at(3).behavior = Behavior::Withholds;
    let slow = cluster.begin(1, &[2, 3]);
    cluster.advance(700);
    assert_eq!(cluster.at(1).outcomes[&slow], Outcome::Aborted(AbortReason::TimedOut));
    let tx = cluster.begin(1, &[2, 3]);
    let now = cluster.now;
    let cancel = || quorate::two_phase::ByRole::Coordinator(coordinator::Request::Cancel(tx));
    quorate::Machine::request(cluster.machine(1), now, cancel()).expect("it is not decided");
    assert!(quorate::Machine::request(cluster.machine(1), now, cancel()).is_err(), "it is by now");
    cluster.drain(1);
    cluster.deliver_all();
    assert_eq!(cluster.at(1).outcomes[&tx], Outcome::Aborted(AbortReason::Cancelled));
    cluster.advance(200);
    assert_no_transactions(&mut cluster);
}

#[test]
fn repeated_decision_requests_do_not_starve_others() {
    let mut cluster = Cluster::new(3);
    let tx = cluster.begin(1, &[2, 3]);
    cluster.deliver_only(|envelope| envelope.kind() != MessageKind::Decision);
    // One participant asks as often as the coordinator's timer fires. The other one has no decision, and does
    // not ask.
    let mut is_reported = false;
    for _ in 0..10 {
        let ask = Envelope { from: node(2), to: node(1), bytes: decision_request_bytes(tx) };
        cluster.deliver(&ask);
        cluster.now = quorate::Instant::from_micros(cluster.now.as_micros() + 40_000);
        let now = cluster.now;
        quorate::Machine::handle(cluster.machine(1), now, quorate::Input::Wake);
        cluster.drain(1);
        is_reported |= cluster.wire.drain(..).any(|envelope| envelope.is(MessageKind::Decision, 3));
    }
    assert!(is_reported);
}

#[test]
fn decision_request_of_a_non_participant_is_dropped() {
    let mut cluster = Cluster::new(4);
    // The participant has not voted yet.
    cluster.at(2).behavior = Behavior::Withholds;
    let tx = cluster.begin(1, &[2, 3]);
    cluster.deliver_only(|envelope| envelope.to == node(2));
    let ask = |from| Envelope { from: node(from), to: node(2), bytes: decision_request_bytes(tx) };
    cluster.deliver(&ask(4));
    cluster.deliver(&ask(9));
    let counters = cluster.machine(2).participant().counters();
    assert_eq!((counters.invalid_messages, counters.unknown_nodes), (1, 1));
    cluster.wire.clear();
    // Its no vote to the participant in doubt is final.
    cluster.deliver(&ask(3));
    assert!(cluster.wire.iter().any(|envelope| envelope.is(MessageKind::Decision, 3)), "{:?}", cluster.wire);
}

fn decision_request_bytes(tx: TxId) -> Vec<u8> {
    message_bytes(&Message::DecisionRequest { tx, prepare_id: PrepareId::default() })
}

fn read_only_vote_bytes(tx: TxId) -> Vec<u8> {
    message_bytes(&Message::Vote { tx, vote: Vote::ReadOnly, latest_timestamp: TxTimestamp::default() })
}

fn message_bytes(message: &Message<'_, u32>) -> Vec<u8> {
    let mut bytes = Vec::new();
    TestNode::encode_message(message, &mut bytes).expect("a vector has no limit");
    bytes
}

#[test]
fn restarted_coordinator_does_not_wait_for_readers() {
    let mut cluster = Cluster::new(4);
    cluster.at(4).behavior = Behavior::VotesReadOnly;
    cluster.begin(1, &[2, 3, 4]);
    cluster.deliver_only(|envelope| envelope.kind() != MessageKind::Decision);
    cluster.crash(4);
    cluster.crash(1);
    cluster.start(1);
    cluster.deliver_all();
    assert_eq!(cluster.transaction_counts(1), (0, 0));
}

#[test]
fn application_can_ack_what_the_participant_lost() {
    let mut cluster = Cluster::new(2);
    let tx = cluster.begin(1, &[2]);
    let lost = cluster.deliver_only(|envelope| envelope.kind() == MessageKind::Prepare);
    assert!(matches!(&lost[..], [answer] if answer.is(MessageKind::Ack, 1)), "the answer is lost");
    // The write of the application is durable, and the record of the machine is not.
    cluster.crash(2);
    cluster.at(2).disk.clear();
    cluster.start(2);
    cluster.request_participant(2, Request::Acknowledge(tx)).expect("there is room");
    cluster.deliver_all();
    assert_eq!(cluster.at(1).outcomes[&tx], Outcome::Committed);
    cluster.advance(300);
    assert_no_transactions(&mut cluster);
}

#[test]
fn heuristic_mixed_is_reported_after_the_sync() {
    let mut cluster = Cluster::new(3);
    let tx = in_doubt_transaction(&mut cluster);
    cluster.stall_disk(2);
    cluster
        .request_participant(2, Request::DecideHeuristically { tx, commit: false })
        .expect("it is in doubt");
    cluster.start(1);
    cluster.advance(200);
    assert!(!cluster.at(2).decisions.contains_key(&tx), "it is not durable yet");
    assert_eq!(cluster.at(2).heuristic_mixed, 0);
    cluster.resume_disk(2);
    cluster.advance(200);
    assert_eq!((cluster.at(2).decisions[&tx], cluster.at(2).heuristic_mixed), ((1, false), 1));
    assert_no_transactions(&mut cluster);
}

#[test]
fn released_one_phase_participant_refuses_late_prepare() {
    let mut cluster = Cluster::new(2);
    cluster.at(2).behavior = Behavior::Withholds;
    let (tx, delivered) = run_and_record(&mut cluster, &[2]);
    // The coordinator has forgotten the transaction, and answers that it is aborted.
    cluster.crash(1);
    cluster.start(1);
    cluster.advance(200);
    assert_eq!(cluster.at(2).decisions.remove(&tx), Some((1, false)));
    cluster.at(2).behavior = Behavior::VotesPrepared;
    // After a restart, the participant only knows that it may have applied the transaction.
    for (restarts, decision) in [(false, None), (true, Some((1, false)))] {
        if restarts {
            cluster.crash(2);
            cluster.start(2);
        }
        redeliver_prepare(&mut cluster, &delivered);
        cluster.advance(200);
        assert_eq!(cluster.at(2).decisions.remove(&tx), decision);
    }
    assert_no_transactions(&mut cluster);
}

/// Messages and syncs of a transaction with these participants, after numbers are reserved.
fn cost(behaviors: &[(u64, Behavior)]) -> (u64, u64) {
    let mut cluster = Cluster::new(4);
    cluster.begin(1, &[2]);
    cluster.deliver_all();
    cluster.advance(300);
    let syncs = |cluster: &Cluster| cluster.nodes.iter().map(|node| node.syncs).sum::<u64>();
    let before = (cluster.messages, syncs(&cluster));
    behaviors.iter().for_each(|&(node, behavior)| cluster.at(node).behavior = behavior);
    cluster.begin(1, &behaviors.iter().map(|&(node, _)| node).collect::<Vec<_>>());
    cluster.deliver_all();
    (cluster.messages - before.0, syncs(&cluster) - before.1)
}

#[test]
fn messages_and_syncs_match_the_documentation() {
    use Behavior::{VotesAbort, VotesPrepared, VotesReadOnly};
    assert_eq!(cost(&[(2, VotesPrepared), (3, VotesPrepared), (4, VotesPrepared)]), (12, 7));
    assert_eq!(cost(&[(2, VotesPrepared), (3, VotesReadOnly), (4, VotesPrepared)]), (11, 6));
    assert_eq!(cost(&[(2, VotesReadOnly), (3, VotesReadOnly), (4, VotesReadOnly)]), (9, 3));
    assert_eq!(cost(&[(2, VotesPrepared), (3, VotesAbort), (4, VotesPrepared)]), (9, 2));
    assert_eq!(
        (cost(&[(2, VotesPrepared)]), cost(&[(2, VotesReadOnly)]), cost(&[(2, VotesAbort)])),
        ((2, 1), (2, 1), (2, 1))
    );
}
