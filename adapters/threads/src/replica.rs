//! One node of a replicated state, with methods that block.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use pollster::block_on;
use quorate::cluster::{Leadership, Role};
use quorate_driver::replica::{
    self, Change, Error, Locks, Log, Prepared, Runtime, StateMachine, Status, Updates,
};

use crate::{Builder, Node, StopReason};

/// One node of a replicated [`State`](quorate::State) or [`StateMachine`], or of [`Locks`]. It stores its
/// data, finds or joins its cluster, and heals after the loss of its disk. [The front page](crate) has an
/// example.
///
/// Its methods block, and are otherwise those of a [`replica::Handle`], which describes them and their
/// errors. Clones refer to the same node, which stops as in a crash when the last one is dropped.
#[must_use = "dropping a replica stops it as in a crash"]
pub struct Replica<S: StateMachine> {
    node: Arc<Node<Log>>,
    handle: replica::Handle<S>,
}

#[allow(clippy::missing_errors_doc, reason = "the handle has them")]
impl<S: StateMachine> Replica<S> {
    /// Configures the node that the others reach at `address`, as `host:port`, with its data in `directory`.
    /// End with `.start()`.
    pub fn at(address: impl Into<String>, directory: impl Into<PathBuf>) -> replica::Builder<S, Threads> {
        replica::Builder::new(address, directory)
    }

    /// Executes a [command](replica::Handle::command) on all nodes, and returns its reply.
    pub fn command(&self, command: S::Command) -> Result<S::Reply, Error> {
        block_on(self.handle.command(command))
    }

    /// Calls a function with the state. This [read](replica::Handle::read) is linearizable.
    pub fn read<T: Send + 'static>(&self, read: impl FnOnce(&S) -> T + Send + 'static) -> Result<T, Error> {
        block_on(self.handle.read(read))
    }

    /// Calls a function with the state [as this node has it](replica::Handle::read_stale).
    pub fn read_stale<T: Send + 'static>(
        &self,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<T, Error> {
        block_on(self.handle.read_stale(read))
    }

    /// Calls a function with the state [until it returns a value](replica::Handle::wait_for).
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

    /// [Removes](replica::Handle::remove) the member at an address.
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

    /// Writes a [backup](replica::Handle::backup) to a file, and returns its size in bytes.
    #[cfg(feature = "backup")]
    pub fn backup(
        &self,
        file: impl Into<PathBuf>,
        key: Option<&crate::backup::BackupKey>,
    ) -> Result<u64, Error> {
        block_on(self.handle.backup(file, key))
    }

    /// Releases the locks of dropped guards, hands the leadership over, and stops the node. Fails if it had
    /// stopped before for another reason.
    pub fn shutdown(&self) -> Result<(), Error> {
        block_on(self.handle.finish_releases());
        self.node.handle().shutdown();
        self.stopped()
    }

    /// Waits until the node has stopped and closed its files. Fails unless it was shut down.
    pub fn stopped(&self) -> Result<(), Error> {
        let reason = self.node.handle().stopped();
        block_on(self.handle.closed());
        if matches!(reason, StopReason::Shutdown) { Ok(()) } else { Err(reason.into()) }
    }

    /// The same requests as futures, so that one thread can have many in flight, and the metrics.
    #[must_use]
    pub const fn handle(&self) -> &replica::Handle<S> {
        &self.handle
    }

    /// The driver under this replica, with its counters, and with a way to cut connections in tests.
    #[must_use]
    pub fn node(&self) -> &crate::Handle<Log> {
        self.node.handle()
    }
}

#[allow(clippy::missing_errors_doc, reason = "the handle has them")]
impl Replica<Locks> {
    /// Waits for a [lock](replica::Handle::lock).
    pub fn lock(&self, name: &str) -> Result<LockGuard, Error> {
        block_on(self.handle.lock(name)).map(LockGuard)
    }

    /// Returns `None` if another guard holds the lock.
    pub fn try_lock(&self, name: &str) -> Result<Option<LockGuard>, Error> {
        Ok(block_on(self.handle.try_lock(name))?.map(LockGuard))
    }
}

/// A [lock that this process holds](replica::LockGuard), with methods that block.
#[derive(Debug)]
#[must_use = "dropping the guard releases the lock"]
pub struct LockGuard(replica::LockGuard);

impl LockGuard {
    /// The fencing token. It is greater than that of all earlier holders.
    #[must_use]
    pub const fn token(&self) -> u64 {
        self.0.token()
    }

    /// The time for which no other guard gets the lock, even if it is not renewed again. Zero once it is
    /// lost.
    #[must_use]
    pub fn remaining(&self) -> std::time::Duration {
        self.0.remaining()
    }

    /// Waits until the lock may be lost, and returns why.
    #[must_use]
    pub fn lost(&self) -> Error {
        block_on(self.0.lost())
    }

    /// Releases the lock, and waits for that.
    ///
    /// # Errors
    /// It was lost before, or no majority has answered. It then ends with its lease.
    pub fn release(self) -> Result<(), Error> {
        block_on(self.0.release())
    }
}

/// Starts a [`Replica`] on threads of its own.
#[derive(Debug)]
pub enum Threads {}

impl Runtime for Threads {
    type Start<S: StateMachine> = Result<Replica<S>, Error>;

    fn start<S: StateMachine>(prepared: Result<Prepared<S>, Error>) -> Self::Start<S> {
        let prepared = prepared?;
        let builder = match prepared.listen {
            Ok(listener) => Builder::from(prepared.setup).listener(listener),
            Err(address) => Builder::from(prepared.setup).listen(address),
        };
        #[cfg(feature = "tls")]
        let builder = prepared.tls.into_iter().fold(builder, Builder::tls);
        Ok(Replica { node: Arc::new(builder.start_with(prepared.open)?), handle: prepared.handle })
    }
}

#[cfg(feature = "tls")]
impl replica::SecureRuntime for Threads {}

fn blocking<T: Clone>(mut updates: Updates<T>) -> impl Iterator<Item = T> {
    std::iter::from_fn(move || block_on(updates.next()))
}

impl<S: StateMachine> Clone for Replica<S> {
    fn clone(&self) -> Self {
        Self { node: Arc::clone(&self.node), handle: self.handle.clone() }
    }
}

impl<S: StateMachine> fmt::Debug for Replica<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Replica({})", self.node.handle().id())
    }
}
