//! Records that no node writes are rejected, or restore a machine that works.

use super::cluster::{Space, TestNode, node};
use quorate::codec::RECORD_VERSION;
use quorate::two_phase::participant::{Event, Reason, Request};
use quorate::two_phase::{ByRole, Config};
use quorate::{DurableMachine, Instant, Machine, Output, RestoreError, StoredState, TxId};

/// Restores a node from records of the coordinator (0) or the participant (1). The owner is added.
fn restore(records: &[(u8, &[u8])]) -> Result<TestNode, RestoreError> {
    let bytes: Vec<_> =
        records.iter().map(|(side, record)| [&[RECORD_VERSION, 1, 0, *side], *record].concat()).collect();
    let records = bytes.iter().map(Vec::as_slice);
    let config = Config::<Space>::new(node(1), &[1, 2, 3].map(node));
    DurableMachine::restore(&config, 1, Instant::default(), StoredState { records, snapshots: &[] })
}

/// Yes vote number 7 in transaction 5 of node 1: first vote, timestamp 1, no participants listed, write set
/// 3.
const PREPARED: (u8, &[u8]) = (1, &[3, 1, 5, 7, 1, 1, 0, 1, 3]);
const HEURISTIC_DECISION: (u8, &[u8]) = (1, &[6, 1, 5, 1]);
const ONE_PHASE_COMMITTED: (u8, &[u8]) = (1, &[5, 1, 5]);
/// Commit of transaction 7 of node 1, with yes vote number 9 of node 2.
const COMMITTED: (u8, &[u8]) = (0, &[1, 1, 7, 1, 2, 9]);

#[test]
fn heuristic_decision_requires_a_prepared_record() {
    assert!(restore(&[PREPARED, HEURISTIC_DECISION]).is_ok());
    assert!(restore(&[HEURISTIC_DECISION]).is_err());
    assert!(restore(&[ONE_PHASE_COMMITTED, HEURISTIC_DECISION]).is_err());
}

#[test]
fn decision_on_an_unreserved_number_is_rejected() {
    assert!(restore(&[(0, &[0, 8]), COMMITTED]).is_ok());
    assert!(restore(&[COMMITTED]).is_err());
    assert!(restore(&[COMMITTED, (0, &[0, 7])]).is_err());
}

#[test]
fn heuristic_decision_waits_for_reacquired_locks() {
    let second = (1, &[3, 1, 6, 8, 1, 2, 0, 1, 4][..]);
    let mut machine = restore(&[PREPARED, second]).expect("the records are valid");
    let [first, second] = [5, 6].map(|number| TxId { coordinator: node(1), number });
    let reported = |machine: &mut TestNode| match machine.poll() {
        Some(Output::Event(ByRole::Participant(Event::ReacquireLocks { tx, .. }))) => Some(tx),
        Some(Output::Event(ByRole::Participant(Event::Recovered))) => None,
        other => panic!("{other:?}"),
    };
    let decide = |machine: &mut TestNode| {
        let request = Request::DecideHeuristically { tx: first, commit: true };
        machine.request(Instant::default(), ByRole::Participant(request)).map_err(|refusal| match refusal {
            ByRole::Participant(refusal) => refusal.reason,
            ByRole::Coordinator(refusal) => panic!("{refusal:?}"),
        })
    };
    assert_eq!(reported(&mut machine), Some(first));
    assert_eq!(decide(&mut machine), Err(Reason::Recovering));
    assert_eq!(reported(&mut machine), Some(second));
    assert_eq!(reported(&mut machine), None, "all restored transactions are reported");
    assert!(decide(&mut machine).is_ok());
}
