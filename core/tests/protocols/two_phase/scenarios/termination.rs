//! Recovery with the help of other participants.

use super::*;

#[test]
fn informed_peer_answers_a_decision_request() {
    let mut cluster = Cluster::new(3);
    let tx = cluster.begin(1, &[2, 3]);
    cluster.deliver_only(|envelope| !envelope.is(MessageKind::Decision, 3));
    cluster.crash(1);
    cluster.run_millis(2_000);
    assert_eq!(cluster.app(3).decisions[&tx], (1, true));
}

#[test]
fn unvoted_peer_aborts_for_a_participant_in_doubt() {
    let mut cluster = Cluster::new(3);
    cluster.app(2).behavior = Behavior::Withholds;
    let tx = cluster.begin(1, &[2, 3]);
    cluster.run();
    cluster.crash(1);
    cluster.run_millis(2_000);
    assert_eq!((cluster.app(2).decisions[&tx], cluster.app(3).decisions[&tx]), ((1, false), (1, false)));
    assert_eq!(
        cluster.request_participant(2, Request::VotePrepared(tx)),
        Err(participant::Reason::WrongState)
    );
    cluster.restart(1);
    cluster.run_millis(500);
    assert_no_transactions(&mut cluster);
}

/// Node 3 is in doubt and asks node 2, which votes no. The vote is durable, and its message is lost.
fn refuse_in_vain(cluster: &mut Cluster, tx: TxId) {
    for _ in 0..200 {
        cluster.now = quorate::Instant::from_micros(cluster.now.as_micros() + 10_000);
        for number in [2, 3] {
            cluster.wake(number);
        }
        cluster.deliver_only(|envelope| envelope.to == 2);
    }
    assert_eq!(cluster.app(2).decisions[&tx], (1, false));
    assert_eq!(in_doubt(cluster, 3), [(tx, None)]);
}

#[test]
fn participant_repeats_its_refusal_to_a_peer_after_a_restart() {
    let mut cluster = Cluster::new(3);
    cluster.app(2).behavior = Behavior::Withholds;
    let tx = cluster.begin(1, &[2, 3]);
    cluster.run();
    cluster.crash(1);
    refuse_in_vain(&mut cluster, tx);
    cluster.restart(2);
    cluster.run_millis(2_000);
    assert_eq!(cluster.app(3).decisions[&tx], (1, false));
    assert_eq!(cluster.node(2).participant().counters().invalid_messages, 0);
    cluster.restart(1);
    cluster.run_millis(500);
    assert_no_transactions(&mut cluster);
}

#[test]
fn participant_that_restarts_before_it_votes_refuses_for_a_peer_in_doubt() {
    let mut cluster = Cluster::new(3);
    cluster.app(2).behavior = Behavior::Withholds;
    let tx = cluster.begin(1, &[2, 3]);
    let prepare = select_messages(&cluster.in_flight, MessageKind::Prepare, 2);
    cluster.run();
    cluster.crash(1);
    cluster.restart(2);
    cluster.run_millis(2_000);
    assert_eq!(cluster.app(3).decisions[&tx], (1, false));
    // A delayed `Prepare` does not reopen the transaction.
    let requests = cluster.app(2).prepares.len();
    cluster.deliver(&prepare[0]);
    assert_eq!(cluster.app(2).prepares.len(), requests);
    assert!(
        cluster.in_flight.iter().any(|envelope| envelope.is(MessageKind::Vote, 1)),
        "{:?}",
        cluster.in_flight
    );
    cluster.restart(1);
    cluster.run_millis(500);
    assert_no_transactions(&mut cluster);
}

#[test]
fn participant_that_voted_no_tells_a_peer_in_doubt() {
    let mut cluster = Cluster::new(3);
    cluster.app(2).behavior = Behavior::VotesAbort;
    let tx = cluster.begin(1, &[2, 3]);
    // The coordinator crashes before it receives the no vote.
    cluster.deliver_only(|envelope| !envelope.is(MessageKind::Vote, 1));
    cluster.crash(1);
    cluster.run_millis(2_000);
    assert_eq!(cluster.app(3).decisions[&tx], (1, false));
}

#[test]
fn late_vote_within_the_timeout_commits() {
    let mut cluster = Cluster::new(3);
    cluster.app(2).behavior = Behavior::Withholds;
    let tx = cluster.begin(1, &[2, 3]);
    cluster.run_millis(400);
    cluster.request_participant(2, Request::VotePrepared(tx)).expect("the participant may vote");
    cluster.run();
    assert_eq!(cluster.app(1).outcomes[&tx], Outcome::Committed);
}

#[test]
fn participant_learns_of_a_presumed_abort() {
    let mut cluster = Cluster::new(3);
    cluster.app(2).behavior = Behavior::Withholds;
    let tx = cluster.begin(1, &[2, 3]);
    cluster.run();
    cluster.restart(1);
    // Node 2 has nothing to repeat, and its earlier reply is lost. The participant in doubt asks again.
    cluster.run_millis(200);
    assert_eq!(cluster.app(2).decisions[&tx], (1, false));
    assert_no_transactions(&mut cluster);
}
