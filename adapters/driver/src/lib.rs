//! The common part of all drivers of [`quorate`] machines. It needs no async runtime.
//!
//! A driver runs a machine: it collects inputs, passes them to the machine, polls it, and carries out its
//! outputs. Most programs use `quorate-tokio` or `quorate-threads`. This crate is for authors of another
//! driver, and `docs/driver.md` lists what a driver must guarantee.
//!
//! - [`Endpoint`] is a whole node without sockets and timers. Start here for another runtime.
//! - [`replica`] is the typed interface that all drivers offer. The features `tls`, `prometheus` and `backup`
//!   add the modules with these names.
//! - [`Engine`] runs the steps of a machine inside a [`Cluster`](quorate::cluster::Cluster), which decides
//!   who the peers are. It never blocks. A [`Setup`] starts it.
//! - [`Storage`] keeps records and snapshots. The [`storage_thread`] calls it, and syncs all queued records
//!   at once.
//! - A node has a connection to each peer for each [`Lane`]. Connections need the [`handshake`], [`frames`],
//!   outgoing buffers ([`Link`]), the newest connections of each peer ([`Connections`]) and delays between
//!   attempts ([`Backoff`]). None of these does I/O.
//! - Drivers without a runtime use a bounded [`mailbox()`] that wakes its receiver through [`Notify`], a
//!   [`oneshot()`] channel for each reply, and a [`StopSignal`].
//!
//! All synchronisation goes through the module `sync`, which is loom's under `cfg(loom)`. So `loom-tests`
//! explores the code that runs in production.
#![forbid(unsafe_code)]
#![cfg_attr(loom, allow(dead_code, reason = "loom explores no replica"))]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod backoff;
#[cfg(all(unix, feature = "backup"))]
pub mod backup;
mod clock;
mod companion;
mod compression;
mod connections;
mod control;
#[cfg(not(loom))]
mod endpoint;
mod engine;
pub mod frames;
pub mod handshake;
mod histogram;
mod lane;
mod limits;
mod link;
mod local_node;
mod mailbox;
mod metrics;
mod notify;
mod oneshot;
mod outputs;
mod problems;
#[cfg(feature = "prometheus")]
pub mod prometheus;
mod reason;
#[cfg(all(unix, not(loom)))]
pub mod replica;
mod request;
mod resource;
mod setup;
mod snapshots;
mod stop;
mod storage;
#[doc(hidden)]
pub mod sync;
#[cfg(all(unix, feature = "tls"))]
pub mod tls;
mod write_batch;

pub use backoff::Backoff;
pub use clock::{Clock, random_seed};
pub use companion::{Companion, Host};
pub use connections::Connections;
pub use control::{ClusterReply, Control};
#[cfg(not(loom))]
pub use endpoint::{Endpoint, Packet};
pub use engine::{Budget, Drained, Engine, Inputs};
pub use handshake::Credential;
pub use histogram::{BUCKETS, Durations, Histogram, OperationTimer};
pub use lane::{Lane, PerLane};
pub use limits::Limits;
pub use link::{Dial, Flush, Link, LinkTable};
pub use local_node::LocalNode;
pub use mailbox::{Receiver, Sender, TrySendError, mailbox};
pub use metrics::{Counter, Counters, Metrics};
pub use notify::Notify;
pub use oneshot::{OneshotReceiver, OneshotSender, oneshot};
pub use reason::{StartError, StopReason};
pub use request::{Driven, QueuedRequest, ReplySink, RequestError, RequestResult};
pub use resource::{Resource, ResourceError};
pub use setup::{Observer, OpenStorage, Setup};
pub use snapshots::{FinishedTask, SnapshotOperation, SnapshotTask, TaskResult};
pub use stop::StopSignal;
pub use storage::thread as storage_thread;
pub use storage::{Contents, MemoryDisk, SnapshotWriter, Storage, StorageError, check_storage};
#[cfg(unix)]
pub use storage::{DiskReader, DiskStorage, IDENTITY_FILE, read_identity};
pub use write_batch::WriteBatch;
