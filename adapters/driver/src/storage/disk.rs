//! Storage in files, with `quorate-disk`.

use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use quorate::{ClusterId, GroupId, Index, NodeId, Position, SnapshotId, Term};
use quorate_disk::{Error, Identity, Log, LogReader, Options, replace_file};

use super::{Contents, SnapshotWriter, Storage, StorageError};
use crate::compression::unpack;
use crate::lineage::{ClusterKey, LineageFile};

/// Name of the file for the incarnations of a node and its peers.
pub const INCARNATIONS_FILE: &str = "incarnations";

/// Storage in a data directory. `Builder::start_in` of each driver opens it.
///
/// The [`cause`](StorageError::cause) of its errors is a [`quorate_disk::Error`].
pub struct DiskStorage {
    directory: PathBuf,
    log: Log,
    snapshots: Vec<(SnapshotId, u64)>,
    truncated_bytes: Option<u64>,
}

impl DiskStorage {
    /// Opens the data directory of a node. Creates it if it does not exist.
    ///
    /// # Errors
    /// The directory is in use, belongs to another node, or is damaged.
    pub fn open(
        directory: &Path,
        cluster: ClusterId,
        node: NodeId,
        options: Options,
    ) -> Result<Self, StorageError> {
        let identity = Identity { cluster: cluster.get(), node: node.get() };
        let (log, recovered) = Log::open(directory, identity, options)?;
        let snapshots = recovered.snapshots.into_iter().map(|(of, bytes)| (from_disk(of), bytes)).collect();
        Ok(Self { directory: directory.into(), log, snapshots, truncated_bytes: recovered.truncated_bytes })
    }

    /// The data directory.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Bytes of an incomplete write that were truncated from the end of the log at opening. They were never
    /// acknowledged.
    #[must_use]
    pub const fn truncated_bytes(&self) -> Option<u64> {
        self.truncated_bytes
    }
}

/// The stored state of a node that does not run. Its data directory stays as it is.
#[derive(Debug)]
pub struct DiskReader {
    directory: PathBuf,
    log: LogReader,
}

impl DiskReader {
    /// Opens the data directory of a node.
    ///
    /// # Errors
    /// The directory does not exist, is in use, belongs to another node, or is damaged.
    pub fn open(directory: &Path, cluster: ClusterId, node: NodeId) -> Result<Self, StorageError> {
        let identity = Identity { cluster: cluster.get(), node: node.get() };
        Ok(Self { directory: directory.into(), log: LogReader::open(directory, identity)? })
    }

    /// The damage after which no records are read.
    #[must_use]
    pub fn damage(&self) -> Option<&Error> {
        self.log.damage()
    }

    /// The key of the node's cluster, if it is known.
    #[must_use]
    pub fn cluster_key(&self) -> Option<ClusterKey> {
        ClusterKey::read(&mut IncarnationsFile(self.directory.clone()))
    }

    /// Reads all records, and the sizes of the snapshots.
    ///
    /// # Errors
    /// The content is damaged, or the device failed.
    pub fn load(&self) -> Result<Contents, StorageError> {
        let records =
            self.log.records().map(|found| found.map(|(_, record)| record)).collect::<Result<_, _>>()?;
        let snapshots = self.log.snapshots().iter().map(|&(of, bytes)| (from_disk(of), bytes)).collect();
        Ok(Contents { records, snapshots })
    }

    /// Reads a complete snapshot, as the machine encoded it.
    ///
    /// # Errors
    /// It does not exist or is damaged, or the device failed.
    pub fn read_snapshot(&self, of: SnapshotId) -> Result<Vec<u8>, StorageError> {
        unpack(of, self.log.read_snapshot(to_disk(of))?)
    }
}

/// The file for the incarnations in this data directory.
struct IncarnationsFile(PathBuf);

impl LineageFile for IncarnationsFile {
    fn read(&mut self) -> Result<Option<Vec<u8>>, StorageError> {
        match std::fs::read(self.0.join(INCARNATIONS_FILE)) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(StorageError::new(error)),
        }
    }

    fn replace(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        replace_file(&self.0, INCARNATIONS_FILE, bytes).map_err(StorageError::new)
    }
}

impl Storage for DiskStorage {
    fn lineage(&mut self) -> Box<dyn LineageFile> {
        Box::new(IncarnationsFile(self.directory.clone()))
    }

    fn load(&mut self) -> Result<Contents, StorageError> {
        let records =
            self.log.records().map(|found| found.map(|(_, record)| record)).collect::<Result<_, _>>()?;
        Ok(Contents { records, snapshots: std::mem::take(&mut self.snapshots) })
    }

    fn append(&mut self, group: GroupId, record: &[u8]) -> Result<(), StorageError> {
        Ok(self.log.append(group.get(), record)?)
    }

