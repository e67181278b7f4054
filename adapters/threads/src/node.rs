//! Runs any machine, without the services of a replica.
//!
//! A [`Node`] runs any [`quorate`] machine. One thread serves all its connections, and another one takes the
//! slower calls of its [`Storage`](crate::storage::Storage). A cloneable [`Handle`] sends requests and
//! blocks. Each request returns its outcome, or a [`RequestError`] that tells whether it may have an effect.
//!
//! The machine runs inside a [`Cluster`](quorate::cluster::Cluster). With `Node::builder`, the members of the
//! cluster are fixed. With `Node::managed`, the cluster bootstraps itself, admits new nodes, and restores
//! nodes that have lost their data.
//!
//! Guarantees:
//!
//! 1. The machine gets the receipt of a record only after the record was synced. Records that are queued
//!    during a sync share the next one.
//! 2. A failed write or sync is never retried. The node stops, and all pending requests get the reason.
//! 3. All queues and buffers are bounded by [`Limits`]. When they are full, requests wait, and messages are
//!    dropped and counted.
//! 4. A malformed message closes the connection and is counted in [`Counters`]. Only a leader
//!    whose entries cannot be decoded stops the node.
//! 5. All files and connections of a node are closed when [`NodeHandle::stopped`] returns, unless its reason
//!    says that the disk hangs.
//! 6. Threads sleep until they have work. That of the machine also wakes four times a second, for its
//!    cluster.
//!
//! The wire protocol is that of `quorate-tokio`, so a cluster can have nodes of both.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::thread::Thread;
use std::time::{Duration, Instant};

use pollster::block_on;
use quorate::cluster::{Config, Configure, Operation, Reason, Status};
use quorate::{ClusterId, NodeId};
use quorate_node::{Bare, RequestResult, Service, Start};
pub use quorate_node::{Counters, Driven, Limits, RequestError, Security, StartError, StopReason};

use crate::Threads;
use crate::blocking::blocking;
use crate::runtime::Starting;

/// A node that runs any machine `M`. Dropping it stops the node as a crash would.
///
/// ```
/// use quorate::lock_service::{Command, LockTable, Reply, Ttl};
/// use quorate::replicated::{Outcome, Request, Settings};
/// use quorate::{ClusterId, NodeId, Replicated, space::Heap};
/// use quorate_threads::MemoryDisk;
/// use quorate_threads::node::{Node, StopReason};
///
/// type LockService = Replicated<LockTable, Heap<1, 64>>;
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let id = NodeId::new(1);
/// let node = Node::<LockService>::builder(ClusterId::new(1), id, Settings::new(id, &[id]))
///     .start(MemoryDisk::default().open())?; // or `.start_in("data", Default::default())`
///
/// let ttl = Ttl::new(std::time::Duration::from_secs(10)).ok_or("too long")?;
/// let open = Request::Command(Command::Open { client: 7, ttl });
/// let outcome = node.handle().request(open)?;
/// assert!(matches!(outcome, Outcome::Applied { reply: Reply::Opened { .. }, .. }));
/// assert!(matches!(node.shutdown(), StopReason::Shutdown));
/// # Ok(())
/// # }
/// ```
#[derive(derive_more::Debug)]
#[debug("{node:?}")]
#[must_use = "dropping a node stops it as a crash would"]
pub struct Node<M: Driven> {
    node: quorate_node::Node<Bare<M>, Threads>,
    handle: Handle<M>,
}

/// The settings of a [`Node`]. [`quorate_node::Builder`] lists them.
pub type Builder<M> = quorate_node::Builder<Bare<M>, Threads>;

/// The requests to a [`Node`]. [`NodeHandle`] lists them.
pub type Handle<M> = NodeHandle<Bare<M>>;

impl<M: Driven> Node<M> {
    /// Configures a node with a [fixed ID](quorate_node::Node::builder).
    pub fn builder(cluster: ClusterId, id: NodeId, settings: M::Settings) -> Builder<M> {
        quorate_node::Node::builder(cluster, id, settings)
    }

    /// Configures a node of a cluster that [manages its members](quorate_node::Node::managed).
    pub fn managed(config: Config, settings: M::Settings) -> Builder<M>
    where
        M::Settings: Configure,
    {
        quorate_node::Node::managed(config, settings)
    }

    /// The handle of the node, which can be cloned.
    #[must_use]
    pub const fn handle(&self) -> &Handle<M> {
        &self.handle
    }

    /// [Shuts the node down](quorate_node::Handle::shutdown), and waits until it has stopped.
    pub fn shutdown(self) -> StopReason {
        block_on(self.node.shutdown())
    }

