//! Storage in files, with `quorate-disk`.

pub(super) mod reader;

use std::io::{self, ErrorKind, Write};
use std::path::Path;

use quorate::cluster::{DiskSpace, IdentityFile};
use quorate::{ClusterId, GroupId, Index, NodeId, Position, Retained, SnapshotId};
use quorate_disk::{Anchor, DataDirectory, Error, Identity, Options, RecordLog};
use tracing::info;

use super::{Contents, ShrinkStep, SnapshotReader, SnapshotWriter, Storage, StorageError};

/// Name of the identity file in a data directory.
pub const IDENTITY_FILE: &str = "identity.json";

/// Storage in a data directory. [`Builder::start_in`](crate::Builder::start_in) opens one.
///
/// The [`cause`](StorageError::cause) of its errors is a [`quorate_disk::Error`]. When a node gets a new ID,
/// the data of its previous ID move to a subdirectory such as `node-3`. The node never deletes them.
///
/// While the directory is deleted, moved or replaced, calls fail as [transient](StorageError::transient).
#[derive(derive_more::Debug)]
#[debug("DiskStorage")]
pub struct DiskStorage {
    directory: Box<dyn DataDirectory>,
    options: Options,
    state: State,
}

enum State {
    Open {
        log: Box<RecordLog>,
        owner: Identity,
        snapshots: Vec<(SnapshotId, u64)>,
    },
    /// There is no log, or only a damaged one.
    Closed {
        _lock: Option<Box<dyn Send>>,
        damage: Option<StorageError>,
    },
}

impl DiskStorage {
    /// Opens the data directory of a node with fixed members. Creates it if it does not exist.
    ///
    /// # Errors
    /// The directory is in use, belongs to another node, or is damaged.
    pub fn open(
        directory: &Path,
        cluster: ClusterId,
        node: NodeId,
        options: Options,
    ) -> Result<Self, StorageError> {
        Self::open_in(Anchor::create(directory)?, cluster, node, options)
    }

    /// As [`open`](Self::open), also for a simulated directory.
    ///
    /// # Errors
    /// The directory is in use, belongs to another node, or is damaged.
    pub fn open_in(
        directory: impl DataDirectory,
        cluster: ClusterId,
        node: NodeId,
        options: Options,
    ) -> Result<Self, StorageError> {
        let state = State::open(&directory, Identity::new(cluster, node), options)?;
        Ok(Self { directory: Box::new(directory), options, state })
    }

    /// Opens the data directory of a node with managed members, whatever the node's ID is. Creates the
    /// directory if it does not exist. The log is created later, when the node gets an ID.
    ///
    /// # Errors
    /// The directory is in use, has another version, or cannot be read.
    pub fn open_managed(directory: &Path, options: Options) -> Result<Self, StorageError> {
        Self::open_managed_in(Anchor::create(directory)?, options)
    }

    /// As [`open_managed`](Self::open_managed), also for a simulated directory.
    ///
    /// # Errors
    /// The directory is in use, has another version, or cannot be read.
    pub fn open_managed_in(directory: impl DataDirectory, options: Options) -> Result<Self, StorageError> {
        // The lock is released again before the log is opened, because the log takes the lock itself.
        let lock = directory.lock()?;
        let owner = directory.owner();
        drop(lock);

        // `Ok(None)` means that the directory has no log yet.
        let opened =
            owner.and_then(|owner| owner.map(|owner| State::open(&directory, owner, options)).transpose());
        let closed = |damage| directory.lock().map(|lock| State::Closed { _lock: Some(lock), damage });
        let state = match opened {
            Ok(Some(state)) => state,
            Ok(None) => closed(None)?,
            // A mismatch means that the directory has files of two different logs.
            Err(error @ (Error::Corrupt { .. } | Error::IdentityMismatch { .. })) => {
                closed(Some(StorageError::damaged(error)))?
            }
            Err(error) => return Err(error.into()),
        };
        Ok(Self { directory: Box::new(directory), options, state })
    }

