//! Reads the directory of a stopped node, to bootstrap a new cluster from its data.

use std::path::{Path, PathBuf};

use quorate::{GroupId, Index, SnapshotId};
use quorate_disk::{Error, LogReader, owner};

use super::read_identity;
use crate::storage::{Contents, SnapshotReader, StorageError, body};

/// The stored state of a node that is not running. The reader never changes the data directory.
#[derive(Debug)]
pub(crate) struct DiskReader {
    directory: PathBuf,
    log: LogReader,
}

impl DiskReader {
    /// Opens the data directory of a node.
    ///
    /// # Errors
    /// The directory does not exist, is in use, or has no log. Or the log is damaged from its start.
    pub(crate) fn open(directory: &Path) -> Result<Self, StorageError> {
        let no_log = || StorageError::new(format!("{} has no data of a node", directory.display()));
        let owner = owner(directory)?.ok_or_else(no_log)?;
        let log = LogReader::open(directory, owner)?;
        Ok(Self { directory: directory.into(), log })
    }

    /// The first damage in the log, if there is any. The records after it are not read.
    #[must_use]
    pub(crate) fn damage(&self) -> Option<&Error> {
        self.log.damage()
    }

    /// Reads the identity file, all intact records, and the sizes of the snapshots.
    ///
    /// # Errors
    /// The content is damaged, or the device failed.
    pub(crate) fn load(&self) -> Result<Contents, StorageError> {
        let records =
            self.log.records().map(|found| found.map(|(_, record)| record)).collect::<Result<_, _>>()?;
        let snapshots =
            self.log.snapshots().iter().map(|&(snapshot, bytes)| (snapshot.into(), bytes)).collect();
        Ok(Contents { identity: read_identity(&self.directory)?, damage: None, records, snapshots })
    }

    /// Reads a complete snapshot, as the machine encoded it.
    ///
    /// # Errors
    /// The snapshot does not exist or is damaged, or the device failed.
    pub(crate) fn read_snapshot(&self, snapshot: SnapshotId) -> Result<Vec<u8>, StorageError> {
        let loaded = body::load(snapshot, self.open_snapshot(snapshot)?)?;
        loaded.map(|(head, _)| head).ok_or_else(|| StorageError::damaged("a snapshot is incomplete"))
    }

    /// Reads records like `Storage::read_entries`.
    ///
    /// # Errors
    /// The record is damaged, or the device failed.
    pub(crate) fn read_entries(&self, group: GroupId, index: Index) -> Result<Vec<Vec<u8>>, StorageError> {
        Ok(self.log.read_entries(group.get(), index.get())?)
    }

    pub(crate) fn open_snapshot(
        &self,
        snapshot: SnapshotId,
    ) -> Result<Box<dyn SnapshotReader>, StorageError> {
        Ok(Box::new(self.log.snapshot_reader(snapshot.into())?))
    }
}
