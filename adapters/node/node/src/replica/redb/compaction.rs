//! Shortens the file after most of its rows were removed.
//!
//! Redb reuses free pages, but one page in use at the end of the file keeps its whole length. A compaction
//! moves the pages to the start. Commands wait meanwhile, so only a state with few rows is compacted.

use std::fs;
use std::path::PathBuf;

use redb::{CompactionError, CompactionMode, ReadableTable};

use super::store::{Committed, failed};
use super::{Redb, RedbState, Result, StateMachine, read_rows};

/// A shorter file is not worth a compaction.
const MIN_FILE_BYTES: u64 = 16 << 20;
/// A file is compacted if it is this many times as long as its rows.
const SPARSE_FACTOR: u64 = 4;
/// The most bytes of rows that a compaction moves. A start after a crash during a compaction scans them.
const MAX_MOVED_BYTES: u64 = 64 << 20;

pub(super) struct Compaction {
    file: PathBuf,
    /// An estimate of the bytes that were written or removed since the last compaction. The next one moves no
    /// more, so compactions cost no more than the commands.
    changed_bytes: u64,
    /// The rows were too large for a compaction, and have not changed since.
    is_ruled_out: bool,
}

impl Compaction {
    pub(super) const fn new(file: PathBuf) -> Self {
        Self { file, changed_bytes: u64::MAX, is_ruled_out: false }
    }

    pub(super) const fn on_changed(&mut self, bytes: usize) {
        self.changed_bytes = self.changed_bytes.saturating_add(bytes as u64);
        self.is_ruled_out = false;
    }
}

impl<T: RedbState> Redb<T> {
    pub(super) fn compact_if_due(&mut self) -> Result<()> {
        // The file may be gone with its directory, which the node reports.
        let file_bytes = fs::metadata(&self.compaction.file).map_or(0, |metadata| metadata.len());
        if file_bytes < MIN_FILE_BYTES || self.compaction.is_ruled_out {
            return Ok(());
        }

        let limit_bytes = MAX_MOVED_BYTES.min(file_bytes / SPARSE_FACTOR).min(self.compaction.changed_bytes);
        self.compaction.is_ruled_out = self.guard.run(|| exceeds(&self.rows(), limit_bytes))?;
        if self.compaction.is_ruled_out { Ok(()) } else { self.compact() }
    }

    /// Compacts the file, unless a view or a snapshot is reading it.
    fn compact(&mut self) -> Result<()> {
        self.committed = None;
        let is_compacted = self.guard.run(|| match self.database.compact(CompactionMode::Maximum) {
            Ok(_) => Ok(true),
            Err(CompactionError::TransactionInProgress) => Ok(false),
            Err(error) => Err(failed(error)),
        })?;
        self.committed = Some(self.guard.run(|| read_rows(&self.database))?);

        if is_compacted {
            self.compaction.changed_bytes = 0;
            // The commits of a compaction omit the record that spares the next start a scan.
            self.sync()?;
        }
        Ok(())
    }
}

/// Returns true if the rows have more than `limit_bytes`. Reads no further than that.
fn exceeds(rows: &Committed, limit_bytes: u64) -> Result<bool> {
    let mut bytes = 0;
    for row in rows.iter().map_err(failed)? {
        let (path, stored) = row.map_err(failed)?;
        bytes += (path.value().len() + stored.value().len()) as u64;
        if bytes > limit_bytes {
            return Ok(true);
        }
    }
    Ok(false)
}
