//! Snapshots.

use std::io::Write;
use std::sync::Arc;

use super::{IDENTITY, open};
use crate::error::Error;
use crate::log::RecordLog;
use crate::memory::{MemoryDisk, chooser};
use crate::names;
use crate::options::{Options, SnapshotId};

const SNAPSHOT: SnapshotId = SnapshotId { group: 0, term: 2, index: 40, size: 3000, digest: 7 };

fn contents() -> Vec<u8> {
    (0..SNAPSHOT.size).map(|at| (at * 7 + at / 504) as u8).collect()
}

/// A log with the first `bytes` bytes of the snapshot, received in chunks of 130 bytes.
fn partial(bytes: usize) -> Arc<MemoryDisk> {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    for (count, chunk) in contents()[..bytes].chunks(130).enumerate() {
        log.write_snapshot_chunk(SNAPSHOT, count as u64 * 130, chunk).unwrap();
        if count % 3 == 2 {
            log.sync().unwrap();
        }
    }
    log.sync().unwrap();
    assert_eq!(log.durable_snapshot_bytes(SNAPSHOT), bytes as u64);
    disk
}

#[test]
fn snapshots_with_different_digests_share_no_bytes() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    log.write_snapshot_chunk(SNAPSHOT, 0, &[1; 600]).unwrap();
    let other = SnapshotId { digest: 8, ..SNAPSHOT };
    assert!(matches!(
        log.write_snapshot_chunk(other, 600, &[2; 600]),
        Err(Error::ChunkOutOfOrder { next: 0, .. })
    ));
    log.write_snapshot_chunk(other, 0, &[2; 300]).unwrap();
    log.sync().unwrap();
    drop(log);
    assert_eq!(open(&disk).unwrap().1.snapshots, [(other, 300)]);
}

#[test]
fn snapshot_resumes_where_its_durable_part_ends() {
    for bytes in [1, 503, 504, 505, 1300, 2999] {
        let disk = partial(bytes);
        let (mut log, _) = open(&disk.after_power_failure(&mut |_| 0)).unwrap();
        assert_eq!(log.durable_snapshot_bytes(SNAPSHOT), bytes as u64);
        log.write_snapshot_chunk(SNAPSHOT, bytes as u64, &contents()[bytes..]).unwrap();
        assert_eq!(log.durable_snapshot_bytes(SNAPSHOT), bytes as u64, "not durable yet");
        log.sync().unwrap();
        assert_eq!(log.durable_snapshot_bytes(SNAPSHOT), SNAPSHOT.size);
        assert_eq!(log.read_snapshot(SNAPSHOT, 0, 9999).unwrap(), contents());
    }
}

#[test]
fn fully_written_snapshot_is_complete_after_reopening() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    log.write_snapshot_chunk(SNAPSHOT, 0, &contents()).unwrap();
    drop(log);
    // The process dies before the sync, but the system keeps written pages.
    let (mut log, recovered) = open(&disk.after_process_death()).unwrap();
    assert_eq!(recovered.snapshots, [(SNAPSHOT, SNAPSHOT.size)]);
    let other = SnapshotId { index: 41, ..SNAPSHOT };
    log.write_snapshot_chunk(other, 0, b"another").unwrap();
    log.sync().unwrap();
    assert_eq!(log.read_snapshot(SNAPSHOT, 0, 9999).unwrap(), contents());
}

#[test]
fn crash_loses_at_most_the_last_sector_of_a_partial_snapshot() {
    let id = SnapshotId { size: 12_000, ..SNAPSHOT };
    let contents = contents().repeat(4);
    // The first physical sector has the header and these bytes.
    let safe_bytes = 7 * 504;
    for seed in 0..200 {
        let disk = MemoryDisk::new();
        let (mut log, _) = open(&disk).unwrap();
        log.write_snapshot_chunk(id, 0, &contents[..5000]).unwrap();
        log.sync().unwrap();
        log.write_snapshot_chunk(id, 5000, &contents[5000..9000]).unwrap();
        let left = disk.after_power_failure(&mut chooser(seed));
        let (log, recovered) = open(&left).unwrap();
        let [(_, durable)] = recovered.snapshots[..] else { panic!("{recovered:?}") };
        assert!((safe_bytes..=9000).contains(&durable));
        assert_eq!(log.read_snapshot(id, 0, 9999).unwrap(), contents[..durable as usize]);
    }
}

