//! Writes and reads backups, and bootstraps a new cluster from old data. `Replica` offers this through its
//! methods `backup`, `restore` and `recover`, and the lock server through its command line.
//!
//! A backup is a series of blocks, each prefixed with its length (u32, little-endian). The first block is a
//! header in JSON. Two states follow, and each ends with an empty block. The *head* is the
//! snapshot of the machine, and the *body* is the state that the application keeps outside the machine.
//!
//! In a file, the blocks are compressed, and also encrypted if there is a key. Only the files need the
//! feature `backup`.

mod encoder;
#[cfg(feature = "backup")]
mod file;
pub(crate) mod founding;
mod header;
mod inspection;
mod own_storage;
mod recovery;
mod restore;
mod staging;
mod successor;

pub(crate) use encoder::write_state;
pub use encoder::{Backup, BlockStream};
#[cfg(feature = "backup")]
pub use file::{BackupKey, BackupWriter, NewBackup, open_blocks};
pub use founding::{WriteEmptyState, start_at_clock, write_empty_state};
pub use header::BackupHeader;
pub use inspection::{InspectedLog, Inspection, LoggedCommand, LoggedEntry, Selection};
#[cfg(feature = "backup")]
pub(crate) use own_storage::{OwnStorage, fill_empty_storage};
pub(crate) use recovery::Survivor;
pub use recovery::Survivors;
pub use staging::{all_or_nothing, check_not_interrupted};
pub(crate) use staging::{files_in, move_files, remove};
pub use successor::Target;

use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;

use quorate::cluster::{Problem, Role, Status};
use quorate::{DurableMachine, Index};

use crate::error::Error;

/// Maximum length of a block.
#[doc(hidden)]
pub const BLOCK_BYTES: usize = 256 << 10;

/// Returns true if this node has lost its directory, and so many voters store nothing that the others are no
/// majority. The cluster then commits nothing and confirms no read, so a backup takes this node's state as it
/// is, provided that no member knows of a later commit.
#[doc(hidden)]
#[must_use]
pub fn is_last_resort(cluster: &Status) -> bool {
    let own_id = cluster.member.map(|(_, id)| id);
    let voters = cluster.nodes.iter().filter(|node| node.is_replica && node.row.role == Role::Voter);
    let can_store = |id: &_| Some(*id) != own_id && !cluster.problems.contains(&Problem::HungDisk(*id));
    let storing = voters.clone().map(|node| node.row.id).filter(can_store);
    cluster.lost_directory().is_some() && 2 * storing.count() <= voters.count()
}

/// The format in which a kind of node stores the state of its machine `M`.
#[derive(Debug)]
#[doc(hidden)]
pub struct Layout<M: DurableMachine> {
    /// The settings of a node without an ID. The machine that is restored with them never runs.
    pub settings: fn() -> M::Settings,
    /// The limit for the head of a backup, which is read into memory.
    pub max_head_bytes: u64,
    /// True if the application keeps its state outside the machine.
    pub has_body: bool,
    /// An upper bound of the fencing tokens that the machine has issued. A new cluster starts above it.
    pub highest_token: fn(&M) -> Index,
    /// Prepares a machine for the replay of a survivor's log, whose end may not be committed.
    pub begin_recovery: fn(&mut M),
    /// Puts in doubt what the old cluster may have decided otherwise. The log of the machine is applied, and
    /// is known to be committed up to the index.
    pub doubt_decisions_after: fn(&mut M, Index),
}

/// Reads the blocks of a backup. Pass an error to [`explain`] to get a message for the user.
#[derive(Debug)]
#[doc(hidden)]
pub struct BlockReader<R>(R);

impl<R: Read> BlockReader<R> {
    /// Reads blocks that are neither compressed nor encrypted.
    pub const fn new(blocks: R) -> Self {
        Self(blocks)
    }

    /// Reads the first block of a backup.
    ///
    /// # Errors
    /// As [`next_block`](Self::next_block) and [`BackupHeader::decode`].
    pub fn read_header(&mut self) -> io::Result<BackupHeader> {
        BackupHeader::decode(&self.next_block()?)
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

    /// Returns a reader of the next state, which ends where that state does.
    #[cfg(feature = "backup")]
    pub(crate) fn read_state(&mut self) -> impl Read {
        StateReader { blocks: Some(self), block: io::Cursor::default() }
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

#[cfg(feature = "backup")]
struct StateReader<'b, R> {
    /// `None` after the last block of the state.
    blocks: Option<&'b mut BlockReader<R>>,
    block: io::Cursor<Vec<u8>>,
}

#[cfg(feature = "backup")]
impl<R: Read> Read for StateReader<'_, R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let is_used_up = self.block.position() == self.block.get_ref().len() as u64;
        if is_used_up && let Some(blocks) = &mut self.blocks {
            self.block = io::Cursor::new(blocks.next_block()?);
            if self.block.get_ref().is_empty() {
                self.blocks = None;
            }
        }
        self.block.read(bytes)
    }
}

/// Turns an error from reading the backup at `path` into a message for the user.
#[must_use]
#[doc(hidden)]
pub fn explain(path: &Path, error: io::Error) -> Error {
    let path = path.display();
    let message = match error.kind() {
        ErrorKind::UnexpectedEof => format!("{path} cannot be used: it is truncated"),
        ErrorKind::NotFound | ErrorKind::PermissionDenied => format!("cannot open {path}: {error}"),
        _ => format!("{path} cannot be used: {error}"),
    };
    Error::setup(message).with_source(error)
}
