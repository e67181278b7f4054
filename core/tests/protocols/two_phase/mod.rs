//! Two-phase commit, tested through `Machine` only.

mod applied;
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
    cluster.run();
    let before = (cluster.sent.len(), cluster.sync_count);
    let tx = cluster.begin(1, &[2, 3, 4]);
    cluster.run();
    assert_eq!(cluster.app(1).outcomes[&tx], Outcome::Committed);
    for number in 2..=4 {
        assert_eq!(cluster.app(number).decisions[&tx], (1, true));
    }
    assert_eq!((cluster.sent.len() - before.0, cluster.sync_count - before.1), (12, 7));
}

#[test]
fn read_only_transaction_is_forgotten_at_once() {
    let mut cluster = Cluster::new(4);
    for number in 2..=4 {
        cluster.app(number).behavior = Behavior::VotesReadOnly;
    }
    cluster.begin(1, &[2, 3, 4]);
    cluster.run();
    assert_eq!(cluster.node(1).coordinator().transactions().count(), 0);
}

#[test]
fn one_abort_vote_aborts_all() {
    let mut cluster = Cluster::new(4);
    cluster.app(3).behavior = Behavior::VotesAbort;
    let tx = cluster.begin(1, &[2, 3, 4]);
    cluster.run();
    assert_eq!(cluster.app(1).outcomes[&tx], Outcome::Aborted(AbortReason::VotedAbort(cluster::node(3))));
    assert_eq!((cluster.app(2).decisions[&tx], cluster.app(4).decisions[&tx]), ((1, false), (1, false)));
    assert!(!cluster.app(3).decisions.contains_key(&tx));
}

#[test]
fn single_participant_commits_in_one_phase() {
    let mut cluster = Cluster::new(2);
    cluster.begin(1, &[2]);
    cluster.run();
    let before = cluster.sent.len();
    let tx = cluster.begin(1, &[2]);
    cluster.run();
    assert_eq!(
        (cluster.app(1).outcomes[&tx], cluster.app(2).decisions[&tx]),
        (Outcome::Committed, (1, true))
    );
    assert_eq!(cluster.sent.len() - before, 2);
}

#[test]
fn coordinator_can_be_a_participant() {
    let mut cluster = Cluster::new(2);
    let tx = cluster.begin(1, &[1, 2]);
    cluster.run();
    assert_eq!(cluster.app(1).outcomes[&tx], Outcome::Committed);
    assert_eq!((cluster.app(1).decisions[&tx], cluster.app(2).decisions[&tx]), ((1, true), (1, true)));
}

#[test]
fn prepared_vote_survives_a_crash_and_reacquires_locks() {
    let mut cluster = Cluster::new(3);
    let tx = cluster.begin(1, &[2, 3]);
    // Both participants are prepared, and the coordinator loses their votes in a crash.
    cluster.run_dropping(|envelope| envelope.to == 1);
    cluster.crash(1);
    cluster.restart(2);
    assert_eq!(cluster.app(2).reacquired, [tx]);
    cluster.run_millis(1_000);
    assert!(
        cluster.app(2).decisions.is_empty() && cluster.app(3).decisions.is_empty(),
        "nobody decides alone"
    );
    cluster.restart(1);
    cluster.run_millis(1_000);
    assert_eq!(
        (cluster.app(2).decisions[&tx], cluster.app(3).decisions[&tx]),
        ((1, false), (1, false)),
        "presumed abort"
    );
}
