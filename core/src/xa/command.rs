//! The commands of the coordinator, and its replies.

use super::{Decision, MAX_KEY_BYTES, MAX_WRITE_BYTES};
use crate::{ClusterId, NodeId, TxId};
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use core::fmt;
use serde::{Deserialize, Serialize};

/// The limit for each part of a [`Failure`].
const MAX_FAILURE_BYTES: usize = 512;

/// A command of the [`Coordinator`](super::Coordinator). Each may come late or twice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Makes an incarnation the participant of the resource at an address, which then takes transactions.
    Register(Incarnation, String, Limits),
    /// Asks the resources to prepare a transaction.
    Begin(Begin),
    /// Passes on the news of a participant. It has no effect unless the incarnation is registered.
    Report(Incarnation, Vec<(TxId, Report)>),
    /// Keeps new transactions from the resource of an incarnation, until that registers again.
    Close(Incarnation),
    /// Decides a transaction for an operator, and gives up the branches that cannot follow: the mixed ones,
    /// and those of resources at these addresses, which have left the cluster.
    Resolve(TxId, Decision, Vec<String>),
}

/// One process, while its node has one ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incarnation {
    /// The cluster of the node.
    pub cluster: ClusterId,
    /// The node. It keeps its resource when it moves to another address.
    pub node: NodeId,
    /// A random number that the process has drawn at its start.
    pub process: u64,
}

/// How much the coordinator holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// The transactions that this resource prepares at a time. It takes as many unfinished ones for each
    /// node.
    pub branches: u32,
    /// The finished transactions with a key that it remembers, and as many without one. The largest number of
    /// any resource counts.
    pub outcomes: u32,
}

/// A new transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Begin {
    /// Unique among all clusters that ever use these resources.
    pub tx: TxId,
    /// The caller's name for these writes.
    pub key: Option<String>,
    /// The aborted transaction with this key, from [`Rejection::Aborted`].
    pub repeats: Option<TxId>,
    /// The address of each resource with its encoded write, in the order of the addresses.
    pub writes: Vec<(String, Bytes)>,
}

/// A participant's news about a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    /// The resource votes yes.
    Prepared,
    /// It votes no, or takes back its yes.
    Refused(Failure),
    /// It has applied the decision, or does not have a transaction in doubt.
    Ended,
    /// It has lost the transaction, or has ended it against the decision.
    Mixed,
    /// It has prepared a transaction for which it has no branch: an *orphan*.
    Found,
    /// The votes take too long. Any participant may say so.
    Overdue,
}

/// The error of a resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    message: String,
    value: Option<Bytes>,
}

/// After a [`Begin`], the transaction that stands for it: the new one, or an earlier one with its key.
pub type Reply = Result<Option<TxId>, Rejection>;

/// The reason why a command has had no effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rejection {
    /// The transaction has no write or two for one address, or is too large.
    Invalid,
    /// This transaction has the key, and other writes.
    KeyConflict(TxId),
    /// This transaction has the key, and was aborted. Name it in [`Begin::repeats`].
    Aborted(TxId),
    /// No resource at this address takes transactions.
    Unavailable(String),
    /// The resource at this address has reached [`Limits::branches`].
    Busy(String),
    /// The coordinator has no record of the transaction.
    Unknown,
    /// The transaction has the other decision.
    Decided,
    /// The transaction cannot commit before its votes are in.
    Undecided,
    /// All places for resources are taken by ones with unfinished transactions.
    Full,
}

impl Begin {
    /// Checks the limits that do not depend on the coordinator.
    ///
    /// # Errors
    /// [`Rejection::Invalid`].
    pub fn check(&self) -> Result<(), Rejection> {
        let is_valid = !self.writes.is_empty()
            && self.writes.is_sorted_by(|(one, _), (next, _)| one < next)
            && self.writes.iter().all(|(_, write)| write.len() <= MAX_WRITE_BYTES)
            && self.key.as_ref().is_none_or(|key| key.len() <= MAX_KEY_BYTES);
        if is_valid { Ok(()) } else { Err(Rejection::Invalid) }
    }
}

impl Failure {
    /// Keeps the first 512 bytes of the message, and an encoded value of up to that size.
    pub fn new(message: &str, value: Option<Bytes>) -> Self {
        let start = (0..=MAX_FAILURE_BYTES.min(message.len())).rev().find_map(|end| message.get(..end));
        let value = value.filter(|value| value.len() <= MAX_FAILURE_BYTES);
        Self { message: start.unwrap_or_default().into(), value }
    }

    /// The error for people.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// The error for programs, if the resource has given one.
    pub fn value(&self) -> Option<&[u8]> {
        self.value.as_deref()
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Invalid => write!(
                f,
                "the transaction is not valid: give it one write of up to {MAX_WRITE_BYTES} bytes for each \
                 of its addresses, and a key of up to {MAX_KEY_BYTES} bytes"
            ),
            Self::KeyConflict(tx) => {
                write!(
                    f,
                    "the key belongs to transaction {tx}, which has other writes: see its `outcome`, and \
                     give each order its own key"
                )
            }
            Self::Aborted(tx) => write!(f, "transaction {tx} with this key was aborted: repeat it"),
            Self::Unavailable(at) => write!(f, "{at} takes no transactions: check that this node runs"),
            Self::Busy(at) => write!(
                f,
                "{at} has too many unfinished transactions: send fewer, check its resource, and resolve \
                 those in doubt"
            ),
            Self::Unknown => f.write_str("the transaction is not known: check its ID"),
            Self::Decided => f.write_str("the transaction has the other decision, which is final"),
            Self::Undecided => {
                f.write_str("some resource has not prepared the transaction: wait, or abort it")
            }
            Self::Full => f.write_str("former members have unfinished transactions: resolve those"),
        }
    }
}
