//! Generates messages and records of two-phase commit. Most of them refer to existing transactions.

use super::Operations;
use crate::tape::Tape;
use quorate::TxId;
use quorate::codec::encode;
use quorate::space::List;

/// Transaction IDs that occurred, with the last prepare ID of this node.
pub struct KnownTransactions<'k> {
    /// Transactions that this node coordinates.
    pub begun: &'k [TxId],
    /// Transactions of other coordinators.
    pub received: &'k [(TxId, u64)],
}

fn put_value(out: &mut Vec<u8>, what: &impl serde::Serialize) {
    encode(what, out).expect("a vector is never full");
}

fn put_participants(tape: &mut Tape<'_>, with_prepare_ids: bool, out: &mut Vec<u8>) {
    let mask = tape.byte();
    let mut parties: Vec<u64> = (1..=3).filter(|node| mask & 1 << node != 0).collect();
    if mask >= 0xF0 {
        parties.extend([9, 2]);
    }
    put_value(out, &(parties.len() as u64));
    parties.iter().for_each(|node| put_value(out, &(node, if with_prepare_ids { tape.number() } else { 0 })));
}

fn put_operations(tape: &mut Tape<'_>, out: &mut Vec<u8>) {
    let work = <Operations as List<u8>>::from_items(tape.bytes(2).iter().copied());
    put_value(out, &(if tape.byte() >= 0xF8 { 2_u64 } else { 1 }));
    put_value(out, &work);
}

/// Writes a message of any kind.
pub fn put_message(tape: &mut Tape<'_>, from: u64, known: &KnownTransactions<'_>, out: &mut Vec<u8>) {
    // Messages that advance a transaction are more frequent.
    let tag = tape.choose(&[0, 0, 0, 1, 1, 1, 2, 2, 2, 3, 4, 5_u64]);
    let which = tape.byte();
    let pick = |len: usize| usize::from(which >> 2) % len.max(1);
    let (tx, promise) = match which & 3 {
        0 => (None, 0),
        1 => (known.begun.iter().rev().nth(pick(known.begun.len())).copied(), 0),
        _ => {
            let found = known.received.iter().rev().nth(pick(known.received.len()));
            (found.map(|(tx, _)| *tx), found.map_or(0, |(_, promise)| *promise))
        }
    };
    let (coordinator, number) = match tx {
        Some(tx) => (tx.coordinator.get(), tx.number),
        None => (from, tape.number_near(&[5, 6, 9, 1])),
    };
    put_value(out, &(tag, coordinator, number));
    match tag {
        0 => {
            let acknowledged = tape.number_near(&[0, 0, 0, 0, 0, 0, number]);
            put_value(out, &(acknowledged, u64::from(tape.byte() < 64), tape.number_near(&[1, 5, 40])));
            put_participants(tape, false, out);
            put_operations(tape, out);
        }
        1 => {
            let vote = tape.choose(&[2, 2, 2, 1, 0_u64]);
            put_value(
                out,
                &(vote, if vote == 2 { tape.number_near(&[7, 8]) } else { 0 }, tape.number_near(&[1, 9])),
            );
        }
        2 => put_value(out, &(u64::from(tape.flag()), tape.choose(&[promise, promise, 0, promise ^ 1]))),
        3 => put_value(out, &u64::from(tape.byte() < 200)),
        4 => put_value(out, &tape.choose(&[promise, 0, 7])),
        _ => {}
    }
}

/// Writes any record but a checkpoint. Those of the coordinator have `side` 0.
pub fn put_record(tape: &mut Tape<'_>, side: u8, out: &mut Vec<u8>) {
    let tags: &[u64] = if side == 0 { &[0, 1, 1, 2] } else { &[3, 3, 3, 2, 4, 5, 6, 7] };
    let tag = if tape.byte() < 4 { tape.below(9) as u64 } else { tape.choose(tags) };
    if tag == 0 {
        return put_value(out, &(tag, tape.number_near(&[1 << 22, 8])));
    }
    put_value(
        out,
        &(tag, if side == 0 { 1 } else { tape.number_near(&[2, 1, 3]) }, tape.number_near(&[5, 6, 9, 1])),
    );
    match tag {
        1 => put_participants(tape, true, out),
        3 => {
            put_value(
                out,
                &(tape.number_near(&[7, 0]), u64::from(tape.byte() >= 64), tape.number_near(&[1, 5])),
            );
            put_participants(tape, false, out);
            put_operations(tape, out);
        }
        6 => put_value(out, &u64::from(tape.flag())),
        _ => {}
    }
}
