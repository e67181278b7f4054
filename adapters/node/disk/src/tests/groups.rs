//! Many groups in one log.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;

use super::{LONG, all_records, open, record};
use crate::error::Error;
use crate::log::RecordLog;
use crate::memory::{MemoryDisk, chooser};
use crate::names::FileName;
use crate::options::SnapshotId;

fn segments(disk: &MemoryDisk) -> usize {
    disk.file_names().into_iter().filter(|name| matches!(FileName::parse(name), FileName::Segment(_))).count()
}

/// Fills at least one segment with records of a group, and then writes its checkpoint.
fn fill_and_checkpoint(log: &mut RecordLog, group: u64) {
    for number in 0..3 {
        log.append(group, &record(2 + 5 * number)).unwrap();
        log.sync().unwrap();
    }
    log.checkpoint(group, b"checkpoint", None).unwrap();
    log.sync().unwrap();
}

#[test]
fn checkpoint_replaces_only_the_records_of_its_group() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    let other: Vec<_> = (0..9).map(|number| (2, record(number))).collect();
    for (_, record) in &other {
        log.append(1, record).unwrap();
        log.append(2, record).unwrap();
        log.sync().unwrap();
    }
    log.checkpoint(1, b"new", None).unwrap();
    log.append(1, b"newer").unwrap();
    log.sync().unwrap();

    let mut expected = other;
    expected.extend([(1, b"new".to_vec()), (1, b"newer".to_vec())]);
    assert_eq!(all_records(&log), expected);
    let (log, recovered) = open(&disk.after_power_failure(&mut chooser(1))).unwrap();
    assert_eq!((recovered.records, all_records(&log)), (11, expected));
}

#[test]
fn unsynced_checkpoint_removes_nothing() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    log.append(1, b"old").unwrap();
    log.sync().unwrap();
    log.checkpoint(1, b"new", None).unwrap();
    assert_eq!(all_records(&log), [(1, b"old".to_vec())]);
    let (log, _) = open(&disk.after_process_death()).unwrap();
    assert_eq!(all_records(&log), [(1, b"old".to_vec())]);
}

#[test]
fn failed_checkpoint_hides_no_synced_record() {
    use crate::memory::InjectedFault;
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    log.append(1, b"old").unwrap();
    log.sync().unwrap();
    log.checkpoint(1, b"new", None).unwrap();
    disk.inject_fault(Some(InjectedFault {
        after_operation: disk.operations(),
        kind: std::io::ErrorKind::Other,
        once: true,
    }));
    assert!(log.sync().is_err());
    assert_eq!(all_records(&log), [(1, b"old".to_vec())]);
}

#[test]
fn segment_is_deleted_once_no_group_retains_it() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    log.append(7, b"cold").unwrap();
    log.sync().unwrap();
    for round in 0..4 {
        fill_and_checkpoint(&mut log, 1);
        assert!(segments(&disk) > round, "the idle group needs the first segment");
    }
    log.checkpoint(1, b"checkpoint", None).unwrap();

    log.checkpoint(7, b"warm", None).unwrap();
    log.sync().unwrap();
    assert_eq!(segments(&disk), 1, "no group needs the other segments");
    let found = all_records(&log);
    assert_eq!(found.last(), Some(&(7, b"warm".to_vec())));
    let (log, _) = open(&disk.after_process_death()).unwrap();
    assert_eq!(all_records(&log), found);
}

#[test]
fn log_stays_bounded_if_idle_groups_checkpoint() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    for group in 100..110 {
        log.append(group, b"cold").unwrap();
    }
    log.sync().unwrap();

    let mut requested = BTreeMap::<u64, usize>::new();
    let mut most = 0;
    for _ in 0..60 {
        fill_and_checkpoint(&mut log, 1);
        for group in log.checkpoint_candidates() {
            *requested.entry(group).or_default() += 1;
            log.checkpoint(group, b"cold", None).unwrap();
        }
        log.sync().unwrap();
        most = most.max(segments(&disk));
    }

    // Each round fills about two segments. Without the idle groups, the log would have two.
    assert!(most <= 8, "{most} segments");
    assert_eq!(requested.keys().copied().collect::<Vec<_>>(), (100..110).collect::<Vec<_>>());
    assert!(requested.values().all(|times| (10..=30).contains(times)), "{requested:?}");
    let found = all_records(&log);
    assert_eq!(found.iter().filter(|(_, record)| record == b"cold").count(), 10);
}

