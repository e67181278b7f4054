//! Fuzzes a node of two-phase commit. The input selects the replies of its application and the messages of
//! its peers.

mod generate;
mod harness;

use crate::driver::{Disk, within_heap_limit};
use crate::harness::Bytes;
use crate::tape::Tape;
use harness::NodeDriver;
use quorate::GroupId;
use quorate::codec::RECORD_VERSION;
use quorate::space::{Fixed, Heap};

/// Small limits, so that inputs reach them.
type Inline = Fixed<3, 4>;
type Allocated = Heap<3, 4>;

/// The version and the owner: node 1, without a list. The byte that follows names the log of the record.
const RECORD_START: [u8; 3] = [RECORD_VERSION, 1, 0];

/// Heap limit for a restore, per byte of input. A constant is added.
const HEAP_PER_INPUT_BYTE: usize = 256;
const HEAP_OVERHEAD_BYTES: usize = 32 * 1024;

/// The first byte selects a test. The rest is its input.
pub fn run(bytes: &[u8]) {
    let mut tape = Tape::new(bytes);
    match tape.byte() % 6 {
        0 | 1 => compare_spaces(tape),
        2 => single_node(tape),
        3 => arbitrary_records(tape),
        4 => damaged_records(tape),
        _ => unrelated_records(tape),
    }
}

/// Compares a new node in fixed storage with one on the heap.
fn compare_spaces(tape: Tape<'_>) {
    let mut inline = NodeDriver::<Inline>::new();
    let mut allocated = NodeDriver::<Allocated>::new();
    inline.run_beside(&mut allocated, tape, |_, _| {});
    inline.run_to_completion();
    allocated.run_to_completion();
    inline.assert_same_outputs(&allocated);
}

/// Runs a single new node.
fn single_node(mut tape: Tape<'_>) {
    let mut driver = NodeDriver::<Allocated>::new();
    driver.run(&mut tape).expect("a node restores from its own records");
    driver.run_to_completion();
}

/// Restores a node from the records. If that succeeds, the node must run without a panic.
fn restore_and_run(records: Vec<Vec<u8>>, mut tape: Tape<'_>) {
    let limit = HEAP_OVERHEAD_BYTES + HEAP_PER_INPUT_BYTE * records.iter().map(Vec::len).sum::<usize>();
    let mut disk = Disk::with_records(records);
    for record in &mut disk.log {
        let is_of_participant = record.bytes.get(RECORD_START.len()) == Some(&1);
        record.group = GroupId::new(is_of_participant.into());
    }

    let Ok(mut driver) = within_heap_limit(limit, || NodeDriver::<Allocated>::restore(disk)) else { return };
    driver.environment.has_foreign_disk = true;
    if driver.run(&mut tape).is_ok() {
        driver.run_to_completion();
    }
}

/// Records of any bytes.
fn arbitrary_records(mut tape: Tape<'_>) {
    let records = (0..tape.below(6)).map(|_| tape.length_prefixed_bytes().to_vec());
    restore_and_run(records.collect(), tape);
}

/// Damages the records that a node wrote.
fn damaged_records(mut tape: Tape<'_>) {
    let mut before = Tape::new(tape.length_prefixed_bytes());
    let mut driver = NodeDriver::<Allocated>::new();
    driver.run(&mut before).expect("a node restores from its own records");
    let mut records = driver.disk.record_bytes();
    crate::records::corrupt_records(&mut tape, &mut records);
    restore_and_run(records, tape);
}

/// Valid records that need not match each other.
fn unrelated_records(mut tape: Tape<'_>) {
    let mut disk = Vec::new();
    for _ in 0..tape.below(10) {
        let (side, mut record) = (tape.choose(&[1, 1, 0_u8]), Vec::new());
        record.extend(RECORD_START);
        record.push(side);
        if tape.byte() < 32 {
            record.push(8);
            (0..tape.below(4)).for_each(|_| generate::put_record(&mut tape, side, &mut record));
        } else {
            generate::put_record(&mut tape, side, &mut record);
        }
        disk.push(record);
    }
    restore_and_run(disk, tape);
}

/// Operations of a transaction at a node. Only their size matters.
type Operations = Bytes;
