//! Writes and reads backups, and bootstraps a new cluster from old data. `Replica` offers this through its
//! methods `backup`, `restore` and `recover`.
//!
//! A backup is a series of blocks, each prefixed with its length (u32, little-endian). The first block is a
//! header in JSON. The states follow, and each ends with an empty block. In a file, the blocks are
//! compressed, and also encrypted if there is a key. Only the files need the feature `backup`.

#[cfg(feature = "backup")]
mod file;
mod inspection;
mod recovery;
mod staging;

#[cfg(feature = "backup")]
pub use file::{BackupKey, BackupWriter, NewBackup, open_blocks};
pub use inspection::{InspectedGroup, Inspection, LoggedCommand, LoggedEntry, Selection};
pub(crate) use recovery::{Body, Survivor};
pub use recovery::{FirstNode, Layout, Survivors, first_identity, from_snapshot, wall_clock};
pub use staging::{all_or_nothing, check_not_interrupted};
pub(crate) use staging::{files_in, move_files, remove};

use std::io::{self, BufWriter, ErrorKind, Read, Write};
use std::path::Path;

/// Maximum length of a block.
pub const BLOCK_BYTES: usize = 256 << 10;
/// The end of the year 9999, in seconds. A header with a later time is invalid.
pub const LATEST_TIME: u64 = 253_402_300_799;

/// Reads the blocks of a backup. Pass an error to [`explain`] to get a message for the user.
#[derive(Debug)]
pub struct BlockReader<R>(R);

impl<R: Read> BlockReader<R> {
    /// Reads blocks that are neither compressed nor encrypted.
    pub const fn new(blocks: R) -> Self {
        Self(blocks)
    }

    /// Reads the next block, of up to [`BLOCK_BYTES`]. An empty block marks the end of a state.
    ///
    /// # Errors
    /// The file is truncated or damaged, or cannot be read.
    pub fn next_block(&mut self) -> io::Result<Vec<u8>> {
        let mut length = [0; 4];
        self.0.read_exact(&mut length)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > BLOCK_BYTES {
            return Err(io::Error::new(ErrorKind::InvalidData, "a block is too long"));
        }

        let mut block = Vec::new();
        self.0.by_ref().take(length as u64).read_to_end(&mut block)?;
        if block.len() < length {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        Ok(block)
    }

    /// Copies the next state of the backup to the writer `to`. The state may have up to `max_bytes`. Returns
    /// its size.
    ///
    /// # Errors
    /// [`next_block`](Self::next_block) fails, the state exceeds `max_bytes`, or the writer fails.
    pub fn copy_state(&mut self, max_bytes: u64, to: &mut dyn Write) -> io::Result<u64> {
        let mut copied_bytes = 0;
        while copied_bytes <= max_bytes {
            let block = self.next_block()?;
            if block.is_empty() {
                return Ok(copied_bytes);
            }
            to.write_all(&block)?;
            copied_bytes += block.len() as u64;
        }
        Err(io::Error::new(ErrorKind::InvalidData, "a state is too large"))
    }

    /// Checks that nothing follows the last state.
    ///
    /// # Errors
    /// Something follows, or the file is damaged.
    pub fn finish(mut self) -> io::Result<()> {
        let extra_bytes = self.0.read(&mut [0])?;
        if extra_bytes > 0 {
            return Err(io::Error::new(ErrorKind::InvalidData, "something follows the last state"));
        }
        Ok(())
    }
}

/// Receives the blocks of a backup.
pub(crate) type BlockSink<'s> = dyn FnMut(&[u8]) -> io::Result<()> + 's;

/// Passes on the bytes that `write` produces as a series of blocks, followed by an empty block.
pub(crate) fn write_state(
    sink: &mut BlockSink<'_>,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    let mut blocks = BufWriter::with_capacity(BLOCK_BYTES, Blocks(sink));
    write(&mut blocks)?;

    let Blocks(sink) = blocks.into_inner().map_err(io::IntoInnerError::into_error)?;
    sink(&[])
}

/// Turns each write into one block.
struct Blocks<'b, 's>(&'b mut BlockSink<'s>);

impl Write for Blocks<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // An empty write appends no block, because an empty block marks the end of a state.
        let Some(block) = bytes.chunks(BLOCK_BYTES).next() else { return Ok(0) };
        (self.0)(block)?;
        Ok(block.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Turns an error from reading the backup at `path` into a message for the user.
#[must_use]
pub fn explain(path: &Path, error: &io::Error) -> String {
    let path = path.display();
    match error.kind() {
        ErrorKind::UnexpectedEof => format!("{path} cannot be used: it is truncated"),
        ErrorKind::NotFound | ErrorKind::PermissionDenied => format!("cannot open {path}: {error}"),
        _ => format!("{path} cannot be used: {error}"),
    }
}
