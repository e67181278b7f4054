//! Requests, events and messages.

use super::State;
use crate::TxId;
use serde::{Deserialize, Serialize};

/// Request of the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// Begins a transaction, in which this node votes yes.
    Begin,
    /// Answers [`Event::Prepare`]. After a yes, the application must be able to commit.
    Vote {
        /// The transaction that the `Prepare` event named.
        tx: TxId,
        /// True for yes.
        commit: bool,
    },
}

/// A refused request, unchanged, and the reason.
pub type Refusal = crate::Refusal<Request, Reason>;

/// Why a request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// Some node does not know the decision on this node's last transaction: retry later, or repair the
    /// silent node.
    Busy,
    /// The transaction does not wait for this vote. It may have been aborted.
    NotVoting,
}

/// Message about a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// A message about an earlier transaction of this coordinator is dropped.
    pub tx: TxId,
    /// The request or the answer.
    pub body: Body,
}

/// Contents of a message. The receiver answers with `State`, unless the message is itself a `State`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// First phase: vote.
    Prepare,
    /// Asks for the state.
    StateRequest,
    /// Second phase: all nodes have voted yes.
    PreCommit,
    /// Third phase: the decision.
    Decision {
        /// True for commit.
        commit: bool,
    },
    /// State of the sender.
    State(State),
}

/// Event for the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// Another node has begun a transaction: answer with [`Request::Vote`].
    Prepare(TxId),
    /// A transaction was decided. The event is repeated after a restart. An abort may be the first event that
    /// the application gets about a transaction.
    Decided {
        /// The latest transaction of its coordinator.
        tx: TxId,
        /// True for commit.
        commit: bool,
    },
}
