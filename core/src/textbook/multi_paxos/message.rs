//! Messages between nodes, and records.

use crate::paxos::synod::{Ballot, Conflict};
use crate::{Batch, Index, StoreOwner};

/// An entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Entry<C> {
    /// The ballot at which the command was accepted.
    pub ballot: Ballot,
    /// The proposed command. Until it is chosen, a leader with a higher ballot may replace it.
    pub command: C,
}

/// A message between two nodes.
#[derive(Debug)]
pub enum Message<'a, C> {
    /// Phase 1, for all entries of the log.
    Prepare {
        /// The ballot of the candidate.
        ballot: Ballot,
        /// The candidate needs the entries after this one.
        after: Index,
    },
    /// The sender accepts nothing below the ballot.
    Promise {
        /// The ballot of the candidate.
        ballot: Ballot,
        /// The index before the first of `entries`.
        after: Index,
        /// Entries that the sender has accepted.
        entries: Batch<'a, Entry<C>>,
        /// The last entry of the sender.
        last: Index,
    },
    /// Phase 2, and heartbeat.
    Accept {
        /// The ballot of the leader.
        ballot: Ballot,
        /// The index before the first of `entries`.
        after: Index,
        /// The entries to accept.
        entries: Batch<'a, Entry<C>>,
        /// Up to this index, all entries are chosen.
        chosen: Index,
    },
    /// The sender has accepted all entries of the leader up to `through`.
    Accepted {
        /// The ballot of the leader.
        ballot: Ballot,
        /// Index of the last accepted entry.
        through: Index,
    },
    /// The sender has promised a higher ballot.
    Conflict(Conflict),
}

/// A record: the state of the node, and the entries that it has accepted since the previous one.
#[derive(Debug)]
pub struct Record<'a, C> {
    /// The settings of this node.
    pub owner: StoreOwner,
    /// The highest promised ballot. One promise covers all entries.
    pub promised: Ballot,
    /// Up to this index, all entries are chosen.
    pub chosen: Index,
    /// The index before the first of `entries`.
    pub after: Index,
    /// Accepted entries.
    pub entries: Batch<'a, Entry<C>>,
    /// True if the record contains the whole log, so that earlier records are obsolete.
    pub is_checkpoint: bool,
}
