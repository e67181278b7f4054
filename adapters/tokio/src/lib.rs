//! Replicated state, locks and two-phase commit on tokio.
//!
//! A [`Replica`] is one node of a state that is replicated on several hosts. The replica stores its data,
//! finds its cluster, and recovers from its peers after losing its disk.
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
//! // With `.cluster([..])` in the place of `.alone()`, the node joins the listed nodes.
//! let counter = Replica::<Counter>::at("127.0.0.1:0", directory.path()).alone().start().await?;
//! assert_eq!(counter.command(5).await?, 5);
//! assert_eq!(counter.read(|counter| counter.0).await?, 5);
//! counter.shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! The page of [`Replica`] lists the requests, and [`Builder`](replica::Builder) the settings. A
//! [`StateMachine`] may live on disk. Each replica grants [locks](ClientHandle::lock), and [`Transactions`]
//! commits to several databases together. [`Shards`] spreads a state over more hosts. [The guide](guide)
//! leads through all of it.
//!
//! [`Registers`], [`Mutex`], [`SharedCounter`], [`Quota`] and [`Fleet`] run the other engines. The module
//! [`node`] runs any machine.
//!
//! # Features
//!
//! | feature | adds |
//! |---|---|
//! | `tls` | mutual TLS between nodes: `tls` of the builder, and the module `tls` |
//! | `prometheus` | `metrics` of a replica, for `prometheus-client` |
//! | `redb` | the module `redb`: a state on disk that needs only `apply`, and its `view` for any thread |
//! | `postgres` | the module `postgres`: PostgreSQL as a [`Resource`] |
//! | `backup` | `backup` of a replica, and `restore` of its builder; the command line needs no feature |
//! | `http` | the setting `http`: a status page, `/metrics` and the probes |
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod cluster;
mod engines;
#[cfg(any(doc, doctest))]
pub mod guide;
pub mod node;
#[cfg(feature = "postgres")]
pub mod postgres;
pub mod replica;
mod runtime;
mod wall_clock;
mod wrapper;

pub use engines::{Fleet, Mutex, Quota, Registers, Sagas, Shards, ShardsClient, SharedCounter, Transactions};
#[doc(no_inline)]
pub use quorate;
#[cfg(feature = "backup")]
pub use quorate_node::backup;
pub use quorate_node::prelude::*;
#[cfg(feature = "redb")]
pub use quorate_node::replica::redb;
pub use quorate_node::replica::{ClientHandle, LockGuard, ReplicaHandle, Watch};
pub use quorate_node::services::{self, sagas};
pub use quorate_node::shards;
#[cfg(feature = "tls")]
pub use quorate_node::tls;
#[doc(inline)]
pub use replica::{Client, Replica};
pub use runtime::Tokio;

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
