//! Replies of a commit group, entry by entry.

use super::cluster::{group, pay};
use crate::driver::disk::encoded;
use quorate::transaction::{Command, Notification, Participant, Query, QueryReply, Reply, Transactional};
use quorate::{Application, EntryMeta, Index, NodeId, Timestamp, TxId, TxTimestamp};
use quorate_support::bank::{Bank, BankWriteSet, Overdrawn, Pay};

const TX: TxId = TxId { coordinator: NodeId::new(3), number: 4 };
const DECIDE_BY: Timestamp = Timestamp::from_micros(90);

fn apply_at<A: Transactional<Query: Clone>>(
    participant: &mut Participant<A>,
    time: u64,
    command: &Command<A::Command, A::WriteSet>,
) -> Reply<A::Reply, A::PreparedResult, A::AbortReason> {
    let now = EntryMeta::new(Index::new(time), Timestamp::from_micros(time));
    participant.tick(now);
    participant.apply(now, command)
}

fn prepare() -> Command<Pay, BankWriteSet> {
    Command::Prepare {
        tx: TX,
        timestamp: TxTimestamp::new(1),
        commit_group: group(0),
        decide_by: DECIDE_BY,
        write_set: pay(5, 1),
    }
}

fn decide() -> Command<Pay, BankWriteSet> {
    Command::Decide { tx: TX, participants: vec![group(0), group(1)], decide_by: DECIDE_BY }
}

fn commit() -> Command<Pay, BankWriteSet> {
    let (timestamp, commit_group, participants) = (TxTimestamp::new(1), group(0), vec![group(0), group(1)]);
    Command::PrepareAndDecide {
        tx: TX,
        timestamp,
        commit_group,
        decide_by: DECIDE_BY,
        write_set: pay(5, 1),
        participants,
    }
}

/// A transaction that takes the key or releases it.
fn conflicting_transaction(amount: i64) -> Command<Pay, BankWriteSet> {
    let tx = TxId { number: 1, ..TX };
    match amount {
        0 => Command::ApplyDecision { tx, commit: false },
        _ => Command::Prepare {
            tx,
            timestamp: TxTimestamp::new(0),
            commit_group: group(1),
            decide_by: DECIDE_BY,
            write_set: pay(5, amount),
        },
    }
}

#[test]
fn commit_group_prepares_and_decides_in_one_entry() {
    let mut participant = Participant::<Bank>::default();
    assert_eq!(apply_at(&mut participant, 90, &commit()), Reply::Prepared(vec![101]));
    assert_eq!(participant.application().accounts[&5], 101);
    assert_eq!(
        apply_at(&mut participant, 91, &Command::RecoverDecision { tx: TX, decide_by: DECIDE_BY }),
        Reply::Decided(Some(true))
    );
    // The results are not kept, because the coordinator asks once.
    assert_eq!(apply_at(&mut participant, 92, &commit()), Reply::UnknownTransaction);
    assert_eq!(participant.application().accounts[&5], 101);
    apply_at(&mut participant, 93, &Command::End(vec![TX]));
    assert!(participant.is_idle());
}

#[test]
fn commit_group_aborts_when_late_or_unable() {
    let mut participant = Participant::<Bank>::default();
    assert_eq!(apply_at(&mut participant, 91, &commit()), Reply::Decided(Some(false)));
    let decide_by = Timestamp::from_micros(100);
    let (timestamp, commit_group, participants) = (TxTimestamp::new(1), group(0), vec![group(0), group(1)]);
    let too_much = Command::PrepareAndDecide {
        tx: TX,
        timestamp,
        commit_group,
        decide_by,
        write_set: pay(5, -101),
        participants,
    };
    assert_eq!(apply_at(&mut participant, 92, &too_much), Reply::Abort(Overdrawn));
    assert!(participant.is_idle() && participant.application().accounts.is_empty());
}

#[test]
fn released_locks_are_granted_by_a_later_entry() {
    let mut participant = Participant::<Bank>::default();
    let is_granted = |participant: &mut Participant<Bank>| {
        std::iter::from_fn(|| participant.next_notification())
            .any(|notification| matches!(notification, Notification::LocksGranted(TX)))
    };
    apply_at(&mut participant, 1, &conflicting_transaction(-1));
    assert!(matches!(apply_at(&mut participant, 2, &prepare()), Reply::Queued { .. }));
    apply_at(&mut participant, 3, &Command::ApplyDecision { tx: TxId { number: 1, ..TX }, commit: true });
    assert!(!is_granted(&mut participant), "one entry would write a key twice, with one revision");
    assert_eq!(participant.deadline(), Some(Timestamp::from_micros(4)));
    assert_eq!(apply_at(&mut participant, 4, &prepare()), Reply::Prepared(vec![100]));
    assert!(is_granted(&mut participant));
}

