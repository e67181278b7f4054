//! Schedules that broke other systems, or could break this one.

mod delays;
mod limits;
mod termination;

use super::cluster::{Behavior, Cluster, Envelope, MessageKind, TestNode, node};
use crate::driver::disk::{Disk, encoded};
use quorate::two_phase::coordinator::{self, AbortReason, Outcome};
use quorate::two_phase::participant::{self, Request};
use quorate::two_phase::{ByRole, Message, PrepareId, Vote};
use quorate::{DurableMachine, TxId, TxTimestamp};

/// Runs a transaction, and returns its messages for later repetition.
fn run_and_record(cluster: &mut Cluster, participants: &[u64]) -> (TxId, Vec<Envelope>) {
    cluster.sent.clear();
    let tx = cluster.begin(1, participants);
    cluster.run();
    (tx, cluster.sent.clone())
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
    cluster.run();
}

fn assert_no_transactions(cluster: &mut Cluster) {
    for number in 1..=cluster.hosts.len() as u64 {
        assert_eq!(cluster.transaction_counts(number), (0, 0), "node {number}");
    }
}

// Crashes of the coordinator.

#[test]
fn restarted_coordinator_resends_its_commit_decision() {
    let mut cluster = Cluster::new(3);
    let tx = cluster.begin(1, &[2, 3]);
    let lost = cluster.deliver_only(|envelope| !envelope.is(MessageKind::Decision, 3));
    assert_eq!((lost.len(), cluster.app(2).decisions[&tx]), (1, (1, true)));
    cluster.crash(1);
    cluster.run_millis(300);
    assert_eq!(cluster.app(3).decisions.get(&tx), None, "the other one does not guess");
    cluster.restart(1);
    cluster.run_millis(300);
    assert_eq!(cluster.app(3).decisions[&tx], (1, true));
    assert_no_transactions(&mut cluster);
}

#[test]
fn transaction_numbers_are_not_reused_after_a_crash() {
    let mut cluster = Cluster::new(2);
    cluster.host(1).is_disk_stalled = true;
    let lost = cluster.begin(1, &[2]);
    assert!(cluster.in_flight.is_empty(), "nothing leaves before the numbers are durable");
    assert_eq!(cluster.host(1).pending.len(), 1);
    cluster.crash(1);
    cluster.host(1).is_disk_stalled = false;
    cluster.restart(1);
    assert_eq!(cluster.begin(1, &[2]), lost, "nobody has heard of it");
    cluster.run();
    cluster.restart(1);
    let next = cluster.begin(1, &[2]);
    assert!(next > lost);
    cluster.run();
    assert_eq!((cluster.app(2).decisions[&lost], cluster.app(2).decisions[&next]), ((1, true), (1, true)));
}

// Read-only participants.

#[test]
fn read_locks_survive_a_crash() {
    let mut cluster = Cluster::new(3);
    cluster.app(2).behavior = Behavior::VotesReadOnly;
    let tx = cluster.begin(1, &[2, 3]);
    let held = cluster.deliver_only(|envelope| envelope.to != 3);
    assert!(held[0].is(MessageKind::Prepare, 3), "the other participant has no message yet");
    cluster.restart(2);
    assert_eq!(cluster.app(2).reacquired, [tx]);
    held.iter().for_each(|envelope| cluster.deliver(envelope));
    cluster.run();
    assert_eq!((cluster.app(2).decisions[&tx], cluster.app(3).decisions[&tx]), ((1, false), (1, true)));
    cluster.run_millis(200);
    assert_no_transactions(&mut cluster);
}

#[test]
fn reader_does_not_vote_abort_for_a_peer() {
    let mut cluster = Cluster::new(4);
    cluster.app(2).behavior = Behavior::VotesReadOnly;
    let tx = cluster.begin(1, &[2, 3, 4]);
    let prepare = select_messages(&cluster.in_flight, MessageKind::Prepare, 2);
    // One of two writers has the decision, and crashes together with the coordinator.
    cluster.deliver_only(|envelope| !envelope.is(MessageKind::Decision, 3));
    assert_eq!(cluster.app(4).decisions[&tx], (1, true));
    cluster.crash(1);
    cluster.crash(4);
    cluster.restart(2);
    cluster.app(2).behavior = Behavior::Withholds;
    cluster.deliver(&prepare[0]);
    cluster.run_millis(2_000);
    assert_eq!(cluster.app(3).decisions.get(&tx), None);
    cluster.restart(4);
    cluster.restart(1);
    cluster.run_millis(500);
    assert_eq!((cluster.app(3).decisions[&tx], cluster.app(4).decisions[&tx]), ((1, true), (1, true)));
}

