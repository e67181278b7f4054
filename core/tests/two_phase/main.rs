//! Two-phase commit, tested through `Machine` only.
#![cfg(feature = "alloc")]

mod bytes;
mod cluster;
mod coordinator_only;
mod invalid_records;
mod participant_only;
mod scenarios;

use cluster::{Behavior, Cluster};
use quorate::two_phase::coordinator::{AbortReason, Outcome};

#[test]
fn three_writers_commit_in_12_messages_and_7_syncs() {
    let mut cluster = Cluster::new(4);
    cluster.begin(1, &[2, 3, 4]);
    cluster.deliver_all();
    let before = (cluster.messages, cluster.nodes.iter().map(|node| node.syncs).sum::<u64>());
    let tx = cluster.begin(1, &[2, 3, 4]);
    cluster.deliver_all();
    assert_eq!(cluster.at(1).outcomes[&tx], Outcome::Committed);
    for number in 2..=4 {
        assert_eq!(cluster.at(number).decisions[&tx], (1, true));
    }
    let syncs = cluster.nodes.iter().map(|node| node.syncs).sum::<u64>();
    assert_eq!((cluster.messages - before.0, syncs - before.1), (12, 7));
}

#[test]
fn read_only_transaction_is_forgotten_at_once() {
    let mut cluster = Cluster::new(4);
    for number in 2..=4 {
        cluster.at(number).behavior = Behavior::VotesReadOnly;
    }
    cluster.begin(1, &[2, 3, 4]);
    cluster.deliver_all();
    assert_eq!(cluster.machine(1).coordinator().transactions().count(), 0);
}

#[test]
fn one_abort_vote_aborts_all() {
    let mut cluster = Cluster::new(4);
    cluster.at(3).behavior = Behavior::VotesAbort;
    let tx = cluster.begin(1, &[2, 3, 4]);
    cluster.deliver_all();
    assert_eq!(cluster.at(1).outcomes[&tx], Outcome::Aborted(AbortReason::VotedAbort(cluster::node(3))));
    assert_eq!((cluster.at(2).decisions[&tx], cluster.at(4).decisions[&tx]), ((1, false), (1, false)));
    assert!(!cluster.at(3).decisions.contains_key(&tx));
}

#[test]
fn single_participant_commits_in_one_phase() {
    let mut cluster = Cluster::new(2);
    cluster.begin(1, &[2]);
    cluster.deliver_all();
    let before = cluster.messages;
    let tx = cluster.begin(1, &[2]);
    cluster.deliver_all();
    assert_eq!((cluster.at(1).outcomes[&tx], cluster.at(2).decisions[&tx]), (Outcome::Committed, (1, true)));
    assert_eq!(cluster.messages - before, 2);
}

#[test]
fn coordinator_can_be_a_participant() {
    let mut cluster = Cluster::new(2);
    let tx = cluster.begin(1, &[1, 2]);
    cluster.deliver_all();
    assert_eq!(cluster.at(1).outcomes[&tx], Outcome::Committed);
    assert_eq!((cluster.at(1).decisions[&tx], cluster.at(2).decisions[&tx]), ((1, true), (1, true)));
}

#[test]
fn prepared_vote_survives_a_crash_and_reacquires_locks() {
    let mut cluster = Cluster::new(3);
    let tx = cluster.begin(1, &[2, 3]);
    // Both participants are prepared, and the coordinator loses their votes in a crash.
    while let Some(envelope) = cluster.wire.pop_front() {
        if envelope.to.get() != 1 {
            cluster.deliver(&envelope);
        }
    }
    cluster.crash(1);
    cluster.crash(2);
    cluster.start(2);
    assert_eq!(cluster.at(2).reacquired, [tx]);
    cluster.advance(1_000);
    assert!(cluster.at(2).decisions.is_empty() && cluster.at(3).decisions.is_empty(), "nobody decides alone");
    cluster.start(1);
    cluster.advance(1_000);
    assert_eq!(
        (cluster.at(2).decisions[&tx], cluster.at(3).decisions[&tx]),
        ((1, false), (1, false)),
        "presumed abort"
    );
}
