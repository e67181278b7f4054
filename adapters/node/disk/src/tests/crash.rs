//! Power failures at any point.

use std::sync::Arc;

use quorate_support::quickcheck;

use super::{GROWING_OPTIONS, IDENTITY, LONG, SECTOR, SMALL_OPTIONS, all_records, open, record, records};
use crate::log::RecordLog;
use crate::memory::{InjectedFault, MemoryDisk, chooser};
use crate::options::Options;

/// Operations of a driver, and the acknowledged syncs.
#[derive(Default)]
struct History {
    /// All appended records. `true` marks a checkpoint.
    appended: Vec<(bool, (u64, Vec<u8>))>,
    durable: usize,
}

impl History {
    /// Records that a log with the first `end` records returns.
    fn readable_after(&self, end: usize) -> Vec<(u64, Vec<u8>)> {
        let appended = &self.appended[..end];
        let is_needed = |at: usize, group: u64| {
            !appended[at + 1..].iter().any(|(is_checkpoint, (other, _))| *is_checkpoint && *other == group)
        };
        let needed = appended.iter().enumerate().filter(|(at, (_, (group, _)))| is_needed(*at, *group));
        needed.map(|(_, (_, record))| record.clone()).collect()
    }

    /// Returns `true` if `found` has all durable records, and possibly later ones.
    fn allows(&self, found: &[(u64, Vec<u8>)]) -> bool {
        (self.durable..=self.appended.len()).any(|end| self.readable_after(end) == found)
    }
}

#[derive(Clone, Copy, Debug)]
enum LogOperation {
    Append(u64),
    Sync,
    Checkpoint(u64),
}

impl LogOperation {
    fn of(byte: u8) -> Self {
        let group = u64::from(byte / 16 % 3);
        match byte % 16 {
            0 => Self::Checkpoint(group),
            1..6 => Self::Sync,
            _ => Self::Append(group),
        }
    }
}

/// Runs operations until one fails. Returns whether all succeeded.
fn run(log: &mut RecordLog, steps: &[LogOperation], history: &mut History) -> bool {
    for step in steps {
        let record = record(history.appended.len());
        let result = match *step {
            LogOperation::Append(group) => log.append(group, &record),
            LogOperation::Checkpoint(group) => log.checkpoint(group, &record, None),
            LogOperation::Sync => log.sync().map(drop),
        };
        if result.is_err() {
            return false;
        }

        match *step {
            LogOperation::Append(group) => history.appended.push((false, (group, record))),
            LogOperation::Checkpoint(group) => history.appended.push((true, (group, record))),
            LogOperation::Sync => history.durable = history.appended.len(),
        }
    }
    true
}

fn assert_recovers(
    disk: &Arc<MemoryDisk>,
    options: Options,
    history: &mut History,
    context: &str,
) -> RecordLog {
    let opened = disk.open_log(IDENTITY, options);
    let (log, recovered) = opened.unwrap_or_else(|error| panic!("{context}: {error}"));
    let found = all_records(&log);
    assert_eq!(recovered.records, found.len() as u64, "{context}");
    assert!(history.allows(&found), "{context}: found {} of {} records", found.len(), history.appended.len());

    let end = (history.durable..=history.appended.len()).rfind(|end| history.readable_after(*end) == found);
    history.appended.truncate(end.expect("`allows` found an end"));
    history.durable = history.appended.len();
    log
}

/// Lets the disk fail after each operation, and recovers from several possible contents.
fn crash_at_every_operation(steps: &[LogOperation], seeds: u64) {
    for options in [SMALL_OPTIONS, GROWING_OPTIONS] {
        crash_with_options(steps, seeds, options);
    }
}

fn crash_with_options(steps: &[LogOperation], seeds: u64, options: Options) {
    for after_operation in 0.. {
        let disk = MemoryDisk::new();
        let mut history = History::default();
        disk.inject_fault(Some(InjectedFault {
            after_operation,
            kind: std::io::ErrorKind::Other,
            once: false,
        }));
        let opened = disk.open_log(IDENTITY, options);
        let has_succeeded = opened.is_ok_and(|(mut log, _)| run(&mut log, steps, &mut history));
        let finished = disk.operations() <= after_operation;
        assert!(has_succeeded || !finished, "an operation failed without a fault");

        for seed in 0..seeds {
            let left = disk.after_power_failure(&mut chooser(seed * 7919 + after_operation as u64));
            let context = format!("crash after operation {after_operation}, seed {seed}");
            let mut history = History { appended: history.appended.clone(), durable: history.durable };
            let mut log = assert_recovers(&left, options, &mut history, &context);

            // The recovered log accepts records and survives another crash.
            let has_succeeded = run(
                &mut log,
                &[
                    LogOperation::Append(0),
                    LogOperation::Sync,
                    LogOperation::Append(1),
                    LogOperation::Append(0),
                ],
                &mut history,
            );
            assert!(has_succeeded, "{context}");
            let again = left.after_power_failure(&mut chooser(seed));
            assert_recovers(&again, options, &mut history, &context);
        }

        if finished {
            return;
        }
    }
}

