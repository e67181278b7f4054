//! Generates messages of faulty peers. Most of them refer to existing terms and log entries.

use crate::generate::{self, FuzzApplication};
use crate::harness::FuzzMachine;
use crate::tape::Tape;
use quorate::codec::encode;
use quorate::raft::Status;
use quorate::{Index, LimitsHash, Position, SnapshotId, Term};

/// The tags of Raft's messages, as in `docs/internals/reference/wire-format.md`. Those with entries and
/// chunks are more frequent.
const TAGS: [u8; 32] =
    [0, 1, 2, 2, 2, 2, 3, 3, 4, 5, 6, 6, 7, 8, 9, 2, 0, 1, 2, 2, 2, 11, 3, 12, 4, 10, 6, 13, 7, 8, 9, 2];

/// The size of a chunk in the spaces of all targets.
pub const CHUNK_BYTES: usize = 48;

/// A term, close to those that the machine compares it with.
fn term(tape: &mut Tape<'_>, status: &Status) -> u64 {
    tape.number_near(&[status.term.get(), status.term.get(), status.term.get().saturating_add(1), 1])
}

/// A log index, close to those that the machine compares it with.
fn index(tape: &mut Tape<'_>, status: &Status) -> u64 {
    tape.number_near(&[status.last.get(), status.commit.get(), status.applied.get(), 0])
}

fn position(tape: &mut Tape<'_>, status: &Status) -> Position {
    Position { term: Term::new(term(tape, status)), index: Index::new(index(tape, status)) }
}

fn round(tape: &mut Tape<'_>) -> u64 {
    tape.number_near(&[1, 2, 4])
}

fn micros(tape: &mut Tape<'_>) -> u32 {
    tape.number_near(&[0, 1_000, 1_000_000, u64::MAX]) as u32
}

/// A snapshot and an offset in it. Its size and its digest are mostly those of `state`.
fn snapshot(tape: &mut Tape<'_>, status: &Status, state: &[u8]) -> (SnapshotId, u64) {
    let valid = SnapshotId::of(position(tape, status), state);
    let id = match tape.below(8) {
        0..6 => valid,
        6 => SnapshotId::new(valid.last_included, tape.number_near(&[valid.size_bytes, 0])),
        _ => SnapshotId { digest: tape.number(), ..valid },
    };
    let offsets = Vec::from_iter((0..valid.size_bytes).step_by(CHUNK_BYTES).chain([id.size_bytes]));
    (id, tape.number_near(&offsets))
}

/// Writes log entries as in a message or a record: their number, then each entry.
pub fn put_entries<M: FuzzMachine>(tape: &mut Tape<'_>, status: &Status, out: &mut Vec<u8>) {
    let count = tape.below(8) as u64;
    encode(&count, out).expect("a vector is never full");
    for _ in 0..count {
        encode(&term(tape, status), out).expect("a vector is never full");
        if tape.byte() < 32 {
            out.push(0);
        } else {
            out.push(1);
            M::put_command(tape, out);
        }
    }
}

/// Writes a Raft message of any kind for a machine.
pub fn put_raft<M: FuzzMachine>(machine: &M, tape: &mut Tape<'_>, out: &mut Vec<u8>) {
    let tag = tape.choose(&TAGS);
    let status = &machine.status();
    M::put_envelope(out);
    encode(&(tag, term(tape, status)), out).expect("a vector is never full");
    let done = match tag {
        0 => encode(&(position(tape, status), tape.choose(&[0, 1, 2, 1_u8])), out),
        1 => encode(&(tape.flag(), tape.flag()), out),
        2 => encode(&(position(tape, status), index(tape, status), round(tape), tape.flag()), out),
        3 => encode(&(index(tape, status), round(tape)), out),
        4 => encode(&(index(tape, status), position(tape, status), round(tape)), out),
        5 => Ok(()),
        6 => {
            let state = machine.state();
            let (round, (id, offset)) = (round(tape), snapshot(tape, status, &state));
            let valid = state.get(offset as usize..).and_then(|rest| rest.chunks(CHUNK_BYTES).next());
            let chunk = valid.filter(|_| tape.byte() < 224).unwrap_or_else(|| tape.length_prefixed_bytes());
            encode(&(round, id, offset, chunk), out)
        }
        7 => encode(&(round(tape), snapshot(tape, status, &machine.state())), out),
        8 => encode(&tape.number_near(&[1, 2]), out),
        9 => encode(&(tape.number_near(&[1, 2]), index(tape, status)), out),
        10 => encode(&index(tape, status), out),
        11 => encode(
            &(position(tape, status), index(tape, status), round(tape), micros(tape), micros(tape)),
            out,
        ),
        12 => encode(&(round(tape), micros(tape), micros(tape), micros(tape)), out),
        13 => encode(&(position(tape, status), round(tape)), out),
        _ => unreachable!("add the fields of the message with tag {tag}"),
    };
    done.expect("a vector is never full");
    if tag == 2 {
        put_entries::<M>(tape, status, out);
    }
}

/// Writes one of the messages that `Replicated` adds to Raft: forwarded operations, a flush, or its reply.
pub fn put_forwarding<A: FuzzApplication>(
    tape: &mut Tape<'_>,
    status: &Status,
    limits: LimitsHash,
    out: &mut Vec<u8>,
) {
    let done = match tape.byte() {
        count @ 0..192 => {
            let operations = Vec::from_iter((0..count % 6).map(|_| generate::operation::<A>(tape, limits)));
            encode(&(1_u8, operations), out)
        }
        192..224 => encode(&(2_u8, tape.number_near(&[1, 2])), out),
        224.. => encode(&(3_u8, tape.number_near(&[1, 2]), index(tape, status)), out),
    };
    done.expect("a vector is never full");
}
