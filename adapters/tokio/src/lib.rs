//! Replicated state machines, locks and two-phase commit on tokio.
//!
//! A [`Replica`] is one node of a Raft cluster. You implement [`State`], and the replica does the rest:
//! leader election, log replication, snapshots, exactly-once commands and linearizable reads. A node that has
//! lost its disk recovers from its peers.
//!
//! ```
//! use quorate_tokio::{EntryMeta, Replica, State};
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
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let directory = tempfile::tempdir()?;
//! // For a cluster, replace `.alone()` by `.cluster([..])`, and bootstrap it once with `init` on one node.
//! let counter = Replica::<Counter>::at("127.0.0.1:0", directory.path()).alone().start().await?;
//! assert_eq!(counter.command(5).await?, 5);
//! assert_eq!(counter.read(|counter| counter.0).await?, 5);
//! counter.shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! Besides this crate, a program needs only `serde` and `tokio`. The protocol engines are re-exported as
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
//! - [`TestReplicas`]: a cluster for tests, whose nodes can be stopped, restarted and partitioned.
//! - [`node`]: runs any protocol engine, also one of your own.
//!
//! [The guide](guide) begins with [a tutorial](guide::tutorial) for three nodes.
//!
//! # Features
//!
//! None is enabled by default.
//!
//! | feature | adds |
//! |---|---|
//! | `tls` | mutual TLS for nodes and clients: `tls` of the builders, and the module `tls` |
//! | `http` | `http` of the builder: a status page, `/metrics` and health probes; includes `prometheus` |
//! | `prometheus` | `metrics` of a replica, for `prometheus-client` |
//! | `backup` | `backup` of a replica, `restore` of its builder, and `Replay`; the command line needs none |
//! | `redb` | the module `redb`: a state on disk that needs only `apply`, and its `view` for any thread |
//! | `postgres` | the module `postgres`: PostgreSQL as a [`Resource`] |
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod cluster;
mod connect;
mod engines;
#[cfg(any(doc, doctest))]
pub mod guide;
pub mod node;
#[cfg(feature = "postgres")]
pub mod postgres;
pub mod replica;
mod runtime;
mod test_replicas;
mod transport;
mod wall_clock;
mod wrapper;

#[doc(hidden)]
pub use connect::connect_any;
pub use engines::{Fleet, Mutex, Quota, Registers, Sagas, Shards, ShardsClient, SharedCounter, Transactions};
#[doc(no_inline)]
pub use quorate;
#[cfg(feature = "backup")]
pub use quorate_node::backup;
pub use quorate_node::prelude::*;
#[cfg(feature = "redb")]
pub use quorate_node::replica::redb;
pub use quorate_node::replica::{ClientHandle, CommandRequest, LockGuard, ReplicaHandle, Watch};
pub use quorate_node::services::{self, sagas};
pub use quorate_node::shards;
#[cfg(feature = "tls")]
pub use quorate_node::tls;
#[doc(inline)]
pub use replica::{Client, Replica};
pub use runtime::Tokio;
pub use test_replicas::TestReplicas;
pub use transport::Transport;

/// The settings of [`Transactions`], and the test for a [`Resource`].
pub mod transactions {
    pub use quorate_node::transactions::check_resource;

    /// The settings of a node of [`Transactions`](crate::Transactions).
    pub type Builder<T> = quorate_node::transactions::Builder<T, crate::Tokio>;
}

#[cfg(doctest)]
#[doc = include_str!("../../../docs/protocols/reference/paxos.md")]
#[doc = include_str!("../../../docs/protocols/reference/mutual-exclusion.md")]
#[doc = include_str!("../../../docs/protocols/reference/swim.md")]
#[doc = include_str!("../../../docs/protocols/reference/counters.md")]
#[doc = include_str!("../../../docs/protocols/reference/sagas.md")]
struct ServicePages;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
