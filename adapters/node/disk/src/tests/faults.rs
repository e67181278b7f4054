//! Failing and full disks.

use std::io::{ErrorKind, Write};

use super::{GROWING_OPTIONS, IDENTITY, LONG, SMALL_OPTIONS, open, record, records};
use crate::error::Error;
use crate::log::RecordLog;
use crate::memory::{InjectedFault, MemoryDisk};
use crate::options::{Options, SnapshotId};

fn fail_next(disk: &MemoryDisk, skip: usize, kind: ErrorKind) {
    disk.inject_fault(Some(InjectedFault { after_operation: disk.operations() + skip, kind, once: true }));
}

#[test]
fn failed_write_or_sync_poisons_the_log() {
    // Fails the write, the sync or the write of the high-water mark.
    for (change, kind) in
        [(0, ErrorKind::Other), (1, ErrorKind::Other), (2, ErrorKind::Other), (1, ErrorKind::StorageFull)]
    {
        let disk = MemoryDisk::new();
        let (mut log, _) = open(&disk).unwrap();
        log.append(0, b"synced").unwrap();
        log.sync().unwrap();
        log.append(0, b"not synced").unwrap();
        fail_next(&disk, change, kind);
        assert!(log.sync().is_err());

        let id = SnapshotId { group: 0, term: 1, index: 1, size: 1, digest: 7 };
        assert!(matches!(log.sync(), Err(Error::Poisoned)));
        assert!(matches!(log.append(0, b"x"), Err(Error::Poisoned)));
        assert!(matches!(log.checkpoint(0, b"x", None), Err(Error::Poisoned)));
        assert!(matches!(log.write_snapshot_chunk(id, 0, b"x"), Err(Error::Poisoned)));
        assert!(matches!(log.snapshot_writer(0, 1, 1), Err(Error::Poisoned)));
        assert_eq!(records(&log)[0], b"synced");
    }
}

#[test]
fn batch_with_failed_sync_is_rewritten_before_reading() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    log.append(0, b"record").unwrap();
    fail_next(&disk, 1, ErrorKind::Other);
    assert!(log.sync().is_err());
    drop(log);

    let (log, _) = open(&disk).unwrap();
    assert_eq!(records(&log), [b"record"]);
    // Opening the log has made it durable.
    let (log, _) = open(&disk.after_power_failure(&mut |_| 0)).unwrap();
    assert_eq!(records(&log), [b"record"]);
}

#[test]
fn snapshot_with_failed_sync_is_not_resumed() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    let id = SnapshotId { group: 0, term: 1, index: 9, size: 4000, digest: 7 };
    log.write_snapshot_chunk(id, 0, &[1; 1000]).unwrap();
    fail_next(&disk, 0, ErrorKind::Other);
    assert!(log.sync().is_err());
    drop(log);
    let (log, recovered) = open(&disk).unwrap();
    assert_eq!((recovered.snapshots, log.durable_snapshot_bytes(id)), (vec![], 0));
}

#[test]
fn surviving_snapshot_is_rewritten_before_it_is_resumed() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    let id = SnapshotId { group: 0, term: 1, index: 5, size: 2000, digest: 7 };
    log.write_snapshot_chunk(id, 0, &[7; 1200]).unwrap();
    // The sync fails, and so does deleting the file.
    disk.inject_fault(Some(InjectedFault {
        after_operation: disk.operations(),
        kind: ErrorKind::Other,
        once: false,
    }));
    assert!(log.sync().is_err());
    drop(log);

    let disk = disk.after_process_death();
    let (log, _) = open(&disk).unwrap();
    let resumed = log.durable_snapshot_bytes(id);
    drop(log);
    // Opening the log has made it durable.
    let (log, _) = open(&disk.after_power_failure(&mut |_| 0)).unwrap();
    assert_eq!((resumed, log.durable_snapshot_bytes(id)), (1200, 1200));
}

#[test]
fn full_disk_rejects_a_record_without_data_loss() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    disk.set_capacity(Some(disk.used_bytes()));
    let mut appended = Vec::new();
    let refused = loop {
        let record = record(appended.len());
        match log.append(0, &record) {
            Ok(()) => appended.push(record),
            Err(error) => break error,
        }
    };

    assert!(matches!(refused, Error::DiskFull { .. }), "{refused}");
    assert!(appended.len() > 2);
    log.sync().unwrap();
    assert_eq!(records(&log), appended);
    assert!(matches!(log.append(0, &[1; LONG]), Err(Error::DiskFull { .. })));
    // Opening the log needs no free space.
    let (log, _) = open(&disk.after_process_death()).unwrap();
    assert_eq!(records(&log), appended);
}

