//! Fuzzes the restore from arbitrary records and snapshots. It returns an error, or a machine that works.

use crate::Tape;
use crate::frame::{LockNode, PlainRaft, ServiceNode};
use crate::generate::FuzzApplication;
use crate::harness::{FuzzMachine, MachineHarness};
use crate::records::{self, ConsistentLog};
use crate::store::NodeStore;
use quorate::space::Heap;
use quorate::{EntryMeta, Index, Instant, RestoreError, Timestamp, lock_service};
use quorate_kv::keyspace::Keyspace;
use quorate_kv::service::Service;

type LockTable = lock_service::LockTable<Heap<1, 1>, 4, 3, 4>;

/// Heap limit for a restore, per byte of input. A constant is added.
const HEAP_PER_INPUT_BYTE: u64 = 256;
const HEAP_OVERHEAD_BYTES: u64 = 64 * 1024;

/// The first byte selects the machine and the kind of records.
pub fn run(bytes: &[u8]) {
    let mut tape = Tape::new(bytes);
    match tape.byte() % 12 {
        0 => arbitrary_records::<PlainRaft>(tape),
        1 => arbitrary_records::<LockNode>(tape),
        2 => arbitrary_records::<ServiceNode>(tape),
        3 => consistent_records::<PlainRaft>(tape),
        4 => consistent_records::<LockNode>(tape),
        5 => consistent_records::<ServiceNode>(tape),
        6 => unrelated_records::<PlainRaft>(tape),
        7 => unrelated_records::<LockNode>(tape),
        8 => unrelated_records::<ServiceNode>(tape),
        9 => application_state::<LockTable>(tape),
        10 => application_state::<Keyspace<2_000>>(tape),
        _ => application_state::<Service<2_000, 4, 3, 4>>(tape),
    }
}

/// Runs a restore from an input of this length, and checks its heap usage.
fn within_heap_limit<T>(bytes: usize, restore: impl FnOnce() -> T) -> T {
    let mut restored = None;
    let used = allocation_counter::measure(|| restored = Some(restore()));
    let limit = HEAP_OVERHEAD_BYTES + HEAP_PER_INPUT_BYTE * bytes as u64;
    assert!(used.bytes_max <= limit, "{} bytes of memory for {bytes} bytes", used.bytes_max);
    restored.expect("it was run")
}

/// Restores a machine, then drives it by the rest of the input.
fn restore_and_run<M: FuzzMachine>(store: NodeStore, mut tape: Tape<'_>) -> Result<(), RestoreError> {
    let bytes = store.records.iter().map(Vec::len).sum();
    let machine = within_heap_limit(bytes, || store.restore::<M>(1, Instant::default()))?;
    MachineHarness::with_machine(machine, store).run(&mut tape);
    Ok(())
}

/// Records of any bytes.
fn arbitrary_records<M: FuzzMachine>(mut tape: Tape<'_>) {
    let count = tape.below(6);
    let records = (0..count).map(|_| tape.length_prefixed_bytes().to_vec()).collect();
    let _ = restore_and_run::<M>(NodeStore { records, ..NodeStore::default() }, tape);
}

/// Valid records in an arbitrary order.
fn unrelated_records<M: FuzzMachine>(mut tape: Tape<'_>) {
    let mut store = NodeStore::default();
    for _ in 0..tape.below(8) {
        let mut record = Vec::new();
        records::put_unrelated_record::<M>(&mut tape, &mut record);
        store.records.push(record);
    }
    let _ = restore_and_run::<M>(store, tape);
}

/// A consistent sequence of records, which is then damaged.
fn consistent_records<M: FuzzMachine>(mut tape: Tape<'_>) {
    let mut log = ConsistentLog::generate::<M>(&mut tape);
    if records::corrupt_records(&mut tape, &mut log.store.records) {
        let _ = restore_and_run::<M>(log.store, tape);
        return;
    }
    match log.store.restore::<M>(1, Instant::default()) {
        Ok(machine) => {
            let status = machine.status();
            assert_eq!(status.last.get(), log.last(), "the log contains all synced records");
            assert_eq!(status.term.get(), log.term, "the term is that of the last record");
            MachineHarness::with_machine(machine, log.store).run(&mut tape);
        }
        Err(RestoreError::LogTooLong { window_entries }) => {
            assert!(log.max_entries > window_entries, "there was room")
        }
        Err(fault) => panic!("{fault}"),
    }
}

/// Restores the state of an application from arbitrary bytes, then applies commands.
fn application_state<A: FuzzApplication>(mut tape: Tape<'_>) {
    let bytes = tape.length_prefixed_bytes();
    let Ok(mut restored) = within_heap_limit(bytes.len(), || A::restore(bytes)) else { return };
    restored.assert_invariants();
    let (mut image, mut again) = (Vec::new(), Vec::new());
    restored.write_snapshot(&mut image).expect("a vector is never full");
    let twin = A::restore(&image).expect("a written snapshot can be read");
    twin.write_snapshot(&mut again).expect("a vector is never full");
    assert_eq!(image, again, "equal states have equal bytes");
    let (mut index, mut time) = (100, Timestamp::default());
    while !tape.is_empty() {
        index += 1;
        time = time.after(std::time::Duration::from_millis(tape.number()));
        let now = EntryMeta::new(Index::new(index), time);
        restored.tick(now);
        let _ = restored.apply(now, &A::generate_command(&mut tape));
        let _ = restored.query(time, &A::generate_query(&mut tape));
        while restored.next_notification().is_some() {}
        restored.assert_invariants();
    }
}
