//! The bytes of a row, in the file and in a snapshot.
//!
//! ```text
//! value ... | hash u64 | checksum of the path u32 | checksum of the row u32        numbers little-endian
//! ```
//!
//! The *path* is the name of the table and the key. It has a checksum of its own, so that a search can check
//! the keys beside it without reading their values. The last checksum covers all bytes before it.

use crate::replica::DamagedState;

/// What a row takes besides its path and its value.
pub(super) const TRAILER_BYTES: usize = 16;

/// A row whose checksums match.
pub(super) struct Row<'r> {
    pub(super) value: &'r [u8],
    /// The row's contribution to the digest of the state.
    pub(super) hash: u64,
}

impl<'r> Row<'r> {
    /// Appends the trailer to a value.
    pub(super) fn seal(path: &[u8], mut value: Vec<u8>, hash: u64) -> Vec<u8> {
        value.reserve_exact(TRAILER_BYTES);
        value.extend(hash.to_le_bytes());
        value.extend(checksum(path));
        value.extend(checksum(&value));
        value
    }

    /// Checks both checksums of a stored row, and splits the row into its value and its hash.
    pub(super) fn verify(path: &[u8], stored: &'r [u8]) -> Result<Self, DamagedState> {
        Self::verify_path(path, stored)?;
        let (checked, expected) = stored.split_last_chunk().ok_or_else(|| damaged(path))?;
        // A row that is not as it was written is neither served nor copied.
        if checksum(checked) != *expected {
            return Err(damaged(path));
        }

        let (value, trailer) = stored.split_last_chunk::<TRAILER_BYTES>().ok_or_else(|| damaged(path))?;
        let hash = trailer.first_chunk().ok_or_else(|| damaged(path))?;
        Ok(Self { value, hash: u64::from_le_bytes(*hash) })
    }

    /// Checks only the checksum of the path, which is the first half of the row's last eight bytes.
    pub(super) fn verify_path(path: &[u8], stored: &[u8]) -> Result<(), DamagedState> {
        let expected = stored.last_chunk::<8>().and_then(|checksums| checksums.first_chunk());
        if expected == Some(&checksum(path)) { Ok(()) } else { Err(damaged(path)) }
    }
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    crc32fast::hash(bytes).to_le_bytes()
}

/// The error for a damaged row. It names the table, whose name is the start of the path up to the first zero.
fn damaged(path: &[u8]) -> DamagedState {
    let name = Vec::from_iter(path.iter().copied().take(64).take_while(|byte| *byte != 0));
    DamagedState::new(format!("a row of the table \"{}\" does not match its checksum", name.escape_ascii()))
}