#[test]
fn checkpoint_candidates_come_in_batches_as_the_log_grows() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    for group in 100..300 {
        log.append(group, b"").unwrap();
    }
    log.sync().unwrap();
    let first = loop {
        fill_and_checkpoint(&mut log, 1);
        let candidates = log.checkpoint_candidates();
        if !candidates.is_empty() {
            break candidates;
        }
    };
    assert_eq!(first, (100..164).collect::<Vec<_>>());
    assert!(log.checkpoint_candidates().is_empty(), "these groups have not written a checkpoint yet");

    // One group does not write a checkpoint.
    for group in &first[1..] {
        log.checkpoint(*group, b"", None).unwrap();
    }
    log.sync().unwrap();
    assert!(log.checkpoint_candidates().is_empty(), "one checkpoint is missing");

    fill_and_checkpoint(&mut log, 1);
    let second = log.checkpoint_candidates();
    assert_eq!((second[0], second[1], second.len()), (100, 164, 64), "the log has grown");

    log.checkpoint(100, b"", None).unwrap();
    log.checkpoint(164, b"", None).unwrap();
    for group in &second[2..] {
        log.checkpoint(*group, b"", None).unwrap();
    }
    log.sync().unwrap();
    assert_eq!(log.checkpoint_candidates()[0], 227, "all candidates wrote a checkpoint");
}

#[test]
fn fully_retained_log_has_no_checkpoint_candidates() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    // All entries are needed, so a checkpoint would free nothing.
    for number in 0..60 {
        log.append_entries(number % 20, 1 + number / 20, &record(2)).unwrap();
        log.sync().unwrap();
        assert_eq!(log.checkpoint_candidates(), []);
    }
    assert!(segments(&disk) > 20);
}

#[test]
fn log_of_a_group_that_never_compacts_stays_bounded_across_restarts() {
    let mut disk = MemoryDisk::new();
    for _ in 0..60 {
        let (mut log, _) = open(&disk).unwrap();
        log.append(7, &record(2)).unwrap();
        log.sync().unwrap();
        for group in log.checkpoint_candidates() {
            log.checkpoint(group, &record(2), None).unwrap();
            log.sync().unwrap();
        }

        assert!(segments(&disk) <= 8, "{} segments", segments(&disk));
        disk = disk.after_process_death();
    }
}

#[test]
fn snapshots_belong_to_their_groups() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    let made = [0, 1, 2].map(|group| {
        let mut writer = log.snapshot_writer(group, 3, 40).unwrap();
        writer.write_all(&[group as u8; 600]).unwrap();
        writer.finish(7).unwrap()
    });

    // Two groups receive a snapshot at the same time.
    let incoming = [1, 2].map(|group| SnapshotId { group, term: 3, index: 90, size: 1000, digest: 7 });
    for offset in [0, 400] {
        for id in incoming {
            log.write_snapshot_chunk(id, offset, &[id.group as u8; 400]).unwrap();
        }
        log.sync().unwrap();
    }
    assert!(
        matches!(log.checkpoint(1, b"", Some(made[2])), Err(Error::SnapshotNotFound(_))),
        "the snapshot belongs to another group"
    );

    log.checkpoint(1, b"checkpoint", Some(made[1])).unwrap();
    log.sync().unwrap();
    let snapshots = [made[0], made[1], made[2], incoming[0], incoming[1]];
    assert_eq!(snapshots.map(|of| log.durable_snapshot_bytes(of)), [600, 600, 600, 0, 800]);

    log.checkpoint(2, b"checkpoint", None).unwrap();
    log.sync().unwrap();
    let left = [(made[0], 600), (made[1], 600)];
    let (log, recovered) = open(&disk.after_process_death()).unwrap();
    assert_eq!(recovered.snapshots.iter().copied().collect::<BTreeMap<_, _>>(), BTreeMap::from(left));
    assert_eq!(log.read_snapshot(made[1], 599, 9).unwrap(), [1]);
}

