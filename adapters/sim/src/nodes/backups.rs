//! New clusters from backups and from survivors, through the real builder.
//!
//! `restore` and `recover` read and write real files. So a survivor's simulated disk is copied to its
//! directory, and the log that they write is copied to the simulated disk of the new node.

use super::{Nodes, Simulated};
use quorate::GroupId;
use quorate::cluster::IdentityFile;
use quorate_disk::DataDirectory;
use quorate_node::replica::{CommandRef, Error, ReplicaKind};
use quorate_node::start::Builder;
use quorate_node::{Contents, DiskStorage, Storage, StorageError};
use std::fs;
use std::path::PathBuf;

/// The data from which a new cluster is bootstrapped.
#[derive(Clone, Debug)]
pub enum Origin {
    /// A [file](Nodes::backup_file) that a node has written.
    Backup(PathBuf),
    /// The directories of [retired](Nodes::retire) nodes.
    Survivors(Vec<PathBuf>),
    /// The same, without a command that panics.
    SurvivorsWithout(Vec<PathBuf>, CommandRef),
}

impl<N: Clone> Nodes<N> {
    /// A place for the backups of a host, which outlives its data.
    pub fn backup_file(&self, at: usize) -> PathBuf {
        self.scratch.path().join(format!("backup-{at}"))
    }

    /// [Wipes](Self::wipe) a host, and returns a directory with all data of its former node.
    ///
    /// # Panics
    /// The temporary directory cannot be written.
    pub fn retire(&self, at: usize) -> PathBuf {
        self.stop(at);
        let directory = self.host(at).directory.clone();
        let disk = self.host(at).disk.clone();
        for name in disk.file_names() {
            fs::write(directory.join(&name), disk.read(&name)).expect("the temporary directory can be used");
        }
        self.wipe(at);
        directory
    }

    /// Bootstraps a cluster on a wiped host, inside [`start_with`](super::Harness::start_with). The builder
    /// has no storage yet, and gets that of the host.
    ///
    /// # Errors
    /// Those of `restore` and `recover`.
    pub fn bootstrap_from<K: ReplicaKind<Runtime = Simulated>>(
        &self,
        at: usize,
        builder: Builder<K>,
        origin: &Origin,
    ) -> Result<Builder<K>, Error> {
        let builder = match origin {
            Origin::Backup(file) => builder.restore(file, None)?,
            Origin::Survivors(directories) => builder.recover(directories)?,
            Origin::SurvivorsWithout(directories, command) => {
                builder.recover_without(directories, &[*command])?
            }
        };
        self.import_log(at)?;
        Ok(builder.storage(self.open_storage(at)?))
    }

    /// Copies the contents of the new log, and not its files. Those have random salts, and segments that a
    /// thread allocates, so the run would not be deterministic.
    fn import_log(&self, at: usize) -> Result<(), StorageError> {
        let directory = self.host(at).directory.clone();
        let mut written = DiskStorage::open_managed(&directory, quorate_disk::Options::default())?;
        let Contents { identity: Some(IdentityFile::Member(identity)), records, snapshots, .. } =
            written.load()?
        else {
            return Err(StorageError::new("the first node of a new cluster has no identity"));
        };
        let ([checkpoint], &[(snapshot, _)]) = (&records[..], &snapshots[..]) else {
            return Err(StorageError::new("a new log has more than one checkpoint with its snapshot"));
        };
        let bytes = written.read_snapshot(snapshot, 0, snapshot.size_bytes as usize)?.unwrap_or_default();

        // These files would mix with those of a later ID when the host is retired.
        drop(written);
        directory.set_aside("imported", None).map_err(StorageError::new)?;

        let mut storage = self.open_storage(at)?;
        storage.init(identity)?;
        storage.write_snapshot_chunk(snapshot, 0, &bytes)?;
        storage.checkpoint(GroupId::default(), checkpoint, Some(snapshot))?;
        storage.sync()
    }
}
