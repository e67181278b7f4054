//! Sans-I/O Raft, distributed locks and two-phase commit, for servers and microcontrollers (`no_std`).
//!
//! Each protocol is a deterministic state machine, a [`Machine`]: it takes events and returns actions. It has
//! no clock, socket, file or thread. So the same code runs on tokio, over a radio, and in a simulator that
//! reproduces each failure from its seed.
//!
//! # Start here
//!
//! To replicate a state of your own, implement [`State`]. `quorate-tokio`, `quorate-threads` and
//! `quorate-embassy` run it with storage and a network. Each re-exports the trait, so add only that crate.
//!
//! ```
//! use quorate::{EntryMeta, State};
//!
//! /// The highest bid of an auction.
//! #[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
//! struct Auction(u32);
//!
//! impl State for Auction {
//!     type Command = u32;
//!     type Reply = bool;
//!
//!     /// Every node applies the same bids in the same order.
//!     fn apply(&mut self, _: EntryMeta, bid: &u32) -> bool {
//!         let is_highest = *bid > self.0;
//!         self.0 = self.0.max(*bid);
//!         is_highest
//!     }
//! }
//! assert!(Auction(90).apply(EntryMeta::default(), &100));
//! ```
//!
//! To run a protocol in your own event loop, add this crate with the feature `alloc`, and start from the
//! module `driver`. It handles the log, snapshots and restarts, and leaves you the clock, the network and the
//! files. `docs/core/tutorial.md` in the repository leads from one thread to UDP sockets.
//!
//! # The main protocols
//!
//! - **Raft.** [`raft`] has leader election, log replication, snapshots and membership changes.
//!   [`replicated`] runs a state machine on that log, with exactly-once commands and linearizable reads.
//! - **Locks.** [`lock_service`] is such a state machine, with leases, wait queues and fencing tokens.
//! - **Two-phase commit.** [`two_phase`] commits across nodes, with [locks on keys](two_phase::key_locks).
//!   Its module `xa` commits across databases, with a replicated coordinator.
//!
//! # Running a protocol
//!
//! - [`machine`]: [the contract](#the-contract) between a protocol and its driver.
//! - `driver`: runs any [`DurableMachine`] in your own loop, with a blocking or an async store.
//! - [`cluster`]: bootstrap, joining, recovery of a lost node, and rolling upgrades.
//! - `exactly_once`: sessions of clients outside the cluster, and the deduplication of their commands.
//! - [`codec`]: the encoding of frames, messages and records.
//! - [`space`]: collections with a fixed capacity, inline or on the heap.
//!
//! # Other protocols
//!
//! [`paxos`] has registers and locks without a leader, [`saga`] sagas and work queues, [`swim`] gossip
//! membership and failure detection, [`crdt`] counters, quotas and sets, and [`placement`] consistent hashing
//! and the map of shards to hosts. [`textbook`] has further classic protocols, for study.
//!
//! # The contract
//!
//! The application calls [`request`](Machine::request), which may refuse. The driver reports messages,
//! finished writes and the passing of time to [`handle`](Machine::handle), which accepts them all. The
//! machine returns its actions from [`poll`](Machine::poll) only:
//!
//! - [`Output::Save`]: write a record to disk, then return the [`Receipt`] that its [`Write`] turns into.
//!   Messages that depend on the record do not exist until then, so no driver can send them too early
//!   ([`machine::durable`]).
//! - [`Output::Send`]: send a message to a peer. The network may lose it.
//! - [`Output::Snapshot`]: write or read a snapshot, and return the result ([`DurableMachine`]).
//! - [`Output::Event`]: inform the application.
//!
//! A cluster of three nodes, driven by hand. It commits one command, so it needs neither a disk nor
//! snapshots:
//!
//! ```
//! use core::cell::RefCell;
//! use quorate::raft::{Config, Request};
//! use quorate::{Input, Instant, Machine, NodeId, Output, Raft, fixed_space};
//!
//! /// A sum of numbers on three nodes, with up to 64 entries in memory and no allocator.
//! type Node = Raft<u32, fixed_space! { nodes: 3, log_entries: 64 }, u32>;
//!
//! let ids = [1, 2, 3].map(NodeId::new);
//! // The ID is a good seed only because no node restarts here. A real node needs a new seed at each start.
//! let start = |id: NodeId| Node::new(Config::new(id, &ids), id.get(), Instant::default());
//! let nodes = ids.map(|id| (id, RefCell::new(start(id).expect("valid settings"))));
//! let mut is_proposed = false;
//! let mut sums = [0; 3];
//!
//! while sums.contains(&0) {
//!     // Sleep until the first node has something to do.
//!     let now = nodes.iter().filter_map(|(_, node)| node.borrow().deadline()).min().expect("a timeout");
//!     for (_, node) in &nodes {
//!         node.borrow_mut().handle(now, Input::Wake); // has no effect before the deadline
//!         // Only the leader accepts a command.
//!         if !is_proposed {
//!             is_proposed = node.borrow_mut().request(now, Request::Propose(42)).is_ok();
//!         }
//!     }
//!
//!     // Messages cause replies, so each node has several turns.
//!     for (id, node) in nodes.iter().cycle().take(9) {
//!         let mut node = node.borrow_mut();
//!         let sum = &mut sums[id.get() as usize - 1];
//!         while let Some(output) = node.poll() {
//!             match output {
//!                 Output::Save(write) => {
//!                     let receipt = write.commit(|_record| Ok::<_, ()>(())).expect("this disk never fails");
//!                     node.handle(now, Input::Saved(receipt));
//!                 }
//!                 Output::Send { to, message } => {
//!                     let (_, peer) = nodes.iter().find(|(id, _)| *id == to).expect("a known node");
//!                     peer.borrow_mut().handle(now, Input::Message { from: *id, message });
//!                 }
//!                 Output::Snapshot(_) => unreachable!("this log is never compacted"),
//!                 Output::Event(event) => event.apply_to(sum, |sum, _, number| *sum += number),
//!             }
//!         }
//!     }
//! }
//! assert_eq!(sums, [42; 3]);
//! ```
//!
//! # Features
//!
//! Without features, the crate needs no allocator. `alloc` adds collections on the heap, and the modules
//! `driver`, `exactly_once`, `two_phase::xa` and `placement::shards`. It changes no behaviour.
//!
//! # Compatibility
//!
//! Items that this reference hides serve the project's other crates, and any release may change them.
#![no_std]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]
#![cfg_attr(
    not(test),
    deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing, clippy::panic)
)]

