//! The calls with which a program writes and restores the files of backups itself.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use futures_channel::oneshot;

use super::{THREAD_NAME, take};
use crate::backup::{self, BackupKey, NewBackup, Target};
use crate::error::Error;
use crate::event_loop::Runtime;
use crate::replica::{ReplicaHandle, ReplicaKind, StateMachine, doubts};
use crate::start::Builder;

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
    /// # Errors
    /// As [`init`](Self::init), or the directory is not empty, or the file is damaged, has another key, or
    /// belongs to another application, or the clock is behind the backup.
    pub fn restore(self, file: impl AsRef<Path>, key: Option<&BackupKey>) -> Result<Self, Error> {
        let path = file.as_ref();
        self.bootstrap(|settings, _, directory| {
            let explain = |error| backup::explain(path, error);
            let mut blocks =
                File::open(path).and_then(|file| backup::open_blocks(file, key)).map_err(explain)?;

            let header = blocks.read_header().map_err(explain)?;
            header.check_application(&settings.application()).map_err(explain)?;

            let target = Target {
                address: &settings.address,
                directory,
                now: N::Runtime::clock().wall_time().as_unix(),
                release: N::State::VERSION,
            };
            doubts::restore(path, &header, &mut blocks, target)?;
            Ok(blocks.finish().map_err(explain)?)
        })
    }
}
