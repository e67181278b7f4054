//! Counters, quotas and sets that nodes change without agreement, and that converge when they exchange
//! messages.
//!
//! Sources: M. Shapiro, N. Preguiça, C. Baquero, M. Zawirski, *Conflict-free Replicated Data Types*, SSS
//! 2011; P. S. Almeida, A. Shoker, C. Baquero, *Delta State Replicated Data Types*, JPDC 111, 2018; V.
//! Balegas et al., *Extending Eventually Consistent Cloud Databases for Enforcing Numeric Invariants*, SRDS
//! 2015.
//!
//! - [`PnCounter`] counts up and down.
//! - [`BoundedCounter`] is a quota: it never falls below zero, although each node spends its part alone.
//! - [`OrSet`] is a set without tombstones. If one node adds an element and another removes it, the addition
//!   wins.
//! - [`Replica`] stores a [`Document`] made of these, and exchanges changes with its peers.
//!
//! # Guarantees
//!
//! Nodes that have received the same changes have the same state, in whatever order and however often they
//! received them. After its start, a node never waits for another one. So it does not know what others do at
//! the same time: take unique numbers, locks and money from a [log](crate::raft).
//!
//! # Actors
//!
//! Each change belongs to an [`Actor`], which numbers its changes. An actor may continue after a restart only
//! with all changes that others know of. [`Replica`] stores a change before it sends it, and takes a new
//! incarnation if its store is empty. It then [retires](Totals::retire) the earlier actors of its node in the
//! counters that the document [lists](Document::for_each_counter). `S::PEERS` limits the actors that are not
//! retired. `docs/protocols/reference/counters.md` has the assumptions.

mod counters;
mod documents;
mod replica;
mod set;
mod totals;
mod versions;

pub use counters::{BoundedCounter, Direction, Permissions, PnCounter, SpendError};
pub use documents::{Quota, QuotaCommand};
pub use replica::{Busy, Counters, Document, Event, Message, Record, Replica, Standing};
use serde::{Deserialize, Serialize};
pub use set::OrSet;
pub use totals::{Counter, Totals};
pub use versions::Versions;

use crate::NodeId;
use core::fmt;

/// Writer of changes: a node, from its first start with an empty store on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Actor {
    /// A node has a new actor after each loss of its store.
    pub node: NodeId,
    /// Differs between actors of a node. They retire in this order.
    pub incarnation: u32,
}

/// The table for changes or actors is full. Use a larger one, on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Full;

impl fmt::Display for Full {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the table is full: use a larger one on all nodes")
    }
}

impl core::error::Error for Full {}
