//! Replicated state, locks and two-phase commit on plain threads, without an async runtime.
//!
//! A [`Replica`] is one node of a state that several machines hold. It stores its data, finds its cluster,
//! and heals.
//!
//! ```
//! use quorate::{EntryMeta, State};
//! use quorate_threads::Replica;
//!
//! #[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
//! struct Counter(u64);
//!
//! impl State for Counter {
//!     type Command = u64;
//!     type Reply = u64;
//!
//!     fn apply(&mut self, _: EntryMeta, amount: &u64) -> u64 {
//!         self.0 = self.0.saturating_add(*amount);
//!         self.0
//!     }
//! }
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let directory = tempfile::tempdir()?;
//! // With `.cluster([..])` in the place of `.alone()`, the node begins or joins a cluster.
//! let counter = Replica::<Counter>::at("127.0.0.1:0", directory.path()).alone().start()?;
//! assert_eq!(counter.command(5)?, 5);
//! assert_eq!(counter.read(|counter| counter.0)?, 5);
//! counter.shutdown()?;
//! # Ok(())
//! # }
//! ```
//!
//! [`ReplicaBuilder`] has its settings. A [`StateMachine`] may live on disk, and each replica grants
//! [locks](ClientHandle::lock). `docs/library/tutorial.md` and `docs/library/guides/replicas.md` in the
//! repository lead through all of it.
//!
//! [`Registers`], [`Mutex`], [`SharedCounter`], [`Quota`] and [`Fleet`] run the other engines.
//!
//! # Features
//!
//! | feature | adds |
//! |---|---|
//! | `tls` | mutual TLS between nodes: `tls` of the builder, and the module `tls` |
//! | `prometheus` | `metrics` of a replica, for `prometheus-client` |
//! | `redb` | the module `redb`: a state on disk that needs only `apply`, and its `view` for any thread |
//! | `backup` | `backup` of a replica, and `restore` and `recover` of its builder |
//!
//! # Any other machine
//!
//! A [`Node`] runs any [`quorate`] machine. One thread serves all its connections, and another one its
//! [`Storage`]. A cloneable [`Handle`] sends requests and blocks.
//! Each request returns its outcome, or a [`RequestError`] that tells whether it may have an effect.
//!
//! The machine runs inside a [`Cluster`](quorate::cluster::Cluster). With `Node::builder` its members are
//! fixed. With `Node::managed` the cluster bootstraps, takes in new nodes, and heals those that have lost
//! their data.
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
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod client;
mod handle;
mod replica;
mod runtime;

pub use client::{ClientHandle, LockGuard};
pub use handle::{NodeHandle, PendingOutcome};
#[cfg(feature = "backup")]
pub use quorate_driver::backup;
#[cfg(feature = "redb")]
pub use quorate_driver::replica::redb;
pub use quorate_driver::replica::{
    Change, ClientBuilder, DamagedState, Error, ErrorKind, Json, Locks, Member, Query, ReplicaBuilder,
    StateError, StateMachine, StateWriter, Status, Watched,
};
pub use quorate_driver::services::{self, sagas};
#[cfg(feature = "tls")]
pub use quorate_driver::tls;
pub use quorate_driver::transactions::{Refusal, Resource, ResourceError};
pub use quorate_driver::{
    Contents, Counters, DiskStorage, Driven, Limits, MemoryDisk, RequestError, Security, SnapshotReader,
    SnapshotWriter, StartError, StopReason, Storage, StorageError,
};
pub use replica::ReplicaHandle;
pub use runtime::Threads;

/// One node of a replicated [`State`](quorate::State) or [`StateMachine`], with locks beside it. Begin with
/// `at`, as [the front page](crate) does. Its requests are those of a [`ReplicaHandle`].
///
/// [`quorate_driver::replica::Replica`] has `at`, `shutdown` and `stopped`.
pub type Replica<S> = quorate_driver::replica::Replica<S, Threads>;

/// One of several nodes that change their [`Resource`]s together or not at all. Begin with `at`.
/// [`quorate_driver::transactions::Transactions`] has its requests.
pub type Transactions<T> = quorate_driver::transactions::Transactions<T, Threads>;

/// The settings of a node of [`Transactions`], which are those of a [`ReplicaBuilder`].
pub type TransactionsBuilder<T> = quorate_driver::transactions::Builder<T, Threads>;

/// One node of a cluster that runs [`sagas`] and their workers. Begin with `at`, as for a [`Replica`].
pub type Sagas = sagas::Sagas<Threads>;

/// A client outside the cluster of a [`Replica`]. Begin with `of`, and end with [`ClientBuilder::connect`].
/// Its requests are those of a [`ClientHandle`].
///
/// [`quorate_driver::replica::Client`] describes its retries.
pub type Client<S> = quorate_driver::replica::Client<S, Threads>;

/// One node of small linearizable values and their locks, without a leader. See [`services::Registers`].
pub type Registers<V> = services::Registers<V, Threads>;

/// One of the nodes that take turns with a resource, without a server. See [`services::Mutex`].
pub type Mutex = services::Mutex<Threads>;

/// One member of a fleet, which knows the others that are running. See [`services::Fleet`].
pub type Fleet = services::Fleet<Threads>;

/// One node of a counter that needs no agreement. See [`services::SharedCounter`].
pub type SharedCounter = services::SharedCounter<Threads>;

/// One node of a quota, of which each node spends its part alone. See [`services::Quota`].
pub type Quota = services::Quota<Threads>;

/// A node that runs any machine `M`. [`quorate_driver::Node`] has its methods.
///
/// ```
/// use quorate::lock_service::{Command, LockTable, Reply, Ttl};
/// use quorate::replicated::{Outcome, Request, Settings};
/// use quorate::{ClusterId, NodeId, Replicated, space::Heap};
/// use quorate_threads::{MemoryDisk, Node, StopReason};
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
pub type Node<M> = quorate_driver::Node<quorate_driver::Bare<M>, Threads>;

/// The settings of a [`Node`]. [`quorate_driver::Builder`] lists them.
pub type Builder<M> = quorate_driver::Builder<quorate_driver::Bare<M>, Threads>;

/// The requests to a [`Node`]. [`NodeHandle`] lists them.
pub type Handle<M> = NodeHandle<quorate_driver::Bare<M>>;

/// [Checks a resource](quorate_driver::transactions::check_resource) in a test, and blocks meanwhile.
///
/// # Errors
/// The first requirement that the resource does not meet.
pub fn check_resource<T: Resource, D: PartialEq + std::fmt::Debug>(
    mut open: impl FnMut() -> Result<T, ResourceError>,
    mut read: impl FnMut(&T) -> Result<D, ResourceError>,
    writes: [T::Write; 2],
) -> Result<(), ResourceError> {
    pollster::block_on(quorate_driver::transactions::check_resource(
        async || open(),
        async |it| read(it),
        writes,
    ))
}
