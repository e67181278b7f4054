//! Replicas and their clients, with the types that programs rarely name.

use std::path::PathBuf;

use futures_util::future::BoxFuture;
use quorate_node::Handle;
use quorate_node::replica::{self, StateService};
pub use quorate_node::replica::{ClientBuilder, DamagedState, Member, Updates};
pub use quorate_node::start::Builder;

use crate::wrapper::wrapper;
use crate::{ClientHandle, Error, ReplicaBuilder, ReplicaHandle, StateMachine, Tokio};

wrapper! {
    /// One node of a replicated [`State`](crate::State) or [`StateMachine`], with locks beside it. It stores
    /// its data, finds or joins its cluster, and rejoins after the loss of its disk. [The front page](crate)
    /// has an example.
    ///
    /// Start a replica with [`at`](Self::at), change its state with [`command`](Self::command), and look at
    /// the state with [`read`](Self::read). Further reads and the members come from [`ReplicaHandle`].
    /// Idempotency keys, locks and watches come from [`ClientHandle`].
    ///
    /// Clones refer to the same node, which stops as in a crash when the last one is dropped.
    #[must_use = "dropping a replica stops it as in a crash"]
    pub struct Replica<S: StateMachine>(replica::Replica<S, Tokio>);
    type Target = ReplicaHandle<S>;
}

wrapper! {
    /// A client of the cluster that replicates `S`. The client is not a member and stores nothing. It
    /// discovers the members, and switches to another member when its current node fails.
    ///
    /// Each request is repeated on other nodes until the [timeout](ClientBuilder::timeout), and a command
    /// still takes effect only once. Clones share one connection, which ends with the last clone, guard and
    /// watch.
    ///
    /// The client stays with the first cluster that serves it, and never sends requests to an unrelated
    /// cluster. If its cluster is restored from a backup or recovered, the client continues with the new
    /// cluster, and reports [`Restored`](crate::ErrorKind::Restored).
    pub struct Client<S: StateMachine>(replica::Client<S, Tokio>);
    type Target = ClientHandle<S>;
}

impl<S: StateMachine> Replica<S> {
    /// Executes a command on all nodes, exactly once, and returns its reply. The command is durable on a
    /// majority by then.
    ///
    /// # Errors
    /// No majority has answered in time, this node is overloaded or has stopped, or the command is
    /// [refused](replica::ClientHandle::command). Before repeating it, ask [`Error::may_have_taken_effect`].
    pub async fn command(&self, command: S::Command) -> Result<S::Reply, Error> {
        self.0.command(command).await
    }

    /// Calls a function with the state, after all commands that any node has answered before. This is
    /// linearizable. Commands wait for the function, which may run on a thread of tokio and so cannot call
    /// `block_on`.
    ///
    /// # Errors
    /// No majority has answered in time, this node is overloaded or has stopped, or the function has
    /// panicked.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.0.read(read).await
    }

    /// Configures the node that the others reach at `address`, as `host:port`, with its data in `directory`.
    /// [`Builder`] lists the settings. End with [`start`](Builder::start).
    pub fn at(address: impl Into<String>, directory: impl Into<PathBuf>) -> ReplicaBuilder<S, Tokio> {
        replica::Replica::at(address, directory)
    }

    /// Ends the [singletons](ClientHandle::singleton), and releases their locks and those of dropped guards.
    /// Then refuses further requests, hands the leadership over, answers the commands that the log has
    /// accepted, and closes the files. If the future is dropped, the node may or may not stop: call this
    /// again.
    ///
    /// # Errors
    /// The node had stopped before for another reason, or its disk or its application hangs.
    pub fn shutdown(&self) -> BoxFuture<'static, Result<(), Error>> {
        self.0.shutdown()
    }

    /// Waits until the node has stopped and closed its files.
    ///
    /// # Errors
    /// The node was not shut down: it was removed, or its disk or its application has failed.
    pub fn stopped(&self) -> BoxFuture<'static, Result<(), Error>> {
        self.0.stopped()
    }

    /// The handle of the underlying node. It has the counters, and lets tests cut connections.
    #[must_use]
    pub fn node(&self) -> &Handle<StateService> {
        self.0.node()
    }
}

impl<S: StateMachine> Client<S> {
    /// Configures a client of the cluster that has any of these nodes, as `host:port`. The nodes have to
    /// [serve clients](Builder::serve_clients). End with [`connect`](ClientBuilder::connect).
    pub fn of(nodes: impl IntoIterator<Item = impl Into<String>>) -> ClientBuilder<S, Tokio> {
        replica::Client::of(nodes)
    }

    /// The underlying client, which can also be [redirected](replica::Client::redirect), and receives
    /// [announcements](replica::Client::announcement).
    #[must_use]
    pub const fn connection(&self) -> &replica::Client<S, Tokio> {
        &self.0
    }
}
