//! The events of a participant for its application.

use crate::{TxId, TxTimestamp};

/// Event for the application of a participant.
#[derive(Debug)]
pub enum Event<'a, W> {
    /// A restored transaction: lock its keys again. These events come before all others.
    ReacquireLocks {
        /// A transaction that was prepared before the restart.
        tx: TxId,
        /// Priority in a conflict over locks: the older transaction wins (wound-wait).
        timestamp: TxTimestamp,
        /// The part of the transaction for this node.
        write_set: &'a W,
    },
    /// All restored transactions have been reported. The application may serve other requests now.
    Recovered,
    /// Lock the keys and prepare the write set, then vote with
    /// [`VotePrepared`](super::Request::VotePrepared), [`VoteReadOnly`](super::Request::VoteReadOnly) or
    /// [`VoteAbort`](super::Request::VoteAbort). The application may vote later, and the transaction may
    /// abort before the vote.
    Prepare {
        /// The vote names this ID.
        tx: TxId,
        /// Priority in a conflict over locks: the older transaction wins (wound-wait).
        timestamp: TxTimestamp,
        /// The part of the transaction for this node.
        write_set: &'a W,
    },
    /// Apply the decision and release the locks. A commit must be confirmed with
    /// [`Acknowledge`](super::Request::Acknowledge). A read-only participant always gets an abort, because it
    /// has nothing to apply.
    Decision {
        /// The decided transaction. The event may be repeated after a crash, so apply each ID only once.
        tx: TxId,
        /// True for commit, false for abort.
        commit: bool,
        /// The part of the transaction for this node.
        write_set: &'a W,
    },
    /// The coordinator's decision contradicts the heuristic one.
    HeuristicMixed {
        /// The transaction whose data need a repair.
        tx: TxId,
        /// The operator's decision.
        heuristic_commit: bool,
    },
}

/// An [`Event`] with a copy of its write set, so that it can outlive the borrow of the node.
#[derive(Debug)]
#[expect(missing_docs, reason = "`Event` describes the fields")]
pub enum OwnedEvent<W> {
    /// See [`Event::ReacquireLocks`].
    ReacquireLocks { tx: TxId, timestamp: TxTimestamp, write_set: W },
    /// See [`Event::Recovered`].
    Recovered,
    /// See [`Event::Prepare`].
    Prepare { tx: TxId, timestamp: TxTimestamp, write_set: W },
    /// See [`Event::Decision`].
    Decision { tx: TxId, commit: bool, write_set: W },
    /// See [`Event::HeuristicMixed`].
    HeuristicMixed { tx: TxId, heuristic_commit: bool },
}

impl<W: Clone> From<Event<'_, W>> for OwnedEvent<W> {
    fn from(event: Event<'_, W>) -> Self {
        match event {
            Event::ReacquireLocks { tx, timestamp, write_set } => {
                Self::ReacquireLocks { tx, timestamp, write_set: write_set.clone() }
            }
            Event::Recovered => Self::Recovered,
            Event::Prepare { tx, timestamp, write_set } => {
                Self::Prepare { tx, timestamp, write_set: write_set.clone() }
            }
            Event::Decision { tx, commit, write_set } => {
                Self::Decision { tx, commit, write_set: write_set.clone() }
            }
            Event::HeuristicMixed { tx, heuristic_commit } => Self::HeuristicMixed { tx, heuristic_commit },
        }
    }
}