#[test]
fn crash_at_any_point_keeps_synced_records() {
    let steps: Vec<LogOperation> =
        [7, 1, 7, 7, 1, 7, 7, 7, 7, 1, 7, 1, 7, 7, 7, 1].map(LogOperation::of).into();
    crash_at_every_operation(&steps, 12);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn crash_during_checkpoint_keeps_old_or_new_state() {
    use LogOperation::Sync;
    let append = LogOperation::Append(0);
    let checkpoint = LogOperation::Checkpoint(0);
    let steps = [
        append, append, append, append, Sync, append, checkpoint, append, Sync, append, append, append, Sync,
        checkpoint, checkpoint, Sync, append, Sync,
    ];
    crash_at_every_operation(&steps, 12);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn crash_during_checkpoint_keeps_other_groups() {
    use LogOperation::{Append, Checkpoint, Sync};
    let steps = [
        Append(1),
        Append(2),
        Append(3),
        Sync,
        Append(1),
        Append(1),
        Checkpoint(1),
        Append(2),
        Sync,
        Append(1),
        Append(3),
        Checkpoint(2),
        Sync,
        Append(1),
        Append(2),
        Checkpoint(3),
        Append(3),
        Sync,
        Checkpoint(1),
        Append(2),
        Sync,
    ];
    crash_at_every_operation(&steps, 8);
}

quickcheck! {
    fn synced_records_survive_repeated_crashes(bytes: Vec<u8>, seed: u64) -> bool {
        let steps: Vec<LogOperation> = bytes.iter().copied().map(LogOperation::of).collect();
        let mut choose = chooser(seed);
        let mut disk = MemoryDisk::new();
        let mut history = History::default();
        let options = if seed.is_multiple_of(2) { SMALL_OPTIONS } else { GROWING_OPTIONS };
        for steps_of_run in steps.chunks(12) {
            let case = format!("{steps:?} with seed {seed}");
            let mut log = assert_recovers(&disk, options, &mut history, &case);
            let after_operation = disk.operations() + choose(24);
            let fault = InjectedFault { after_operation, kind: std::io::ErrorKind::Other, once: false };
            disk.inject_fault(Some(fault));
            run(&mut log, steps_of_run, &mut history);
            drop(log);
            disk = disk.after_power_failure(&mut choose);
        }
        assert_recovers(&disk, options, &mut history, "last run");
        true
    }
}

#[test]
fn crash_while_opening_keeps_the_last_acknowledged_batch() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    log.append(0, b"acknowledged").unwrap();
    log.sync().unwrap();

    for operations in 0..8 {
        // The high-water mark is lost, so it does not show that the batch is durable.
        let disk = disk.after_power_failure(&mut |_| 0);
        let after_operation = disk.operations() + operations;
        let kind = std::io::ErrorKind::Other;
        disk.inject_fault(Some(InjectedFault { after_operation, kind, once: false }));
        drop(open(&disk));
        let garbled = disk.after_power_failure(&mut |choices| choices - 1);
        assert_eq!(records(&open(&garbled).unwrap().0), [b"acknowledged"]);
    }
}

#[test]
fn torn_tail_is_truncated_and_reported() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    log.append(0, b"synced").unwrap();
    log.sync().unwrap();
    let synced = disk.after_process_death();
    log.append(0, &[9; LONG]).unwrap();
    log.sync().unwrap();

    // Only the first sector of the second batch is on the disk.
    let written = disk.read("0000000000000001.log");
    synced
        .tamper("0000000000000001.log", |bytes| bytes[..3 * SECTOR].copy_from_slice(&written[..3 * SECTOR]));

    let (log, recovered) = open(&synced).unwrap();
    assert_eq!(recovered.truncated_bytes, Some(2 * SECTOR as u64));
    assert_eq!(records(&log), [b"synced"]);
}

#[test]
fn records_after_a_torn_tail_are_read() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    let long = |byte| vec![byte; LONG];
    for byte in [1, 2] {
        log.append(0, &long(byte)).unwrap();
        log.sync().unwrap();
    }
    let name = "0000000000000001.log";
    let torn = disk.after_process_death();
    log.append(0, &[3; 300]).unwrap();
    log.sync().unwrap();

    // Only the header of the third batch is on the disk.
    let before = torn.read(name);
    let after = disk.read(name);
    let at = before
        .iter()
        .zip(&after)
        .position(|(before, after)| before != after)
        .expect("the third batch was written");
    torn.tamper(name, |bytes| bytes[at..at + 24].copy_from_slice(&after[at..at + 24]));
    let (mut log, recovered) = open(&torn).unwrap();
    assert!(recovered.truncated_bytes.is_some());

    // This record does not fit after the second.
    log.append(0, &long(4)).unwrap();
    log.sync().unwrap();
    assert!(torn.file_names().contains(&"0000000000000002.log".into()));
    assert_eq!(records(&log), [1, 2, 4].map(long));

    let (log, recovered) = open(&torn.after_process_death()).unwrap();
    assert_eq!((recovered.records, records(&log)), (3, [1, 2, 4].map(long).to_vec()));
}

#[test]
fn process_death_keeps_all_written_records() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    for number in 0..20 {
        log.append(0, &record(number)).unwrap();
        log.sync().unwrap();
    }

    let (log, recovered) = open(&disk.after_process_death()).unwrap();
    assert_eq!((recovered.records, recovered.truncated_bytes), (20, None));
    assert_eq!(records(&log), (0..20).map(record).collect::<Vec<_>>());
}
