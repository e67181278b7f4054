//! Runs any machine, without the services of a replica.
//!
//! A [`Node`] runs any [`quorate`] machine. One task serves all its connections, and a thread its
//! [`Storage`](crate::storage::Storage). A cloneable [`Handle`] sends requests.
//! Each request returns its outcome, or a [`RequestError`] that tells whether it may have an effect.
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
//! 5. All files and connections of a node are closed when `Handle::stopped` returns, unless its reason says
//!    that the disk hangs.

pub use quorate_node::{
    Counters, Driven, Limits, PendingOutcome, RequestError, Security, StartError, StopReason,
};

use crate::Tokio;
pub use crate::cluster::TestCluster;

/// A node that runs any machine `M`. [`quorate_node::Node`] has its methods.
///
/// ```
/// use quorate::lock_service::{Command, LockTable, Reply, Ttl};
/// use quorate::replicated::{Outcome, Request, Settings};
/// use quorate::{ClusterId, NodeId, Replicated, space::Heap};
/// use quorate_tokio::MemoryDisk;
/// use quorate_tokio::node::{Node, StopReason};
///
/// type LockService = Replicated<LockTable, Heap<1, 64>>;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let id = NodeId::new(1);
/// let node = Node::<LockService>::builder(ClusterId::new(1), id, Settings::new(id, &[id]))
///     .start(MemoryDisk::default().open()) // or `.start_in("data", Default::default())`
///     .await?;
///
/// let ttl = Ttl::new(std::time::Duration::from_secs(10)).ok_or("too long")?;
/// let open = Request::Command(Command::Open { client: 7, ttl });
/// let outcome = node.handle().request(open).await?;
/// assert!(matches!(outcome, Outcome::Applied { reply: Reply::Opened { .. }, .. }));
/// assert!(matches!(node.shutdown().await, StopReason::Shutdown));
/// # Ok(())
/// # }
/// ```
pub type Node<M> = quorate_node::Node<quorate_node::Bare<M>, Tokio>;

/// The settings of a [`Node`]. [`quorate_node::Builder`] lists them.
pub type Builder<M> = quorate_node::Builder<quorate_node::Bare<M>, Tokio>;

/// The requests to a [`Node`]. [`quorate_node::Handle`] lists them.
pub type Handle<M> = quorate_node::Handle<quorate_node::Bare<M>>;
