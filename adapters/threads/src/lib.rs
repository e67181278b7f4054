//! Replicated state, locks and two-phase commit on plain threads, without an async runtime.
//!
//! A [`Replica`] is one node of a state that is replicated on several hosts. The replica stores its data,
//! finds its cluster, and recovers from its peers after losing its disk.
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
//! // With `.cluster([..])` in the place of `.alone()`, the node joins the listed nodes.
//! let counter = Replica::<Counter>::at("127.0.0.1:0", directory.path()).alone().start()?;
//! assert_eq!(counter.command(5)?, 5);
//! assert_eq!(counter.read(|counter| counter.0)?, 5);
//! counter.shutdown()?;
//! # Ok(())
//! # }
//! ```
//!
//! The page of [`Replica`] lists the requests, and [`Builder`](replica::Builder) the settings. A
//! [`StateMachine`] may live on disk, and each replica grants [locks](ClientHandle::lock).
//! `docs/library/tutorial.md` and `docs/library/guides/replicas.md` in the repository lead through all of it.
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
//! | `backup` | `backup` of a replica, and `restore` and `recover` of its builder |
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod client;
pub mod node;
pub mod replica;
mod runtime;
pub mod sagas;
pub mod services;
pub mod shards;
pub mod transactions;
mod wait_on_drop;

pub use client::{Client, ClientHandle, LockGuard};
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