#[test]
fn chunk_that_leaves_a_gap_or_is_too_long_is_rejected() {
    let (mut log, _) = open(&partial(260)).unwrap();
    for (offset, length) in [(261, 1), (260, 3000), (0, 3001), (u64::MAX, 1)] {
        let refused = log.write_snapshot_chunk(SNAPSHOT, offset, &vec![0; length]);
        assert!(matches!(refused, Err(Error::ChunkOutOfOrder { next: 260, .. })), "{offset}");
    }
    log.write_snapshot_chunk(SNAPSHOT, 260, b"next").unwrap();
}

#[test]
fn repeated_chunk_changes_nothing() {
    let (mut log, _) = open(&partial(260)).unwrap();
    for range in [1..130, 100..260, 100..300, 1..3000, 1..3000, 2990..3000] {
        log.write_snapshot_chunk(SNAPSHOT, range.start as u64, &contents()[range]).unwrap();
    }
    log.sync().unwrap();
    log.write_snapshot_chunk(SNAPSHOT, 0, &contents()).unwrap();
    assert_eq!(log.read_snapshot(SNAPSHOT, 0, 9999).unwrap(), contents());
}

#[test]
fn first_chunk_starts_a_partial_snapshot_again() {
    let (mut log, _) = open(&partial(260)).unwrap();
    log.write_snapshot_chunk(SNAPSHOT, 0, b"other").unwrap();
    log.sync().unwrap();
    assert_eq!(log.read_snapshot(SNAPSHOT, 0, 9999).unwrap(), b"other");
}

#[test]
fn first_chunk_replaces_another_partial_snapshot() {
    let disk = partial(260);
    let (mut log, _) = open(&disk).unwrap();
    let newer = SnapshotId { index: 41, ..SNAPSHOT };
    assert!(matches!(
        log.write_snapshot_chunk(newer, 260, b"x"),
        Err(Error::ChunkOutOfOrder { next: 0, .. })
    ));
    assert_eq!(log.durable_snapshot_bytes(SNAPSHOT), 260);
    log.write_snapshot_chunk(newer, 0, b"x").unwrap();
    log.sync().unwrap();
    assert_eq!((log.durable_snapshot_bytes(SNAPSHOT), log.durable_snapshot_bytes(newer)), (0, 1));
}

#[test]
fn damage_fails_complete_and_shortens_partial_snapshots() {
    let whole = partial(3000);
    let unfinished = partial(2999);
    for at in (0..3 * 512).step_by(3) {
        let damaged = whole.after_process_death();
        let (log, _) = open(&damaged).unwrap();
        damaged.tamper(&names::snapshot(SNAPSHOT), |bytes| bytes[at] ^= 4);
        let read = log.read_snapshot(SNAPSHOT, 0, 3000);
        let used = !(76..512).contains(&at);
        assert_eq!(read.is_err(), used, "at {at}");
        drop(log);
        assert_eq!(open(&damaged).is_err(), used, "at {at}");

        let damaged = unfinished.after_process_death();
        damaged.tamper(&names::partial_snapshot(SNAPSHOT), |bytes| bytes[at] ^= 4);
        match open(&damaged) {
            Ok((log, _)) => {
                let left = log.durable_snapshot_bytes(SNAPSHOT);
                assert_eq!(
                    log.read_snapshot(SNAPSHOT, 0, 3000).unwrap_or_default(),
                    contents()[..left as usize]
                );
            }
            Err(error) => assert!(at < 16 && matches!(error, Error::Version { .. }), "at {at}: {error}"),
        }
    }
}

#[test]
fn snapshot_is_written_while_the_log_continues() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    let mut writer = log.snapshot_writer(0, SNAPSHOT.term, SNAPSHOT.index).unwrap();
    let writing = std::thread::spawn(move || {
        writer.write_all(&contents()).unwrap();
        writer.finish(7).unwrap()
    });
    log.append(0, b"meanwhile").unwrap();
    log.sync().unwrap();
    assert_eq!(writing.join().unwrap(), SNAPSHOT);
    assert_eq!(log.read_snapshot(SNAPSHOT, 1000, 100).unwrap(), contents()[1000..1100]);
    let (_, recovered) = open(&disk.after_power_failure(&mut |_| 0)).unwrap();
    assert_eq!(recovered.snapshots, [(SNAPSHOT, SNAPSHOT.size)]);
}

