//! Fuzzes a log of three groups on a disk with power failures, errors and bit rot. Synced records are read
//! back, or the log does not open. It never returns records that were not appended.

mod damage;
mod forge;
mod history;

use crate::tape::Tape;
use damage::Damage;
use history::{History, Record};
use quorate_disk::memory::{InjectedFault, MemoryDisk};
use quorate_disk::{Error, Identity, Options, RecordLog, SnapshotId};
use std::io::{ErrorKind, Write};
use std::sync::Arc;

const IDENTITY: Identity = Identity { cluster: 0xC1, node: 7 };
/// Two of the longest records fill a segment, and none fits into the first.
const OPTIONS: Options = Options {
    segment_bytes: 5 * 4096,
    first_segment_bytes: 2 * 4096,
    max_record_bytes: 8000,
    reserve_bytes: 512,
    max_bytes: u64::MAX,
};
/// Limit for the steps of an input.
const MAX_STEPS: usize = 80;

/// Runs a log. Each byte selects an operation or a fault.
pub fn run(bytes: &[u8]) {
    let mut tape = Tape::new(bytes);
    let mut disk = MemoryDisk::new();
    let mut history = History::default();
    let mut log = Some(open(&disk, &mut history));
    // An earlier state of the disk, for files that revert to it.
    let mut earlier = disk.after_process_death();
    for _ in 0..MAX_STEPS {
        if tape.is_empty() {
            break;
        }
        let what = tape.byte();
        match what % 32 {
            0..=20 => {
                if let Some(log) = &mut log {
                    use_log(log, &disk, what, &mut tape, &mut history);
                }
            }
            21 => {
                let after_operation = disk.operations() + tape.below(12);
                let kind = [ErrorKind::Other, ErrorKind::StorageFull][tape.below(2)];
                disk.inject_fault(Some(InjectedFault { after_operation, kind, once: tape.flag() }));
            }
            22 => disk.set_capacity(tape.flag().then(|| disk.used_bytes() + 256 * u64::from(tape.byte()))),
            23 if what >= 0x80 => _ = forge::use_forged_copy(&disk, &mut tape),
            23 => earlier = disk.after_process_death(),
            24 | 25 => {
                // An orderly shutdown.
                drop(log.take());
                disk = disk.after_process_death();
                disk.set_capacity(None);
                log = Some(open(&disk, &mut history));
            }
            26 | 27 => {
                // The process ends without a shutdown.
                disk = power_off(disk.after_process_death(), log.take());
                check_damaged_copies(&disk, &earlier, true, &mut tape, &history);
                log = Some(open(&disk, &mut history));
            }
            _ => {
                let mut choose = |choices: usize| usize::from(tape.byte()) % choices;
                disk = power_off(disk.after_power_failure(&mut choose), log.take());
                history.power_failed();
                check_damaged_copies(&disk, &earlier, false, &mut tape, &history);
                log = Some(open(&disk, &mut history));
            }
        }
    }
}

/// The disk after a power failure. The dropped log can no longer change it.
fn power_off(left: Arc<MemoryDisk>, log: Option<RecordLog>) -> Arc<MemoryDisk> {
    drop(log);
    left.set_capacity(None);
    left
}

/// Opens a log without damage. It contains all synced records.
fn open(disk: &Arc<MemoryDisk>, history: &mut History) -> RecordLog {
    let (log, recovered) = disk.open_log(IDENTITY, OPTIONS).unwrap_or_else(|error| panic!("{error}"));
    let found = records(&log).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(recovered.records, found.len() as u64);
    history.recover(&found);
    history.recover_snapshots(&log, &recovered.snapshots);
    log
}

fn records(log: &RecordLog) -> Result<Vec<Record>, Error> {
    log.records().collect()
}

/// Damages copies of the disk in one way or several, and opens them.
fn check_damaged_copies(
    disk: &Arc<MemoryDisk>,
    earlier: &MemoryDisk,
    mark_is_exact: bool,
    tape: &mut Tape<'_>,
    history: &History,
) {
    for _ in 0..tape.below(4) {
        let damaged = disk.after_process_death();
        let done: Vec<Damage> =
            (0..1 + tape.below(3)).filter_map(|_| damage::damage_file(&damaged, earlier, tape)).collect();
        let opened = damaged.open_log(IDENTITY, OPTIONS).and_then(|(log, _)| records(&log));
        match opened {
            Ok(found) if done.contains(&Damage::Stale) => history.assert_ever_appended(&found),
            // The mark is exact, and there is one kind of damage.
            Ok(found) if mark_is_exact && done.len() == 1 => history.assert_contains_durable(&found),
            Ok(found) => history.assert_is_prefix(&found),
            Err(Error::Corrupt { .. } | Error::Version { .. }) => {
                assert!(!done.is_empty(), "a log without damage opens");
            }
            Err(error) => panic!("{error}"),
        }
    }
}

/// Performs an operation on a log. It can fail.
fn use_log(log: &mut RecordLog, disk: &MemoryDisk, what: u8, tape: &mut Tape<'_>, history: &mut History) {
    let group = u64::from(what / 32 % 3);
    match what % 32 {
        0..=7 => {
            let record = history.record(usize::from(tape.byte()) * 31);
            if log.append(group, &record).is_ok() {
                history.appended((group, record));
            }
        }
        8..=13 => {
            let done = log.sync();
            history.synced(done.is_ok());
        }
        14 | 15 => {
            let (record, snapshot) = (history.record(tape.byte().into()), history.complete(tape.byte()));
            if log.checkpoint(group, &record, snapshot).is_ok() {
                history.checkpointed((group, record), snapshot);
            }
        }
        16 | 17 => {
            let (of, bytes) = (snapshot_id(group, tape), usize::from(tape.byte()) * 3);
            let offset = match tape.byte() {
                anywhere @ 240.. => u64::from(anywhere) * 8,
                _ => history.next_chunk_offset(of),
            };
            let bytes = bytes.min(of.size.saturating_sub(offset) as usize);
            let chunk = &history::snapshot_bytes(of)[(offset.min(of.size)) as usize..][..bytes];
            match log.write_snapshot_chunk(of, offset, chunk) {
                Ok(()) => history.chunk_written(of, offset, chunk.len() as u64),
                Err(Error::ChunkOutOfOrder { .. }) => {}
                Err(_) => history.chunk_failed(of),
            }
        }
        18 | 19 => {
            let of = snapshot_id(group, tape);
            let finished = log.snapshot_writer(group, of.term, of.index).and_then(|mut writer| {
                let _ = writer.write_all(&history::snapshot_bytes(of));
                writer.finish(of.digest)
            });
            if finished.is_ok_and(|finished| finished == of) {
                history.snapshot_written(of);
            }
        }
        _ => {
            // Reading changes nothing, and works even after a failed write.
            disk.inject_fault(None);
            let found = records(log).unwrap_or_else(|error| panic!("{error}"));
            history.assert_synced(&found);
        }
    }
}

/// A snapshot ID of a group, out of a few.
fn snapshot_id(group: u64, tape: &mut Tape<'_>) -> SnapshotId {
    let number = tape.below(6) as u64;
    SnapshotId {
        group,
        term: 1 + number / 3,
        index: 10 + number,
        size: [1, 600, 504, 1_300, 2_000, 6_000][number as usize],
        digest: number,
    }
}
