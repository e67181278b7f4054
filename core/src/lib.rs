//! Protocol engines without I/O: Raft, locks, two-phase commit and others, for servers and microcontrollers.
//!
//! Each protocol is a [`Machine`]: it takes events and returns actions. It has no clock, socket, file or
//! thread. So the same code runs under tokio, on a radio, and in a simulated network that reproduces each
//! failure from its seed.
//!
//! # Start here
//!
//! To replicate a state of your own, implement [`State`], and run it with `Replica` of `quorate-tokio` or
//! `quorate-threads`. A `Replica` stores the state, connects the nodes, and lets nodes join and heal.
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
//! To run an engine in a loop of your own, start from `driver` (feature `alloc`). It handles records,
//! snapshots and restarts for any machine, and leaves you the clock, the network and the files.
//! `docs/core/tutorial.md` leads from one thread to UDP sockets.
//!
//! # Modules
//!
//! ## Consensus
//!
//! - [`raft`]: consensus on a log of commands.
//! - [`replicated`]: a deterministic [`Application`] on that log, with sessions and linearizable reads.
//! - [`cluster`]: how a cluster bootstraps, grows, heals and is upgraded, and which node has lost data.
//! - `exactly_once` (feature `alloc`): clients outside a cluster, and the sequencer that deduplicates and
//!   numbers their commands.
//!
//! ## Locks and commit
//!
//! - [`lock_service`]: an application with leases, locks, wait queues and fencing tokens.
//! - [`two_phase`]: two-phase commit across nodes, with [locks on keys](two_phase::key_locks). Its module
//!   `xa` (feature `alloc`) commits across databases, with a replicated coordinator.
//!
//! ## Other protocols
//!
//! - [`paxos`]: registers and locks without a leader.
//! - [`saga`]: an application that completes or undoes work in several steps, and work queues.
//! - [`placement`]: consistent hashing and load balancing. Its module `shards` (feature `alloc`) assigns the
//!   clusters of a partitioned state to hosts.
//! - [`swim`]: the running members of a fleet, and a [failure detector](swim::failure_detector).
//! - [`crdt`]: counters, quotas and sets that nodes change without agreement.
//! - [`textbook`]: Ricart-Agrawala, Multi-Paxos, Paxos Commit, three-phase commit and elections, for study.
//!
//! ## Running a machine
//!
//! - [`machine`]: [the contract](#the-contract) between a protocol and its driver. `quorate-tokio` and
//!   `quorate-threads` run a [`DurableMachine`] on servers, `quorate-radio` on microcontrollers, and
//!   `quorate-sim` in a simulation.
//! - `driver` (feature `alloc`): runs any machine in your own loop, with a blocking or an async store.
//! - [`codec`]: the encoding of frames, messages and records.
//! - [`space`]: collections with a fixed capacity, inline or on the heap.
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
//! Without features, the crate needs no allocator. `alloc` adds collections on the heap, and the machines
//! that depend on them. It does not change the behaviour of existing items.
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

pub use application::{Application, EntryMeta, LimitsHash, Timestamp};
pub use base::wall_time::WallTime;
pub use batch::Batch;
pub use bounded::Bounded;
pub use cluster_config::ClusterConfig;
pub use command::Command;
pub use durable_machine::{DurableMachine, Unrestored};
pub use id::{ClusterId, CommandIndex, GroupId, Index, NodeId, Position, Term, TxId, TxTimestamp};
pub use machine::durable::{Pending, Receipt, Write};
#[cfg(feature = "alloc")]
pub use machine::event::{Event, EventError};
pub use machine::hosted_machine::{HostedMachine, Lane, Membership};
pub use machine::owner::StoreOwner;
#[cfg(feature = "alloc")]
pub use machine::snapshot::{Frozen, FrozenDigest, FrozenSnapshot};
pub use machine::snapshot::{Snapshot, SnapshotId, SnapshotRequest, SnapshotResult};
pub use machine::store::{RecordKind, Records, RestoreError, Retained, StoredState};
#[doc(inline)]
pub use machine::{Input, Machine, Output, OutputOf, Refusal, SplitPoll};
pub use raft::Raft;
pub use replicated::Replicated;
pub use rng::Rng;
pub use space::Space;
pub use state::State;
pub use time::Instant;