#[cfg(feature = "alloc")]
extern crate alloc;
#[cfg(test)]
extern crate std;

mod base;
pub mod cluster;
pub mod crdt;
#[cfg(feature = "alloc")]
pub mod driver;
#[cfg(feature = "alloc")]
pub mod exactly_once;
pub mod lock_service;
pub mod machine;
pub mod paxos;
pub mod placement;
pub mod raft;
pub mod replicated;
pub mod saga;
pub mod swim;
pub mod textbook;
pub mod two_phase;

use base::{batch, command, id, rng, time};
use machine::{application, bounded, cluster_config, durable_machine, state};

#[doc(inline)]
pub use base::{codec, space};
#[doc(inline)]
pub use codec::since::Since;

pub use application::{Application, EntryMeta, LimitsHash, Timestamp};
pub use base::wall_time::WallTime;
pub use batch::Batch;
pub use bounded::Bounded;
pub use cluster_config::ClusterConfig;
pub use command::Command;
pub use durable_machine::{DurableMachine, Unrestored};
pub use id::{ClusterId, CommandIndex, GroupId, Index, NodeId, Position, Term, TxId, TxTimestamp};
#[doc(hidden)]
pub use machine::SplitPoll;
pub use machine::durable::{Pending, Receipt, Write};
#[cfg(feature = "alloc")]
pub use machine::event::{Event, EventError};
pub use machine::hosted_machine::{HostedMachine, Lane, Membership};
pub use machine::owner::StoreOwner;
#[cfg(feature = "alloc")]
pub use machine::snapshot::{Frozen, FrozenDigest, FrozenSnapshot};
pub use machine::snapshot::{Snapshot, SnapshotId, SnapshotRequest, SnapshotResult};
pub use machine::store::{RecordKind, Records, RestoreError, Retained, StoredState};
pub use machine::submit::Submit;
#[doc(inline)]
pub use machine::{Input, Machine, Output, Refusal};
#[doc(no_inline)]
pub use machine::{OutputOf, OwnedEvents};
pub use raft::Raft;
pub use replicated::Replicated;
pub use rng::Rng;
pub use space::Space;
pub use state::State;
pub use time::Instant;

#[cfg(all(doctest, feature = "alloc"))]
#[doc = include_str!("../README.md")]
struct Readme;
