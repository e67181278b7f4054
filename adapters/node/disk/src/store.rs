//! The store for a loop of your own.

use std::io::Write;
use std::path::Path;

use quorate::driver::{Change, Contents, Store};
use quorate::{ClusterId, GroupId, NodeId};

use crate::anchor::Anchor;
use crate::directory::{DataDirectory, owner};
use crate::error::Error;
use crate::files::exists;
use crate::log::RecordLog;
use crate::options::{Identity, Options, SnapshotId};

const MAX_WINDOW_BYTES: u64 = 256 << 20;

/// The records and snapshots of one node in a data directory, for a [`Driver`](quorate::driver::Driver).
///
/// All bytes have checksums. Opening cuts off a write that a crash has interrupted, and reports earlier
/// damage as [`Error::Corrupt`]. The directory is locked until the store is dropped. A new one takes 7 MiB.
/// The machine may keep up to 256 MiB of its log in memory, because a checkpoint is one record.
///
/// While the directory is deleted, moved or replaced, `check` and `write` fail with [`Error::Lost`].
///
/// Each call blocks. In an async runtime, [run](quorate::driver::Job::run) the jobs on a blocking thread.
///
/// ```
/// use quorate::driver::BlockingDriver;
/// use quorate::{ClusterId, Instant, NodeId, Raft, raft::Config, space::Heap};
/// use quorate_disk::{DiskStore, Error};
///
/// # let directory = tempfile::tempdir()?;
/// let cluster = ClusterId::new(7);
/// let id = NodeId::new(1);
/// assert!(matches!(DiskStore::open(&directory, cluster, id), Err(Error::NoStore { .. })));
///
/// // Once, when a person sets up the node:
/// DiskStore::create(&directory, cluster, id)?;
///
/// // At each start:
/// let store = DiskStore::open(&directory, cluster, id)?;
/// BlockingDriver::<Raft<u64, Heap>, _>::start(&Config::new(id, &[id]), store, 7, Instant::default())?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct DiskStore {
    log: RecordLog,
}

impl DiskStore {
    /// Creates the empty store of a node that has never run, and the directory if it is missing.
    ///
    /// Call this on a person's command, and never because [`open`](Self::open) has failed. A node that
    /// returns with an empty store has forgotten its votes, so its cluster can lose committed entries.
    ///
    /// # Errors
    /// The directory [has a store](Error::StoreExists), or cannot be written.
    pub fn create(directory: impl AsRef<Path>, cluster: ClusterId, node: NodeId) -> Result<Self, Error> {
        let directory = directory.as_ref().to_owned();
        if has_log(&directory)? {
            return Err(Error::StoreExists { directory });
        }
        Self::new(&Anchor::create(&directory)?, Identity::new(cluster, node), options())
    }

    /// Opens the store that [`create`](Self::create) has made for this node.
    ///
    /// # Errors
    /// The directory [has no store](Error::NoStore), is in use, belongs to another node, or is damaged.
    pub fn open(directory: impl AsRef<Path>, cluster: ClusterId, node: NodeId) -> Result<Self, Error> {
        let directory = directory.as_ref().to_owned();
        if !has_log(&directory)? {
            return Err(Error::NoStore { directory });
        }
        Self::new(&Anchor::create(&directory)?, Identity::new(cluster, node), options())
    }

    pub(crate) fn new(
        directory: &dyn DataDirectory,
        owner: Identity,
        options: Options,
    ) -> Result<Self, Error> {
        let (log, _) = directory.open_log(owner, options)?;
        Ok(Self { log })
    }

    /// Unlike a first chunk, this spares a snapshot that is being received.
    fn write_whole_snapshot(&mut self, id: SnapshotId, bytes: &[u8]) -> Result<(), Error> {
        self.log.check_location_if_due()?;
        let mut writer = self.log.snapshot_writer(id.group, id.term, id.index)?;
        writer.write_all(bytes).map_err(|source| Error::io(self.log.directory.path(), source))?;
        writer.finish(id.digest)?;
        Ok(())
    }

    fn write_chunk(&mut self, id: SnapshotId, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        self.log.write_snapshot_chunk(id, offset, bytes)?;

        // Until a sync, the log counts the snapshot as incomplete, and another transfer would delete it.
        let is_last_chunk = offset + bytes.len() as u64 == id.size;
        if is_last_chunk {
            self.log.sync()?;
        }
        Ok(())
    }
}

impl Store for DiskStore {
    type Error = Error;

    fn load(&mut self) -> Result<Contents, Error> {
        let mut contents = Contents::default();
        for stored in self.log.records() {
            let (_group, record) = stored?;
            contents.records.push(record);
        }
        for id in self.log.incoming.stored() {
            contents.snapshots.push((id.into(), self.log.read_snapshot(id, 0, usize::MAX)?));
        }
        Ok(contents)
    }

    fn write(&mut self, change: &Change) -> Result<(), Error> {
        match *change {
            Change::Append { group, ref record } => self.log.append(group.get(), record),
            Change::Checkpoint { group, ref record, snapshot } => {
                self.log.checkpoint(group.get(), record, snapshot.map(Into::into))
            }
            Change::Snapshot { snapshot, ref bytes, .. } if bytes.len() as u64 == snapshot.size_bytes => {
                self.write_whole_snapshot(snapshot.into(), bytes)
            }
            Change::Snapshot { snapshot, offset, ref bytes } => {
                self.write_chunk(snapshot.into(), offset, bytes)
            }
        }
    }

    fn sync(&mut self) -> Result<(), Error> {
        self.log.sync().map(drop)
    }

    fn check(&mut self) -> Result<(), Error> {
        self.log.check_location_if_due()
    }

    fn checkpoint_candidates(&mut self) -> Vec<GroupId> {
        self.log.checkpoint_candidates().into_iter().map(GroupId::new).collect()
    }
}

/// A full disk stops the node, so a reserve would not help.
fn options() -> Options {
    Options { first_segment_bytes: 1 << 20, reserve_bytes: 0, ..Options::for_window(MAX_WINDOW_BYTES) }
}

fn has_log(directory: &Path) -> Result<bool, Error> {
    let exists = exists(directory).map_err(|source| Error::io(directory, source))?;
    Ok(exists && owner(directory)?.is_some())
}
