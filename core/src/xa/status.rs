//! The outcome of a transaction, and how far its resources have come.

use super::Failure;
use crate::TxId;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// A transaction, as the coordinator has it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The ID under which the resources prepare it.
    pub id: TxId,
    /// The caller's key.
    pub key: Option<String>,
    /// Its decision, if it has one.
    pub outcome: Outcome,
    /// The time since it began, or since it was found if its record was lost. It depends on the time of day
    /// at two nodes.
    pub age: Duration,
    /// The addresses of the resources that have not applied the decision yet.
    pub pending: Vec<String>,
    /// The addresses of the resources that have lost it, or have ended it against the decision (*heuristic
    /// mixed* in XA). Their data need a repair.
    pub mixed: Vec<String>,
}

/// The result of a transaction so far.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Some resource has not voted yet.
    Undecided,
    /// The log that may have decided it is lost, in whole or in part. Only an operator can decide it.
    InDoubt,
    /// All resources apply it.
    Committed,
    /// No resource applies it.
    Aborted(Abort),
}

/// The reason for an abort. Resources are named by their addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Abort {
    /// A resource has returned an error.
    Refused(String, Failure),
    /// A resource has not voted in time.
    TimedOut(String),
    /// The node of a resource has restarted before its vote.
    Restarted(String),
    /// An operator has decided so.
    Resolved,
}

/// The end of a prepared transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Decision {
    /// Applies its writes.
    Commit,
    /// Discards them.
    Abort,
}

impl Outcome {
    /// The decision, if there is one.
    pub const fn decision(&self) -> Option<Decision> {
        match self {
            Self::Undecided | Self::InDoubt => None,
            Self::Committed => Some(Decision::Commit),
            Self::Aborted(_) => Some(Decision::Abort),
        }
    }
}

impl fmt::Display for Abort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(at, failure) => {
                write!(f, "the resource at {at} cannot prepare it: {}", failure.message())
            }
            Self::TimedOut(at) => write!(f, "{at} has not voted in time: check that node and its resource"),
            Self::Restarted(at) => write!(f, "{at} has restarted before its vote: repeat the transaction"),
            Self::Resolved => f.write_str("an operator has decided so"),
        }
    }
}

/// One line for an operator.
impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let outcome = match self.outcome {
            Outcome::Undecided => "undecided",
            Outcome::InDoubt => "in doubt",
            Outcome::Committed => "committed",
            Outcome::Aborted(_) => "aborted",
        };
        write!(f, "{}: {outcome}, {} s old", self.id, self.age.as_secs())?;
        self.key.iter().try_for_each(|key| write!(f, ", key {key:?}"))?;
        self.pending.iter().try_for_each(|at| write!(f, ", pending at {at}"))?;
        self.mixed.iter().try_for_each(|at| write!(f, ", lost or contradicted at {at}"))
    }
}
