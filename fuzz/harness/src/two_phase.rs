//! Fuzzes a node of two-phase commit. The input selects the replies of its application and the messages of
//! its peers.

mod generate;
mod harness;

use crate::Tape;
use crate::harness::Bytes;
use harness::{DiskRecords, NodeHarness};
use quorate::codec::VERSION;
use quorate::space::{Fixed, Heap};

/// Small limits, so that inputs reach them.
type Inline = Fixed<3, 4>;
type Allocated = Heap<3, 4>;

/// Limit for the steps of an input.
const MAX_STEPS: usize = 300;
/// Heap limit for a restore, per byte of input. A constant is added.
const HEAP_PER_INPUT_BYTE: u64 = 256;
const HEAP_OVERHEAD_BYTES: u64 = 32 * 1024;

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
fn compare_spaces(mut tape: Tape<'_>) {
    let mut inline = NodeHarness::<Inline>::new();
    let mut allocated = NodeHarness::<Allocated>::new();
    for _ in 0..MAX_STEPS {
        if tape.is_empty() {
            break;
        }
        let mut same = tape;
        inline.step(&mut tape);
        allocated.step(&mut same);
        assert_eq!(inline.transcript, allocated.transcript, "the outputs depend on the storage");
        inline.transcript.clear();
        allocated.transcript.clear();
    }
    inline.run_to_completion();
    allocated.run_to_completion();
    assert_eq!(inline.transcript, allocated.transcript, "the outputs depend on the storage");
}

/// Runs a single new node.
fn single_node(mut tape: Tape<'_>) {
    let mut harness = NodeHarness::<Allocated>::new();
    run_steps(&mut harness, &mut tape);
    harness.run_to_completion();
}

fn run_steps(harness: &mut NodeHarness<Allocated>, tape: &mut Tape<'_>) {
    for _ in 0..MAX_STEPS {
        if tape.is_empty() {
            return;
        }
        harness.step(tape);
        harness.transcript.clear();
    }
}

/// Restores a node from the records. If that succeeds, the node must run without a panic.
fn restore_and_run(disk: DiskRecords, mut tape: Tape<'_>) {
    let bytes: usize = disk.iter().map(|(_, record)| record.len()).sum();
    let mut harness = None;
    let used = allocation_counter::measure(|| harness = NodeHarness::restored(&disk));
    let limit = HEAP_OVERHEAD_BYTES + HEAP_PER_INPUT_BYTE * bytes as u64;
    assert!(used.bytes_max <= limit, "{} bytes of memory for {bytes} bytes", used.bytes_max);
    if let Some(mut life) = harness {
        run_steps(&mut life, &mut tape);
        life.run_to_completion();
    }
}

/// Records of any bytes.
fn arbitrary_records(mut tape: Tape<'_>) {
    let count = tape.below(6);
    let records = (0..count).map(|_| {
        let record = tape.length_prefixed_bytes().to_vec();
        (u64::from(record.first().copied().unwrap_or_default()), record)
    });
    restore_and_run(records.collect(), tape);
}

/// Damages the records that a node wrote.
fn damaged_records(mut tape: Tape<'_>) {
    let mut before = Tape::new(tape.length_prefixed_bytes());
    let mut harness = NodeHarness::<Allocated>::new();
    run_steps(&mut harness, &mut before);
    let groups: Vec<u64> = harness.disk().iter().map(|(group, _)| *group).collect();
    let mut records: Vec<Vec<u8>> = harness.disk().into_iter().map(|(_, record)| record).collect();
    crate::records::corrupt_records(&mut tape, &mut records);
    let group = |(at, record): (usize, Vec<u8>)| (groups.get(at).copied().unwrap_or_default(), record);
    restore_and_run(records.into_iter().enumerate().map(group).collect(), tape);
}

/// Valid records that need not match each other.
fn unrelated_records(mut tape: Tape<'_>) {
    let mut disk = DiskRecords::new();
    for _ in 0..tape.below(10) {
        let (side, mut record) = (tape.choose(&[1, 1, 0_u8]), Vec::new());
        record.extend([side, VERSION]);
        if tape.byte() < 32 {
            record.push(8);
            (0..tape.below(4)).for_each(|_| generate::put_record(&mut tape, side, &mut record));
        } else {
            generate::put_record(&mut tape, side, &mut record);
        }
        disk.push((side.into(), record));
    }
    restore_and_run(disk, tape);
}

/// Operations of a transaction at a node. Only their size matters.
type Operations = Bytes;
