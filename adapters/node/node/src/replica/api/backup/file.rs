//! The calls with which a program writes and restores the files of backups itself.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_channel::oneshot;

use super::{THREAD_NAME, take};
use crate::backup::{self, BackupKey, NewBackup, OwnStorage, Target, fill_empty_storage};
use crate::error::Error;
use crate::event_loop::Runtime;
use crate::replica::recovery::plan;
use crate::replica::{ReplicaHandle, ReplicaKind, StateMachine, doubts};
use crate::start::directory::{check_directory, check_no_node, claim_directory};
use crate::start::{Builder, Settings};
use crate::storage::{Contents, Storage};

impl<S: StateMachine> ReplicaHandle<S> {
    /// Writes the state to a file on this host, with all commands that any node has answered before.
    /// Commands continue meanwhile. The file is compressed, encrypted if there is a key, and replaced only
    /// when the new one is durable. Returns its size in bytes. [`Builder::restore`] uses it.
    ///
    /// If the future is dropped, the file may still be written.
    ///
    /// # Errors
    /// No majority has answered in time, the node has stopped, a file that is no backup has this name, an
    /// encrypted backup has it and there is no key, or the file cannot be written.
    pub async fn backup(&self, file: impl Into<PathBuf>, key: Option<&BackupKey>) -> Result<u64, Error> {
        let path = file.into();
        let key = key.copied();
        let backup = take(&self.port).await?;

        let context = format!("cannot write the backup {}", path.display());
        let write = move || {
            let mut file = NewBackup::create(&path, key.as_ref())?;
            backup.encode(&mut |block| file.blocks.write_block(block))?;
            file.finish()
        };

        let failed = |error: io::Error| Error::setup_from(error).context(&context);
        let (sender, written) = oneshot::channel();
        let job = Box::new(move || drop(sender.send(write())));
        (self.port.shared.spawn_thread)(THREAD_NAME, job).map_err(failed)?;
        written.await.unwrap_or_else(|_| Err(io::Error::other("the application panicked"))).map_err(failed)
    }
}

/// A new cluster from a backup.
impl<N: ReplicaKind> Builder<N> {
    /// Bootstraps a new cluster from a [backup](ReplicaHandle::backup), as [`init`](Self::init) does from
    /// nothing. The directory has to be empty. The indexes of the new cluster, and so its fencing tokens, are
    /// derived from the clock of this host, and are greater than those of all earlier clusters.
    ///
    /// A node with a [`storage`](Self::storage) restores to that storage, which has to be empty too.
    ///
    /// # Errors
    /// As [`init`](Self::init), or the directory or the storage is not empty, or the file is damaged, has
    /// another key, or belongs to another application, or the clock is behind the backup.
    pub fn restore(mut self, file: impl AsRef<Path>, key: Option<&BackupKey>) -> Result<Self, Error> {
        let source = Source {
            path: file.as_ref(),
            key,
            release: N::State::VERSION,
            now: N::Runtime::clock().wall_time().as_unix(),
        };
        let Some(mut storage) = self.settings.storage.take() else {
            return self.bootstrap(|settings, _, directory| Ok(source.restore(settings, directory, None)?));
        };

        self.check()?;
        self.settings.restored = Some(source.restore_to_storage(&self.settings, &mut *storage)?);
        self.settings.storage = Some(storage);
        Ok(self)
    }
}

/// A backup, as a program restores it.
struct Source<'s> {
    path: &'s Path,
    key: Option<&'s BackupKey>,
    release: u8,
    /// The Unix time.
    now: Duration,
}

impl Source<'_> {
    /// Writes the first node to the `storage` if there is one, and otherwise to the `directory`.
    fn restore(
        &self,
        settings: &Settings,
        directory: &Path,
        storage: Option<OwnStorage<'_>>,
    ) -> Result<(), Error> {
        let Self { path, key, release, now } = *self;
        let explain = |error| backup::explain(path, error);
        let mut blocks = File::open(path).and_then(|file| backup::open_blocks(file, key)).map_err(explain)?;

        let header = blocks.read_header().map_err(explain)?;
        header.check_application(&settings.application()).map_err(explain)?;

        let target = Target { address: &settings.address, directory, release, now, storage };
        doubts::restore(path, &header, &mut blocks, target)?;
        blocks.finish().map_err(explain)
    }

    /// Returns the new contents of the storage.
    fn restore_to_storage(&self, settings: &Settings, storage: &mut dyn Storage) -> Result<Contents, Error> {
        let directory = &settings.directory;
        check_directory(directory, &settings.application())?;
        check_no_node(directory)?;
        plan::check_absent(directory)?;

        fill_empty_storage(storage, |storage| {
            self.restore(settings, directory, Some(storage))?;
            claim_directory(directory, &settings.application())
        })
    }
}