#[test]
fn commit_group_with_locked_keys_queues_then_prepares() {
    let mut participant = Participant::<Bank>::default();
    assert_eq!(apply_at(&mut participant, 1, &conflicting_transaction(-1)), Reply::Prepared(vec![99]));
    assert!(matches!(apply_at(&mut participant, 2, &commit()), Reply::Queued { .. }));
    assert_eq!(apply_at(&mut participant, 3, &decide()), Reply::Decided(None));
    apply_at(&mut participant, 4, &conflicting_transaction(0));
    assert_eq!(apply_at(&mut participant, 6, &prepare()), Reply::Prepared(vec![101]));
    assert!(participant.application().accounts.is_empty());
    assert_eq!(apply_at(&mut participant, 7, &decide()), Reply::Decided(Some(true)));
    assert_eq!(participant.application().accounts[&5], 101);
}

#[test]
fn recovery_before_the_deadline_records_an_abort() {
    let resolve = Command::RecoverDecision { tx: TX, decide_by: DECIDE_BY };
    for is_promised in [true, false] {
        let mut participant = Participant::<Bank>::default();
        if is_promised {
            assert_eq!(apply_at(&mut participant, 1, &prepare()), Reply::Prepared(vec![101]));
        }
        // Until the deadline, a late prepare request and another recovery get the same answer.
        for time in [10, 80] {
            assert_eq!(apply_at(&mut participant, time, &resolve), Reply::Decided(Some(false)));
            assert_eq!(apply_at(&mut participant, time + 1, &decide()), Reply::Decided(Some(false)));
            assert_eq!(apply_at(&mut participant, time + 2, &prepare()), Reply::Decided(Some(false)));
            assert_eq!(apply_at(&mut participant, time + 3, &commit()), Reply::Decided(Some(false)));
            apply_at(&mut participant, time + 4, &Command::End(vec![TX]));
        }
        assert_eq!(apply_at(&mut participant, 90, &commit()), Reply::Decided(Some(false)));
        assert!(!participant.is_idle() && participant.deadline() == Some(Timestamp::from_micros(91)));
        // After the deadline the record is gone.
        assert_eq!(apply_at(&mut participant, 91, &commit()), Reply::Decided(Some(false)));
        assert!(participant.is_idle() && participant.application().accounts.is_empty());
    }
}

#[test]
fn recovery_after_the_deadline_presumes_abort() {
    let mut participant = Participant::<Bank>::default();
    assert_eq!(
        apply_at(&mut participant, 91, &Command::RecoverDecision { tx: TX, decide_by: DECIDE_BY }),
        Reply::Decided(Some(false))
    );
    assert!(participant.is_idle());
    // A late prepare request gets the same answer.
    assert_eq!(apply_at(&mut participant, 92, &prepare()), Reply::Prepared(vec![101]));
    assert_eq!(apply_at(&mut participant, 93, &decide()), Reply::Decided(Some(false)));
}

#[test]
fn recorded_aborts_are_bounded() {
    let mut participant = Participant::<Bank>::default();
    let resolve = |number| Command::RecoverDecision { tx: TxId { number, ..TX }, decide_by: DECIDE_BY };
    for number in 0..4096 {
        assert_eq!(apply_at(&mut participant, 1, &resolve(number)), Reply::Decided(Some(false)));
    }
    assert_eq!(apply_at(&mut participant, 2, &resolve(4096)), Reply::Undecided);
    assert_eq!(apply_at(&mut participant, 91, &resolve(4096)), Reply::Decided(Some(false)));
}

#[test]
fn recovery_delay_starts_when_locks_are_granted() {
    let mut participant = Participant::<Bank>::default();
    let second = |micros: u64| Timestamp::from_micros(1_000_000 + micros);
    apply_at(&mut participant, 1, &conflicting_transaction(-1));
    assert!(matches!(apply_at(&mut participant, 2, &prepare()), Reply::Queued { .. }));
    let queue = Command::Application(Pay { account: 5, amount: 1 });
    let Reply::Queued { tx, .. } = apply_at(&mut participant, 3, &queue) else { panic!("the request waits") };
    assert_eq!(participant.deadline(), Some(second(1)), "the prepared transaction");
    apply_at(&mut participant, 900_000, &conflicting_transaction(0));
    apply_at(&mut participant, 900_002, &Command::End(Vec::new()));
    assert_eq!(participant.deadline(), Some(second(900_002)), "the newly prepared transaction");
    apply_at(&mut participant, 1_500_000, &Command::ApplyDecision { tx: TX, commit: false });
    apply_at(&mut participant, 1_500_002, &Command::End(Vec::new()));
    assert_eq!(participant.deadline(), Some(second(1_500_002)), "the queued request with its locks");
    apply_at(&mut participant, 2_500_002, &Command::End(Vec::new()));
    assert!(participant.is_idle());
    assert_eq!(
        apply_at(&mut participant, 2_500_003, &Command::ExecuteQueued { tx }),
        Reply::UnknownTransaction
    );
}

