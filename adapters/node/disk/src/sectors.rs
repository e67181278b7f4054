//! Snapshot files: a header, then sectors with a checksum each.
//!
//! Each chunk rewrites the incomplete last sector. A power failure may garble that physical sector. Such
//! damage only shortens an incomplete snapshot, whose transfer then resumes at an earlier offset.

use std::io;

use crc32fast::Hasher;

use crate::files::DataFile;
use crate::format::{HeaderError, SNAPSHOT_MAGIC, decode_header, encode_header, header_bytes, u32_at};
use crate::options::{Identity, SnapshotId};

const SECTOR_BYTES: usize = 512;
/// Snapshot bytes in a sector. Their length and a checksum follow.
const DATA_BYTES: usize = SECTOR_BYTES - 8;
/// Sectors read at once.
const CHUNK_SECTORS: usize = 128;
/// Term, index, size, group and digest.
const HEADER_FIELDS: usize = 5;

/// Appends to a snapshot file.
pub(crate) struct Sectors {
    seed: u32,
    /// Snapshot bytes written so far.
    pub(crate) bytes: u64,
    /// Content of the last sector, if it is not full.
    last: Vec<u8>,
}

impl Sectors {
    /// Begins an empty snapshot.
    pub(crate) fn new(identity: Identity, group: u64, term: u64, index: u64) -> Self {
        Self { seed: seed(identity, group, term, index), bytes: 0, last: Vec::new() }
    }

    /// Continues after the last valid sector of a file.
    pub(crate) fn resume(file: &dyn DataFile, identity: Identity, id: SnapshotId) -> io::Result<Self> {
        let mut resumed = Self::new(identity, id.group, id.term, id.index);
        let mut first_sector = 0;
        while let Some(sectors) = read_sectors(file, first_sector)? {
            for (sector_in_chunk, sector) in sectors.chunks(SECTOR_BYTES).enumerate() {
                let Some(data) = decode_sector(resumed.seed, first_sector + sector_in_chunk as u64, sector)
                else {
                    return Ok(resumed);
                };
                resumed.bytes += data.len() as u64;
                if data.len() < DATA_BYTES {
                    resumed.last = data.to_vec();
                    return Ok(resumed);
                }
            }
            first_sector += CHUNK_SECTORS as u64;
        }
        Ok(resumed)
    }

    /// Writes and syncs all sectors again.
    ///
    /// An earlier sync may have failed. Then the operating system treats the pages as clean although they are
    /// not on disk, and another sync alone has no effect.
    pub(crate) fn rewrite(&self, file: &dyn DataFile, identity: Identity, id: SnapshotId) -> io::Result<()> {
        write_header(file, identity, id)?;

        let sector_count = self.bytes.div_ceil(DATA_BYTES as u64);
        let mut first_sector = 0;
        while let Some(mut sectors) = read_sectors(file, first_sector)?
            && first_sector < sector_count
        {
            let chunk_sectors = (sector_count - first_sector).min(CHUNK_SECTORS as u64) as usize;
            sectors.truncate(chunk_sectors * SECTOR_BYTES);
            file.write_at(&sectors, position(first_sector))?;
            first_sector += CHUNK_SECTORS as u64;
        }

        file.sync()
    }

    /// Appends bytes to the snapshot. After an error, the same bytes can be appended again.
    pub(crate) fn append(&mut self, file: &dyn DataFile, bytes: &[u8]) -> io::Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }

        let first_sector = self.bytes / DATA_BYTES as u64;
        let mut data = self.last.clone();
        data.extend_from_slice(bytes);
        let sectors = data.chunks(DATA_BYTES).zip(first_sector..);
        let encoded: Vec<u8> =
            sectors.flat_map(|(data, sector)| encode_sector(self.seed, sector, data)).collect();
        file.write_at(&encoded, position(first_sector))?;

        self.bytes += bytes.len() as u64;
        // Remembers the data of an incomplete last sector, which the next append writes again.
        self.last = data.split_off(data.len() - data.len() % DATA_BYTES);
        Ok(())
    }
}

pub(crate) fn write_header(file: &dyn DataFile, identity: Identity, id: SnapshotId) -> io::Result<()> {
    let SnapshotId { group, term, index, size, digest } = id;
    file.write_at(&encode_header(SNAPSHOT_MAGIC, identity, [term, index, size, group, digest]), 0)
}

/// Reads the owner and the ID of a snapshot.
pub(crate) fn read_header(file: &dyn DataFile) -> io::Result<Result<(Identity, SnapshotId), HeaderError>> {
    let mut bytes = [0; header_bytes(HEADER_FIELDS)];
    let read = file.read_at(&mut bytes, 0)?;
    Ok(decode_snapshot_header(&bytes[..read]))
}

fn decode_snapshot_header(bytes: &[u8]) -> Result<(Identity, SnapshotId), HeaderError> {
    let (identity, [term, index, size, group, digest]) =
        decode_header::<HEADER_FIELDS>(SNAPSHOT_MAGIC, bytes)?;
    Ok((identity, SnapshotId { group, term, index, size, digest }))
}