    /// The absolute path at which the storage was opened.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub(super) const fn has_log(&self) -> bool {
        matches!(self.state, State::Open { .. })
    }

    fn log(&mut self) -> Result<&mut RecordLog, StorageError> {
        match &mut self.state {
            State::Open { log, .. } => Ok(log),
            State::Closed { .. } => Err(StorageError::new("the data directory has no log")),
        }
    }

    /// Calls the log. A file that has vanished with its directory is neither a failure nor damage.
    fn with_log<T>(
        &mut self,
        call: impl FnOnce(&mut RecordLog) -> Result<T, Error>,
    ) -> Result<T, StorageError> {
        call(self.log()?).or_else(|error| {
            self.check_location()?;
            Err(error.into())
        })
    }
}

impl State {
    /// Opens the log of `owner` in a directory, and lists the stored snapshots.
    fn open(directory: &dyn DataDirectory, owner: Identity, options: Options) -> Result<Self, Error> {
        let (log, recovered) = directory.open_log(owner, options)?;
        if let Some(bytes) = recovered.truncated_bytes {
            info!(bytes, "truncated an incomplete write at the end of the log; it was never acknowledged");
        }
        let snapshots =
            recovered.snapshots.into_iter().map(|(snapshot, bytes)| (snapshot.into(), bytes)).collect();
        Ok(Self::Open { log: Box::new(log), owner, snapshots })
    }
}

/// Reads the identity file in a data directory. Returns `None` if the file is missing or damaged.
///
/// # Errors
/// The device failed, or this process may not read the file.
pub fn read_identity(directory: &Path) -> Result<Option<IdentityFile>, StorageError> {
    decode_identity(directory, std::fs::read(directory.join(IDENTITY_FILE)))
}

fn read_identity_in(directory: &dyn DataDirectory) -> Result<Option<IdentityFile>, StorageError> {
    decode_identity(directory.path(), directory.read_file(IDENTITY_FILE))
}

fn decode_identity(
    directory: &Path,
    read: io::Result<Vec<u8>>,
) -> Result<Option<IdentityFile>, StorageError> {
    let file = directory.join(IDENTITY_FILE);
    match read {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes).ok()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(explain(format_args!("cannot read {}", file.display()), error)),
    }
}

/// Moves the data of the previous ID to a subdirectory. The caller holds the lock on the directory.
fn set_data_aside(directory: &dyn DataDirectory) -> Result<(), StorageError> {
    let identity_file = read_identity_in(directory)?;
    let previous_owner = directory.owner().ok().flatten().or(identity_file.as_ref().and_then(named_owner));
    let name = match previous_owner {
        Some(previous_owner) => format!("node-{}", previous_owner.node),
        None => "damaged".to_owned(),
    };

    // The identity file is moved first, so that a crash cannot leave a node ID without its log.
    let failed =
        |error| explain(format_args!("cannot set the log in {} aside", directory.path().display()), error);
    let moved = directory.set_aside(&name, Some(IDENTITY_FILE)).map_err(failed)?;
    if let Some(moved) = moved {
        info!("the data of the previous ID are in {}; delete them when you like", moved.display());
    }
    Ok(())
}

impl Storage for DiskStorage {
    fn load(&mut self) -> Result<Contents, StorageError> {
        self.check_location()?;
        let identity = read_identity_in(&*self.directory)?;
        let identity_owner = identity.as_ref().and_then(named_owner);

        let (log, owner, snapshots) = match &self.state {
            State::Open { log, owner, snapshots } => (log, *owner, snapshots.clone()),
            State::Closed { damage, .. } => {
                // With an empty log, the node would have forgotten its votes and its acknowledged entries.
                // Rule storage.log.missing: A node whose log is missing does not start with an empty one.
                let is_log_missing = identity_owner.is_some();
                let missing = is_log_missing
                    .then(|| StorageError::damaged(format!("{} has no log", self.directory().display())));
                return Ok(Contents { identity, damage: damage.clone().or(missing), ..Contents::default() });
            }
        };

        // An identity file that was copied from another directory would give this log the ID of another node.
        // Rule storage.log.foreign: A node does not start with the log of another node.
        let is_foreign = identity_owner.is_some_and(|identity_owner| identity_owner != owner);
        let identity = if is_foreign { None } else { identity };

        match log.records().map(|stored| stored.map(|(_, record)| record)).collect() {
            Ok(records) => Ok(Contents { identity, damage: None, records, snapshots }),
            Err(error @ Error::Corrupt { .. }) => {
                Ok(Contents { identity, damage: Some(error.into()), ..Contents::default() })
            }
            Err(error) => Err(error.into()),
        }
    }

