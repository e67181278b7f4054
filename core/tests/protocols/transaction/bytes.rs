//! Encoding of log entries, replies and snapshots.

use super::cluster::{group, pay};
use crate::driver::disk::encoded;
use quorate::codec::{decode_exact, encode};
use quorate::transaction::{Command, Participant, Reply};
use quorate::{Application, EntryMeta, Index, NodeId, Timestamp, TxId, TxTimestamp};
use quorate_support::bank::{Bank, BankWriteSet, Overdrawn, Pay};

type BankCommand = Command<Pay, BankWriteSet>;
type BankReply = Reply<i64, Vec<i64>, Overdrawn>;

fn bytes<T: serde::Serialize>(value: &T) -> Vec<u8> {
    encoded(|sink| encode(value, sink))
}

const fn tx(number: u64) -> TxId {
    TxId { coordinator: NodeId::new(3), number }
}

fn prepare(number: u64, write_set: BankWriteSet) -> BankCommand {
    let decide_by = Timestamp::from_micros(90);
    Command::Prepare {
        tx: tx(number),
        timestamp: TxTimestamp::new(number),
        commit_group: group(2),
        decide_by,
        write_set,
    }
}

fn commit(number: u64, write_set: BankWriteSet) -> BankCommand {
    let (decide_by, participants) = (Timestamp::from_micros(90), vec![group(2), group(7)]);
    Command::PrepareAndDecide {
        tx: tx(number),
        timestamp: TxTimestamp::new(number),
        commit_group: group(2),
        decide_by,
        write_set,
        participants,
    }
}

#[test]
fn command_bytes_are_stable() {
    let decide_by = Timestamp::from_micros(90);
    let golden: [(BankCommand, &[u8]); 11] = [
        (Command::Application(Pay { account: 5, amount: -1 }), &[0, 5, 1]),
        (Command::OnePhaseCommit(pay(5, 1)), &[1, 0, 5, 2]),
        (Command::AcquireReadLocks(vec![Box::from([5])]), &[2, 1, 1, 5]),
        (Command::ExecuteQueued { tx: tx(4) }, &[3, 3, 4]),
        (prepare(4, BankWriteSet::ReadBalances(vec![5])), &[4, 3, 4, 4, 2, 90, 1, 1, 5]),
        (
            Command::Decide { tx: tx(4), participants: vec![group(2), group(7)], decide_by },
            &[5, 3, 4, 2, 2, 7, 90],
        ),
        (Command::ApplyDecision { tx: tx(4), commit: true }, &[6, 3, 4, 1]),
        (Command::RecoverDecision { tx: tx(4), decide_by }, &[7, 3, 4, 90]),
        (Command::End(vec![tx(4)]), &[8, 1, 3, 4]),
        (Command::DecideHeuristically { tx: tx(4), commit: false }, &[9, 3, 4, 0]),
        (commit(4, BankWriteSet::ReadBalances(vec![5])), &[10, 3, 4, 4, 2, 90, 1, 1, 5, 2, 2, 7]),
    ];
    for (command, golden) in golden {
        assert_eq!(bytes(&command), golden, "{command:?}");
        assert_eq!(decode_exact::<BankCommand>(golden), Ok(command));
    }
}

#[test]
fn reply_bytes_are_stable() {
    let golden: [(BankReply, &[u8]); 10] = [
        (Reply::Application(-1), &[0, 1]),
        (Reply::Prepared(vec![7]), &[1, 1, 14]),
        (Reply::Abort(Overdrawn), &[2]),
        (Reply::Queued { tx: tx(4), latest_timestamp: TxTimestamp::new(9) }, &[3, 3, 4, 9]),
        (Reply::CapacityExceeded, &[4]),
        (Reply::Decided(None), &[5, 0]),
        (Reply::Decided(Some(true)), &[5, 1, 1]),
        (Reply::Undecided, &[6]),
        (Reply::Acknowledged, &[7]),
        (Reply::UnknownTransaction, &[8]),
    ];
    for (reply, golden) in golden {
        assert_eq!(bytes(&reply), golden, "{reply:?}");
        assert_eq!(decode_exact::<BankReply>(golden), Ok(reply));
    }
}

/// A group with one prepared transaction, one that waits for its key, a command queued behind both, a queued
/// query, and one transaction record.
fn with_pending_transactions() -> Participant<Bank> {
    let mut participant = Participant::<Bank>::default();
    let apply = |participant: &mut Participant<Bank>, at: u64, command: &BankCommand| {
        let now = EntryMeta::new(Index::new(at), Timestamp::from_micros(at));
        participant.tick(now);
        participant.apply(now, command)
    };
    let decide_by = Timestamp::from_micros(90);
    apply(&mut participant, 1, &prepare(1, pay(9, 1)));
    apply(
        &mut participant,
        2,
        &Command::Decide { tx: tx(1), participants: vec![group(2), group(7)], decide_by },
    );
    apply(&mut participant, 3, &prepare(4, pay(5, -1)));
    apply(&mut participant, 4, &prepare(6, pay(5, 1)));
    apply(&mut participant, 5, &Command::Application(Pay { account: 5, amount: 2 }));
    apply(&mut participant, 6, &Command::AcquireReadLocks(vec![Box::from([8])]));
    participant
}

fn snapshot(participant: &Participant<Bank>) -> Vec<u8> {
    encoded(|sink| participant.write_snapshot(sink))
}

#[test]
fn snapshot_bytes_are_stable() {
    let golden = [
        1, 8, 0, 4, 0, 5, 1, 197, 150, 177, 2, 0, 5, 4, 0, 6, 3, 198, 132, 61, 1, 3, 4, 0, 195, 132, 61, 4,
        2, 90, 3, 0, 5, 1, 1, 1, 198, 1, 3, 6, 0, 164, 203, 152, 1, 6, 2, 90, 4, 0, 5, 2, 0, 1, 3, 1, 2, 2,
        7, 194, 132, 61, 1, 4, 0, 5, 7, 0, 0, 0, 6, 8, 2, 0, 3, 4, 4, 2, 0, 3, 6, 6, 0, 0, 4, 1, 5, 3, 4, 1,
        1, 5, 3, 6, 1, 1, 5, 0, 5, 1, 1, 8, 0, 6, 0, 1, 9, 202, 1, 1, 3, 4, 0, 5, 1,
    ];
    assert_eq!(snapshot(&with_pending_transactions()), golden);
    let mut copy = Participant::<Bank>::default();
    copy.load_snapshot(&golden).expect("the snapshot is valid");
    assert_eq!(snapshot(&copy), golden);
}

#[test]
fn truncated_or_corrupt_snapshot_restores_or_is_malformed() {
    let whole = snapshot(&with_pending_transactions());
    for len in 0..whole.len() {
        let mut participant = Participant::<Bank>::default();
        assert!(participant.load_snapshot(&whole[..len]).is_err(), "{len} bytes of {}", whole.len());
    }
    let (mut refused, mut taken) = (0, 0);
    for at in 0..whole.len() {
        for bit in 0..8 {
            let mut corrupt = whole.clone();
            corrupt[at] ^= 1 << bit;
            match Participant::<Bank>::default().load_snapshot(&corrupt) {
                Ok(()) => taken += 1,
                Err(_) => refused += 1,
            }
        }
    }
    // A flipped bit may leave a valid snapshot. The checksum of the snapshot file detects it, not this
    // decoder.
    assert!(refused > 100 && taken > 100, "{refused} refused, {taken} taken");
}
