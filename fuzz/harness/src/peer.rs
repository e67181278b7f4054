//! Generates messages of faulty peers. Most of them refer to existing terms and log entries.

use crate::Tape;
use quorate::codec::encode;
use quorate::raft::Status;

/// A term, close to those that the machine compares it with.
fn term(tape: &mut Tape<'_>, status: &Status) -> u64 {
    tape.number_near(&[status.term.get(), status.term.get(), status.term.get().saturating_add(1), 1])
}

/// A log index, close to those that the machine compares it with.
fn index(tape: &mut Tape<'_>, status: &Status) -> u64 {
    tape.number_near(&[status.last.get(), status.commit.get(), status.applied.get(), 0])
}

fn position(tape: &mut Tape<'_>, status: &Status) -> (u64, u64) {
    (term(tape, status), index(tape, status))
}

/// The position and the size of a snapshot. The size is mostly small.
fn snapshot(tape: &mut Tape<'_>, status: &Status) -> ((u64, u64), u64) {
    (position(tape, status), tape.number_near(&[40, 0, 100]))
}

/// Writes log entries as in a message or a record: their number, then each entry. `command` writes a
/// command.
pub fn put_entries(
    tape: &mut Tape<'_>,
    status: &Status,
    out: &mut Vec<u8>,
    command: &mut dyn FnMut(&mut Tape<'_>, &mut Vec<u8>),
) {
    let count = tape.below(8) as u64;
    encode(&count, out).expect("a vector is never full");
    for _ in 0..count {
        encode(&term(tape, status), out).expect("a vector is never full");
        if tape.byte() < 32 {
            out.push(0);
        } else {
            out.push(1);
            command(tape, out);
        }
    }
}

/// Writes a Raft message of any kind for a machine with this status.
pub fn put_raft(
    tape: &mut Tape<'_>,
    status: &Status,
    out: &mut Vec<u8>,
    command: &mut dyn FnMut(&mut Tape<'_>, &mut Vec<u8>),
) {
    // Messages with entries are more frequent.
    let tag = tape.choose(&[0, 1, 2, 2, 2, 2, 3, 3, 4, 5, 6, 6, 7, 8, 9, 2_u8]);
    out.push(tag);
    let at = term(tape, status);
    let done = match tag {
        0 => encode(&(at, position(tape, status), tape.flag()), out),
        1 => encode(&(at, tape.flag(), tape.flag()), out),
        2 => encode(
            &(at, position(tape, status), index(tape, status), tape.number_near(&[1, 2, 4]), tape.flag()),
            out,
        ),
        3 => encode(&(at, index(tape, status), tape.number_near(&[1, 2, 4])), out),
        4 => encode(&(at, index(tape, status), position(tape, status), tape.number_near(&[1, 2, 4])), out),
        5 => encode(&at, out),
        6 => {
            let (round, of) = (tape.number_near(&[1, 2, 4]), snapshot(tape, status));
            encode(&(at, round, of, tape.number_near(&[0, 32, 48, of.1]), tape.length_prefixed_bytes()), out)
        }
        7 => {
            let (round, of) = (tape.number_near(&[1, 2, 4]), snapshot(tape, status));
            encode(&(at, round, of, tape.number_near(&[0, 48, of.1])), out)
        }
        8 => encode(&(at, tape.number_near(&[1, 2])), out),
        _ => encode(&(at, tape.number_near(&[1, 2]), index(tape, status)), out),
    };
    done.expect("a vector is never full");
    if tag == 2 {
        put_entries(tape, status, out, command);
    }
}