#[test]
fn single_writer_among_readers_keeps_its_commit() {
    let mut cluster = Cluster::new(3);
    cluster.app(2).behavior = Behavior::VotesReadOnly;
    let tx = cluster.begin(1, &[2, 3]);
    cluster.deliver_only(|envelope| !envelope.is(MessageKind::Decision, 3));
    cluster.run_millis(100);
    // The node has applied the decision, and crashes before its record is durable.
    let before = cluster.host(3).disk.clone();
    cluster.run();
    assert_eq!(cluster.app(3).decisions[&tx], (1, true));
    cluster.crash(1);
    cluster.crash(3);
    cluster.host(3).disk = before;
    cluster.restart(3);
    cluster.restart(1);
    cluster.run_millis(500);
    assert!(cluster.app(3).decisions[&tx].1, "the decision does not change");
}

#[test]
fn commit_of_a_single_writer_survives_its_coordinator() {
    let mut cluster = Cluster::new(3);
    cluster.app(2).behavior = Behavior::VotesReadOnly;
    let tx = cluster.begin(1, &[2, 3]);
    cluster.run_dropping(|envelope| envelope.kind() == MessageKind::Decision);
    assert_eq!(cluster.app(1).outcomes[&tx], Outcome::Committed);
    cluster.restart(1);
    cluster.run_millis(500);
    assert_eq!(cluster.app(3).decisions[&tx], (1, true));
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
    decisions.extend(cluster.in_flight.drain(..).filter(|envelope| envelope.is(MessageKind::Decision, 2)));
    let forged = Envelope { from: 4, ..decisions[0].clone() };
    cluster.deliver(&forged);
    assert_eq!(cluster.app(2).decisions.get(&tx), None);
    assert_eq!(cluster.node(2).participant().counters().invalid_messages, 1);
    let stranger = Envelope { from: 9, ..decisions[0].clone() };
    cluster.deliver(&stranger);
    assert_eq!(cluster.node(2).participant().counters().unknown_nodes, 1);
    cluster.deliver(&decisions[0]);
    assert_eq!(cluster.app(2).decisions[&tx], (1, true));
}

#[test]
fn vote_of_a_non_participant_is_dropped() {
    let mut cluster = Cluster::new(4);
    let tx = cluster.begin(1, &[2, 3]);
    let votes = cluster.deliver_only(|envelope| envelope.kind() == MessageKind::Prepare);
    cluster.deliver(&votes[0]);
    cluster.deliver(&Envelope { from: 4, ..votes[1].clone() });
    cluster.deliver(&Envelope { from: 9, ..votes[1].clone() });
    let counters = cluster.node(1).coordinator().counters();
    assert_eq!((counters.invalid_messages, counters.unknown_nodes), (1, 1));
    assert_eq!(cluster.app(1).outcomes.get(&tx), None);
    cluster.deliver(&votes[1]);
    assert_eq!(cluster.app(1).outcomes[&tx], Outcome::Committed);
}

#[test]
fn coordinator_replies_only_to_known_participants() {
    let mut cluster = Cluster::new(4);
    let tx = cluster.begin(1, &[2, 3]);
    cluster.in_flight.clear();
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
        cluster.deliver(&Envelope { from, to: 1, bytes: read_only_vote_bytes(about) });
        let counters = cluster.node(1).coordinator().counters();
        assert_eq!(
            (counters.invalid_messages, counters.unknown_nodes),
            dropped,
            "{from} says that it reads in {about}"
        );
        let wire = core::mem::take(&mut cluster.in_flight);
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
    let cancel = quorate::two_phase::ByRole::Coordinator(coordinator::Request::Cancel(tx));
    assert!(cluster.offer(1, cancel).is_err());
    assert_eq!(cluster.try_begin(1, &[9]), Err(coordinator::Reason::UnknownNode(node(9))));
}

// Operators.

