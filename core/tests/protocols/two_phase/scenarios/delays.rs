//! Delayed and duplicated messages.

use super::*;

#[test]
fn late_prepare_after_the_end_has_no_effect() {
    let mut cluster = Cluster::new(3);
    let (tx, delivered) = run_and_record(&mut cluster, &[2, 3]);
    // The application has forgotten the transaction.
    cluster.app(2).decisions.clear();
    redeliver_prepare(&mut cluster, &delivered);
    cluster.run_millis(200);
    assert_eq!((cluster.app(2).prepares.len(), cluster.app(2).decisions[&tx]), (2, (1, false)));
    assert_no_transactions(&mut cluster);
}

#[test]
fn late_prepare_after_apply_has_no_effect() {
    let mut cluster = Cluster::new(3);
    let tx = cluster.begin(1, &[2, 3]);
    let prepare = select_messages(&cluster.in_flight, MessageKind::Prepare, 2);
    cluster.deliver_only(|envelope| !envelope.is(MessageKind::Decision, 3));
    assert_eq!(cluster.app(2).decisions.remove(&tx), Some((1, true)));
    cluster.deliver(&prepare[0]);
    cluster.deliver_only(|envelope| !envelope.is(MessageKind::Decision, 3));
    assert_eq!(cluster.app(2).decisions[&tx], (1, false), "the first vote counts");
    cluster.run_millis(200);
    assert_eq!(cluster.app(3).decisions[&tx], (1, true));
    assert_eq!(cluster.app(1).outcomes[&tx], Outcome::Committed);
    assert_no_transactions(&mut cluster);
}

#[test]
fn late_prepare_after_apply_waits_for_the_coordinator() {
    for crashes in [false, true] {
        let mut cluster = Cluster::new(3);
        let tx = cluster.begin(1, &[2, 3]);
        let prepare = select_messages(&cluster.in_flight, MessageKind::Prepare, 2);
        cluster.deliver_only(|envelope| !envelope.is(MessageKind::Decision, 3));
        cluster.crash(1);
        if crashes {
            cluster.restart(2);
        }
        cluster.app(2).decisions.clear();
        cluster.app(2).behavior = Behavior::Withholds;
        cluster.deliver(&prepare[0]);
        // The other participant is in doubt and asks. This one has not voted yet in this round, and must not
        // vote no.
        cluster.run_millis(2_000);
        assert_eq!(
            !cluster.app(3).decisions.contains_key(&tx),
            crashes,
            "a participant that knows the decision answers"
        );
        cluster.request_participant(2, Request::VotePrepared(tx)).expect("the participant may vote");
        assert!(
            cluster.node(2).participant().in_doubt().all(|part| part.may_be_duplicate),
            "an operator can see it"
        );
        cluster.restart(1);
        cluster.run_millis(500);
        assert_eq!((cluster.app(2).decisions[&tx], cluster.app(3).decisions[&tx]), ((1, false), (1, true)));
        assert_no_transactions(&mut cluster);
    }
}

#[test]
fn applied_transaction_is_acked_on_a_repeated_prepare() {
    let mut cluster = Cluster::new(2);
    let (tx, delivered) = run_and_record(&mut cluster, &[2]);
    // The node loses everything but the writes of its application.
    cluster.crash(2);
    cluster.host(2).disk = Disk::default();
    cluster.restart(2);
    redeliver_prepare(&mut cluster, &delivered);
    assert_eq!((cluster.app(2).prepares.len(), cluster.app(2).decisions[&tx]), (2, (1, true)));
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
    assert_eq!(cluster.app(2).decisions[&tx], (1, true));
    assert_no_transactions(&mut cluster);
}

#[test]
fn duplicate_vote_has_no_effect() {
    let mut cluster = Cluster::new(3);
    let (tx, delivered) = run_and_record(&mut cluster, &[2, 3]);
    for envelope in select_messages(&delivered, MessageKind::Vote, 1) {
        cluster.deliver(&envelope);
    }
    cluster.run();
    cluster.run_millis(200);
    assert_eq!((cluster.app(2).decisions[&tx], cluster.app(3).decisions[&tx]), ((1, true), (1, true)));
    assert_no_transactions(&mut cluster);
}

#[test]
fn one_phase_abort_is_final() {
    let mut cluster = Cluster::new(2);
    cluster.app(2).behavior = Behavior::VotesAbort;
    let (tx, delivered) = run_and_record(&mut cluster, &[2]);
    assert_eq!(cluster.app(1).outcomes[&tx], Outcome::Aborted(AbortReason::VotedAbort(node(2))));
    for crashes in [false, true] {
        if crashes {
            cluster.restart(2);
        }
        // The application could vote yes now, but the coordinator's application already has the abort.
        cluster.app(2).behavior = Behavior::VotesPrepared;
        redeliver_prepare(&mut cluster, &delivered);
        cluster.run_millis(200);
        assert_eq!(cluster.app(2).decisions.remove(&tx), Some((1, false)));
    }
    assert_no_transactions(&mut cluster);
}

#[test]
fn one_phase_reader_applies_nothing_later() {
    let mut cluster = Cluster::new(2);
    cluster.app(2).behavior = Behavior::VotesReadOnly;
    let (tx, delivered) = run_and_record(&mut cluster, &[2]);
    assert_eq!(cluster.app(1).outcomes[&tx], Outcome::Committed);
    cluster.restart(2);
    cluster.app(2).decisions.clear();
    cluster.app(2).behavior = Behavior::VotesPrepared;
    redeliver_prepare(&mut cluster, &delivered);
    cluster.run_millis(200);
    assert_eq!(cluster.app(2).decisions[&tx], (1, false));
    assert_no_transactions(&mut cluster);
}

#[test]
fn one_phase_commit_is_forgotten_after_the_ack() {
    let mut cluster = Cluster::new(2);
    let (tx, delivered) = run_and_record(&mut cluster, &[2]);
    assert_eq!(cluster.transaction_counts(2), (0, 1), "the outcome is retained");
    redeliver_prepare(&mut cluster, &delivered);
    assert_eq!((cluster.app(2).prepares.len(), cluster.app(2).decisions[&tx]), (1, (1, true)));
    cluster.run_millis(200);
    assert_no_transactions(&mut cluster);
}