    fn store_identity(&mut self, file: &IdentityFile) -> Result<(), StorageError> {
        self.check_location()?;
        let bytes = serde_json::to_vec_pretty(file).map_err(StorageError::new)?;
        let path = self.directory().join(IDENTITY_FILE);
        self.directory
            .replace_file(IDENTITY_FILE, &bytes)
            .map_err(|error| explain(format_args!("cannot write {}", path.display()), error))
    }

    fn reset(&mut self, file: &IdentityFile) -> Result<(), StorageError> {
        self.check_location()?;

        // Closing the log releases its lock on the directory.
        self.state = State::Closed { _lock: None, damage: None };
        let directory = &*self.directory;
        let lock = directory.lock()?;
        set_data_aside(directory)?;

        // A node without an ID has no log, and only keeps the directory locked. A new log takes the lock
        // itself.
        self.state = match named_owner(file) {
            None => State::Closed { _lock: Some(lock), damage: None },
            Some(owner) => {
                drop(lock);
                State::open(directory, owner, self.options)?
            }
        };
        self.store_identity(file)
    }

    fn append(&mut self, group: GroupId, record: &[u8]) -> Result<(), StorageError> {
        self.with_log(|log| log.append(group.get(), record))
    }

    fn checkpoint(
        &mut self,
        group: GroupId,
        record: &[u8],
        keep: Option<SnapshotId>,
    ) -> Result<(), StorageError> {
        self.with_log(|log| log.checkpoint(group.get(), record, keep.map(Into::into)))
    }

    fn append_entries(&mut self, group: GroupId, first: Index, record: &[u8]) -> Result<(), StorageError> {
        self.with_log(|log| log.append_entries(group.get(), first.get(), record))
    }

    fn partial_checkpoint(
        &mut self,
        group: GroupId,
        record: &[u8],
        retained: Retained,
    ) -> Result<(), StorageError> {
        let entries = retained.entries_from.get()..retained.entries_until.get();
        let retained = quorate_disk::Retained { entries, snapshots_from: retained.snapshots_from.get() };
        self.with_log(|log| log.partial_checkpoint(group.get(), record, retained))
    }

    fn read_entries(&mut self, group: GroupId, index: Index) -> Result<Vec<Vec<u8>>, StorageError> {
        self.with_log(|log| log.read_entries(group.get(), index.get()))
    }

    fn shrink(&mut self) -> ShrinkStep {
        self.check_location().and_then(|()| self.log()).map_or(ShrinkStep::Nothing, RecordLog::shrink)
    }

    fn checkpoint_candidates(&mut self) -> Vec<GroupId> {
        let Ok(log) = self.log() else { return Vec::new() };
        log.checkpoint_candidates().into_iter().map(GroupId::new).collect()
    }

    fn write_snapshot_chunk(
        &mut self,
        snapshot: SnapshotId,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), StorageError> {
        self.with_log(|log| log.write_snapshot_chunk(snapshot.into(), offset, bytes))
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        // Every error of a sync stops the node, even a full disk. After a failed sync, it is unknown which
        // writes are durable.
        self.log()?.sync().map_err(StorageError::new)?;
        Ok(())
    }

