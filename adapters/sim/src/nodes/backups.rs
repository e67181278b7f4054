//! New clusters from backups and from survivors, through the real builder.
//!
//! `restore` and `recover` read and write real files. So a survivor's simulated disk is copied to its
//! directory, and the log that they write is copied to the simulated disk of the new node.

use super::{Disk, Nodes, Simulated, Site};
use crate::base::directory::Image;
use quorate::GroupId;
use quorate::cluster::{IdentityFile, NODE_GROUP};
use quorate_disk::{Anchor, DataDirectory};
use quorate_node::replica::{CommandRef, Error, ReplicaKind};
use quorate_node::start::Builder;
use quorate_node::{Contents, DiskStorage, Storage, StorageError};
use std::fs;
use std::path::{Path, PathBuf};

const WORKS: &str = "the temporary directory can be used";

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
        export_log(&self.host(at).disk, &directory);
        self.wipe(at);
        directory
    }

    /// Stops a host with guests, and returns a copy of its directory in which all logs are real files. That
    /// of its main node is in the subdirectory `main`.
    ///
    /// # Panics
    /// The temporary directory cannot be written.
    pub fn export_host(&self, at: usize, main: &str) -> PathBuf {
        self.stop(at);
        let host = self.host(at);
        let copy = host.directory.with_extension("exported");
        fs::create_dir_all(&copy).expect(WORKS);
        Image::of(&host.directory).put_back(&copy);

        export_log(&host.disk, &copy.join(main));
        for entry in fs::read_dir(&copy).expect(WORKS).flatten() {
            if let Some(volume) = Site::volume_of(&entry.path()).and_then(|number| host.volumes.get(&number))
            {
                export_log(volume, &entry.path());
            }
        }
        copy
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
        let directory = self.host(at).directory.clone();
        self.import_log(at, &directory)?;
        Ok(builder.storage(self.open_storage(at)?))
    }
}

impl Site {
    /// Moves the log that a restore or a recovery has written in a directory, if any, to a new disk of a
    /// host.
    ///
    /// # Errors
    /// The log is not that of a new cluster, or the process of the host has crashed.
    pub fn import_log(&self, at: usize, directory: &Path) -> Result<(), StorageError> {
        if let Some(disk) = self.take_new_log(at, directory)? {
            self.host(at).disk = disk;
        }
        Ok(())
    }

    /// The same for a guest, which gets a new volume.
    ///
    /// # Errors
    /// As [`import_log`](Self::import_log).
    pub fn import_guest_log(&self, at: usize, directory: &Path) -> Result<(), StorageError> {
        if let Some(disk) = self.take_new_log(at, directory)? {
            let number = self.create_volume(directory).map_err(StorageError::new)?;
            self.host(at).volumes.insert(number, disk);
        }
        Ok(())
    }

    /// Copies the contents of the new log, and not its files. Those have random salts, and segments that a
    /// thread allocates, so the run would not be deterministic.
    fn take_new_log(&self, at: usize, directory: &Path) -> Result<Option<Disk>, StorageError> {
        if !matches!(quorate_disk::owner(directory), Ok(Some(_))) {
            return Ok(None);
        }
        if self.host(at).process.crash.is_some() {
            return Err(StorageError::new("the process has crashed, and its disks are final"));
        }

        let mut written = DiskStorage::open_managed(directory, quorate_disk::Options::default())?;
        let Contents { identity: Some(IdentityFile::Member(identity)), records, snapshots, .. } =
            written.load()?
        else {
            return Err(StorageError::new("the first node of a new cluster has no identity"));
        };
        let [checkpoint, node_record] = &records[..] else {
            return Err(StorageError::new(
                "a new log has other records than a checkpoint and the node's own",
            ));
        };
        let [(snapshot, _)] = snapshots[..] else {
            return Err(StorageError::new("a new log does not have exactly one snapshot"));
        };
        let bytes = written.read_snapshot(snapshot, 0, snapshot.size_bytes as usize)?.unwrap_or_default();

        // These files would mix with those of a later ID when the host is retired.
        drop(written);
        let imported = Anchor::create(directory)?
            .set_aside("imported", Some("identity.json"))
            .map_err(StorageError::new)?;
        imported.map_or(Ok(()), fs::remove_dir_all).map_err(StorageError::new)?;

        let disk = Disk::default();
        let mut storage = DiskStorage::open_managed_in(disk.clone(), self.log_options())?;
        storage.init(identity)?;
        storage.write_snapshot_chunk(snapshot, 0, &bytes)?;
        storage.checkpoint(GroupId::default(), checkpoint, Some(snapshot))?;
        storage.checkpoint(NODE_GROUP, node_record, None)?;
        storage.sync()?;
        Ok(Some(disk))
    }
}

fn export_log(disk: &Disk, directory: &Path) {
    for name in disk.file_names() {
        fs::write(directory.join(&name), disk.read(&name)).expect(WORKS);
    }
}
