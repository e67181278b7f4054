//! Requests to a replica, with methods that block.

use std::borrow::Borrow;
use std::fmt;
use std::ops::Deref;

use pollster::block_on;
use quorate::Index;
use quorate::cluster::{Leadership, Role};
use quorate_driver::replica::{self, Change, Error, Query, StateMachine, Status, Updates};

use crate::ClientHandle;

/// The requests to a [`Replica`](crate::Replica). They block, and are otherwise those of a
/// [`replica::ReplicaHandle`], which describes them and their errors. Clones refer to the same node, and do
/// not keep it running. It also has all requests of a [client](ClientHandle).
pub struct ReplicaHandle<S: StateMachine> {
    handle: replica::ReplicaHandle<S>,
    client: ClientHandle<S>,
}

#[allow(clippy::missing_errors_doc, reason = "the handle has them")]
impl<S: StateMachine> ReplicaHandle<S> {
    /// Executes a [command](replica::ReplicaHandle::command) on all nodes, and returns its reply.
    pub fn command(&self, command: S::Command) -> Result<S::Reply, Error> {
        block_on(self.handle.command(command))
    }

    /// Calls a function with the state. This [read](replica::ReplicaHandle::read) is linearizable.
    pub fn read<T: Send + 'static>(&self, read: impl FnOnce(&S) -> T + Send + 'static) -> Result<T, Error> {
        block_on(self.handle.read(read))
    }

    /// As [`read`](Self::read), for a function that [takes
    /// microseconds](replica::ReplicaHandle::read_inline).
    pub fn read_inline<T: Send + 'static>(
        &self,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<T, Error> {
        block_on(self.handle.read_inline(read))
    }

    /// Runs a [`Query`] as [`read`](Self::read) does.
    pub fn query<Q: Query<S>>(&self, query: Q) -> Result<Q::Reply, Error> {
        block_on(self.handle.query(query))
    }

    /// As [`read`](Self::read), with [the index](replica::ReplicaHandle::read_with_index) of the state.
    pub fn read_with_index<T: Send + 'static>(
        &self,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<(T, Index), Error> {
        block_on(self.handle.read_with_index(read))
    }

    /// Calls a function with the state [once this node has an entry](replica::ReplicaHandle::read_at_least).
    pub fn read_at_least<T: Send + 'static>(
        &self,
        index: Index,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<T, Error> {
        block_on(self.handle.read_at_least(index, read))
    }

    /// Calls a function with the state [as this node has it](replica::ReplicaHandle::read_stale).
    pub fn read_stale<T: Send + 'static>(
        &self,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<T, Error> {
        block_on(self.handle.read_stale(read))
    }

    /// Calls a function with the state [until it returns a value](replica::ReplicaHandle::wait_for).
    pub fn wait_for<T: Send + 'static>(
        &self,
        check: impl FnMut(&S) -> Option<T> + Send + 'static,
    ) -> Result<T, Error> {
        block_on(self.handle.wait_for(check))
    }

    /// The commands that this node applies from now on. The iterator ends when the node has stopped.
    pub fn changes(&self) -> impl Iterator<Item = Change<S::Command, S::Reply>> + use<S> {
        blocking(self.handle.changes())
    }

    /// The members and their leader, as this node sees them.
    #[must_use]
    pub fn status(&self) -> Status {
        self.handle.status()
    }

    /// The status now, and after each change. The iterator ends when the node has stopped.
    pub fn statuses(&self) -> impl Iterator<Item = Status> + use<S> {
        blocking(self.handle.statuses())
    }

    /// Waits without a limit until this node has joined, has caught up, and reaches a majority.
    pub fn ready(&self) -> Result<(), Error> {
        block_on(self.handle.ready())
    }

    /// Checks that this node can serve a read, and that nothing needs the attention of a person.
    pub fn health(&self) -> Result<(), Error> {
        block_on(self.handle.health())
    }

    /// Puts the version of this release [in force](replica::ReplicaHandle::finish_upgrade).
    pub fn finish_upgrade(&self) -> Result<(), Error> {
        block_on(self.handle.finish_upgrade())
    }

    /// [Removes](replica::ReplicaHandle::remove) the member at an address.
    pub fn remove(&self, address: &str) -> Result<(), Error> {
        block_on(self.handle.remove(address))
    }

    /// Gives the member at an address a vote, or takes it away.
    pub fn set_role(&self, address: &str, role: Role) -> Result<(), Error> {
        block_on(self.handle.set_role(address, role))
    }

    /// Says how much the member at an address is wanted as leader.
    pub fn set_leadership(&self, address: &str, leadership: Leadership) -> Result<(), Error> {
        block_on(self.handle.set_leadership(address, leadership))
    }

    /// Writes a [backup](replica::ReplicaHandle::backup) to a file, and returns its size in bytes.
    #[cfg(feature = "backup")]
    pub fn backup(
        &self,
        file: impl Into<std::path::PathBuf>,
        key: Option<&crate::backup::BackupKey>,
    ) -> Result<u64, Error> {
        block_on(self.handle.backup(file, key))
    }

    /// The same requests as futures, so that one thread can have many in flight, and the metrics.
    #[must_use]
    pub const fn handle(&self) -> &replica::ReplicaHandle<S> {
        &self.handle
    }
}

#[cfg(feature = "redb")]
#[allow(clippy::missing_errors_doc, reason = "the handle has them")]
impl<T: crate::redb::RedbState> ReplicaHandle<crate::redb::Redb<T>> {
    /// Returns a linearizable [view](replica::ReplicaHandle::view) of the tables.
    pub fn view(&self) -> Result<crate::redb::View, Error> {
        block_on(self.handle.view())
    }

    /// Returns a view [once this node has an entry](replica::ReplicaHandle::view_at_least).
    pub fn view_at_least(&self, index: Index) -> Result<crate::redb::View, Error> {
        block_on(self.handle.view_at_least(index))
    }
}

fn blocking<T>(mut updates: Updates<T>) -> impl Iterator<Item = T> {
    std::iter::from_fn(move || block_on(updates.next()))
}

impl<S: StateMachine> From<replica::ReplicaHandle<S>> for ReplicaHandle<S> {
    fn from(handle: replica::ReplicaHandle<S>) -> Self {
        Self { client: (*handle).clone().into(), handle }
    }
}

impl<S: StateMachine> Borrow<replica::ReplicaHandle<S>> for ReplicaHandle<S> {
    fn borrow(&self) -> &replica::ReplicaHandle<S> {
        &self.handle
    }
}

impl<S: StateMachine> Deref for ReplicaHandle<S> {
    type Target = ClientHandle<S>;

    fn deref(&self) -> &ClientHandle<S> {
        &self.client
    }
}

impl<S: StateMachine> Clone for ReplicaHandle<S> {
    fn clone(&self) -> Self {
        self.handle.clone().into()
    }
}

impl<S: StateMachine> fmt::Debug for ReplicaHandle<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.handle.fmt(f)
    }
}
