//! Replicated state and locks on the threads of the standard library, without an async runtime.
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
//! [`ReplicaBuilder`] has its settings. A [`StateMachine`] may live on disk, and `Replica<Locks>` grants
//! [locks](Replica::lock). `docs/tutorial.md` and `docs/library.md` in the repository lead through all of it.
//!
//! # Features
//!
//! | feature | adds |
//! |---|---|
//! | `tls` | mutual TLS between nodes: `tls` of the builder, and the module `tls` |
//! | `prometheus` | `metrics` of a replica, for `prometheus-client` |
//! | `backup` | `backup` of a replica, and `restore` and `recover` of its builder |
//!
//! # Any other machine
//!
//! A [`Node`] runs any [`quorate`] machine. It has a thread for that, a thread for its [`Storage`], and
//! threads for the connections to and from each peer. Nodes in one process can use a [`Loopback`] instead of
//! connections. The driver makes no protocol decisions. A cloneable [`Handle`] sends requests and blocks.
//! Each request returns its outcome, or a [`RequestError`] that tells whether it may have an effect.
//!
//! The machine runs inside a [`Cluster`](quorate::cluster::Cluster). With [`Node::builder`] its members are
//! fixed. With [`Node::managed`] the cluster bootstraps, takes in new nodes, and heals those that have lost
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
//! 5. All files and connections of a node are closed, and their threads have ended, when [`Handle::stopped`]
//!    returns.
//! 6. Threads sleep until they have work. That of the machine also wakes four times a second, for its
//!    cluster.
//!
//! The wire protocol is that of `quorate-tokio`, so a cluster can have nodes of both.
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod handle;
mod loopback;
mod node;
#[cfg(all(unix, not(loom)))]
mod replica;
mod runner;
mod transport;

pub use handle::{Handle, PendingOutcome};
pub use loopback::Loopback;
pub use node::{Builder, Node};
#[cfg(unix)]
pub use quorate_driver::DiskStorage;
#[cfg(feature = "backup")]
pub use quorate_driver::backup;
#[cfg(feature = "tls")]
pub use quorate_driver::tls;
pub use quorate_driver::{
    Contents, Counters, Driven, Limits, MemoryDisk, RequestError, SnapshotWriter, StartError, StopReason,
    Storage, StorageError,
};
#[cfg(all(unix, not(loom)))]
pub use {
    quorate_driver::replica::{
        Builder as ReplicaBuilder, Change, Error, ErrorKind, Handle as ReplicaHandle, Locks, Member,
        StateError, StateMachine, StateWriter, Status,
    },
    replica::{LockGuard, Replica, Threads},
};
