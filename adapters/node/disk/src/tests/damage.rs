//! Damaged bytes and misdirected writes.

use std::sync::Arc;

use quorate_support::quickcheck;

use super::{LONG, SECTOR, open, record, records};
use crate::error::Error;
use crate::format::{FrameHeader, SegmentHeader, u64_at};
use crate::memory::MemoryDisk;
use crate::names::{self, FileName};

const RECORDS: usize = 9;

/// A log with several segments that was closed properly. Each record has its own batch.
fn small_log() -> Arc<MemoryDisk> {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    for number in 0..RECORDS {
        log.append(0, &record(number)).unwrap();
        log.sync().unwrap();
    }
    drop(log);
    disk
}

fn segments(disk: &MemoryDisk) -> Vec<String> {
    disk.file_names()
        .into_iter()
        .filter(|name| matches!(FileName::parse(name), FileName::Segment(_)))
        .collect()
}

fn all_records() -> Vec<Vec<u8>> {
    (0..RECORDS).map(record).collect()
}

/// Opens a damaged log and counts its records.
fn count_readable(disk: &Arc<MemoryDisk>) -> Result<usize, Error> {
    let (log, _) = open(disk)?;
    let found = records(&log);
    assert!(all_records().starts_with(&found), "the log has a record that was not appended");
    Ok(found.len())
}

/// Damages every byte of every segment, one at a time.
fn damage_each_byte(disk: &MemoryDisk, mut check: impl FnMut(&str, usize, Result<usize, Error>)) {
    for name in segments(disk) {
        for at in 0..disk.read(&name).len() {
            // Skips most bytes of unused blocks and long records.
            if at > 68 && at % SECTOR > 80 && at % 97 != 0 {
                continue;
            }
            let damaged = disk.after_process_death();
            damaged.tamper(&name, |bytes| bytes[at] ^= 0x11);
            check(&name, at, count_readable(&damaged));
        }
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn damage_at_any_byte_is_detected_or_harmless() {
    damage_each_byte(&small_log(), |name, at, readable| match readable {
        Ok(found) => assert_eq!(found, RECORDS, "truncated by damage at {at} of {name}"),
        Err(Error::Corrupt { .. } | Error::Version { .. }) => {}
        Err(error) => panic!("damage at {at} of {name}: {error}"),
    });
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn without_high_water_mark_only_last_batch_damage_passes() {
    let disk = small_log();
    disk.tamper(names::HIGH_WATER_MARK, |bytes| bytes[20] ^= 1);
    let last = segments(&disk).pop().unwrap();
    let mut truncated = 0;
    damage_each_byte(&disk, |name, at, readable| match readable {
        Ok(RECORDS) => {}
        Ok(found) => {
            assert_eq!((name, found), (last.as_str(), RECORDS - 1), "truncated by damage at {at}");
            truncated += 1;
        }
        Err(Error::Corrupt { .. } | Error::Version { .. }) => {}
        Err(error) => panic!("damage at {at} of {name}: {error}"),
    });
    assert!(truncated > 0);
}

#[test]
fn damage_before_a_newer_batch_is_detected() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    let mark = disk.read(names::HIGH_WATER_MARK);
    for number in [0, 1, 3] {
        log.append(0, &record(number)).unwrap();
        log.sync().unwrap();
    }

    let crashed = disk.after_process_death();
    crashed.tamper(names::HIGH_WATER_MARK, |bytes| *bytes = mark);
    // Damages the first two batches. Without the first, recovery cannot compute the position of the second.
    crashed.tamper("0000000000000001.log", |bytes| bytes[SECTOR..2 * SECTOR + 8].fill(0));

    let Err(Error::Corrupt { offset, .. }) = open(&crashed) else { panic!("the damage was not detected") };
    assert_eq!(offset, 4096);
}

#[test]
fn damage_in_an_older_segment_reports_its_offset() {
    let disk = small_log();
    disk.tamper(names::HIGH_WATER_MARK, |bytes| bytes[20] ^= 1);
    let name = &segments(&disk)[0];
    disk.tamper(name, |bytes| bytes[4096 + 24] ^= 1);
    let Err(Error::Corrupt { file, offset, .. }) = open(&disk) else { panic!("the damage was not detected") };
    assert_eq!((file.ends_with(name), offset), (true, 4096));
}

#[test]
fn damaged_first_batch_of_a_segment_is_detected() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    let mark = disk.read(names::HIGH_WATER_MARK);
    for _ in 0..2 {
        log.append(0, &[7; LONG]).unwrap();
        log.sync().unwrap();
    }
    log.checkpoint(0, &[8; LONG], None).unwrap();
    log.sync().unwrap();

    disk.tamper(names::HIGH_WATER_MARK, |bytes| *bytes = mark);
    disk.tamper("0000000000000002.log", |bytes| bytes[4100] ^= 1);
    assert!(matches!(open(&disk), Err(Error::Corrupt { offset: 4096, .. })));
}

#[test]
fn record_that_mimics_a_batch_is_not_read_as_one() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();

    // A client could guess all fields except the salt.
    let guess = SegmentHeader { salt: 0, ..log.tail.header };
    let forged = FrameHeader { body_checksum: 0, body_bytes: 0, records: 0, batch: 9 };
    let position = 2 * SECTOR as u64;
    log.append_with(0, |buffer| {
        buffer.resize(SECTOR, 0);
        buffer.extend(forged.encode(guess.seed(), position));
        buffer.extend([1; 900]);
    })
    .unwrap();
    let mark = disk.read(names::HIGH_WATER_MARK);
    log.sync().unwrap();

    let torn = disk.after_process_death();
    torn.tamper(names::HIGH_WATER_MARK, |bytes| *bytes = mark);
    torn.tamper("0000000000000001.log", |bytes| bytes[2 * SECTOR + 512..].fill(0));

    let (log, recovered) = open(&torn).unwrap();
    assert!(recovered.truncated_bytes.is_some());
    assert!(records(&log).is_empty());
}

