//! The requests of a client, with methods that block.

use std::sync::Arc;

use pollster::block_on;
use quorate::CommandIndex;
use quorate_node::Start;
use quorate_node::replica::{self, ClientBuilder, Error, Query, StateMachine, Watched};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Threads;
use crate::blocking::blocking;
use crate::runtime::Starting;
use crate::wait_on_drop::WaitOnDrop;

/// A client of the cluster that replicates `S`. The client is not a member and stores nothing. It discovers
/// the members, and switches to another member when its current node fails.
///
/// Each request is repeated on other nodes until the [timeout](ClientBuilder::timeout), and a command still
/// takes effect only once. Clones share one connection, which ends with the last clone, guard and watch.
///
/// The client stays with the first cluster that serves it, and never sends requests to an unrelated cluster.
/// If its cluster is restored from a backup or recovered, the client continues with the new cluster, and
/// reports [`Restored`](crate::ErrorKind::Restored).
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Debug, derive_more::Deref)]
#[debug("Client({})", S::default_name())]
pub struct Client<S: StateMachine> {
    #[deref]
    handle: ClientHandle<S>,
    connection: Arc<WaitOnDrop<replica::Client<S, Threads>>>,
}

impl<S: StateMachine> Client<S> {
    /// Configures a client of the cluster that has any of these nodes, as `host:port`. The nodes have to
    /// [serve clients](crate::replica::Builder::serve_clients). End with [`connect`](ClientBuilder::connect).
    pub fn of(nodes: impl IntoIterator<Item = impl Into<String>>) -> ClientBuilder<S, Threads> {
        replica::Client::of(nodes)
    }

    /// The asynchronous client, which can also be [redirected](replica::Client::redirect), and receives
    /// [announcements](replica::Client::announcement).
    #[must_use]
    pub fn connection(&self) -> &replica::Client<S, Threads> {
        &self.connection
    }
}

impl<S: StateMachine> Start<replica::Client<S, Threads>> for Threads {
    type Output = Result<Client<S>, Error>;

    fn start(launch: Starting<replica::Client<S, Threads>>) -> Self::Output {
        let connection = block_on(launch)?;
        let handle = ClientHandle((*connection).clone());
        let connection = WaitOnDrop::new(connection, |connection| block_on(connection.finish_releases()));
        Ok(Client { handle, connection: Arc::new(connection) })
    }
}

/// The requests that work both on a [`Replica`](crate::Replica) and on a client outside the cluster. Each
/// method is the blocking form of the same method of [`replica::ClientHandle`], which documents the method
/// and its errors.
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Debug)]
#[debug("{_0:?}")]
pub struct ClientHandle<S>(pub(crate) replica::ClientHandle<S>);

impl<S: StateMachine> ClientHandle<S> {
    blocking! { 0:
        /// Executes a [command](replica::ClientHandle::command) on all nodes, and returns its reply.
        pub fn command(&self, command: S::Command) -> Result<S::Reply, Error>;
        /// As [`command`](Self::command), and also returns the index of its entry.
        pub fn command_with_index(&self, command: S::Command) -> Result<(S::Reply, CommandIndex), Error>;
        /// Executes a command [once for its key](replica::ClientHandle::command_with_key).
        pub fn command_with_key(
            &self,
            key: impl Into<String>,
            command: S::Command,
        ) -> Result<S::Reply, Error>;
        /// As [`command_with_key`](Self::command_with_key), but a repetition
        /// [fails once the key is forgotten](replica::ClientHandle::command_with_key_since).
        pub fn command_with_key_since(
            &self,
            key: impl Into<String>,
            since: CommandIndex,
            command: S::Command,
        ) -> Result<S::Reply, Error>;
        /// Runs a [query](replica::ClientHandle::query). This is linearizable.
        pub fn query[Q: Query<S, Reply: Serialize + DeserializeOwned> + Serialize + DeserializeOwned](
            &self,
            query: Q,
        ) -> Result<Q::Reply, Error>;
        /// Like [`query`](Self::query), and also returns the index of the last entry that was applied before
        /// the query ran.
        pub fn query_with_index[
            Q: Query<S, Reply: Serialize + DeserializeOwned> + Serialize + DeserializeOwned
        ](&self, query: Q) -> Result<(Q::Reply, CommandIndex), Error>;
        /// Returns a log index that covers all commands that any node has answered before this call.
        pub fn index(&self) -> Result<CommandIndex, Error>;
        /// Waits for a [lock](replica::ClientHandle::lock).
        pub fn lock(&self, name: &str) -> Result<LockGuard, Error> => LockGuard::new;
        /// Waits for a lock in shared mode. Any number of guards can hold a lock in this mode at the same
        /// time.
        pub fn lock_shared(&self, name: &str) -> Result<LockGuard, Error> => LockGuard::new;
        /// Waits for one permit of a semaphore that has `permits` permits in total.
        pub fn semaphore(&self, name: &str, permits: u32) -> Result<LockGuard, Error> => LockGuard::new;
        /// Acquires a lock if it is free. Returns `None` if another guard holds the lock.
        pub fn try_lock(&self, name: &str) -> Result<Option<LockGuard>, Error>
            => |guard| guard.map(LockGuard::new);
    }

