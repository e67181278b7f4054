//! Placement: consistent hashing of keys to nodes, and load balancing of requests.
//!
//! - [`Ring`]: consistent hashing (Karger and others, 1997) with virtual nodes and weights. When a node joins
//!   or leaves, only its own keys move; [`Ring::joined`], [`Ring::leaving`] and [`Ring::moves`] return their
//!   ranges.
//! - [`BoundedRing`]: consistent hashing with bounded loads (Mirrokni, Thorup, Zadimoghaddam, 2016).
//! - [`Rendezvous`]: rendezvous hashing with weights (Thaler, Ravishankar, 1998), without a table.
//! - [`Partition`]: jump consistent hashing to numbered partitions (Lamping, Veach, 2014).
//! - [`Balancer`]: load balancing at random, round robin, by weight, by load or by latency. It ejects nodes
//!   whose requests fail.
//!
//! # What it promises
//!
//! A key has the same owner on every host, in every language and in every version:
//! `docs/protocols/reference/placement-hashes.md` has the algorithm and test vectors. The order in which
//! nodes were added does not matter. All collections are bounded, and allocate only if their
//! [`Space`](crate::Space) is on the heap.
//!
//! # What it leaves out
//!
//! Placement provides no agreement on the set of nodes. Clients that see different nodes place keys
//! differently, so a cluster that needs one answer has to replicate the list of nodes. The hash has no
//! secret, so a client that chooses keys can choose their owner.

mod balancer;
mod bounded;
mod hash;
mod moves;
mod partition;
mod rendezvous;
mod ring;
#[cfg(feature = "alloc")]
pub mod shards;

pub use balancer::{Balancer, Policy};
pub use bounded::BoundedRing;
pub use hash::hash;
pub use moves::{Move, Moves};
pub use partition::Partition;
pub use rendezvous::Rendezvous;
pub use ring::Ring;

use crate::NodeId;
use core::fmt::Debug;

/// Node, shard or other target of a placement. Targets with the same number are the same.
///
/// For targets with names, use the [`hash`] of the name.
pub trait PlacementTarget: Copy + Debug {
    /// Number that identifies the target on all hosts.
    fn number(self) -> u64;
}

impl PlacementTarget for NodeId {
    fn number(self) -> u64 {
        self.get()
    }
}

impl PlacementTarget for u64 {
    fn number(self) -> u64 {
        self
    }
}

/// Reason why a ring or a balancer rejected a change. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Refusal<N> {
    /// A ring needs at least one node.
    NoNodes,
    /// The last node of a ring cannot be removed.
    LastNode(N),
    /// A weight is at least 1.
    ZeroWeight(N),
    /// The node exists already.
    AlreadyPresent(N),
    /// The node does not exist.
    NotFound(N),
    /// The collection has no capacity for another node.
    TooManyNodes(N),
    /// The ring has no capacity for the points of the node.
    TooManyPoints {
        /// Node that was added or changed.
        node: N,
        /// Number of points that the node needs.
        weight: u32,
    },
}
