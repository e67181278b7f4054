//! Entries that are read by their index.

use std::io::Write;

use quorate_support::quickcheck;

use super::{open, record, records};
use crate::error::Error;
use crate::log::RecordLog;
use crate::memory::{MemoryDisk, chooser};
use crate::options::{Options, Retained};

/// The record that each entry of a group is in, and the first entry that the group needs.
#[derive(Default)]
struct Model {
    entries: Vec<Vec<u8>>,
    retained: usize,
}

impl Model {
    fn is_readable(&self, log: &RecordLog, group: u64) -> bool {
        let mut needed = (1..).zip(&self.entries).skip(self.retained);
        needed.all(|(index, record)| log.read_entries(group, index).unwrap().contains(record))
    }
}

quickcheck! {
    #[ignore = "slow: .ci/deep runs it"]
    fn retained_entries_are_found_after_truncations_checkpoints_and_restarts(steps: Vec<(u8, u8)>) -> bool {
        let mut disk = MemoryDisk::new();
        let mut groups = [Model::default(), Model::default()];
        let mut log = open(&disk).unwrap().0;
        steps.into_iter().take(60).enumerate().all(|(number, (kind, amount))| {
            let group = u64::from(kind >> 7);
            let amount = usize::from(amount);
            let record = record(number);
            let model = &mut groups[group as usize];
            let after = model.entries.len().saturating_sub(amount % 16 / 12 * amount % 5).max(model.retained);
            if kind % 8 == 0 {
                model.retained = (model.retained + amount % 9).min(after);
                let entries = model.retained as u64 + 1..after as u64 + 1;
                log.partial_checkpoint(group, &record, Retained { entries, snapshots_from: 0 }).unwrap();
            } else {
                log.append_entries(group, after as u64 + 1, &record).unwrap();
            }
            model.entries.truncate(after);
            model.entries.resize(after + amount % 3, record);
            if kind % 3 == 0 {
                return true;
            }
            log.sync().unwrap();
            if kind % 5 == 0 {
                disk = disk.after_power_failure(&mut chooser(number as u64));
                log = open(&disk).unwrap().0;
            }
            (0..).zip(&groups).all(|(group, model)| model.is_readable(&log, group))
        })
    }
}

#[test]
fn partial_checkpoint_frees_only_older_segments_and_snapshots() {
    let disk = MemoryDisk::new();
    let mut log = open(&disk).unwrap().0;
    let count = |kind| disk.file_names().iter().filter(|name| name.ends_with(kind)).count();
    for index in 1..=20 {
        log.append_entries(0, index, &[index as u8; super::LONG]).unwrap();
        log.sync().unwrap();
    }
    for index in [4, 8, 12] {
        let mut writer = log.snapshot_writer(0, 1, index).unwrap();
        writer.write_all(b"state").unwrap();
        writer.finish(7).unwrap();
    }
    assert_eq!(count(".log"), 10);

    log.partial_checkpoint(0, b"checkpoint", Retained { entries: 9..21, snapshots_from: 8 }).unwrap();
    log.sync().unwrap();
    assert_eq!((count(".log"), count(".snapshot")), (6, 2));
    assert_eq!(records(&log), [b"checkpoint"], "a restart replays no retained entry");
    assert_eq!(log.read_entries(0, 9).unwrap()[..2], [[9; super::LONG], [10; super::LONG]]);
    assert!(log.read_entries(0, 8).unwrap().is_empty());
}

#[test]
fn tiny_group_is_asked_as_soon_as_it_alone_retains_two_segments() {
    let mut log = open(&MemoryDisk::new()).unwrap().0;
    log.append(1, b"tiny").unwrap();
    for index in 1..=6 {
        log.append_entries(0, index, &[0; super::LONG]).unwrap();
        log.sync().unwrap();
    }
    assert_eq!(log.checkpoint_candidates(), []);
    log.checkpoint(0, b"checkpoint", None).unwrap();
    log.sync().unwrap();
    assert_eq!(log.checkpoint_candidates(), [1]);
}

#[test]
fn read_of_entries_ends_at_4_mib_of_its_group_or_16_mib_of_the_log() {
    let options = Options { segment_bytes: 8 << 20, max_record_bytes: 1 << 20, ..super::SMALL_OPTIONS };
    let mut log = MemoryDisk::new().open_log(super::IDENTITY, options).unwrap().0;
    for index in 1..=18 {
        log.append_entries(0, index, &vec![0; 1 << 20]).unwrap();
        log.append_entries(1, index, b"small").unwrap();
        log.sync().unwrap();
    }
    assert_eq!([0, 1].map(|group| log.read_entries(group, 1).unwrap().len()), [4, 16]);
}

#[test]
fn only_a_checkpoint_that_frees_space_takes_the_reserved_segment() {
    let disk = MemoryDisk::new();
    let mut log = open(&disk).unwrap().0;
    disk.set_capacity(Some(disk.used_bytes()));
    let mut next = 1;
    while log.append_entries(0, next, &[0; super::LONG]).is_ok() {
        log.sync().unwrap();
        next += 1;
    }

    let retained = |first| Retained { entries: first..next, snapshots_from: 0 };
    assert!(matches!(log.partial_checkpoint(0, &[1; super::LONG], retained(1)), Err(Error::DiskFull { .. })));
    log.partial_checkpoint(0, &[2; super::LONG], retained(next - 1)).unwrap();
    log.sync().unwrap();
    log.append_entries(0, next, &[3; super::LONG]).unwrap();
}

#[test]
fn checkpoint_that_frees_nothing_leaves_the_reserve_to_a_snapshot() {
    let disk = MemoryDisk::new();
    let mut log = open(&disk).unwrap().0;
    log.append_entries(0, 1, b"entry").unwrap();
    log.sync().unwrap();
    assert!(log.preallocated.release_reserve());
    for (first, has_reserve) in [(1, false), (2, true)] {
        log.partial_checkpoint(0, b"checkpoint", Retained { entries: first..2, snapshots_from: 0 }).unwrap();
        log.sync().unwrap();
        assert_eq!(disk.file_names().contains(&crate::names::RESERVE.into()), has_reserve);
    }
}

#[test]
fn all_segments_of_a_long_log_are_deleted_after_a_checkpoint() {
    let disk = MemoryDisk::new();
    let mut log = open(&disk).unwrap().0;
    for index in 1..=40 {
        log.append_entries(0, index, &[0; super::LONG]).unwrap();
    }
    log.sync().unwrap();

    log.partial_checkpoint(0, b"checkpoint", Retained { entries: 40..41, snapshots_from: 0 }).unwrap();
    log.sync().unwrap();
    assert_eq!(disk.file_names().iter().filter(|name| name.ends_with(".log")).count(), 1);
}
