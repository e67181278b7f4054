//! Replicas with methods that block, and the types that programs rarely name.

use std::path::PathBuf;
use std::sync::Arc;

use pollster::block_on;
use quorate::CommandIndex;
use quorate::cluster::{Leadership, Role};
use quorate_node::Start;
use quorate_node::replica::{
    self, Change, Error, ReplicaBuilder, StateMachine, StateService, Status, Updates,
};
pub use quorate_node::replica::{ClientBuilder, DamagedState, Member};
pub use quorate_node::start::Builder;

use crate::blocking::blocking;
use crate::node::NodeHandle;
use crate::runtime::Starting;
use crate::wait_on_drop::WaitOnDrop;
use crate::{ClientHandle, LimitsChange, LimitsReport, Threads, Verdict};

/// One node of a replicated [`State`](crate::State) or [`StateMachine`], with locks beside it. It stores
/// its data, finds or joins its cluster, and rejoins after the loss of its disk. [The front page](crate) has
/// an example.
///
/// Start a replica with [`at`](Self::at), change its state with [`command`](Self::command), and look at the
/// state with [`read`](Self::read). Further reads and the members come from [`ReplicaHandle`]. Idempotency
/// keys, locks and watches come from [`ClientHandle`].
///
/// Clones refer to the same node. Dropping the last clone waits until the locks of dropped guards are
/// released, and then stops the node as in a crash.
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Debug, derive_more::Deref)]
#[debug("{replica:?}")]
#[must_use = "dropping a replica stops it as in a crash"]
pub struct Replica<S: StateMachine> {
    replica: Arc<WaitOnDrop<replica::Replica<S, Threads>>>,
    #[deref]
    handle: ReplicaHandle<S>,
    node: NodeHandle<StateService>,
}

impl<S: StateMachine> Replica<S> {
    /// Executes a command on all nodes, exactly once, and returns its reply. The command is durable on a
    /// majority by then.
    ///
    /// # Errors
    /// No majority has answered in time, this node is overloaded or has stopped, or the command is
    /// [refused](replica::ClientHandle::command). Before repeating it, ask [`Error::may_have_taken_effect`].
    pub fn command(&self, command: S::Command) -> Result<S::Reply, Error> {
        self.handle.command(command)
    }

    /// Calls a function with the state, after all commands that any node has answered before. This is
    /// linearizable. Commands wait for the function.
    ///
    /// # Errors
    /// No majority has answered in time, this node is overloaded or has stopped, or the function has
    /// panicked.
    pub fn read<T: Send + 'static>(&self, read: impl FnOnce(&S) -> T + Send + 'static) -> Result<T, Error> {
        self.handle.read(read)
    }

    /// Configures the node that the others reach at `address`, as `host:port`, with its data in `directory`.
    /// [`Builder`] lists the settings. End with [`start`](Builder::start).
    pub fn at(address: impl Into<String>, directory: impl Into<PathBuf>) -> ReplicaBuilder<S, Threads> {
        replica::Replica::at(address, directory)
    }

    blocking! { replica:
        /// Releases the locks of dropped guards, refuses further requests, hands the leadership over, answers
        /// the commands that the log has accepted, and closes the files.
        ///
        /// # Errors
        /// The node had stopped before for another reason, or its disk or its application hangs.
        pub fn shutdown(&self) -> Result<(), Error>;
        /// Waits until the node has stopped and closed its files.
        ///
        /// # Errors
        /// The node was not shut down: it was removed, or its disk or its application has failed.
        pub fn stopped(&self) -> Result<(), Error>;
    }

    /// The handle of the underlying node. It has the counters, and lets tests cut connections.
    #[must_use]
    pub const fn node(&self) -> &NodeHandle<StateService> {
        &self.node
    }

    pub(crate) fn new(replica: replica::Replica<S, Threads>) -> Self {
        let handle = ReplicaHandle::new((*replica).clone());
        let node = NodeHandle(replica.node().clone());
        let replica = WaitOnDrop::new(replica, |replica| block_on(replica.finish_releases()));
        Self { replica: Arc::new(replica), handle, node }
    }
}

impl<S: StateMachine> Start<replica::Replica<S, Threads>> for Threads {
    type Output = Result<Replica<S>, Error>;

    fn start(launch: Starting<replica::Replica<S, Threads>>) -> Self::Output {
        block_on(launch).map(Replica::new)
    }
}

/// The requests to a [`Replica`]. Each method is the blocking form of the same method of
/// [`replica::ReplicaHandle`], which documents the method and its errors. The handle also has all methods of
/// a [client](ClientHandle). Clones refer to the same node, and do not keep the node running.
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Debug, derive_more::Deref)]
#[debug("{handle:?}")]
pub struct ReplicaHandle<S: StateMachine> {
    handle: replica::ReplicaHandle<S>,
    #[deref]
    client: ClientHandle<S>,
}

