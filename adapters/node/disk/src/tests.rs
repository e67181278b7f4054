//! Tests of the log on a simulated disk that crashes and fails.

mod crash;
mod damage;
mod descriptors;
mod entries;
mod faults;
mod format;
mod groups;
mod preallocation;
mod shrinking;
mod snapshots;
mod store;

use std::sync::Arc;

use crate::error::Error;
use crate::log::RecordLog;
use crate::memory::MemoryDisk;
use crate::options::{Identity, Options};
use crate::recovery::Recovered;

const IDENTITY: Identity = Identity { cluster: 0xC1, node: 7 };

const SECTOR: usize = 4096;
/// Length of a record that takes two sectors.
const LONG: usize = 7000;

/// A segment holds two long records, and one more sector.
const SMALL_OPTIONS: Options = Options {
    segment_bytes: 6 * SECTOR as u64,
    first_segment_bytes: 6 * SECTOR as u64,
    max_record_bytes: 7168,
    reserve_bytes: 512,
    max_bytes: u64::MAX,
};

/// The first segment holds no long record, and later ones more and more.
const GROWING_OPTIONS: Options =
    Options { segment_bytes: 12 * SECTOR as u64, first_segment_bytes: 2 * SECTOR as u64, ..SMALL_OPTIONS };

fn open(disk: &Arc<MemoryDisk>) -> Result<(RecordLog, Recovered), Error> {
    disk.open_log(IDENTITY, SMALL_OPTIONS)
}

fn records(log: &RecordLog) -> Vec<Vec<u8>> {
    all_records(log).into_iter().map(|(_, record)| record).collect()
}

/// Returns all records with their groups.
fn all_records(log: &RecordLog) -> Vec<(u64, Vec<u8>)> {
    log.records().collect::<Result<_, _>>().expect("a log that opens can be read")
}

/// A unique record. Some are long, so that segments fill up.
fn record(number: usize) -> Vec<u8> {
    let length = [0, 10, LONG, 30, 4500][number % 5];
    let mut record = (number as u64).to_le_bytes().to_vec();
    record.extend((0..length).map(|at| (at * 31 + number * 7) as u8));
    record
}