fn in_doubt(cluster: &mut Cluster, number: u64) -> Vec<(TxId, Option<bool>)> {
    cluster.node(number).participant().in_doubt().map(|part| (part.tx, part.heuristic_commit)).collect()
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
    assert_eq!(cluster.app(2).decisions[&tx], (1, true));
    assert_eq!(in_doubt(&mut cluster, 2), [(tx, Some(true))], "until it is known to be right");
    cluster.restart(2);
    assert_eq!(in_doubt(&mut cluster, 2), [(tx, Some(true))], "also after a crash");
    cluster.restart(1);
    cluster.run_millis(500);
    assert_eq!(in_doubt(&mut cluster, 2), []);
    assert_eq!((cluster.app(1).heuristic_mixed, cluster.app(2).heuristic_mixed), (0, 0));
    assert_no_transactions(&mut cluster);
}

#[test]
fn heuristic_mixed_outcome_is_reported_by_both() {
    let mut cluster = Cluster::new(3);
    let tx = in_doubt_transaction(&mut cluster);
    cluster
        .request_participant(2, Request::DecideHeuristically { tx, commit: false })
        .expect("it is in doubt");
    assert_eq!(cluster.app(2).decisions[&tx], (1, false));
    assert!(
        cluster.request_participant(2, Request::DecideHeuristically { tx, commit: true }).is_err(),
        "once"
    );
    cluster.restart(1);
    cluster.run_millis(500);
    assert_eq!(cluster.app(3).decisions[&tx], (1, true));
    assert_eq!((cluster.app(1).heuristic_mixed, cluster.app(2).heuristic_mixed), (1, 1));
    assert_eq!(cluster.node(2).participant().counters().heuristic_mixed, 1);
    assert_no_transactions(&mut cluster);
}

#[test]
fn heuristic_mixed_outcome_is_reported_although_its_acknowledgement_is_lost() {
    let mut cluster = Cluster::new(3);
    let tx = in_doubt_transaction(&mut cluster);
    let abort = Request::DecideHeuristically { tx, commit: false };
    cluster.request_participant(2, abort).expect("it is in doubt");
    cluster.restart(1);
    // The participant acknowledges the second copy of the decision.
    let is_lost = |envelope: &Envelope| envelope.is(MessageKind::Ack, 1) && envelope.from == 2;
    let mut lost = 0;
    while lost == 0 {
        lost = cluster.deliver_only(|envelope| !is_lost(envelope)).len();
        cluster.tick(std::time::Duration::from_millis(10));
    }
    cluster.run_millis(500);
    assert_eq!((cluster.app(1).heuristic_mixed, cluster.app(2).heuristic_mixed), (1, 1));
    assert_no_transactions(&mut cluster);
}

#[test]
fn heuristic_abort_releases_a_reader() {
    let mut cluster = Cluster::new(3);
    cluster.app(2).behavior = Behavior::VotesReadOnly;
    cluster.app(3).behavior = Behavior::Withholds;
    let tx = cluster.begin(1, &[2, 3]);
    cluster.run();
    cluster.crash(1);
    assert_eq!(in_doubt(&mut cluster, 2), [(tx, None)]);
    cluster
        .request_participant(2, Request::DecideHeuristically { tx, commit: false })
        .expect("it is in doubt");
    cluster.run_millis(200);
    assert_eq!((cluster.app(2).decisions[&tx], cluster.transaction_counts(2)), ((1, false), (0, 0)));
}

#[test]
fn released_reader_votes_abort_on_retry() {
    for lets_go_first in [true, false] {
        let mut cluster = Cluster::new(3);
        cluster.app(2).behavior = Behavior::VotesReadOnly;
        cluster.app(3).behavior = Behavior::Withholds;
        let tx = cluster.begin(1, &[2, 3]);
        let prepare = select_messages(&cluster.in_flight, MessageKind::Prepare, 2);
        cluster.run();
        // The vote has arrived. The decision comes before the application gets the heuristic one.
        let request = ByRole::Participant(Request::DecideHeuristically { tx, commit: false });
        cluster.offer(2, request).expect("it is in doubt");
        if lets_go_first {
            cluster.drain(2);
        }
        cluster.deliver(&prepare[0]);
        cluster.run();
        assert_eq!(cluster.app(1).outcomes[&tx], Outcome::Aborted(AbortReason::VotedAbort(node(2))));
        assert_eq!((cluster.app(2).decisions[&tx], cluster.app(3).decisions[&tx]), ((1, false), (1, false)));
        cluster.run_millis(200);
        assert_no_transactions(&mut cluster);
    }
}

// Checkpoints.