    /// Stops the node as a crash would, and waits until its storage is closed.
    pub fn kill(self) -> StopReason {
        block_on(self.node.kill())
    }
}

impl<M: Driven> Start<quorate_node::Node<Bare<M>, Threads>, StartError> for Threads {
    type Output = Result<Node<M>, StartError>;

    fn start(launch: Starting<quorate_node::Node<Bare<M>, Threads>, StartError>) -> Self::Output {
        let node = block_on(launch)?;
        Ok(Node { handle: NodeHandle(node.handle().clone()), node })
    }
}

/// A handle to a node. Each method is the blocking form of the same method of [`quorate_node::Handle`],
/// which documents the method and its errors. The observer callback of the node must not call these methods,
/// because it runs on the node's own thread.
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Debug)]
#[debug("{_0:?}")]
pub struct NodeHandle<S: Service>(pub(crate) quorate_node::Handle<S>);

impl<S: Service> NodeHandle<S> {
    blocking! { 0:
        /// Calls a short function with the machine.
        pub fn inspect[T: Send + 'static](
            &self,
            inspect: impl FnOnce(&S::Machine) -> T + Send + 'static,
        ) -> Result<T, StopReason>;
        /// Changes the members of a managed cluster, or its version.
        pub fn operate(&self, operation: Operation) -> Result<(), Reason>;
        /// Transfers the leaderships of this node to others.
        pub fn hand_over(&self);
        /// Shuts the node down, and waits until it has stopped.
        pub fn shutdown(&self) -> StopReason;
        /// Waits until the node has stopped and closed its files.
        pub fn stopped(&self) -> StopReason;
        /// Waits until the node has an ID. Returns the IDs of the cluster and the node.
        pub fn joined(&self) -> Result<(ClusterId, NodeId), StopReason>;
    }

    /// Makes the machine replace its log by snapshots.
    pub fn free_storage(&self) {
        self.0.free_storage();
    }

    /// The cluster as this node sees it.
    #[must_use]
    pub fn status(&self) -> Status {
        self.0.status()
    }

    /// The ID of the node, or zero while the node waits for an ID.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.0.id()
    }

    /// Address on which the node listens for its peers.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.0.address()
    }

    /// A copy of the counters, which begin at zero with each start.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.0.counters()
    }

    /// Drops all messages to and from a peer while `is_cut` is set, like a network partition.
    pub fn set_cut(&self, peer: NodeId, is_cut: bool) {
        self.0.set_cut(peer, is_cut);
    }

    /// The asynchronous handle. Its requests return futures, and it has some rarely used methods that this
    /// type lacks.
    #[must_use]
    pub const fn handle(&self) -> &quorate_node::Handle<S> {
        &self.0
    }
}

impl<M: Driven> NodeHandle<Bare<M>> {
    blocking! { 0:
        /// Sends a request and waits for its outcome.
        pub fn request(&self, request: M::Request) -> RequestResult<M>;
        /// Sends a request without waiting for its outcome. Waits while the inbox is full.
        pub fn submit(&self, request: M::Request) -> Result<PendingOutcome<M>, RequestError<M>>
            => PendingOutcome;
    }

    /// Sends a request without waiting at all.
    pub fn try_request(&self, request: M::Request) -> Result<PendingOutcome<M>, RequestError<M>> {
        self.0.try_request(request).map(PendingOutcome)
    }
}

/// The [outcome of a request in flight](quorate_node::PendingOutcome).
#[derive(Debug)]
#[must_use = "dropping it discards the outcome, and may cancel the request"]
pub struct PendingOutcome<M: Driven>(quorate_node::PendingOutcome<M>);

impl<M: Driven> PendingOutcome<M> {
    /// Waits for the outcome.
    ///
    /// # Errors
    /// The machine refused the request, or the node stopped.
    pub fn wait(self) -> RequestResult<M> {
        block_on(self.0)
    }

    /// Waits for the outcome for a limited time.
    ///
    /// # Errors
    /// The timeout expired. Returns the pending outcome, to wait again.
    pub fn wait_timeout(mut self, timeout: Duration) -> Result<RequestResult<M>, Self> {
        let began = Instant::now();
        let waker = Waker::from(Arc::new(Unpark(thread::current())));

        loop {
            match Pin::new(&mut self.0).poll(&mut Context::from_waker(&waker)) {
                Poll::Ready(result) => return Ok(result),
                Poll::Pending if began.elapsed() >= timeout => return Err(self),
                Poll::Pending => thread::park_timeout(timeout.saturating_sub(began.elapsed())),
            }
        }
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
