//! Runs any [`quorate`] machine on the threads of the standard library, without an async runtime.
//!
//! A [`Node`] has a thread that runs the machine, a thread for its [`Storage`], and threads for the
//! connections to and from each peer. Nodes in one process can use a [`Loopback`] instead of connections. The
//! driver makes no protocol decisions. A cloneable [`Handle`] sends requests and blocks. Each request returns
//! its outcome, or a [`RequestError`] that tells whether it may have an effect.
//!
//! The machine runs inside a [`Cluster`](quorate::cluster::Cluster). With [`Node::builder`] its members are fixed. With
//! [`Node::managed`] the cluster bootstraps, takes in new nodes, and heals those that have lost their data.
//!
//! Guarantees:
//!
//! 1. The machine gets the receipt of a record only after the record was synced. Records that are queued
//!    during a sync share the next one.
//! 2. A failed write or sync is never retried. The node stops, and all pending requests get the reason.
//! 3. All queues and buffers are bounded by [`Limits`]. When they are full, requests wait, and messages are
//!    dropped and counted.
//! 4. A malformed message closes the connection and is counted in [`Counters`]. It does not stop the node.
//! 5. All files and connections of a node are closed, and their threads have ended, when [`Handle::stopped`]
//!    returns.
//! 6. Threads sleep until they have work. That of the machine also wakes four times a second, for its cluster.
//!
//! The wire protocol is that of `quorate-tokio`, so a cluster can have nodes of both.
#![forbid(unsafe_code)]

mod handle;
mod loopback;
mod node;
mod runner;
mod transport;

pub use handle::{Handle, PendingOutcome};
pub use loopback::Loopback;
pub use node::{Builder, Node};
#[cfg(unix)]
pub use quorate_driver::DiskStorage;
pub use quorate_driver::{
    Contents, Counters, Driven, Limits, MemoryDisk, RequestError, SnapshotWriter, StartError, StopReason,
    Storage, StorageError,
};
