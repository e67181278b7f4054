//! Runs any [`quorate`] machine on tokio.
//!
//! A [`Node`] has a task that runs the machine, a thread for its [`Storage`], and connections to and from
//! each peer. It makes no protocol decisions. A cloneable [`Handle`] sends requests. Each request returns its
//! outcome, or a [`RequestError`] that tells whether it may have an effect.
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
//! 5. All files and connections of a node are closed when [`Handle::stopped`] returns.
#![forbid(unsafe_code)]

mod cluster;
mod handle;
mod node;
mod runner;
mod transport;

pub use cluster::TestCluster;
pub use handle::{Handle, PendingOutcome};
pub use node::{Builder, Node};
pub use quorate_driver::{
    BUCKETS, Contents, Counter, Counters, Credential, Driven, Durations, Histogram, Limits, MemoryDisk,
    Metrics, RequestError, SnapshotWriter, StartError, StopReason, Storage, StorageError,
};
#[cfg(unix)]
pub use quorate_driver::{DiskReader, DiskStorage, IDENTITY_FILE, read_identity};
pub use transport::security::{Security, SecurityFuture, Stream};

/// Compiles and runs the examples of the README.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
struct Readme;