#[test]
fn hundreds_of_incoming_snapshots_are_resumed() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    let id = |group| SnapshotId { group, term: 1, index: 9, size: 1000, digest: 7 };
    for group in 0..300 {
        log.write_snapshot_chunk(id(group), 0, &[group as u8; 700]).unwrap();
    }
    assert!(log.incoming.open() <= 64, "open files are bounded");
    log.sync().unwrap();

    let (mut log, recovered) = open(&disk.after_power_failure(&mut |_| 0)).unwrap();
    assert_eq!(recovered.snapshots.len(), 300);
    for group in 0..300 {
        log.write_snapshot_chunk(id(group), 700, &[group as u8; 300]).unwrap();
    }
    log.sync().unwrap();
    for group in 0..300 {
        assert_eq!(log.read_snapshot(id(group), 0, 2000).unwrap(), vec![group as u8; 1000]);
    }
}

#[test]
fn opening_deletes_segments_only_after_a_durable_batch() {
    use crate::memory::InjectedFault;
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    log.append(7, b"cold").unwrap();
    log.append(7, &[1; LONG]).unwrap();
    log.sync().unwrap();
    log.append(1, &[1; LONG]).unwrap();
    log.sync().unwrap();
    log.checkpoint(1, &[2; LONG], None).unwrap();
    log.sync().unwrap();
    assert_eq!(segments(&disk), 2);

    // This checkpoint would free the first segment, but its sync fails.
    log.checkpoint(7, b"warm", None).unwrap();
    disk.inject_fault(Some(InjectedFault {
        after_operation: disk.operations() + 1,
        kind: std::io::ErrorKind::Other,
        once: true,
    }));
    assert!(log.sync().is_err());
    drop(log);

    // The power fails at any point while the log is opened again.
    for at in 0..40 {
        let again = disk.after_process_death();
        again.inject_fault(Some(InjectedFault {
            after_operation: again.operations() + at,
            kind: std::io::ErrorKind::Other,
            once: false,
        }));
        let opened = open(&again).is_ok();
        for seed in 0..50 {
            let found = all_records(&open(&again.after_power_failure(&mut chooser(seed))).unwrap().0);
            assert!([3, 2].contains(&found.len()), "{} records", found.len());
        }
        if opened {
            return;
        }
    }
    panic!("the last operation is never reached");
}

#[test]
fn crash_during_segment_deletion_leaves_a_valid_log() {
    use crate::memory::InjectedFault;
    // The checkpoint of the idle group frees many segments at once.
    let prepare = || {
        let disk = MemoryDisk::new();
        let (mut log, _) = open(&disk).unwrap();
        log.append(7, b"cold").unwrap();
        for _ in 0..3 {
            fill_and_checkpoint(&mut log, 1);
        }
        log.checkpoint(7, b"warm", None).unwrap();
        (disk, log)
    };
    let expected = |disk: &Arc<MemoryDisk>| {
        let found = all_records(&open(disk).unwrap().0);
        let of_cold: Vec<_> =
            found.iter().filter(|(group, _)| *group == 7).map(|(_, record)| record).collect();
        let of_other: Vec<_> =
            found.iter().filter(|(group, _)| *group == 1).map(|(_, record)| record).collect();
        assert_eq!(of_other, [b"checkpoint"]);
        assert!(of_cold == [b"cold"] || of_cold == [b"warm"], "{of_cold:?}");
    };

    for at in 0..40 {
        let (disk, mut log) = prepare();
        disk.inject_fault(Some(InjectedFault {
            after_operation: disk.operations() + at,
            kind: std::io::ErrorKind::Other,
            once: false,
        }));
        let is_synced = log.sync().is_ok();
        assert_eq!(all_records(&log).len(), 2, "a poisoned log can be read");
        drop(log);
        for seed in 0..20 {
            expected(&disk.after_power_failure(&mut chooser(seed * 31 + at as u64)));
        }
        expected(&disk.after_process_death());
        if is_synced {
            assert!(at > 5, "the sync deletes several segments");
            return;
        }
    }
    panic!("the last operation is never reached");
}
