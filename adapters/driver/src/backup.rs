//! Backups, and the first node of a new cluster. `Replica` has methods for both: `backup`, `restore` and
//! `recover`.
//!
//! A backup is a series of blocks, each after its length (u32, little-endian). The first one is a header in
//! JSON. States follow, each as its blocks and an empty one. A file has them compressed, and encrypted if
//! there is a key.

mod file;
mod recovery;

pub use file::{BackupKey, BackupWriter, NewBackup, open_blocks};
pub(crate) use recovery::{Body, Survivor};
pub use recovery::{FirstNode, Survivors, first_identity, from_snapshot, wall_clock};

use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// Maximum length of a block.
pub const BLOCK_BYTES: usize = 256 << 10;

/// Reads the blocks of a backup. The errors say what is wrong with it.
#[derive(Debug)]
pub struct BlockReader<R>(R);

impl<R: Read> BlockReader<R> {
    /// Reads blocks that are neither compressed nor encrypted.
    pub const fn new(blocks: R) -> Self {
        Self(blocks)
    }

    /// Reads the next block, of up to [`BLOCK_BYTES`]. An empty one ends a state.
    ///
    /// # Errors
    /// The file is truncated or damaged, or cannot be read.
    pub fn next_block(&mut self) -> io::Result<Vec<u8>> {
        let (mut length, mut block) = ([0; 4], Vec::new());
        self.0.read_exact(&mut length)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > BLOCK_BYTES {
            return Err(io::Error::new(ErrorKind::InvalidData, "a block is too long"));
        }
        if self.0.by_ref().take(length as u64).read_to_end(&mut block)? < length {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        Ok(block)
    }

    /// Passes the next state to `to`. The state may have up to `max_bytes`.
    ///
    /// # Errors
    /// As [`next_block`](Self::next_block), or the state is larger, or `to` fails.
    pub fn copy_state(&mut self, max_bytes: u64, to: &mut dyn io::Write) -> io::Result<()> {
        let mut left = Some(max_bytes);
        while let Some(bytes) = left {
            let block = self.next_block()?;
            if block.is_empty() {
                return Ok(());
            }
            to.write_all(&block)?;
            left = bytes.checked_sub(block.len() as u64);
        }
        Err(io::Error::new(ErrorKind::InvalidData, "a state is too large"))
    }

    /// Checks that nothing follows the last state.
    ///
    /// # Errors
    /// Something follows, or the file is damaged.
    pub fn finish(mut self) -> io::Result<()> {
        let has_ended = self.0.read(&mut [0])? == 0;
        has_ended
            .then_some(())
            .ok_or_else(|| io::Error::new(ErrorKind::InvalidData, "something follows the last state"))
    }
}

/// Says what is wrong with the backup at `path`.
#[must_use]
pub fn explain(path: &Path, error: &io::Error) -> String {
    let path = path.display();
    match error.kind() {
        ErrorKind::UnexpectedEof => format!("{path} cannot be used: it is truncated"),
        ErrorKind::NotFound | ErrorKind::PermissionDenied => format!("cannot open {path}: {error}"),
        _ => format!("{path} cannot be used: {error}"),
    }
}
