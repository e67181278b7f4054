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
//!   outgoing buffers ([`Link`]), the newest connections of each peer ([`Connections`]) and the attempts to
//!   reach it ([`Destination`]). [`Handshakes`] keeps strangers from taking all places. None of these does
//!   I/O.
//! - Drivers without a runtime use a bounded [`mailbox()`] that wakes its receiver through [`Notify`], a
//!   [`oneshot()`] channel for each reply, and a [`StopSignal`].
//!
//! All synchronisation goes through the module `sync`, which is loom's under `cfg(loom)`. So `loom-tests`
//! explores the code that runs in production.
#![forbid(unsafe_code)]
#![cfg_attr(loom, allow(dead_code, reason = "loom explores no replica"))]
#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(all(unix, feature = "backup"))]
pub mod backup;
mod channel;
#[cfg(not(loom))]
mod endpoint;
mod engine;
mod limits;
mod monitoring;
mod network;
#[cfg(all(unix, not(loom)))]
pub mod replica;
mod resource;
mod storage;
#[doc(hidden)]
pub mod sync;

pub use channel::mailbox::{Receiver, Sender, TrySendError, mailbox};
pub use channel::notify::Notify;
pub use channel::oneshot::{OneshotReceiver, OneshotSender, oneshot};
pub use channel::stop::StopSignal;
#[cfg(not(loom))]
pub use endpoint::{Endpoint, Packet};
pub use engine::clock::{Clock, random_seed};
pub use engine::companion::{Companion, Host};
pub use engine::control::{ClusterReply, Control};
pub use engine::reason::{StartError, StopReason};
pub use engine::request::{Driven, QueuedRequest, ReplySink, RequestError, RequestResult};
pub use engine::setup::{Observer, OpenStorage, Setup};
pub use engine::snapshots::{FinishedTask, SnapshotOperation, SnapshotTask, TaskResult};
pub use engine::write_batch::WriteBatch;
pub use engine::{Budget, Drained, Engine, Inputs};
pub use limits::Limits;
pub use monitoring::histogram::{BUCKETS, Durations, Histogram, OperationTimer};
pub use monitoring::metrics::{Counter, Counters, Metrics};
#[cfg(feature = "prometheus")]
pub use monitoring::prometheus;
pub use network::admission::{BACKLOG, Handshakes, OPENING_BYTES, OPENING_TIMEOUT};
pub use network::connections::Connections;
pub use network::destination::{Destination, Reached};
pub use network::handshake::Credential;
pub use network::lane::{Lane, PerLane};
pub use network::link::{Dial, Flush, Link, LinkTable};
pub use network::local_node::LocalNode;
#[cfg(all(unix, feature = "tls"))]
pub use network::tls;
pub use network::{frames, handshake};
pub use resource::{Resource, ResourceError};
pub use storage::thread as storage_thread;
pub use storage::{Contents, MemoryDisk, SnapshotWriter, Storage, StorageError, check_storage};
#[cfg(unix)]
pub use storage::{DiskReader, DiskStorage, IDENTITY_FILE, read_identity};