#[test]
fn dropped_snapshot_writer_leaves_no_file() {
    let disk = MemoryDisk::new();
    let (log, _) = open(&disk).unwrap();
    let files = disk.file_names();
    let mut writer = log.snapshot_writer(0, 1, 1).unwrap();
    writer.write_all(&[1; 100_000]).unwrap();
    let died = disk.after_process_death();
    drop(writer);
    assert_eq!(disk.file_names(), files);
    let (_, recovered) = open(&died).unwrap();
    assert_eq!(recovered.snapshots, []);
    assert_eq!(died.file_names(), files);
}

#[test]
fn snapshot_writer_stops_once_its_directory_is_lost() {
    let disk = MemoryDisk::new();
    let (log, _) = open(&disk).unwrap();
    let mut long = log.snapshot_writer(0, 1, 1).unwrap();
    let short = log.snapshot_writer(1, 1, 1).unwrap();
    let written_bytes = disk.written_bytes();

    disk.set_lost(true);

    assert_eq!(long.write_all(&[1; 100_000]).unwrap_err().kind(), std::io::ErrorKind::NotFound);
    assert!(short.finish(0).is_err());
    assert_eq!(disk.written_bytes(), written_bytes);
}

#[test]
fn last_checkpoint_decides_which_snapshots_are_kept() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    let make = |log: &RecordLog, index| {
        let mut writer = log.snapshot_writer(0, 1, index).unwrap();
        writer.write_all(b"state").unwrap();
        writer.finish(7).unwrap()
    };

    let one = make(&log, 1);
    let two = make(&log, 2);
    log.checkpoint(0, b"from one", Some(one)).unwrap();
    log.checkpoint(0, b"from two", Some(two)).unwrap();
    let later = make(&log, 3);
    log.sync().unwrap();
    assert_eq!([one, two, later].map(|of| log.durable_snapshot_bytes(of)), [0, 5, 5]);

    log.checkpoint(0, b"from the last", Some(later)).unwrap();
    log.sync().unwrap();
    assert_eq!([one, two, later].map(|of| log.durable_snapshot_bytes(of)), [0, 0, 5]);
}

#[test]
fn durable_checkpoint_deletes_all_other_snapshots() {
    let disk = partial(3000);
    let (mut log, _) = open(&disk).unwrap();
    let mut writer = log.snapshot_writer(0, 9, 99).unwrap();
    writer.write_all(b"newer").unwrap();
    let newer = writer.finish(7).unwrap();
    let unfinished = SnapshotId { group: 0, term: 9, index: 100, size: 10, digest: 7 };
    log.write_snapshot_chunk(unfinished, 0, b"begun").unwrap();

    let missing = SnapshotId { group: 0, term: 9, index: 101, size: 1, digest: 7 };
    let refused = log.checkpoint(0, b"state", Some(missing));
    assert!(matches!(refused, Err(Error::SnapshotNotFound(of)) if of == missing));

    log.checkpoint(0, b"state", Some(newer)).unwrap();
    assert_eq!(log.durable_snapshot_bytes(SNAPSHOT), SNAPSHOT.size, "the checkpoint is not durable yet");
    log.sync().unwrap();
    assert_eq!([SNAPSHOT, unfinished, newer].map(|of| log.durable_snapshot_bytes(of)), [0, 0, 5]);
    let (_, recovered) = open(&disk.after_process_death()).unwrap();
    assert_eq!(recovered.snapshots, [(newer, 5)]);
}

/// A sync of the log waits until the disk has written what other files have queued.
#[test]
fn large_files_are_synced_while_they_are_written() {
    let disk = MemoryDisk::new();
    let options = Options { segment_bytes: 5 << 20, ..Options::default() };
    let (log, _) = disk.open_log(IDENTITY, Options { max_record_bytes: 1 << 20, ..options }).unwrap();
    let mut writer = log.snapshot_writer(0, 1, 1).unwrap();
    writer.write_all(&vec![7; 5 << 20]).unwrap();
    writer.finish(7).unwrap();
    assert!(disk.used_bytes() > 5 << 20);
    let unsynced = disk.max_unsynced_bytes();
    assert!(unsynced < 5 << 18, "{unsynced} bytes were queued");
}
