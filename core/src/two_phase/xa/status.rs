//! The outcome of a transaction, and the progress of its resources.

use super::{Decision, Failure};
use crate::TxId;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// The coordinator's view of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The ID under which the resources prepare the transaction.
    pub id: TxId,
    /// The caller's key.
    pub key: Option<String>,
    /// The decision, if there is one.
    pub outcome: Outcome,
    /// The time since the transaction began, or since it was found if its record was lost. The value depends
    /// on the wall clocks of two nodes.
    pub age: Duration,
    /// The addresses of the resources that have not applied the decision yet.
    pub pending: Vec<String>,
    /// The addresses of the resources that have lost the transaction, or have ended it against the decision
    /// (*heuristic mixed* in XA). Their data need a repair.
    pub mixed: Vec<String>,
}

/// The result of a transaction so far.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Some resource has not voted yet.
    Undecided,
    /// The log that may have decided the transaction is lost, in whole or in part. Only an operator can
    /// decide now.
    InDoubt,
    /// All resources apply the transaction.
    Committed,
    /// No resource applies the transaction.
    Aborted(Abort),
}

/// The reason for an abort. Resources are named by their addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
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

impl Outcome {
    /// `undecided`, `in doubt`, `committed` or `aborted`.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Undecided => "undecided",
            Self::InDoubt => "in doubt",
            Self::Committed => "committed",
            Self::Aborted(_) => "aborted",
        }
    }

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
        let outcome = self.outcome.name();
        write!(f, "{}: {outcome}, {} s old", self.id, self.age.as_secs())?;
        if let Some(key) = &self.key {
            write!(f, ", key {key:?}")?;
        }
        for address in &self.pending {
            write!(f, ", pending at {address}")?;
        }
        for address in &self.mixed {
            write!(f, ", lost or contradicted at {address}")?;
        }
        Ok(())
    }
}