    /// Executes a command [only while a guard has its lock](replica::ClientHandle::command_under).
    pub fn command_under(&self, guard: &LockGuard, command: S::Command) -> Result<S::Reply, Error> {
        block_on(self.0.command_under(&guard.0, command))
    }

    /// Prepares a command that may have a key, run under a lock, or both. End with
    /// [`send`](CommandRequest::send).
    pub const fn request(&self, command: S::Command) -> CommandRequest<'_, S> {
        CommandRequest(self.0.request(command))
    }

    /// Follows the [events](replica::ClientHandle::watch) under a key. The iterator never ends.
    pub fn watch<T: Serialize + DeserializeOwned>(
        &self,
        key: &str,
        after: CommandIndex,
    ) -> impl Iterator<Item = Result<Watched<T>, Error>> + use<S, T> {
        let mut watch = self.0.watch(key, after);
        std::iter::repeat_with(move || block_on(watch.next()))
    }

    /// The same requests as futures, so that one thread can have many in flight.
    #[must_use]
    pub const fn handle(&self) -> &replica::ClientHandle<S> {
        &self.0
    }
}

/// A [command with its conditions](replica::CommandRequest), from [`ClientHandle::request`].
#[derive(derive_more::Debug)]
#[debug("{_0:?}")]
#[must_use = "a request does nothing until it is sent"]
pub struct CommandRequest<'a, S: StateMachine>(replica::CommandRequest<'a, S>);

impl<'a, S: StateMachine> CommandRequest<'a, S> {
    /// Sets an [idempotency key](replica::CommandRequest::key).
    pub fn key(self, key: impl Into<String>) -> Self {
        Self(self.0.key(key))
    }

    /// Sets a key with which the command [never takes effect twice](replica::CommandRequest::key_since).
    pub fn key_since(self, key: impl Into<String>, since: CommandIndex) -> Self {
        Self(self.0.key_since(key, since))
    }

    /// Makes the command fail unless the guard [still holds its lock](replica::CommandRequest::under).
    pub fn under(self, guard: &'a LockGuard) -> Self {
        Self(self.0.under(&guard.0))
    }

    /// Executes the command. Returns its reply, and the index of its entry.
    pub fn send(self) -> Result<(S::Reply, CommandIndex), Error> {
        block_on(self.0.send())
    }
}

/// A [lock that this process holds](replica::LockGuard), with methods that block.
///
/// Dropping the guard releases the lock, and waits for the release for at most one lease. A lock whose
/// release fails, or whose guard outlives its node, expires with its lease.
#[derive(Debug)]
#[must_use = "dropping the guard releases the lock"]
pub struct LockGuard(WaitOnDrop<replica::LockGuard>);

impl LockGuard {
    /// The fencing token. It is greater than that of all earlier holders.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.0.token()
    }

    /// The remaining time of the lease, or zero once the lock is lost. No other guard can acquire the lock
    /// during this time, even if the lease is not renewed again.
    #[must_use]
    pub fn remaining(&self) -> std::time::Duration {
        self.0.remaining()
    }

    blocking! { 0:
        /// Waits until the lock may be lost, and returns why.
        #[must_use]
        pub fn lost(&self) -> Error;
    }

    /// Releases the lock, and waits until the cluster has confirmed the release.
    ///
    /// # Errors
    /// The lock was already lost, or no majority has answered. A lock that could not be released expires with
    /// its lease.
    pub fn release(self) -> Result<(), Error> {
        block_on(self.0.into_inner().release())
    }

    fn new(guard: replica::LockGuard) -> Self {
        Self(WaitOnDrop::new(guard, |guard| drop(block_on(guard.release()))))
    }
}