#[test]
fn commit_group_commits_only_what_it_prepared() {
    let mut participant = Participant::<Bank>::default();
    assert_eq!(apply_at(&mut participant, 1, &decide()), Reply::Decided(None));
    apply_at(&mut participant, 2, &Command::OnePhaseCommit(BankWriteSet::ReadBalances(vec![5])));
    // A participant that waits for its keys is not prepared.
    let other = TxId { number: 1, ..TX };
    let first = Command::Prepare {
        tx: other,
        timestamp: TxTimestamp::new(0),
        commit_group: group(0),
        decide_by: DECIDE_BY,
        write_set: pay(5, -1),
    };
    assert_eq!(apply_at(&mut participant, 3, &first), Reply::Prepared(vec![99]));
    assert!(matches!(apply_at(&mut participant, 4, &prepare()), Reply::Queued { .. }));
    assert_eq!(apply_at(&mut participant, 5, &decide()), Reply::Decided(None));
}

#[test]
fn commit_decision_is_kept_until_the_end_record() {
    let mut participant = Participant::<Bank>::default();
    apply_at(&mut participant, 1, &prepare());
    let resolve = Command::RecoverDecision { tx: TX, decide_by: DECIDE_BY };
    for time in [2, 3] {
        assert_eq!(apply_at(&mut participant, time, &decide()), Reply::Decided(Some(true)));
    }
    assert_eq!(apply_at(&mut participant, 95, &resolve), Reply::Decided(Some(true)));
    apply_at(&mut participant, 96, &Command::End(vec![TX]));
    assert!(participant.is_idle());
    assert_eq!(apply_at(&mut participant, 97, &resolve), Reply::Decided(Some(false)));
}

fn snapshot(participant: &Participant<Bank>) -> Vec<u8> {
    encoded(|sink| participant.write_snapshot(sink))
}

#[test]
fn restored_copy_notifies_alike_at_the_maximum_timestamp() {
    let (mut participant, mut copy) = (Participant::default(), Participant::default());
    apply_at(&mut participant, u64::MAX - 3_100_000, &prepare());
    let due = participant.deadline().expect("it is looked at later").as_micros();
    let resolve = Command::RecoverDecision { tx: TX, decide_by: Timestamp::from_micros(u64::MAX) };
    assert_eq!(apply_at(&mut participant, due - 100_000, &resolve), Reply::Undecided);
    copy.load_snapshot(&snapshot(&participant)).expect("the snapshot is valid");
    for participant in [&mut participant, &mut copy] {
        apply_at(participant, u64::MAX, &Command::End(Vec::new()));
        assert!(matches!(participant.next_notification(), Some(Notification::InDoubt { tx: TX, .. })));
        assert_eq!(participant.next_notification(), None);
    }
}

#[test]
fn decided_transaction_is_not_prepared_again() {
    let mut participant = Participant::<Bank>::default();
    apply_at(&mut participant, 1, &prepare());
    apply_at(&mut participant, 2, &decide());
    assert_eq!(apply_at(&mut participant, 3, &prepare()), Reply::Decided(Some(true)));
    assert_eq!(
        participant.query(Timestamp::from_micros(3), &Query::Application(5)),
        QueryReply::Application(101)
    );
    apply_at(&mut participant, 4, &Command::End(vec![TX]));
    assert!(participant.is_idle());
}

#[test]
fn restored_copy_of_a_commit_group_behaves_alike() {
    let (mut participant, mut copy) = (Participant::default(), Participant::default());
    apply_at(&mut participant, 1, &prepare());
    assert_eq!(
        apply_at(&mut participant, 2, &Command::RecoverDecision { tx: TX, decide_by: DECIDE_BY }),
        Reply::Decided(Some(false))
    );
    copy.load_snapshot(&snapshot(&participant)).expect("the snapshot is valid");
    for time in [100, 4_000_000] {
        for participant in [&mut participant, &mut copy] {
            apply_at(participant, time, &Command::End(Vec::new()));
        }
        assert_eq!(snapshot(&participant), snapshot(&copy));
    }
}