    fn open_snapshot(
        &mut self,
        snapshot: SnapshotId,
    ) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        self.with_log(|log| match log.snapshot_reader(snapshot.into()) {
            Ok(reader) => Ok(Some(Box::new(reader) as _)),
            Err(Error::SnapshotNotFound(_)) => Ok(None),
            Err(error) => Err(error),
        })
    }

    fn check_location(&mut self) -> Result<(), StorageError> {
        match &mut self.state {
            State::Open { log, .. } => Ok(log.check_location()?),
            State::Closed { .. } if self.directory.is_lost() => {
                Err(Error::Lost { directory: self.directory().into() }.into())
            }
            State::Closed { .. } => Ok(()),
        }
    }

    fn space(&mut self) -> Option<DiskSpace> {
        self.check_location().ok()?;
        let quorate_disk::DiskSpace {
            total_bytes,
            free_bytes,
            snapshot_bytes,
            largest_snapshot_bytes,
            old_log_bytes,
        } = self.directory.space().ok()?;
        Some(DiskSpace {
            total_bytes,
            free_bytes,
            snapshot_bytes,
            old_log_bytes,
            state_bytes: snapshot_bytes,
            largest_state_bytes: largest_snapshot_bytes,
            has_rejected_write: false,
        })
    }

    fn begin_snapshot(
        &mut self,
        group: GroupId,
        last_included: Position,
        min_bytes: u64,
    ) -> Result<Box<dyn SnapshotWriter>, StorageError> {
        let Position { term, index } = last_included;
        let writer = self.with_log(|log| {
            log.check_location()?;
            log.make_space(min_bytes)?;
            log.snapshot_writer(group.get(), term.get(), index.get())
        })?;
        Ok(Box::new(writer))
    }
}

impl SnapshotReader for quorate_disk::SnapshotReader {
    fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, StorageError> {
        Ok(self.read(offset, len)?)
    }
}

impl SnapshotWriter for quorate_disk::SnapshotWriter {
    fn write(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        self.write_all(bytes).map_err(|error| match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => StorageError::full(error),
            ErrorKind::NotFound => StorageError::transient(error),
            _ => StorageError::new(error),
        })
    }

    fn finish(self: Box<Self>, snapshot: SnapshotId) -> Result<(), StorageError> {
        let written = Self::finish(*self, snapshot.digest).map_err(|error| match &error {
            // The directory is lost, which the next check of the location finds.
            Error::Io { source, .. } if source.kind() == ErrorKind::NotFound => {
                StorageError::transient(error)
            }
            _ => error.into(),
        })?;
        assert!(written == snapshot.into(), "the log stored the snapshot under another ID");
        Ok(())
    }
}

impl From<Error> for StorageError {
    fn from(error: Error) -> Self {
        #[deny(clippy::wildcard_enum_match_arm)]
        match error {
            Error::DiskFull { .. } => Self::full(error),
            Error::Corrupt { .. } => Self::damaged(error),
            Error::Io { .. } if error.is_transient() => Self::transient(error),
            Error::Lost { .. } => Self::transient(error),
            Error::Io { .. }
            | Error::Locked { .. }
            | Error::NoStore { .. }
            | Error::StoreExists { .. }
            | Error::ForeignFile { .. }
            | Error::IdentityMismatch { .. }
            | Error::Version { .. }
            | Error::RecordTooLong { .. }
            | Error::Options(_)
            | Error::SnapshotNotFound(_)
            | Error::ChunkOutOfOrder { .. }
            | Error::Poisoned => Self::new(error),
            _ => Self::new(error),
        }
    }
}

/// Converts an I/O error, and classifies it as a full disk, a transient error or a fatal failure. `failure`
/// describes the operation for the message.
fn explain(failure: std::fmt::Arguments<'_>, source: io::Error) -> StorageError {
    let error = FileError { failure: failure.to_string(), source, advice: "" };
    match error.source.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            StorageError::full(FileError { advice: "; free some space", ..error })
        }
        _ if quorate_disk::is_out_of_descriptors(&error.source) => StorageError::transient(error),
        _ => StorageError::new(error),
    }
}

/// A failed operation on a file beside the log.
#[derive(Debug, thiserror::Error)]
#[error("{failure}: {source}{advice}")]
struct FileError {
    failure: String,
    source: io::Error,
    advice: &'static str,
}