#[test]
fn truncated_segment_is_detected() {
    let disk = small_log();
    for name in segments(&disk) {
        for length in (0..disk.read(&name).len()).step_by(61) {
            let cut = disk.after_process_death();
            cut.tamper(&name, |bytes| bytes.truncate(length));
            match count_readable(&cut) {
                Ok(found) => assert_eq!(found, RECORDS, "{name} cut to {length}"),
                Err(Error::Corrupt { .. }) => {}
                Err(error) => panic!("{name} cut to {length}: {error}"),
            }
        }
    }
}

#[test]
fn misdirected_write_is_detected() {
    let disk = small_log();
    let name = &segments(&disk)[0];
    let bytes = disk.read(name);
    let second = 2 * SECTOR;
    assert_eq!(u64_at(&bytes, second + 16), 2, "the second batch begins here");

    // The first batch at the position of the second. Its checksums are valid.
    let misplaced = disk.after_process_death();
    let first = bytes[4096..second].to_vec();
    misplaced.tamper(name, |bytes| bytes[second..second + first.len()].copy_from_slice(&first));
    assert!(matches!(count_readable(&misplaced), Err(Error::Corrupt { .. })));

    // Batches at the same positions in another segment.
    let other = segments(&disk)[1].clone();
    let misplaced = disk.after_process_death();
    misplaced.tamper(&other, |other| other[4096..].copy_from_slice(&bytes[4096..]));
    assert!(matches!(count_readable(&misplaced), Err(Error::Corrupt { .. })));

    // A segment under the name of another.
    let misplaced = disk.after_process_death();
    misplaced.tamper(&other, |other| *other = bytes);
    assert!(matches!(count_readable(&misplaced), Err(Error::Corrupt { .. })));
}

#[test]
fn missing_segment_is_detected() {
    use crate::files::Directory;
    let disk = small_log();
    for name in segments(&disk) {
        let damaged = disk.after_process_death();
        damaged.remove(&name).unwrap();
        assert!(matches!(count_readable(&damaged), Err(Error::Corrupt { .. })), "{name} is missing");
    }
    let damaged = disk.after_process_death();
    for name in segments(&disk) {
        damaged.remove(&name).unwrap();
    }
    assert!(matches!(count_readable(&damaged), Err(Error::Corrupt { .. })));
}

#[test]
fn reused_segment_never_yields_old_records() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    for incarnation in 0..12 {
        for number in 0..RECORDS {
            log.append(0, &record(number + incarnation)).unwrap();
            log.sync().unwrap();
        }
        log.checkpoint(0, b"again", None).unwrap();
        log.sync().unwrap();
        let (log, recovered) = open(&disk.after_process_death()).unwrap();
        assert_eq!(records(&log), [b"again"]);
        assert_eq!(recovered.truncated_bytes, None);
    }
}

quickcheck! {
    fn arbitrary_file_contents_never_panic(which: usize, noise: Vec<u8>, at: usize) -> bool {
        let disk = small_log();
        let names = disk.file_names();
        let name = &names[which % names.len()];
        disk.tamper(name, |bytes| {
            let at = at % (bytes.len() + 1);
            let end = bytes.len().min(at + noise.len());
            bytes.splice(at..end, noise);
        });
        match count_readable(&disk) {
            Ok(found) => found == RECORDS,
            Err(error) => matches!(error, Error::Corrupt { .. } | Error::Version { .. }),
        }
    }
}
