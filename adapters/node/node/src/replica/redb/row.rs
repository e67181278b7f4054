//! The bytes of a row, in the file and in a snapshot.
//!
//! ```text
//! value ... | hash u64 | checksum of the path u32 | checksum of the row u32        numbers little-endian
//! ```
//!
//! The *path* is the name of the table and the key. It has a checksum of its own, so that a search can check
//! the keys beside it without reading their values. The last checksum covers all bytes before it.
//!
//! A value with a field that [`Since`](quorate::Since) marks is followed by the version of its bytes, as one
//! byte. The checksum of its path is then inverted. Any other value has the version 1.

use crate::replica::DamagedState;

/// What a row takes besides its path, its value and its version.
pub(super) const TRAILER_BYTES: usize = 16;

/// A row whose checksums match.
pub(super) struct Row<'r> {
    pub(super) value: &'r [u8],
    /// The version in which the value is encoded.
    pub(super) version: u8,
    /// The row's contribution to the digest of the state.
    pub(super) hash: u64,
}

impl<'r> Row<'r> {
    /// Appends the trailer to a value without marked fields.
    pub(super) fn seal(path: &[u8], value: Vec<u8>, hash: u64) -> Vec<u8> {
        Self::seal_in(1, path, value, hash)
    }

    /// Appends the trailer to a value that is encoded in `version`.
    pub(super) fn seal_in(version: u8, path: &[u8], mut value: Vec<u8>, hash: u64) -> Vec<u8> {
        let has_version = version > 1;
        value.reserve_exact(usize::from(has_version) + TRAILER_BYTES);
        value.extend(has_version.then_some(version));
        value.extend(hash.to_le_bytes());
        value.extend(if has_version { inverted(checksum(path)) } else { checksum(path) });
        value.extend(checksum(&value));
        value
    }

    /// Checks both checksums of a stored row, and splits the row into its value and its hash.
    pub(super) fn verify(path: &[u8], stored: &'r [u8]) -> Result<Self, DamagedState> {
        let has_version = Self::verify_path(path, stored)?;
        let (checked, expected) = stored.split_last_chunk().ok_or_else(|| damaged(path))?;
        // A row that is not as it was written is neither served nor copied.
        if checksum(checked) != *expected {
            return Err(damaged(path));
        }

        let (value, trailer) = stored.split_last_chunk::<TRAILER_BYTES>().ok_or_else(|| damaged(path))?;
        let hash = trailer.first_chunk().ok_or_else(|| damaged(path))?;
        let (version, value) =
            if has_version { value.split_last().ok_or_else(|| damaged(path))? } else { (&1, value) };
        Ok(Self { value, version: *version, hash: u64::from_le_bytes(*hash) })
    }

    /// Checks only the checksum of the path, which is the first half of the row's last eight bytes.
    /// Returns true if the row names its version.
    pub(super) fn verify_path(path: &[u8], stored: &[u8]) -> Result<bool, DamagedState> {
        let expected = checksum(path);
        match stored.last_chunk::<8>().and_then(|checksums| checksums.first_chunk()) {
            Some(found) if *found == expected => Ok(false),
            Some(found) if *found == inverted(expected) => Ok(true),
            Some(_) | None => Err(damaged(path)),
        }
    }
}

fn inverted(checksum: [u8; 4]) -> [u8; 4] {
    checksum.map(|byte| !byte)
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    crc32fast::hash(bytes).to_le_bytes()
}

/// The error for a damaged row. It names the table, whose name is the start of the path up to the first zero.
fn damaged(path: &[u8]) -> DamagedState {
    let name = Vec::from_iter(path.iter().copied().take(64).take_while(|byte| *byte != 0));
    DamagedState::new(format!("a row of the table \"{}\" does not match its checksum", name.escape_ascii()))
}