#[test]
fn checkpoint_keeps_every_participant_state() {
    let mut cluster = Cluster::new(4);
    // One transaction in each state that survives a restart.
    let refused = {
        cluster.app(2).behavior = Behavior::Withholds;
        let tx = cluster.begin(1, &[2, 3]);
        cluster.run();
        cluster.crash(1);
        cluster.run_millis(1_000);
        tx
    };
    cluster.app(2).behavior = Behavior::VotesPrepared;
    let kept = cluster.begin(4, &[2]);
    let forced = cluster.begin(4, &[2, 3]);
    cluster
        .deliver_only(|envelope| envelope.kind() == MessageKind::Prepare || envelope.is(MessageKind::Ack, 4));
    cluster
        .request_participant(2, Request::DecideHeuristically { tx: forced, commit: true })
        .expect("the participant is prepared");
    let promised = cluster.begin(4, &[2, 3]);
    cluster.app(2).behavior = Behavior::VotesReadOnly;
    let read = cluster.begin(4, &[2, 3]);
    cluster.deliver_only(|envelope| envelope.kind() == MessageKind::Prepare);
    cluster.crash(4);
    let held = [refused, kept, forced, promised, read];
    let holds = |cluster: &mut Cluster| {
        let mut all: Vec<_> = cluster.node(2).participant().transactions().collect();
        all.sort_unstable();
        all
    };
    let before = holds(&mut cluster);
    assert!(held.iter().all(|tx| before.contains(tx)), "{before:?}");
    // Enough transactions to cause a checkpoint.
    cluster.app(2).behavior = Behavior::VotesPrepared;
    let records = cluster.host(2).disk.records().len();
    for _ in 0..100 {
        cluster.begin(3, &[2, 3]);
        cluster.run();
    }
    assert!(cluster.host(2).disk.records().len() < records + 150, "a checkpoint replaced the records");
    cluster.restart(2);
    let mut expected = vec![read, promised];
    expected.sort_unstable();
    cluster.app(2).reacquired.sort_unstable();
    assert_eq!(cluster.app(2).reacquired, expected);
    assert_eq!(holds(&mut cluster), before);
    assert_eq!(in_doubt(&mut cluster, 2).iter().filter(|(_, forced)| *forced == Some(true)).count(), 1);
    cluster.restart(4);
    cluster.restart(1);
    cluster.run_millis(500);
    assert_no_transactions(&mut cluster);
}

// Aborts for other reasons than a no vote.

#[test]
fn wounded_transaction_aborts() {
    let mut cluster = Cluster::new(3);
    cluster.app(3).behavior = Behavior::Withholds;
    let tx = cluster.begin(1, &[2, 3]);
    cluster.run();
    cluster.request_participant(2, Request::Wound(tx)).expect("the participant is prepared");
    cluster.run();
    assert_eq!(cluster.app(1).outcomes[&tx], Outcome::Aborted(AbortReason::Wounded));
    assert_eq!((cluster.app(2).decisions[&tx], cluster.app(3).decisions[&tx]), ((1, false), (1, false)));
}

#[test]
fn timed_out_or_cancelled_transaction_aborts() {
    let mut cluster = Cluster::new(3);
    cluster.app(3).behavior = Behavior::Withholds;
    let slow = cluster.begin(1, &[2, 3]);
    cluster.run_millis(700);
    assert_eq!(cluster.app(1).outcomes[&slow], Outcome::Aborted(AbortReason::TimedOut));
    let tx = cluster.begin(1, &[2, 3]);
    let cancel = || quorate::two_phase::ByRole::Coordinator(coordinator::Request::Cancel(tx));
    cluster.offer(1, cancel()).expect("it is not decided");
    assert!(cluster.offer(1, cancel()).is_err(), "it is by now");
    cluster.drain(1);
    cluster.run();
    assert_eq!(cluster.app(1).outcomes[&tx], Outcome::Aborted(AbortReason::Cancelled));
    cluster.run_millis(200);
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
        let ask = Envelope { from: 2, to: 1, bytes: decision_request_bytes(tx) };
        cluster.deliver(&ask);
        cluster.now = quorate::Instant::from_micros(cluster.now.as_micros() + 40_000);
        cluster.wake(1);
        is_reported |= cluster.in_flight.drain(..).any(|envelope| envelope.is(MessageKind::Decision, 3));
    }
    assert!(is_reported);
}

