//! Counters, quotas and sets that nodes change without agreement, and that converge when they exchange
//! messages.
//!
//! Sources: M. Shapiro, N. Preguiça, C. Baquero, M. Zawirski, *Conflict-free Replicated Data Types*, SSS
//! 2011; P. S. Almeida, A. Shoker, C. Baquero, *Delta State Replicated Data Types*, JPDC 111, 2018; V.
//! Balegas et al., *Extending Eventually Consistent Cloud Databases for Enforcing Numeric Invariants*, SRDS
//! 2015.
//!
//! - [`PnCounter`] counts up and down.
//! - [`BoundedCounter`] is a quota: it never falls below zero, although each node spends its share without
//!   coordination.
//! - [`OrSet`] is a set without tombstones. If one node adds an element and another removes it, the addition
//!   wins.
//! - [`Peer`] stores a [`Document`] made of these, and exchanges changes with its peers.
//!
//! # Guarantees
//!
//! Nodes that have received the same changes have the same state, in whatever order and however often they
//! received them. Once started, a node never waits for another one, so it cannot know about concurrent
//! changes. Unique numbers, locks and money need a [log](crate::raft) instead.
//!
//! # Actors
//!
//! Each change belongs to an [`Actor`], which numbers its changes. After a restart, an actor may continue
//! only if its store still contains every change that it has sent to other nodes. So [`Peer`] stores a
//! change before it sends it, and starts as a new actor if its store is empty. The replica then
//! [retires](Totals::retire) the earlier actors of its node in the counters that the document
//! [lists](Document::for_each_counter).
//!
//! `S::PEERS` limits the number of actors that are not retired. `docs/protocols/reference/counters.md` lists
//! the assumptions.

mod counters;
mod documents;
mod peer;
mod set;
mod totals;
mod versions;

pub use counters::{BoundedCounter, Direction, Permissions, PnCounter, SpendError};
pub use documents::{Quota, QuotaCommand};
pub use peer::{Busy, Counters, Document, Event, Message, Peer, Record, Standing};
use serde::{Deserialize, Serialize};
pub use set::OrSet;
pub use totals::{Counter, Totals};
pub use versions::Versions;

use crate::NodeId;
use core::fmt;

/// The author of changes: one node, for as long as it keeps its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Actor {
    /// A node has a new actor after each loss of its store.
    pub node: NodeId,
    /// Distinguishes the actors of one node. The actors of a node are retired in the order of their
    /// incarnations.
    pub incarnation: u32,
}

/// The table for changes or actors is full. Use a larger table on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Full;

impl fmt::Display for Full {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the table is full: use a larger one on all nodes")
    }
}

impl core::error::Error for Full {}
