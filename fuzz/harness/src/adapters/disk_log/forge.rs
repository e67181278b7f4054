//! Alters the files of a log, and gives them valid checksums. `docs/internals/reference/storage-formats.md`
//! describes the offsets.

use super::{IDENTITY, OPTIONS};
use crate::alter::{alter_in_place, repair_checksum, u32_at};
use crate::tape::Tape;
use quorate_disk::Error;
use quorate_disk::memory::MemoryDisk;

const SECTOR_BYTES: usize = 4096;
const SNAPSHOT_SECTOR_BYTES: usize = 512;
const BATCH_HEADER_BYTES: usize = 24;

/// Uses a copy of the disk with one forged file. The log may return anything, but does not panic.
pub fn use_forged_copy(disk: &MemoryDisk, tape: &mut Tape<'_>) -> Result<(), Error> {
    let copy = disk.after_process_death();
    copy.set_capacity(None);
    let names = copy.file_names();
    copy.tamper(&names[tape.below(names.len())], |file| _ = forge(tape, file));

    let (mut log, recovered) = copy.open_log(IDENTITY, OPTIONS)?;
    super::records(&log)?;
    for (snapshot, _) in recovered.snapshots {
        let _ = log.read_snapshot(snapshot, 0, 600);
    }
    log.checkpoint(0, b"checkpoint", None)?;
    log.sync().map(drop)
}

/// Returns `None` if the file does not have the selected part.
fn forge(tape: &mut Tape<'_>, file: &mut [u8]) -> Option<()> {
    match (file.first_chunk()?, tape.below(5)) {
        (b"qrt-mark", _) => forge_header(tape, file, 1),
        (b"qrt-log\0", 0) => forge_header(tape, file, 4),
        (b"qrt-snap", 0) => forge_header(tape, file, 5),
        (b"qrt-log\0", sector) => forge_batch(tape, file, sector * SECTOR_BYTES),
        (b"qrt-snap", sector) => forge_snapshot_sector(tape, file, sector),
        _ => None,
    }
}

fn forge_header(tape: &mut Tape<'_>, file: &mut [u8], fields: usize) -> Option<()> {
    let end = 32 + 8 * fields;
    let header = file.get_mut(..end + 4)?;
    alter_in_place(tape, &mut header[32..end]);
    repair_checksum(header);
    Some(())
}

fn forge_batch(tape: &mut Tape<'_>, file: &mut [u8], position: usize) -> Option<()> {
    let (header, batch) = file.split_at_mut_checked(position)?;
    // The rest of a batch is mostly the contents of a record.
    alter_in_place(tape, batch.get_mut(8..64)?);

    let body = batch[BATCH_HEADER_BYTES..].get(..u32_at(batch, 8)?).unwrap_or_default();
    let body_checksum = crc32fast::hash(body);
    batch[4..8].copy_from_slice(&body_checksum.to_le_bytes());

    let position = (position as u64).to_le_bytes();
    let checked = [&header[16..40], &header[56..64], &position, &batch[4..BATCH_HEADER_BYTES]].concat();
    batch[..4].copy_from_slice(&crc32fast::hash(&checked).to_le_bytes());
    Some(())
}

/// Changes the number of bytes that a sector uses.
fn forge_snapshot_sector(tape: &mut Tape<'_>, file: &mut [u8], number: usize) -> Option<()> {
    let (header, rest) = file.split_at_mut_checked(number * SNAPSHOT_SECTOR_BYTES)?;
    let (sector, checksum) = rest.get_mut(..SNAPSHOT_SECTOR_BYTES)?.split_last_chunk_mut()?;
    alter_in_place(tape, sector.last_chunk_mut::<4>()?);

    let checked = [&header[16..48], &header[56..64], &(number as u64 - 1).to_le_bytes(), sector].concat();
    *checksum = crc32fast::hash(&checked).to_le_bytes();
    Some(())
}