#[test]
fn decision_request_of_a_non_participant_is_dropped() {
    let mut cluster = Cluster::new(4);
    // The participant has not voted yet.
    cluster.app(2).behavior = Behavior::Withholds;
    let tx = cluster.begin(1, &[2, 3]);
    cluster.deliver_only(|envelope| envelope.to == 2);
    let ask = |from| Envelope { from, to: 2, bytes: decision_request_bytes(tx) };
    cluster.deliver(&ask(4));
    cluster.deliver(&ask(9));
    let counters = cluster.node(2).participant().counters();
    assert_eq!((counters.invalid_messages, counters.unknown_nodes), (1, 1));
    cluster.in_flight.clear();
    // Its no vote to the participant in doubt is final.
    cluster.deliver(&ask(3));
    assert!(
        cluster.in_flight.iter().any(|envelope| envelope.is(MessageKind::Decision, 3)),
        "{:?}",
        cluster.in_flight
    );
}

fn decision_request_bytes(tx: TxId) -> Vec<u8> {
    message_bytes(&Message::DecisionRequest { tx, prepare_id: PrepareId::default() })
}

fn read_only_vote_bytes(tx: TxId) -> Vec<u8> {
    message_bytes(&Message::Vote { tx, vote: Vote::ReadOnly, latest_timestamp: TxTimestamp::default() })
}

fn message_bytes(message: &Message<'_, u32>) -> Vec<u8> {
    encoded(|sink| TestNode::encode_message(message, sink))
}

#[test]
fn restarted_coordinator_does_not_wait_for_readers() {
    let mut cluster = Cluster::new(4);
    cluster.app(4).behavior = Behavior::VotesReadOnly;
    cluster.begin(1, &[2, 3, 4]);
    cluster.deliver_only(|envelope| envelope.kind() != MessageKind::Decision);
    cluster.crash(4);
    cluster.restart(1);
    cluster.run();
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
    cluster.host(2).disk = Disk::default();
    cluster.restart(2);
    cluster.request_participant(2, Request::Acknowledge(tx)).expect("there is capacity");
    cluster.run();
    assert_eq!(cluster.app(1).outcomes[&tx], Outcome::Committed);
    cluster.run_millis(300);
    assert_no_transactions(&mut cluster);
}

#[test]
fn heuristic_mixed_is_reported_after_the_sync() {
    let mut cluster = Cluster::new(3);
    let tx = in_doubt_transaction(&mut cluster);
    cluster.host(2).is_disk_stalled = true;
    cluster
        .request_participant(2, Request::DecideHeuristically { tx, commit: false })
        .expect("it is in doubt");
    cluster.restart(1);
    cluster.run_millis(200);
    assert!(!cluster.app(2).decisions.contains_key(&tx), "it is not durable yet");
    assert_eq!(cluster.app(2).heuristic_mixed, 0);
    cluster.resume_disk(2);
    cluster.run_millis(200);
    assert_eq!((cluster.app(2).decisions[&tx], cluster.app(2).heuristic_mixed), ((1, false), 1));
    assert_no_transactions(&mut cluster);
}

#[test]
fn released_one_phase_participant_refuses_late_prepare() {
    let mut cluster = Cluster::new(2);
    cluster.app(2).behavior = Behavior::Withholds;
    let (tx, delivered) = run_and_record(&mut cluster, &[2]);
    // The coordinator has forgotten the transaction, and answers that it is aborted.
    cluster.restart(1);
    cluster.run_millis(200);
    assert_eq!(cluster.app(2).decisions.remove(&tx), Some((1, false)));
    cluster.app(2).behavior = Behavior::VotesPrepared;
    // After a restart, the participant only knows that it may have applied the transaction.
    for (restarts, decision) in [(false, None), (true, Some((1, false)))] {
        if restarts {
            cluster.restart(2);
        }
        redeliver_prepare(&mut cluster, &delivered);
        cluster.run_millis(200);
        assert_eq!(cluster.app(2).decisions.remove(&tx), decision);
    }
    assert_no_transactions(&mut cluster);
}

/// Messages and syncs of a transaction with these participants, after numbers are reserved.
fn cost(behaviors: &[(u64, Behavior)]) -> (usize, usize) {
    let mut cluster = Cluster::new(4);
    cluster.begin(1, &[2]);
    cluster.run();
    cluster.run_millis(300);
    let before = (cluster.sent.len(), cluster.sync_count);
    behaviors.iter().for_each(|&(node, behavior)| cluster.app(node).behavior = behavior);
    cluster.begin(1, &behaviors.iter().map(|&(node, _)| node).collect::<Vec<_>>());
    cluster.run();
    (cluster.sent.len() - before.0, cluster.sync_count - before.1)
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