/// Reads `bytes` bytes at `offset`. If a sector is damaged, the inner error is its offset in the file.
pub(crate) fn read(
    file: &dyn DataFile,
    identity: Identity,
    id: SnapshotId,
    offset: u64,
    bytes: usize,
) -> io::Result<Result<Vec<u8>, u64>> {
    let seed = seed(identity, id.group, id.term, id.index);
    let mut first_sector = offset / DATA_BYTES as u64;
    let mut bytes_to_skip = (offset % DATA_BYTES as u64) as usize;

    let mut contents = Vec::new();
    while contents.len() < bytes {
        let Some(sectors) = read_sectors(file, first_sector)? else { return Ok(Err(position(first_sector))) };
        for (sector, number) in sectors.chunks(SECTOR_BYTES).zip(first_sector..) {
            let data = decode_sector(seed, number, sector).and_then(|data| data.get(bytes_to_skip..));
            match data {
                Some(data) if !data.is_empty() => {
                    contents.extend_from_slice(&data[..data.len().min(bytes - contents.len())])
                }
                Some(_) | None => return Ok(Err(position(number))),
            }
            bytes_to_skip = 0;
            if contents.len() == bytes {
                break;
            }
        }
        first_sector += CHUNK_SECTORS as u64;
    }
    Ok(Ok(contents))
}

/// Reads up to [`CHUNK_SECTORS`] sectors. The last one may be incomplete. Returns `None` at the end of the
/// file.
fn read_sectors(file: &dyn DataFile, first: u64) -> io::Result<Option<Vec<u8>>> {
    let mut sectors = vec![0; CHUNK_SECTORS * SECTOR_BYTES];
    let read = file.read_at(&mut sectors, position(first))?;
    sectors.truncate(read);
    Ok((read > 0).then_some(sectors))
}

/// Offset of a data sector in the file. The header occupies the first sector.
fn position(sector: u64) -> u64 {
    (1 + sector) * SECTOR_BYTES as u64
}

/// Initial value of the checksum of each sector, so that sectors of other snapshots are invalid in this one.
fn seed(identity: Identity, group: u64, term: u64, index: u64) -> u32 {
    let mut hasher = Hasher::new();
    for field in [identity.cluster, identity.node, term, index, group] {
        hasher.update(&field.to_le_bytes());
    }
    hasher.finalize()
}

fn checksum(seed: u32, sector: u64, bytes: &[u8]) -> u32 {
    let mut hasher = Hasher::new_with_initial(seed);
    hasher.update(&sector.to_le_bytes());
    hasher.update(bytes);
    hasher.finalize()
}

/// Encodes a sector: the data padded with zeros, four bytes of length, and four bytes of checksum.
fn encode_sector(seed: u32, sector: u64, data: &[u8]) -> [u8; SECTOR_BYTES] {
    let mut bytes = [0; SECTOR_BYTES];
    bytes[..data.len()].copy_from_slice(data);
    bytes[DATA_BYTES..DATA_BYTES + 4].copy_from_slice(&(data.len() as u32).to_le_bytes());
    let checksum = checksum(seed, sector, &bytes[..DATA_BYTES + 4]);
    bytes[DATA_BYTES + 4..].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Returns the data in a sector, or `None` if the sector is incomplete or its checksum or length is wrong.
fn decode_sector(seed: u32, sector: u64, bytes: &[u8]) -> Option<&[u8]> {
    let is_valid = bytes.len() == SECTOR_BYTES
        && u32_at(bytes, DATA_BYTES + 4) == checksum(seed, sector, &bytes[..DATA_BYTES + 4]);
    if !is_valid {
        return None;
    }

    let length = u32_at(bytes, DATA_BYTES) as usize;
    bytes[..DATA_BYTES].get(..length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::Directory;

    #[test]
    fn snapshot_header_encoding_is_stable() {
        let disk = crate::memory::MemoryDisk::new();
        let identity = Identity { cluster: 1, node: 2 };
        let id = SnapshotId { group: 6, term: 3, index: 4, size: 5, digest: 7 };
        write_header(&*disk.create("file").unwrap(), identity, id).unwrap();

        let written = disk.read("file");
        let fields = [1, 2, 3, 4, 5, 6, 7].map(u64::to_le_bytes).concat();
        assert_eq!((&written[..8], u32_at(&written, 8)), (&b"qrt-snap"[..], 5));
        assert_eq!(written[16..72], fields);
        assert_eq!(written[72..], crc32fast::hash(&written[..72]).to_le_bytes());
        assert_eq!(decode_snapshot_header(&written), Ok((identity, id)));
    }

    #[test]
    fn sector_encoding_is_stable() {
        let sector = encode_sector(seed(Identity { cluster: 1, node: 2 }, 0, 3, 4), 5, b"piece");
        assert_eq!(&sector[..5], b"piece");
        assert!(sector[5..504].iter().all(|byte| *byte == 0));
        assert_eq!(sector[504..], [5, 0, 0, 0, 0xF2, 0xAF, 0x07, 0x8E]);
        let of_another = encode_sector(seed(Identity { cluster: 1, node: 2 }, 6, 3, 4), 5, b"piece");
        assert_eq!(of_another[504..], [5, 0, 0, 0, 0x5D, 0x57, 0xF6, 0x3D]);
    }
}
