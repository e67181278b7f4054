//! Generates log entries of transactions. They need not match each other.

use crate::generate::FuzzApplication;
use crate::tape::Tape;
use quorate::transaction::{Command, Participant, Query};
use quorate::{GroupId, NodeId, Timestamp, TxId, TxTimestamp};
use quorate_support::bank::{Bank, BankWriteSet, Pay};

pub fn balance_change(tape: &mut Tape<'_>) -> Pay {
    Pay { account: tape.below(4) as u8, amount: tape.choose(&[-1, 1, -60, 60, -101, 127]) }
}

pub fn operation(tape: &mut Tape<'_>) -> BankWriteSet {
    match tape.below(4) {
        0 => {
            let accounts = tape.byte();
            let several = (0..4).filter(|account| accounts & 1 << account != 0);
            BankWriteSet::ReadBalances(several.chain((accounts >= 0xE0).then_some(accounts & 3)).collect())
        }
        _ => BankWriteSet::Pay(balance_change(tape)),
    }
}

/// A transaction ID that often exists, including those of queued requests.
fn tx(tape: &mut Tape<'_>) -> TxId {
    let which = tape.byte();
    let coordinator = NodeId::new([1, 1, 2, 0][usize::from(which & 3)]);
    let number = if which >= 0xE0 { tape.number() } else { u64::from(which >> 2) % 8 };
    // The ID of a queued request is the index of its log entry.
    TxId { coordinator, number: if which & 3 == 3 { number.saturating_add(100) } else { number } }
}

fn deadline(tape: &mut Tape<'_>) -> Timestamp {
    Timestamp::from_micros(tape.number_near(&[2_000_000, 2_000_000, 0, u64::MAX]))
}

fn group(tape: &mut Tape<'_>) -> GroupId {
    GroupId::new(tape.choose(&[0, 1, 2, 0, 1, 2, 9]))
}

fn groups(tape: &mut Tape<'_>) -> Vec<GroupId> {
    (0..tape.below(4)).map(|_| group(tape)).collect()
}

impl FuzzApplication for Participant<Bank> {
    fn generate_command(tape: &mut Tape<'_>) -> Command<Pay, BankWriteSet> {
        match tape.below(22) {
            0..=2 => Command::Application(balance_change(tape)),
            3 | 4 => Command::OnePhaseCommit(operation(tape)),
            5 => {
                let count = tape.below(5);
                Command::AcquireReadLocks((0..count).map(|_| tape.bytes(1).into()).collect())
            }
            6 | 7 => Command::ExecuteQueued { tx: tx(tape) },
            8..=11 => {
                let (tx, timestamp, commit_group) =
                    (tx(tape), TxTimestamp::new(tape.number_near(&[1, 5, u64::MAX])), group(tape));
                Command::Prepare {
                    tx,
                    timestamp,
                    commit_group,
                    decide_by: deadline(tape),
                    write_set: operation(tape),
                }
            }
            12 | 13 => {
                Command::Decide { tx: tx(tape), participants: groups(tape), decide_by: deadline(tape) }
            }
            14..=16 => Command::ApplyDecision { tx: tx(tape), commit: tape.flag() },
            17 => Command::RecoverDecision { tx: tx(tape), decide_by: deadline(tape) },
            18 => Command::End((0..tape.below(3)).map(|_| tx(tape)).collect()),
            19 => Command::DecideHeuristically { tx: tx(tape), commit: tape.flag() },
            _ => {
                let (tx, timestamp, commit_group) =
                    (tx(tape), TxTimestamp::new(tape.number_near(&[1, 5, u64::MAX])), group(tape));
                let (decide_by, write_set, participants) = (deadline(tape), operation(tape), groups(tape));
                Command::PrepareAndDecide { tx, timestamp, commit_group, decide_by, write_set, participants }
            }
        }
    }

    fn generate_query(tape: &mut Tape<'_>) -> Query<u8> {
        // Only the node itself creates a request after a lock is granted. It occurs neither in logs nor in
        // messages.
        Query::Application(tape.below(4) as u8)
    }

    fn assert_invariants(&self) {}
}
