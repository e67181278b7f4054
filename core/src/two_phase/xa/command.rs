//! The commands of the coordinator, and its replies.

use super::{Decision, MAX_KEY_BYTES, MAX_WRITE_BYTES};
use crate::{ClusterId, CommandIndex, NodeId, TxId};
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use core::fmt;
use serde::{Deserialize, Serialize};

/// The limit for each part of a [`Failure`].
#[doc(hidden)]
pub const MAX_FAILURE_BYTES: usize = 512;

/// A command of the [`Coordinator`](super::Coordinator). Each command may arrive late or twice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Command {
    /// Registers an incarnation as the participant of the resource at an address. The resource then accepts
    /// transactions.
    Register(Incarnation, String, Limits),
    /// Asks the resources to prepare a transaction.
    Begin(Begin),
    /// Delivers the reports of a participant. They have no effect unless the incarnation is registered.
    Report(Incarnation, Vec<(TxId, Report)>),
    /// Stops new transactions at the resource of an incarnation, until the incarnation registers again.
    Close(Incarnation),
    /// Decides a transaction on behalf of an operator, and abandons the branches that cannot apply the
    /// decision. The abandoned branches are those that were lost or contradicted the decision (*mixed*), and
    /// the branches at the given addresses, whose nodes have left the cluster.
    Resolve(TxId, Decision, Vec<String>),
    /// Asks for a *mark*, which the coordinator forgets before each key that is first used after this
    /// command. The reply has the mark as the number of an ID.
    Mark,
    /// As `Begin`, but a key that is not known begins a transaction only while this mark is known. Otherwise
    /// the reply is [`Rejection::Unknown`].
    BeginSince(Begin, CommandIndex),
}

/// One run of a process under one node ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incarnation {
    /// The cluster of the node.
    pub cluster: ClusterId,
    /// The ID of the node. A node keeps its resource when it moves to another address.
    pub node: NodeId,
    /// A random number that the process has drawn at its start.
    pub process: u64,
}

/// Limits on the transactions that the coordinator holds for a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// The number of transactions that this resource prepares at a time. The coordinator accepts this many
    /// unfinished transactions for the resource, times the number of resources.
    pub branches: u32,
    /// The number of finished transactions with a key that the coordinator remembers. The coordinator
    /// remembers the same number of transactions without a key. The largest value among all resources
    /// applies.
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

/// A participant's report about a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    /// The resource votes yes.
    Prepared,
    /// The resource votes no, or withdraws its yes.
    Refused(Failure),
    /// The resource has applied the decision, or does not have a transaction that is in doubt.
    Ended,
    /// The resource has lost the transaction, or has ended it against the decision.
    Mixed,
    /// The resource has prepared a transaction that the coordinator does not list for this resource: an
    /// *orphan*.
    Found,
    /// The transaction's votes have not arrived within the timeout. Any participant may report this.
    Overdue,
}

/// The error of a resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    message: String,
    value: Option<Bytes>,
}

/// The reply to a command. For a [`Begin`], it names the transaction that carries the writes: the new one, or
/// an earlier one with the same key.
pub type Reply = Result<Option<TxId>, Rejection>;

/// The reason why a command has had no effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Rejection {
    /// The transaction has no write, has two writes for one address, or is too large.
    Invalid,
    /// The key belongs to this transaction, whose writes are different.
    KeyConflict(TxId),
    /// The key belongs to this transaction, which was aborted. To retry, name it in [`Begin::repeats`].
    Aborted(TxId),
    /// No resource at this address accepts transactions.
    Unavailable(String),
    /// The resource at this address has reached [`Limits::branches`].
    Busy(String),
    /// The coordinator has no record of the transaction, or of the mark.
    Unknown,
    /// The transaction was already decided the other way.
    Decided,
    /// The transaction cannot commit before its votes are in.
    Undecided,
    /// The coordinator has reached its limit of resources, and each of them has unfinished transactions.
    Full,
}

impl Begin {
    /// Checks the limits that do not depend on the coordinator.
    ///
    /// # Errors
    /// [`Rejection::Invalid`].
    pub fn check(&self) -> Result<(), Rejection> {
        let is_valid = !self.writes.is_empty()
            && self.writes.is_sorted_by(|(address, _), (next_address, _)| address < next_address)
            && self.writes.iter().all(|(_, write)| write.len() <= MAX_WRITE_BYTES)
            && self.key.as_ref().is_none_or(|key| key.len() <= MAX_KEY_BYTES);
        if is_valid { Ok(()) } else { Err(Rejection::Invalid) }
    }
}

impl Failure {
    /// Truncates the message to 512 bytes. Drops the encoded value if it is longer than that.
    pub fn new(message: &str, value: Option<Bytes>) -> Self {
        // The message is cut at a character boundary.
        let truncated = (0..=MAX_FAILURE_BYTES.min(message.len())).rev().find_map(|end| message.get(..end));
        let value = value.filter(|value| value.len() <= MAX_FAILURE_BYTES);
        Self { message: truncated.unwrap_or_default().into(), value }
    }

    /// The text of the error, for an operator.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// The encoded error value, if the resource has given one.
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
            Self::Unavailable(at) => write!(f, "{at} refuses transactions: check that this node runs"),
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
