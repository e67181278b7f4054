//! A node of [`quorate`] without I/O, and the event loop that runs it on any runtime.
//!
//! Most programs use `quorate-tokio` or `quorate-threads`, which add only sockets and a timer to this crate.
//! `docs/library/reference/drivers-and-storage.md` describes how to add another runtime.
//!
//! - A node is one value that decides everything: handshakes, batches of writes, the order of applying,
//!   snapshots, and its own end. It runs a [`replica`], or any machine as a [`Bare`] node.
//! - An [`EventLoop`] moves bytes, requests and the time between a node and an [`Io`]. Work that blocks is a
//!   [`Task`]. [`Handle`]s reach the node from other threads.
//! - A [`Runtime`] makes an `Io` and polls the event loop. A [`Builder`] starts a [`Node`] on one.
//! - A [`start::Builder`] starts a replica, or any other typed node.
//! - The module [`services`] has typed nodes for the other engines, such as registers and counters.
//! - The module [`shards`] spreads a state over several clusters of replicas.
//! - The module [`admin`] has the health of a node, and the status of shards.
//! - [`Storage`] keeps records and snapshots.
//!
//! The feature `tls` adds the module with that name, and `redb` adds one to [`replica`]. `prometheus` adds
//! the metrics of a replica, `http` its status page, and `backup` the methods that write and restore backups,
//! as well as `Replay`.
//!
//! Items that this reference hides serve the project's other crates, and any release may change them.

#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod admin;
pub mod backup;
mod bare;
#[doc(hidden)]
pub mod disabled;
mod error;
mod event_loop;
#[cfg(feature = "http")]
#[doc(hidden)]
pub mod http;
#[doc(hidden)]
pub mod input;
mod limits;
mod monitoring;
mod network;
mod node;
#[doc(hidden)]
pub mod output;
pub mod prelude;
#[doc(hidden)]
pub mod problem;
#[cfg(feature = "prometheus")]
#[doc(hidden)]
pub mod prometheus;
pub mod replica;
pub mod services;
pub mod shards;
pub mod start;
mod storage;
#[doc(hidden)]
pub mod sync;
pub mod transactions;

pub use bare::{Bare, PendingOutcome, RequestError, RequestResult};
#[doc(hidden)]
pub use event_loop::transport::{RawConnection, RawTransport};
pub use event_loop::{
    Builder, Clock, Drivable, EventLoop, Handle, Io, Launch, Node, Runtime, Start, Task, system,
};
pub use limits::Limits;
pub use monitoring::Counters;
#[doc(hidden)]
pub use monitoring::{BUCKETS, Counter, Durations, Histogram, Metrics, OperationTimer};
#[cfg(feature = "tls")]
pub use network::tls;
#[doc(hidden)]
pub use network::{ClientConnections, ConnectionId, race};
pub use network::{Encryption, Security};
#[doc(hidden)]
pub use node::{
    Action, Caller, Conditions, Control, Done, Event, ExternalState, Job, Order, RawNode, Reply, Resolver,
    Service, Setup, View, Work,
};
pub use node::{Driven, Queue, StartError, StopReason};
#[doc(hidden)]
pub use storage::{Body, StoredBody};
pub use storage::{
    Contents, DiskStorage, IDENTITY_FILE, MemoryDisk, ShrinkStep, SnapshotReader, SnapshotWriter, Storage,
    StorageError, check_storage, read_identity,
};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