#[test]
fn preallocation_leaves_the_last_space_to_other_files() {
    const MIB: u64 = 1 << 20;
    let options = Options { first_segment_bytes: 8 * MIB, segment_bytes: 8 * MIB, ..SMALL_OPTIONS };

    // The rest of the segment does not fit, or just fits.
    for free_bytes in [4 * MIB, 8 * MIB] {
        let disk = MemoryDisk::new();
        let (mut log, _) = disk.open_log(IDENTITY, options).unwrap();
        let written_before = disk.written_bytes();

        // Records wait in memory, so the next operations are those of the preallocation.
        let squeezed_at = disk.operations() + 3;
        disk.squeeze_at(squeezed_at, free_bytes);
        while disk.operations() < squeezed_at {
            log.append(0, &[1; LONG]).unwrap();
        }

        assert!(disk.written_bytes() - written_before <= 2 * MIB);
        log.sync().unwrap();
    }
}

#[test]
fn checkpoint_succeeds_on_a_full_disk_and_frees_space() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    disk.set_capacity(Some(disk.used_bytes()));
    for round in 0..20 {
        while log.append(0, &record(2)).is_ok() {}
        log.sync().unwrap();
        // Two checkpoints before a sync share the reserved segment.
        log.checkpoint(0, b"first", None).unwrap();
        log.checkpoint(0, &record(round), None).unwrap();
        log.sync().unwrap();
        assert_eq!(records(&log), [record(round)]);
    }
}

#[test]
fn checkpoint_of_the_whole_log_fits_on_a_full_disk_while_segments_grow() {
    for appended in 1..24 {
        let disk = MemoryDisk::new();
        let options = Options { max_record_bytes: 40_000, ..GROWING_OPTIONS };
        let (mut log, _) = disk.open_log(IDENTITY, options).unwrap();
        let mut bytes = 0;
        for number in 0..appended {
            log.append(0, &record(number)).unwrap();
            log.sync().unwrap();
            bytes += record(number).len();
        }
        disk.set_capacity(Some(disk.used_bytes()));
        while log.append(0, &[1; 200]).is_ok() {
            log.sync().unwrap();
            bytes += 200;
        }

        let all = vec![7; bytes.min(options.max_record_bytes as usize)];
        log.checkpoint(0, &all, None).unwrap();
        log.sync().unwrap();
        assert_eq!(records(&log), [all]);
    }
}

#[test]
fn checkpoint_that_is_longer_than_the_usual_segment_fits_on_a_full_disk() {
    let disk = MemoryDisk::new();
    let options = Options { segment_bytes: 200_000, max_record_bytes: 160_000, ..GROWING_OPTIONS };
    let (mut log, _) = disk.open_log(IDENTITY, options).unwrap();
    for number in 0..100 {
        log.append(0, &record(number)).unwrap();
        log.sync().unwrap();
    }
    disk.set_capacity(Some(disk.used_bytes()));
    while log.append(0, &[1; 200]).is_ok() {
        log.sync().unwrap();
    }

    let all = vec![7; 160_000];
    log.checkpoint(0, &all, None).unwrap();
    log.sync().unwrap();
    assert_eq!(records(&log), [all]);
}

#[test]
fn checkpoint_takes_the_place_of_smaller_preallocated_segments_on_a_full_disk() {
    for capacity in (96_000..320_000).step_by(16_000) {
        let disk = MemoryDisk::new();
        disk.set_capacity(Some(capacity));
        let options = Options {
            max_record_bytes: 40_000,
            reserve_bytes: GROWING_OPTIONS.segment_bytes,
            ..GROWING_OPTIONS
        };
        let (mut log, _) = disk.open_log(IDENTITY, options).unwrap();
        while log.append(0, &[1; 200]).is_ok() {
            log.sync().unwrap();
        }
        log.checkpoint(0, &[7; 40_000], None).unwrap();
        log.sync().unwrap();
        assert_eq!(records(&log), [[7; 40_000]]);
    }
}

