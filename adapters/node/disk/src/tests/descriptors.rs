//! A moment without file descriptors.

use std::io::Write;
use std::sync::Arc;

use super::{open, record};
use crate::error::Error;
use crate::memory::MemoryDisk;
use crate::options::SnapshotId;

const INCOMING: SnapshotId = SnapshotId { group: 1, term: 1, index: 9, size: 900, digest: 7 };

/// Repeats a call until it succeeds.
fn repeat<T>(mut call: impl FnMut() -> Result<T, Error>) -> T {
    for _ in 0..10 {
        match call() {
            Ok(value) => return value,
            Err(error) => assert!(error.is_transient(), "{error}"),
        }
    }
    panic!("the shortage does not end");
}

/// Makes each kind of call, in two incarnations. Returns the records and the snapshots.
fn run(disk: &Arc<MemoryDisk>) -> Vec<(u64, Vec<u8>)> {
    let mut found = Vec::new();
    for incarnation in 0..2 {
        let (mut log, _) = repeat(|| open(disk));
        for step in incarnation * 5..incarnation * 5 + 5 {
            for number in 0..5 {
                repeat(|| log.append(0, &record(number)));
            }
            if step < 9 {
                repeat(|| log.write_snapshot_chunk(INCOMING, step * 100, &[step as u8; 100]));
            }
            log.sync().unwrap();
        }
        found.extend(repeat(|| log.records().collect::<Result<Vec<_>, _>>()));

        let mut writer = repeat(|| log.snapshot_writer(0, 1, incarnation));
        writer.write_all(b"state").unwrap();
        let written = writer.finish(7).unwrap();
        repeat(|| log.checkpoint(0, &record(2), Some(written)));
        log.sync().unwrap();
        found.extend([written, INCOMING].map(|id| (id.group, repeat(|| log.read_snapshot(id, 0, 900)))));
    }
    found
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn each_call_can_be_repeated_after_a_shortage() {
    let healthy = MemoryDisk::new();
    let expected = run(&healthy);
    for first in 0..healthy.opens() {
        for count in [1, 2, 5] {
            let disk = MemoryDisk::new();
            disk.fail_opens(first..first + count);
            assert!(run(&disk) == expected, "{count} failures from open {first}");
        }
    }
}

#[test]
fn first_chunk_without_a_descriptor_deletes_nothing() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    log.write_snapshot_chunk(INCOMING, 0, b"begun").unwrap();

    disk.fail_opens(0..usize::MAX);
    let newer = SnapshotId { index: 10, ..INCOMING };
    assert!(log.write_snapshot_chunk(newer, 0, b"newer").unwrap_err().is_transient());
    log.sync().unwrap();
    assert_eq!(log.durable_snapshot_bytes(INCOMING), 5);
}

#[test]
fn preallocation_resumes_with_the_next_sync() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    let spares = || disk.file_names().iter().filter(|name| name.ends_with(".spare")).count();

    // The second segment is opened, and no other file.
    disk.fail_opens(disk.opens() + 1..usize::MAX);
    for _ in 0..3 {
        log.append(0, &record(2)).and_then(|()| log.sync()).unwrap();
    }
    assert_eq!(spares(), 1);

    disk.fail_opens(0..0);
    log.append(0, b"record").and_then(|()| log.sync()).unwrap();
    assert_eq!(spares(), 2);
}
