//! The calls with which a program bootstraps a cluster from existing data.

use std::borrow::Borrow;
use std::path::{Path, PathBuf};

use crate::error::Error;
use crate::event_loop::Runtime;
use crate::replica::recovery::{CommandRef, Recovery, check_empty, fill_empty_directory, plan};
use crate::replica::{ReplicaKind, ReplicaSettings, StateError};
use crate::start::{Builder, Settings};

/// A new cluster from surviving nodes. `quorate recover` does the same without any code in the program.
impl<N: ReplicaKind> Builder<N> {
    /// Bootstraps a new cluster from the directories of nodes whose majority is lost for good, as
    /// [`init`](Self::init) does from nothing. Stop these nodes first, and never start them or the lost ones
    /// again. The directory of this node has to be empty.
    ///
    /// The most up-to-date log is used, with all its commands. **Commands that only the lost nodes had are
    /// lost**, although they were answered. The last commands of that log take effect although the old
    /// cluster may have discarded them. If such a command decides a transaction or a saga, the new cluster
    /// lists it as in doubt.
    ///
    /// # Errors
    /// As [`init`](Self::init), or the directory of this node is not empty, or the directory of a survivor is
    /// in use, is damaged, or belongs to another cluster, or the clock is behind their data. Or the
    /// node has a [`storage`](Self::storage).
    pub fn recover(self, survivors: impl IntoIterator<Item = impl AsRef<Path>>) -> Result<Self, Error> {
        self.recover_without(survivors, &[])
    }

    /// As [`recover`](Self::recover), but skips commands at which the application panics or fails. The time,
    /// the version and the other commands of their entries still apply. A retry of such a command is refused.
    ///
    /// # Errors
    /// As [`recover`](Self::recover). Or the log lacks one of the commands, or the survivor's state has it.
    pub fn recover_without(
        self,
        survivors: impl IntoIterator<Item = impl AsRef<Path>>,
        skipped: &[CommandRef],
    ) -> Result<Self, Error> {
        if self.settings.storage.is_some() {
            return Err(Error::setup(
                "`recover` reads and writes files, and no `storage`: restore a backup instead",
            ));
        }

        let directories: Vec<PathBuf> = survivors.into_iter().map(|path| path.as_ref().into()).collect();
        let now = N::Runtime::clock().wall_time();
        self.bootstrap(|settings, replica, target| {
            Recovery { settings, state_type: replica.state_type, skipped, now }.run(&directories, target)
        })
    }

    /// Carries out a recovery that the command line has prepared, as a start would. This blocks.
    pub(crate) fn complete_recovery(&self, remedy: &str) -> Result<(), Error> {
        let replica: &ReplicaSettings = self.own.borrow();
        replica.span.in_scope(|| {
            plan::carry_out(&self.settings, replica.state_type, N::Runtime::clock().wall_time(), remedy)
        })
    }

    /// Checks the settings, and lets `write` create the first node in the empty directory.
    pub(super) fn bootstrap(
        self,
        write: impl FnOnce(&Settings, &ReplicaSettings, &Path) -> Result<(), StateError>,
    ) -> Result<Self, Error> {
        let settings = &self.settings;
        check_empty(&settings.directory)?;
        self.check()?;

        fill_empty_directory(&settings.directory, &settings.application(), |target| {
            write(settings, self.own.borrow(), target)
        })?;
        Ok(self)
    }
}
