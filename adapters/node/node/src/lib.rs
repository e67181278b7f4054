//! A node of [`quorate`] without I/O, and the event loop that runs it on any runtime.
//!
//! Most programs use `quorate-tokio` or `quorate-threads`, which add only sockets and a timer to this crate.
//! `docs/library/reference/drivers-and-storage.md` describes how to add another runtime.
//!
//! - A [`RawNode`] is one value that decides everything: handshakes, batches of writes, the order of
//!   applying, snapshots, and its own end. It takes bytes, requests, the time and the results of jobs. It
//!   returns bytes, [`Action`]s and a deadline. Work that blocks is a [`Job`].
//! - Its [`Service`] answers the callers: [`Bare`] for any machine, or that of a [`replica`].
//! - An [`EventLoop`] moves all that between a node and an [`Io`]. [`Handle`]s reach it from other threads.
//! - A [`Runtime`] makes an `Io` and polls the driver. A [`Builder`] starts a [`Node`] on one.
//! - A [`start::Builder`] starts a replica, or any other typed node.
//! - The module [`services`] has typed nodes for the other engines, such as registers and counters.
//! - The module [`shards`] spreads a state over several clusters of replicas.
//! - The module [`admin`] has the requests of operators.
//! - [`Storage`] keeps records and snapshots.
//!
//! The features `tls`, `prometheus` and `http` add the modules with these names, and `redb` adds one to
//! [`replica`]. The feature `backup` lets a program write and read the files of backups itself.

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
pub mod http;
mod limits;
mod monitoring;
mod network;
mod node;
pub mod prelude;
#[cfg(feature = "prometheus")]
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
pub use event_loop::{
    Builder, Clock, Drivable, EventLoop, Handle, Io, Launch, Node, Runtime, Start, Task, system,
};
pub use limits::Limits;
pub use monitoring::{BUCKETS, Counter, Counters, Durations, Histogram, Metrics, OperationTimer};
#[cfg(feature = "tls")]
pub use network::tls;
pub use network::{ClientConnections, ConnectionId, Encryption, Security};
pub use node::{
    Action, Caller, Conditions, Control, Done, Driven, Event, Job, Order, Queue, RawNode, Reply, Resolver,
    Service, Setup, StartError, StopReason, View, Work,
};
pub use storage::{
    Body, Contents, DiskStorage, IDENTITY_FILE, MemoryDisk, ShrinkStep, SnapshotReader, SnapshotWriter,
    Storage, StorageError, StoredBody, check_storage, read_identity,
};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