#[test]
fn log_that_fills_the_disk_leaves_space_for_the_next_snapshot() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    let write_snapshot = |log: &RecordLog, index| {
        let mut writer = log.snapshot_writer(0, 1, index)?;
        writer.write_all(&[7; 20_000]).expect("the writer reports failures at the end");
        writer.finish(7)
    };
    let first = write_snapshot(&log, 5).unwrap();
    log.checkpoint(0, b"checkpoint", Some(first)).unwrap();
    log.sync().unwrap();

    disk.set_capacity(Some(disk.used_bytes() + 50_000));
    while log.append(0, &[1; LONG]).is_ok() {
        log.sync().unwrap();
    }
    write_snapshot(&log, 6).expect("the log has left space");
}

#[test]
fn reserve_holds_one_snapshot_until_the_next_checkpoint() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    let reserve = SMALL_OPTIONS.reserve_bytes as usize;
    // One snapshot fits with the help of the reserve, and the next does not.
    disk.set_capacity(Some(disk.used_bytes() + 1536));
    let mut writer = log.snapshot_writer(0, 1, 5).unwrap();
    writer.write_all(&vec![7; 504 + reserve]).unwrap();
    let id = writer.finish(7).unwrap();
    assert_eq!(id.size as usize, 504 + reserve);
    assert!(!disk.file_names().contains(&"reserve".into()));

    let mut writer = log.snapshot_writer(0, 1, 6).unwrap();
    writer.write_all(&[7; 5000]).unwrap();
    assert!(matches!(writer.finish(7), Err(Error::DiskFull { .. })));

    disk.set_capacity(None);
    log.checkpoint(0, b"checkpoint", Some(id)).unwrap();
    log.sync().unwrap();
    assert!(disk.file_names().contains(&"reserve".into()));
    assert_eq!(log.read_snapshot(id, 500, 10).unwrap(), [7; 10]);
}

#[test]
fn chunk_rejected_by_a_full_disk_can_be_retried() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    let id = SnapshotId { group: 0, term: 1, index: 9, size: 4000, digest: 7 };
    log.write_snapshot_chunk(id, 0, &[1; 100]).unwrap();
    disk.set_capacity(Some(disk.used_bytes()));
    assert!(matches!(log.write_snapshot_chunk(id, 100, &[2; 3900]), Err(Error::DiskFull { .. })));
    log.append(0, b"record").unwrap();
    log.sync().unwrap();
    assert_eq!(log.durable_snapshot_bytes(id), 100);

    disk.set_capacity(None);
    log.write_snapshot_chunk(id, 100, &[2; 3900]).unwrap();
    log.sync().unwrap();
    assert_eq!(log.read_snapshot(id, 99, 3).unwrap(), [1, 2, 2]);
}

#[test]
fn snapshot_that_could_not_be_replaced_is_still_synced() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    let id = SnapshotId { group: 0, term: 1, index: 5, size: 3, digest: 7 };
    let other = SnapshotId { index: 6, ..id };
    log.write_snapshot_chunk(id, 0, b"one").unwrap();
    // Copy-on-write file systems need free space to delete a file.
    fail_next(&disk, 1, ErrorKind::StorageFull);
    assert!(matches!(log.write_snapshot_chunk(other, 0, b"two"), Err(Error::DiskFull { .. })));
    log.sync().unwrap();
    assert_eq!(log.read_snapshot(id, 0, 3).unwrap(), b"one");
}

#[test]
fn oversized_record_is_rejected_without_effect() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    log.append(0, b"before").unwrap();
    assert!(matches!(log.append(0, &[0; 7169]), Err(Error::RecordTooLong { bytes: 7169, limit: 7168 })));
    assert!(matches!(log.checkpoint(0, &[0; 7169], None), Err(Error::RecordTooLong { .. })));
    log.append(0, &[1; 7168]).unwrap();
    log.append(0, b"").unwrap();
    log.sync().unwrap();
    assert_eq!(records(&log), [&b"before"[..], &[1; 7168], b""]);
}

#[test]
fn panicking_encoder_leaves_no_partial_record() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    log.append(0, b"before").unwrap();
    let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        log.append_with(0, |buffer| {
            buffer.extend_from_slice(b"partial");
            panic!("test panic");
        })
    }));
    assert!(panicked.is_err());
    log.sync().unwrap();
    log.append(0, b"after").unwrap();
    log.sync().unwrap();
    assert_eq!(records(&log), [&b"before"[..], b"after"]);
}
