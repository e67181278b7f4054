//! Entries and snapshots that no correct node writes have no effect, or are rejected.

use super::cluster::{group, pay};
use crate::driver::disk::encoded;
use quorate::codec::encode;
use quorate::transaction::{Command, Participant, Reply};
use quorate::{Application, EntryMeta, Index, NodeId, Timestamp, TxId, TxTimestamp};
use quorate_support::bank::{Bank, BankWriteSet, Pay};

fn at(index: u64, micros: u64) -> EntryMeta {
    EntryMeta::new(Index::new(index), Timestamp::from_micros(micros))
}

const fn tx(coordinator: u64, number: u64) -> TxId {
    TxId { coordinator: NodeId::new(coordinator), number }
}

fn prepare(tx: TxId) -> Command<Pay, BankWriteSet> {
    let decide_by = Timestamp::from_micros(2_000_000);
    Command::Prepare {
        tx,
        timestamp: TxTimestamp::new(1),
        commit_group: group(0),
        decide_by,
        write_set: pay(1, -30),
    }
}

/// A group with a prepared transaction.
fn prepared() -> Participant<Bank> {
    let mut participant = Participant::default();
    assert_eq!(participant.apply(at(1, 0), &prepare(tx(1, 7))), Reply::Prepared(vec![70]));
    participant
}

fn snapshot(of: &impl Application) -> Vec<u8> {
    encoded(|sink| of.write_snapshot(sink))
}

#[test]
fn deadline_at_the_maximum_timestamp_fires_once_an_entry() {
    let mut participant = prepared();
    for index in 2..4 {
        participant.tick(at(index, u64::MAX));
        assert!(participant.next_notification().is_some());
        assert!(participant.next_notification().is_none());
    }
}

#[test]
fn transaction_ids_of_node_0_are_reserved_for_queued_commands() {
    let mut participant = Participant::<Bank>::default();
    assert_eq!(participant.apply(at(1, 0), &prepare(tx(0, 2))), Reply::UnknownTransaction);
    assert_eq!(participant.apply(at(2, 0), &Command::OnePhaseCommit(pay(1, -30))), Reply::Prepared(vec![70]));
}

#[test]
fn restored_queued_command_keeps_its_transaction_id() {
    let mut participant = prepared();
    let name = tx(0, 9);
    let reply = participant.apply(at(9, 1), &Command::Application(Pay { account: 1, amount: 5 }));
    assert!(matches!(reply, Reply::Queued { tx, .. } if tx == name));
    let later = snapshot(&participant);
    let mut participant = Participant::<Bank>::restore(&later).expect("the snapshot is valid");
    for command in [
        Command::Application(Pay { account: 1, amount: -5 }),
        Command::OnePhaseCommit(pay(1, -5)),
        Command::OnePhaseCommit(pay(2, -5)),
    ] {
        assert_eq!(participant.apply(at(9, 2), &command), Reply::CapacityExceeded);
    }
    assert_eq!(snapshot(&participant), later);
}

#[test]
fn inconsistent_snapshot_is_rejected() {
    let (full, empty) = (prepared(), Participant::<Bank>::default());
    let rows = |participant: &Participant<Bank>| {
        let (mut whole, bank) = (snapshot(participant), snapshot(participant.application()));
        whole.truncate(whole.len() - bank.len());
        whole
    };
    let both = |rows: Vec<u8>, bank: &Bank| Participant::<Bank>::restore(&[rows, snapshot(bank)].concat());
    assert!(both(rows(&full), full.application()).is_ok());
    assert!(
        both(rows(&full), empty.application()).is_err(),
        "prepared for the group, but not in the application"
    );
    assert!(
        both(rows(&empty), full.application()).is_err(),
        "prepared in the application, but not for the group"
    );
}

#[test]
fn snapshot_with_missing_lock_requests_is_rejected() {
    let mut participant = Participant::<Bank>::default();
    let (decide_by, commit_group) = (Timestamp::from_micros(2_000_000), group(0));
    let prepare = |number, amount| {
        let (timestamp, write_set) = (TxTimestamp::new(number), pay(77, amount));
        Command::Prepare { tx: tx(1, number), timestamp, commit_group, decide_by, write_set }
    };
    assert!(matches!(participant.apply(at(1, 0), &prepare(1, 3)), Reply::Prepared(_)));
    assert!(matches!(participant.apply(at(2, 0), &prepare(2, 5)), Reply::Queued { .. }));
    let command = Pay { account: 77, amount: 7 };
    assert!(matches!(participant.apply(at(3, 0), &Command::Application(command)), Reply::Queued { .. }));
    assert!(matches!(
        participant.apply(at(4, 0), &Command::OnePhaseCommit(pay(77, 9))),
        Reply::Queued { .. }
    ));
    let whole = snapshot(&participant);
    assert!(Participant::<Bank>::restore(&whole).is_ok());
    // Each of the four names another account than the one that it has locked, in the bank too.
    for amount in [3, 5, 7, 9] {
        let about = encoded(|sink| encode(&Pay { account: 77, amount }, sink));
        let mut other = whole.clone();
        (0..whole.len()).filter(|at| whole[*at..].starts_with(&about)).for_each(|at| other[at] += 1);
        assert!(Participant::<Bank>::restore(&other).is_err(), "{amount}");
    }
}