#[test]
fn queued_command_runs_only_after_its_grant() {
    let mut participant = Participant::<Bank>::default();
    apply_at(&mut participant, 1, &prepare());
    let reply = apply_at(&mut participant, 2, &Command::Application(Pay { account: 5, amount: 7 }));
    let Reply::Queued { tx, .. } = reply else { panic!("{reply:?}") };
    assert!(matches!(apply_at(&mut participant, 3, &Command::ExecuteQueued { tx }), Reply::Queued { .. }));
    apply_at(&mut participant, 4, &Command::ApplyDecision { tx: TX, commit: true });
    assert_eq!(apply_at(&mut participant, 6, &Command::ExecuteQueued { tx }), Reply::Application(108));
    assert_eq!(apply_at(&mut participant, 7, &Command::ExecuteQueued { tx }), Reply::UnknownTransaction);
}

#[test]
fn later_read_does_not_overtake_a_queued_write() {
    let mut participant = Participant::<Bank>::default();
    let read_only = Command::OnePhaseCommit(BankWriteSet::ReadBalances(vec![5]));
    let write_set = BankWriteSet::ReadBalances(vec![5]);
    apply_at(
        &mut participant,
        1,
        &Command::Prepare {
            tx: TX,
            timestamp: TxTimestamp::new(1),
            commit_group: group(0),
            decide_by: DECIDE_BY,
            write_set,
        },
    );
    assert_eq!(apply_at(&mut participant, 2, &read_only), Reply::Prepared(vec![100]));
    assert!(matches!(
        apply_at(&mut participant, 3, &Command::Application(Pay { account: 5, amount: 7 })),
        Reply::Queued { .. }
    ));
    assert!(matches!(apply_at(&mut participant, 4, &read_only), Reply::Queued { .. }));
}

#[test]
fn unused_grant_times_out() {
    let mut participant = Participant::<Bank>::default();
    let Reply::Queued { tx: gone, .. } =
        apply_at(&mut participant, 1, &Command::AcquireReadLocks(vec![Box::from([5])]))
    else {
        panic!("a query takes its place")
    };
    let plain = Command::Application(Pay { account: 5, amount: 7 });
    let Reply::Queued { tx, .. } = apply_at(&mut participant, 9, &plain) else {
        panic!("the transaction waits for the reader")
    };
    let over = 5_000_001;
    assert!(matches!(
        apply_at(&mut participant, over - 1, &Command::ExecuteQueued { tx }),
        Reply::Queued { .. }
    ));
    assert_eq!(
        apply_at(&mut participant, over, &Command::ExecuteQueued { tx: gone }),
        Reply::UnknownTransaction
    );
    assert_eq!(apply_at(&mut participant, over + 1, &Command::ExecuteQueued { tx }), Reply::Application(107));
    assert!(participant.is_idle());
}

#[test]
fn recovery_of_an_in_doubt_transaction_backs_off() {
    let mut participant = Participant::<Bank>::default();
    apply_at(&mut participant, 1, &prepare());
    let mut notified_at = Vec::new();
    while let Some(due) = participant.deadline().filter(|due| *due < Timestamp::from_micros(60_000_000)) {
        participant.tick(EntryMeta::new(Index::new(2), due));
        while let Some(notification) = participant.next_notification() {
            assert!(matches!(notification, Notification::InDoubt { tx: TX, .. }), "{notification:?}");
            notified_at.push(due.as_micros());
        }
    }
    let pauses: Vec<_> = notified_at.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert_eq!((notified_at[0], pauses[0], pauses.last()), (1_000_001, 250_000, Some(&2_000_000)));
    assert!(pauses.is_sorted() && notified_at.len() < 40, "{notified_at:?}");
}

#[test]
fn abort_due_with_its_write_set_is_forgotten() {
    let mut participant = Participant::<Bank>::default();
    let decide_by = Timestamp::from_micros(1_000_000);
    let prepare = Command::Prepare {
        tx: TX,
        timestamp: TxTimestamp::new(1),
        commit_group: group(0),
        decide_by,
        write_set: pay(5, 1),
    };
    // The participant is due after a second, and the record after the deadline of the transaction.
    apply_at(&mut participant, 1, &prepare);
    assert_eq!(
        apply_at(&mut participant, 2, &Command::RecoverDecision { tx: TX, decide_by }),
        Reply::Decided(Some(false))
    );
    assert_eq!(participant.deadline(), Some(Timestamp::from_micros(1_000_001)));
    participant.tick(EntryMeta::new(Index::new(3), Timestamp::from_micros(1_000_001)));
    assert!(participant.is_idle() && participant.deadline().is_none(), "{participant:?}");
}
