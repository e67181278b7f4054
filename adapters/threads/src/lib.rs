//! Replicated state machines, locks and two-phase commit on plain threads, without an async runtime.
//!
//! A [`Replica`] is one node of a Raft cluster. You implement [`State`], and the replica does the rest:
//! leader election, log replication, snapshots, exactly-once commands and linearizable reads. A node that has
//! lost its disk recovers from its peers.
//!
//! ```
//! use quorate_threads::{EntryMeta, Replica, State};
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
//! // For a cluster, replace `.alone()` by `.cluster([..])`, and bootstrap it once with `init` on one node.
//! let counter = Replica::<Counter>::at("127.0.0.1:0", directory.path()).alone().start()?;
//! assert_eq!(counter.command(5)?, 5);
//! assert_eq!(counter.read(|counter| counter.0)?, 5);
//! counter.shutdown()?;
//! # Ok(())
//! # }
//! ```
//!
//! Besides this crate, a program needs only `serde`. The protocol engines are re-exported as
//! [`quorate`].
//!
//! # Main types
//!
//! - [`Replica`]: one node, with the settings of its [`Builder`](replica::Builder). Its state is a [`State`]
//!   in memory, or a [`StateMachine`] on disk.
//! - [`Client`]: sends commands and queries from outside the cluster, and fails over between nodes.
//! - [`LockGuard`]: a distributed lock with a lease and a fencing token. Replicas and clients
//!   [acquire](ClientHandle::lock) it.
//! - [`Transactions`]: two-phase commit across databases.
//! - [`Shards`] and [`ShardsClient`]: a state that is partitioned by key, with a Raft cluster for each shard.
//! - [`Sagas`], [`Registers`], [`Mutex`], [`SharedCounter`], [`Quota`] and [`Fleet`]: the other protocols.
//! - [`node`]: runs any protocol engine, also one of your own.
//!
//! The tutorial and the guides of `quorate-tokio` (its module `guide`) apply too: leave out `.await`.
//!
//! # Features
//!
//! None is enabled by default.
//!
//! | feature | adds |
//! |---|---|
//! | `tls` | mutual TLS for nodes and clients: `tls` of the builders, and the module `tls` |
//! | `http` | `http` of the builder: a status page, `/metrics` and health probes; includes `prometheus` |
//! | `prometheus` | `metrics` of a replica's [`handle`](ReplicaHandle::handle), for `prometheus-client` |
//! | `backup` | `backup` of a replica, `restore` of its builder, and `Replay`; the command line needs none |
//! | `redb` | the module `redb`: a state on disk that needs only `apply`, and its `view` for any thread |
#![forbid(unsafe_code)]
#![allow(clippy::missing_errors_doc, reason = "the asynchronous methods document the errors")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod blocking;
mod client;
pub mod node;
pub mod replica;
mod runtime;
pub mod sagas;
pub mod services;
pub mod shards;
pub mod transactions;
mod wait_on_drop;

pub use client::{Client, ClientHandle, CommandRequest, LockGuard};
#[doc(no_inline)]
pub use quorate;
#[cfg(feature = "backup")]
pub use quorate_node::backup;
pub use quorate_node::prelude::*;
#[cfg(feature = "redb")]
pub use quorate_node::replica::redb;
#[cfg(feature = "tls")]
pub use quorate_node::tls;
#[doc(inline)]
pub use replica::{Replica, ReplicaHandle};
pub use runtime::Threads;
#[doc(inline)]
pub use sagas::Sagas;
#[doc(inline)]
pub use services::{Fleet, Mutex, Quota, Registers, SharedCounter};
#[doc(inline)]
pub use shards::{Shards, ShardsClient};
#[doc(inline)]
pub use transactions::Transactions;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