/// The owner of the log that an identity file belongs to. `None` if the node has no ID yet.
const fn named_owner(file: &IdentityFile) -> Option<Identity> {
    match file {
        IdentityFile::Member(identity) => Some(Identity::new(identity.cluster, identity.id)),
        IdentityFile::Empty => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::Term;

    fn options() -> Options {
        Options { segment_bytes: 1 << 16, max_record_bytes: 1 << 12, reserve_bytes: 0, ..Options::default() }
    }

    fn member(id: u64) -> quorate::cluster::Identity {
        quorate::cluster::Identity::first(ClusterId::new(7), NodeId::new(id), &[].into(), 1)
    }

    fn open(directory: &Path) -> DiskStorage {
        DiskStorage::open_managed(directory, options()).expect("the directory is free")
    }

    fn load(directory: &Path) -> Contents {
        open(directory).load().expect("the disk works")
    }

    /// A directory of node 3 with one record.
    fn used_directory() -> tempfile::TempDir {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut storage = open(directory.path());
        storage.init(member(3)).expect("the directory is empty");
        storage.append(GroupId::default(), b"record").and_then(|()| storage.sync()).expect("the disk works");
        directory
    }

    #[test]
    fn new_identity_sets_the_log_aside() {
        let directory = used_directory();
        let mut storage = open(directory.path());
        let file = IdentityFile::Member(member(4));
        assert!(storage.init(member(4)).is_err(), "the directory has a node");
        storage.reset(&file).expect("the disk works");
        drop(storage);

        let Contents { identity, damage, records, .. } = load(directory.path());
        assert_eq!((identity, damage.is_some(), records.len()), (Some(file), false, 0));
        let Contents { identity, records, .. } = load(&directory.path().join("node-3"));
        assert_eq!((identity, records.len()), (Some(IdentityFile::Member(member(3))), 1));
    }

    #[test]
    fn directory_without_a_log_is_locked_too() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut storage = open(directory.path());
        storage.reset(&IdentityFile::Empty).expect("the disk works");
        assert!(DiskStorage::open_managed(directory.path(), options()).is_err());
    }

    #[test]
    fn identity_without_its_own_log_is_no_member() {
        let ours = used_directory();
        let other = tempfile::tempdir().expect("a temporary directory");
        let copy = || std::fs::copy(ours.path().join(IDENTITY_FILE), other.path().join(IDENTITY_FILE));
        copy().expect("it is there");
        assert!(load(other.path()).damage.is_some(), "the log is missing");

        open(other.path()).reset(&IdentityFile::Member(member(4))).expect("the disk works");
        copy().expect("it is there");
        assert_eq!(load(other.path()).identity, None, "the log is that of another node");
    }

    #[test]
    fn log_opens_without_its_file_of_identity() {
        let directory = used_directory();
        std::fs::write(directory.path().join(IDENTITY_FILE), "{").expect("it is there");
        let Contents { identity, damage, records, .. } = load(directory.path());
        assert_eq!((identity, damage.is_some(), records.len()), (None, false, 1));
    }

    #[test]
    fn repeated_snapshot_chunks_are_skipped() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let open = || DiskStorage::open(directory.path(), ClusterId::new(7), NodeId::new(1), options());
        let snapshot = SnapshotId::of(Position { term: Term::new(1), index: Index::new(5) }, b"abcdef");
        let mut storage = open().expect("the log opens");

        storage.write_snapshot_chunk(snapshot, 0, b"xyz").expect("the chunk is new");
        storage.write_snapshot_chunk(snapshot, 0, b"ab").expect("the snapshot starts again");
        storage.write_snapshot_chunk(snapshot, 1, b"b").expect("the chunk is repeated");
        storage.write_snapshot_chunk(snapshot, 1, b"bcd").expect("a part of the chunk is repeated");
        assert!(storage.write_snapshot_chunk(snapshot, 5, b"f").is_err(), "the chunk leaves a gap");
        storage.write_snapshot_chunk(snapshot, 4, b"ef").expect("the chunk is new");

        // The snapshot was not synced yet. The sync of the checkpoint makes both durable.
        storage
            .checkpoint(GroupId::default(), b"checkpoint", Some(snapshot))
            .expect("the snapshot is complete");
        storage.sync().expect("the disk works");
        assert_eq!(storage.read_snapshot(snapshot, 1, 3).expect("the disk works"), Some(b"bcd".to_vec()));

        drop(storage);
        let contents = open().and_then(|mut storage| storage.load()).expect("the log opens");
        assert_eq!(
            (contents.records, contents.snapshots),
            (vec![b"checkpoint".to_vec()], vec![(snapshot, 6)])
        );
    }
}
