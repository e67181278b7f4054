//! An idle log returns to the size of a new one.

use std::sync::Arc;

use super::{IDENTITY, LONG, SECTOR, SMALL_OPTIONS, records};
use crate::memory::{InjectedFault, MemoryDisk, chooser};
use crate::{Error, Options, RecordLog, ShrinkStep};

const FIRST_BYTES: u64 = 8 * SECTOR as u64;
const OPTIONS: Options =
    Options { first_segment_bytes: FIRST_BYTES, segment_bytes: 8 * FIRST_BYTES, ..SMALL_OPTIONS };

fn open() -> (RecordLog, Arc<MemoryDisk>) {
    let disk = MemoryDisk::new();
    (disk.open_log(IDENTITY, OPTIONS).unwrap().0, disk)
}

fn grow(log: &mut RecordLog) {
    for _ in 0..70 {
        log.append(0, &[1; LONG]).unwrap();
        log.sync().unwrap();
    }
}

fn checkpoint(log: &mut RecordLog) -> Result<(), Error> {
    log.checkpoint(0, b"state", None)?;
    log.sync().map(drop)
}

fn shrink(log: &mut RecordLog) -> Result<(), Error> {
    for _ in 0..2 {
        if log.shrink() == ShrinkStep::Checkpoints {
            checkpoint(log)?;
        }
    }
    Ok(())
}

#[test]
fn log_shrinks_once_its_records_are_replaced() {
    let (mut log, disk) = open();
    checkpoint(&mut log).unwrap();
    let new_bytes = disk.used_bytes();

    for _ in 0..2 {
        grow(&mut log);
        assert!(matches!(log.shrink(), ShrinkStep::Snapshots { freed_bytes: 1.. }));
        checkpoint(&mut log).unwrap();
        assert!(disk.used_bytes() > 3 * new_bytes);

        shrink(&mut log).unwrap();
        assert_eq!(disk.used_bytes(), new_bytes);
        assert_eq!(log.shrink(), ShrinkStep::Nothing);
    }
}

#[test]
fn rare_writes_alternate_between_two_short_segments() {
    let (mut log, disk) = open();
    checkpoint(&mut log).unwrap();
    let new_bytes = disk.used_bytes();

    for tick in 0..100 {
        log.append(0, b"tick").unwrap();
        log.sync().unwrap();
        shrink(&mut log).unwrap();
        assert!(tick < 8 || disk.used_bytes() == new_bytes + FIRST_BYTES, "{:?}", disk.file_names());
    }
}

#[test]
fn log_on_a_full_disk_keeps_its_segments() {
    let (mut log, disk) = open();
    grow(&mut log);
    checkpoint(&mut log).unwrap();
    let files = disk.file_names();

    disk.set_capacity(Some(disk.used_bytes()));
    shrink(&mut log).unwrap();
    assert_eq!(disk.file_names(), files);
}

#[test]
fn crash_while_shrinking_keeps_the_records() {
    for operations in 0..200 {
        let (mut log, disk) = open();
        grow(&mut log);
        checkpoint(&mut log).unwrap();

        let after_operation = disk.operations() + operations;
        let kind = std::io::ErrorKind::Other;
        disk.inject_fault(Some(InjectedFault { after_operation, kind, once: false }));
        let _ = shrink(&mut log);
        let has_finished = disk.operations() <= after_operation;

        for seed in 0..3 {
            let left = disk.after_power_failure(&mut chooser(seed * 7919 + operations as u64));
            let (mut log, _) = left.open_log(IDENTITY, OPTIONS).unwrap();
            assert_eq!(records(&log), [b"state"]);

            shrink(&mut log).unwrap();
            assert!(left.used_bytes() < 9 * FIRST_BYTES, "{operations}: {:?}", left.file_names());
        }
        if has_finished {
            return;
        }
    }
    panic!("the log does not finish shrinking");
}