impl<S: StateMachine> ReplicaHandle<S> {
    pub(crate) fn new(handle: replica::ReplicaHandle<S>) -> Self {
        Self { client: ClientHandle((*handle).clone()), handle }
    }

    blocking! { handle:
        /// Calls a function with the state. This [read](replica::ReplicaHandle::read) is linearizable.
        pub fn read[T: Send + 'static](
            &self,
            read: impl FnOnce(&S) -> T + Send + 'static,
        ) -> Result<T, Error>;
        /// As [`read`](Self::read), with [the index](replica::ReplicaHandle::read_with_index) of the state.
        pub fn read_with_index[T: Send + 'static](
            &self,
            read: impl FnOnce(&S) -> T + Send + 'static,
        ) -> Result<(T, CommandIndex), Error>;
        /// Calls a function with the state [once this node has applied
        /// `index`](replica::ReplicaHandle::read_at_least).
        pub fn read_at_least[T: Send + 'static](
            &self,
            index: CommandIndex,
            read: impl FnOnce(&S) -> T + Send + 'static,
        ) -> Result<T, Error>;
        /// Calls a function with this node's copy of the state, which [may be
        /// stale](replica::ReplicaHandle::read_stale).
        pub fn read_stale[T: Send + 'static](
            &self,
            read: impl FnOnce(&S) -> T + Send + 'static,
        ) -> Result<T, Error>;
        /// Calls a function with the state [until it returns a value](replica::ReplicaHandle::wait_for).
        pub fn wait_for[T: Send + 'static](
            &self,
            check: impl FnMut(&S) -> Option<T> + Send + 'static,
        ) -> Result<T, Error>;
        /// Waits without a limit until this node has joined, has caught up, and reaches a majority.
        pub fn ready(&self) -> Result<(), Error>;
        /// Checks the [health](replica::ReplicaHandle::health) of this node.
        pub fn health(&self) -> Result<Verdict, Error>;
        /// [Activates](replica::ReplicaHandle::finish_upgrade) the version of this release.
        pub fn finish_upgrade(&self) -> Result<(), Error>;
        /// The [limits](replica::ReplicaHandle::limits) of the lock table, and their use.
        pub fn limits(&self) -> Result<LimitsReport, Error>;
        /// [Changes](replica::ReplicaHandle::set_limits) limits of the lock table for the whole cluster.
        pub fn set_limits(&self, change: LimitsChange) -> Result<(), Error>;
        /// [Removes](replica::ReplicaHandle::remove) the member at an address.
        pub fn remove(&self, address: &str) -> Result<(), Error>;
        /// Sets the role of the member at an address, which decides whether the member votes.
        pub fn set_role(&self, address: &str, role: Role) -> Result<(), Error>;
        /// Sets how strongly the member at an address is preferred as leader.
        pub fn set_leadership(&self, address: &str, leadership: Leadership) -> Result<(), Error>;
        /// Writes a [backup](replica::ReplicaHandle::backup) to a file, and returns its size in bytes.
        #[cfg(feature = "backup")]
        pub fn backup(
            &self,
            file: impl Into<PathBuf>,
            key: Option<&crate::backup::BackupKey>,
        ) -> Result<u64, Error>;
    }

    /// The commands that this node applies from now on. The iterator ends when the node has stopped.
    pub fn changes(&self) -> impl Iterator<Item = Change<S::Command, S::Reply>> + use<S> {
        iterate(self.handle.changes())
    }

    /// The members and their leader, as this node sees them.
    #[must_use]
    pub fn status(&self) -> Status {
        self.handle.status()
    }

    /// The status now, and after each change. The iterator ends when the node has stopped.
    pub fn statuses(&self) -> impl Iterator<Item = Status> + use<S> {
        iterate(self.handle.statuses())
    }

    /// Makes the error of a call name the feature.
    #[cfg(not(feature = "backup"))]
    #[doc(hidden)]
    pub fn backup(&self, _: impl Into<PathBuf>, _: Option<&[u8; 32]>) -> Result<u64, Error>
    where
        Self: quorate_node::disabled::Backup,
    {
        unreachable!("no type implements the trait")
    }

    /// The asynchronous handle. Its requests return futures, so that one thread can have many in flight. It
    /// also has the metrics.
    #[must_use]
    pub const fn handle(&self) -> &replica::ReplicaHandle<S> {
        &self.handle
    }
}

#[cfg(feature = "redb")]
impl<T: crate::redb::RedbState> ReplicaHandle<crate::redb::Redb<T>> {
    blocking! { handle:
        /// Returns a linearizable [view](replica::ReplicaHandle::view) of the tables.
        pub fn view(&self) -> Result<crate::redb::View, Error>;
        /// Returns a view [once this node has applied `index`](replica::ReplicaHandle::view_at_least).
        pub fn view_at_least(&self, index: CommandIndex) -> Result<crate::redb::View, Error>;
    }
}

fn iterate<T>(mut updates: Updates<T>) -> impl Iterator<Item = T> {
    std::iter::from_fn(move || block_on(updates.next()))
}
