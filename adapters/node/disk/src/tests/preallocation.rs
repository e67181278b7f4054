//! The log fills a new file with zeros, unless the file is a segment for large syncs.

use std::io::ErrorKind;
use std::sync::Arc;

use super::{IDENTITY, SECTOR, records};
use crate::error::Error;
use crate::log::RecordLog;
use crate::memory::{InjectedFault, MemoryDisk, chooser};
use crate::options::Options;

/// Syncs are large from 64 KiB on, as with the default options.
const OPTIONS: Options = Options {
    segment_bytes: 2 << 20,
    first_segment_bytes: 256 << 10,
    max_record_bytes: 256 << 10,
    reserve_bytes: 1 << 20,
    max_bytes: u64::MAX,
};
const LARGE: usize = 240_000;

fn open(disk: &Arc<MemoryDisk>) -> RecordLog {
    disk.open_log(IDENTITY, OPTIONS).unwrap().0
}

fn append_and_sync(log: &mut RecordLog, record: &[u8]) -> Result<u64, Error> {
    log.append(0, record)?;
    log.sync()
}

/// Syncs records of this length until the log has 64 MiB. Returns the bytes that the disk has got for each
/// byte of the log.
fn write_amplification(disk: &Arc<MemoryDisk>, record_bytes: usize) -> f64 {
    let mut log = open(disk);
    let written_before = disk.written_bytes();

    let mut log_bytes = 0;
    while log_bytes < 64 << 20 {
        log_bytes += append_and_sync(&mut log, &vec![7; record_bytes]).unwrap();
    }
    (disk.written_bytes() - written_before) as f64 / log_bytes as f64
}

#[test]
fn new_log_writes_large_records_once() {
    assert!(write_amplification(&MemoryDisk::new(), LARGE) < 1.1);
}

#[test]
fn small_records_overwrite_zeros() {
    assert!(write_amplification(&MemoryDisk::new(), 8 * SECTOR) > 2.0);
}

#[test]
fn file_system_without_allocation_gets_zeros() {
    let disk = MemoryDisk::new();
    disk.disable_allocation();
    assert!(write_amplification(&disk, LARGE) > 2.0);
}

#[test]
fn reserve_is_written_among_large_records() {
    let disk = MemoryDisk::new();
    let mut log = open(&disk);
    for _ in 0..20 {
        append_and_sync(&mut log, &vec![7; LARGE]).unwrap();
    }
    assert!(log.preallocated.release_reserve());

    let written_before = disk.written_bytes();
    log.checkpoint(0, b"checkpoint", None).unwrap();
    log.sync().unwrap();
    assert!(disk.file_names().contains(&"reserve".into()));
    assert!(disk.written_bytes() - written_before >= OPTIONS.reserve_bytes);
}

/// A thinly provisioned volume can refuse any write, also one to allocated blocks.
#[test]
fn synced_large_records_survive_a_disk_that_fills_in_spite_of_allocation() {
    let options = Options { first_segment_bytes: 8 * SECTOR as u64, reserve_bytes: 0, ..OPTIONS };
    let all = Vec::from_iter((0..24).map(|number| vec![number; 5 * SECTOR]));

    for skipped in 0.. {
        let disk = MemoryDisk::new();
        let (mut log, _) = disk.open_log(IDENTITY, options).unwrap();
        let after_operation = disk.operations() + skipped;
        disk.inject_fault(Some(InjectedFault { after_operation, kind: ErrorKind::StorageFull, once: false }));
        let synced = all.iter().take_while(|record| append_and_sync(&mut log, record).is_ok()).count();

        let left = disk.after_power_failure(&mut chooser(skipped as u64));
        let found = records(&left.open_log(IDENTITY, options).unwrap().0);
        assert!(found.len() >= synced && all.starts_with(&found), "full after {skipped} operations");

        if synced == all.len() {
            let with_zeros = disk.used_bytes() + all.concat().len() as u64;
            assert!(disk.written_bytes() < with_zeros, "some blocks were only allocated");
            return;
        }
    }
}
