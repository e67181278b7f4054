//! Fuzzes the restore from arbitrary records and snapshots. It returns an error, or a machine that works.

pub(crate) mod applications;

use crate::driver::{Disk, within_heap_limit};
use crate::frame::{LockNode, PlainRaft};
use crate::generate::{FuzzApplication, TableWithOptions};
use crate::harness::{FuzzMachine, RaftDriver};
use crate::records::{self, ConsistentLog};
use crate::tape::Tape;
use quorate::space::Heap;
use quorate::{CommandIndex, EntryMeta, RestoreError, Timestamp, lock_service};

pub(crate) type LockTable = lock_service::LockTable<Heap<1, 1>, 4, 3, 4>;

/// Heap limit for a restore from an input of this length.
const fn heap_limit(bytes: usize) -> usize {
    64 * 1024 + 256 * bytes
}

/// The first byte selects the machine and the kind of records.
pub fn run(bytes: &[u8]) {
    let mut tape = Tape::new(bytes);
    let what = tape.byte();
    if (0xA0..0xD0).contains(&what) {
        return applications::run(what, tape);
    }

    match what % 12 {
        0 => arbitrary_records::<PlainRaft>(tape),
        1 | 2 => arbitrary_records::<LockNode>(tape),
        3 => consistent_records::<PlainRaft>(tape),
        4 | 5 => consistent_records::<LockNode>(tape),
        6 => unrelated_records::<PlainRaft>(tape),
        7 | 8 => unrelated_records::<LockNode>(tape),
        9 => application_state::<LockTable>(tape),
        _ => application_state::<TableWithOptions>(tape),
    }
}

/// Restores a machine, then drives it by the rest of the input.
fn restore_and_run<M: FuzzMachine>(disk: Disk, mut tape: Tape<'_>) -> Result<(), RestoreError> {
    let bytes = disk.log.iter().map(|record| record.bytes.len()).sum();
    within_heap_limit(heap_limit(bytes), || RaftDriver::<M>::restore(disk))?.run(&mut tape)
}

/// Records of any bytes.
pub(crate) fn arbitrary_records<M: FuzzMachine>(mut tape: Tape<'_>) {
    let count = tape.below(6);
    let records = (0..count).map(|_| tape.length_prefixed_bytes().to_vec());
    let _ = restore_and_run::<M>(Disk::with_records(records), tape);
}

/// Valid records in an arbitrary order.
pub(crate) fn unrelated_records<M: FuzzMachine>(mut tape: Tape<'_>) {
    let mut records = vec![Vec::new(); tape.below(8)];
    records.iter_mut().for_each(|record| records::put_unrelated_record::<M>(&mut tape, record));
    let _ = restore_and_run::<M>(Disk::with_records(records), tape);
}

/// A consistent sequence of records, which is then damaged.
pub(crate) fn consistent_records<M: FuzzMachine>(mut tape: Tape<'_>) {
    let mut log = ConsistentLog::generate::<M>(&mut tape);
    let is_damaged = records::corrupt_records(&mut tape, &mut log.records);
    let disk = Disk { snapshots: log.snapshots.clone(), ..Disk::with_records(log.records.drain(..)) };
    if is_damaged {
        let _ = restore_and_run::<M>(disk, tape);
        return;
    }
    match RaftDriver::<M>::restore(disk) {
        Ok(mut driver) => {
            let status = driver.machine.status();
            assert_eq!(status.last.get(), log.last(), "the log contains all synced records");
            assert_eq!(status.term.get(), log.term, "the term is that of the last record");
            let _ = driver.run(&mut tape);
        }
        Err(RestoreError::LogTooLong { window_entries }) => {
            assert!(log.max_entries > window_entries, "there was capacity")
        }
        Err(fault) => panic!("{fault}"),
    }
}

/// Restores the state of an application from arbitrary bytes, then applies commands.
pub(crate) fn application_state<A: FuzzApplication>(mut tape: Tape<'_>) {
    let bytes = tape.length_prefixed_bytes();
    let Ok(mut restored) = within_heap_limit(heap_limit(bytes.len()), || A::restore(bytes)) else { return };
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
        let now = EntryMeta::new(CommandIndex::new(index), time);
        restored.tick(now);
        let _ = restored.apply(now, &A::generate_command(&mut tape));
        let _ = restored.query(time, &A::generate_query(&mut tape));
        while restored.next_notification().is_some() {}
        restored.assert_invariants();
    }
}