    fn checkpoint(
        &mut self,
        group: GroupId,
        record: &[u8],
        keep: Option<SnapshotId>,
    ) -> Result<(), StorageError> {
        Ok(self.log.checkpoint(group.get(), record, keep.map(to_disk))?)
    }

    fn checkpoint_candidates(&mut self) -> Vec<GroupId> {
        self.log.checkpoint_candidates().into_iter().map(GroupId::new).collect()
    }

    fn write_snapshot_chunk(
        &mut self,
        of: SnapshotId,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), StorageError> {
        Ok(self.log.write_snapshot_chunk(to_disk(of), offset, bytes)?)
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        // Also if the disk is full: what was written before is unknown now.
        self.log.sync().map_err(StorageError::new)?;
        Ok(())
    }

    fn read_snapshot(
        &mut self,
        of: SnapshotId,
        offset: u64,
        len: usize,
    ) -> Result<Option<Vec<u8>>, StorageError> {
        match self.log.read_snapshot(to_disk(of), offset, len) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(Error::SnapshotNotFound(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    fn begin_snapshot(&mut self, of: SnapshotId) -> Result<SnapshotWriter, StorageError> {
        self.log.make_room(of.size_bytes)?;
        let mut writer = self.log.snapshot_writer(
            of.group.get(),
            of.last_included.term.get(),
            of.last_included.index.get(),
            of.digest,
        )?;
        Ok(Box::new(move |bytes| {
            writer.write_all(bytes).map_err(|error| match error.kind() {
                ErrorKind::StorageFull | ErrorKind::QuotaExceeded => StorageError::full(error),
                _ => StorageError::new(error),
            })?;
            let written = writer.finish()?;
            assert!(written == to_disk(of), "the log stored the snapshot under another ID");
            Ok(())
        }))
    }
}

impl From<Error> for StorageError {
    fn from(error: Error) -> Self {
        match error {
            Error::DiskFull { .. } => Self::full(error),
            Error::Corrupt { .. } => Self::damaged(error),
            Error::Io { .. }
            | Error::Locked { .. }
            | Error::IdentityMismatch { .. }
            | Error::Version { .. }
            | Error::RecordTooLong { .. }
            | Error::Options(_)
            | Error::SnapshotNotFound(_)
            | Error::ChunkOutOfOrder { .. }
            | Error::Poisoned => Self::new(error),
        }
    }
}

const fn to_disk(of: SnapshotId) -> quorate_disk::SnapshotId {
    let SnapshotId { group, last_included: Position { term, index }, size_bytes, digest } = of;
    quorate_disk::SnapshotId {
        group: group.get(),
        term: term.get(),
        index: index.get(),
        size: size_bytes,
        digest,
    }
}

const fn from_disk(of: quorate_disk::SnapshotId) -> SnapshotId {
    let quorate_disk::SnapshotId { group, term, index, size: size_bytes, digest } = of;
    let last_included = Position { term: Term::new(term), index: Index::new(index) };
    SnapshotId { group: GroupId::new(group), last_included, size_bytes, digest }
}

impl std::fmt::Debug for DiskStorage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DiskStorage")
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn repeated_snapshot_chunks_are_skipped() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let options = Options {
            segment_bytes: 1 << 16,
            max_record_bytes: 1 << 12,
            reserve_bytes: 0,
            ..Options::default()
        };
        let open = || DiskStorage::open(directory.path(), ClusterId::new(7), NodeId::new(1), options);
        let of = SnapshotId::of(Position { term: Term::new(1), index: Index::new(5) }, b"abcdef");
        let mut storage = open().expect("the log opens");
        storage.write_snapshot_chunk(of, 0, b"xyz").expect("the chunk is new");
        storage.write_snapshot_chunk(of, 0, b"ab").expect("the snapshot starts again");
        storage.write_snapshot_chunk(of, 1, b"b").expect("the chunk is repeated");
        storage.write_snapshot_chunk(of, 1, b"bcd").expect("a part of the chunk is repeated");
        assert!(storage.write_snapshot_chunk(of, 5, b"f").is_err(), "the chunk leaves a gap");
        storage.write_snapshot_chunk(of, 4, b"ef").expect("the chunk is new");
        // The snapshot was not synced yet. The sync of the checkpoint makes both durable.
        storage.checkpoint(GroupId::default(), b"checkpoint", Some(of)).expect("the snapshot is complete");
        storage.sync().expect("the disk works");
        assert_eq!(storage.read_snapshot(of, 1, 3).expect("the disk works"), Some(b"bcd".to_vec()));
        drop(storage);
        let contents = open().and_then(|mut storage| storage.load()).expect("the log opens");
        assert_eq!((contents.records, contents.snapshots), (vec![b"checkpoint".to_vec()], vec![(of, 6)]));
    }
}
