//! The requests of operators, which the command line `quorate` sends to the port of a replica.
//!
//! The lock server accepts the same requests as Redis commands, and answers with the same reports.
//!
//! **Access.** With TLS, a request needs an operator's certificate. Without TLS, only a node that listens on
//! a loopback address serves operators. The address of the caller proves nothing, because a local proxy makes
//! every caller look local. So a node with a transport of its program serves operators only with TLS.
//!
//! **Protocol.** The operator sends `HELLO`. The node sends `WELCOME`, and one answer that accepts or
//! refuses the connection. Then the operator sends one request at a time, and reads its answer.
//! `docs/internals/reference/wire-format.md` describes the bytes.

mod levels;
mod limits;
mod shards;
mod status;
mod verdict;

#[doc(hidden)]
pub use crate::network::operators::{HELLO, WELCOME};
#[doc(inline)]
pub use crate::problem::Health;
#[doc(hidden)]
pub use levels::Levels;
pub use limits::{ClusterLimit, LimitsChange, LimitsReport, TableUsage};
pub use shards::{HostStatus, MoveStatus, ShardStatus, ShardsStatus};
#[doc(hidden)]
pub use status::{
    ClusterReport, LogStatus, MemberReport, NodeMembership, client_address, leadership_name, not_member,
};
pub use verdict::{READ_TIMEOUT, Redundancy, Verdict};

use std::{fmt, io};

use bytes::Bytes;
use quorate::cluster::{Level, Operation};
use quorate::two_phase::xa::{Decision, Outcome};
use quorate::{NodeId, TxId, codec};
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::network::clients::{MAX_RESPONSE_BYTES, append_message, read_frames};
use crate::network::operators::{MAX_REQUEST_BYTES, append_refusal};

/// The most locks in one answer.
#[doc(hidden)]
pub const MAX_LISTED_LOCKS: usize = 1000;
/// The most holders, and the most waiters, that are listed for one lock.
#[doc(hidden)]
pub const MAX_LISTED_REQUESTS: usize = 16;
/// The most transactions or sagas in one answer.
pub(crate) const MAX_LISTED_TRANSACTIONS: usize = 1000;
/// Precedes the name of a saga in a list of transactions, since the name alone could look like an ID.
#[doc(hidden)]
pub const SAGA_PREFIX: &str = "saga:";
/// The refusal of a [`Request::Drain`] by a cluster without shards.
#[doc(hidden)]
pub const NOT_SHARDED: &str = "only `Shards` has hosts to drain: connect to the first port of a host";

/// A request of an operator. Unless it names another [`Answer`], it gets [`Answer::Done`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub enum Request {
    /// Collects an [`Answer::Status`] from all members. Needs no majority.
    Status,
    /// Lists the [`Answer::Members`] that the node knows. Needs no majority.
    Members,
    /// Changes the members. The answer comes when the change is complete.
    Change(Operation),
    /// Asks the leader to hand over to this voter, without waiting for that.
    Transfer(NodeId),
    /// Activates the version and the level of the node's release.
    FinishUpgrade,
    /// Lists the held [`Answer::Locks`] whose names have this prefix.
    Locks(String),
    /// Takes a lock from its holders. [`Answer::Found`] tells whether it was held.
    BreakLock(String),
    /// Lists the [`Answer::Transactions`] that are in doubt or overdue, sagas included. Only the lock
    /// server needs a majority for this.
    Transactions,
    /// Decides a transaction for all its resources. [`Answer::Found`] tells whether it was listed.
    Resolve(TxId, Decision),
    /// As `Resolve`, for the resource of this node only. Needs no majority.
    ResolveHere(TxId, Decision),
    /// Starts a backup. The answer is its first [`Answer::Block`].
    Backup,
    /// Asks for the next [`Answer::Block`] of the connection's backup. [`Answer::Done`] follows the last one.
    NextBlock,
    /// Asks for [`Answer::Shards`]. Any other node than a host of shards answers [`Answer::Done`]. Needs
    /// no majority.
    Shards,
    /// Begins to move all shards off the hosts at these addresses.
    Drain(Vec<String>),
    /// Decides the saga with this name if it is in doubt. [`Answer::Found`] tells whether the saga has this
    /// decision afterwards.
    ResolveSaga(String, Decision),
    /// Asks for [`Answer::Levels`]. Needs no majority. A node of the first level closes the connection.
    Levels,
    /// Asks for [`Answer::Limits`]. Needs no majority. A node of the first level closes the connection.
    Limits,
    /// Changes some limits of the cluster. The answer comes when this node has applied the change. A node of
    /// the first level closes the connection.
    SetLimits(LimitsChange),
}

/// The result of a [`Request`] that has succeeded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub enum Answer {
    /// The request has no further result.
    Done,
    /// The reports of the members.
    Status(ClusterReport),
    /// The members, sorted by ID.
    Members(Vec<NodeMembership>),
    /// The first [`MAX_LISTED_LOCKS`], sorted by name.
    Locks(Vec<HeldLock>),
    /// False if the request has changed nothing, because its object does not exist.
    Found(bool),
    /// The oldest transactions first.
    Transactions(Vec<PendingTransaction>),
    /// A block of a [backup](crate::backup), neither compressed nor encrypted.
    Block(Bytes),
    /// The hosts, their shards, and the moves.
    Shards(ShardsStatus),
    /// The level of the cluster, and those that its members support.
    Levels(Levels),
    /// The limits of the cluster, and how full their tables are.
    Limits(LimitsReport),
}

/// A lock, with its holders and its wait queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct HeldLock {
    /// Bytes that are not UTF-8 are replaced.
    pub name: String,
    /// The number of holders, which may exceed those that are listed.
    pub holder_count: u64,
    /// The oldest holders first.
    pub holders: Vec<LockRequest>,
    /// The number of waiters, which may exceed those that are listed.
    pub waiter_count: u64,
    /// In the order of the queue.
    pub waiters: Vec<LockRequest>,
}

/// A holder of a lock, or a waiter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct LockRequest {
    /// `None` if the session is unknown or has expired.
    pub session: Option<u64>,
    /// The fencing token. `None` for a waiter.
    pub token: Option<u64>,
    /// The most holders that the request allows. `None` for a shared lock.
    pub limit: Option<u64>,
    /// A description of the holder, such as its host.
    pub value: String,
    /// The time since the grant, or since the start of the wait.
    pub age_ms: Option<u64>,
}

/// A transaction or saga that waits for an operator, or a transaction that takes longer than the timeout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct PendingTransaction {
    /// The ID, such as `n1.17` or `saga:trip`.
    pub transaction: String,
    /// The caller's idempotency key.
    pub key: Option<String>,
    /// The time since the transaction began. Zero for a saga, whose start is not recorded.
    pub since_ms: u64,
    /// `undecided`, `in doubt`, `committed` or `aborted`.
    pub state: String,
    /// The addresses of the resources that have not applied a decision.
    pub pending: Vec<String>,
    /// The addresses of the resources that have lost the transaction, or ended it against the decision.
    pub mixed: Vec<String>,
}

impl PendingTransaction {
    /// The entry for a saga in doubt.
    #[must_use]
    pub fn of_saga(name: &str) -> Self {
        Self {
            transaction: format!("{SAGA_PREFIX}{name}"),
            key: None,
            since_ms: 0,
            state: Outcome::InDoubt.name().into(),
            pending: Vec::new(),
            mixed: Vec::new(),
        }
    }
}

impl Request {
    /// The frame of this request. `user` is the caller's login name, which the node logs without verifying
    /// it.
    ///
    /// # Errors
    /// The names in the request exceed 2 KiB.
    pub fn encode(&self, user: &str) -> io::Result<Vec<u8>> {
        let mut frame = Vec::new();
        let fits = append_message(&mut frame, MAX_REQUEST_BYTES, &(user, self));
        if fits { Ok(frame) } else { Err(io::Error::other("the name is too long")) }
    }

    /// Returns true if the request changes the cluster or copies its data. Such a request is logged.
    pub(crate) const fn is_audited(&self) -> bool {
        !matches!(
            self,
            Self::Status
                | Self::Members
                | Self::Locks(_)
                | Self::Transactions
                | Self::NextBlock
                | Self::Shards
                | Self::Levels
                | Self::Limits
        )
    }
}

impl Answer {
    /// The answer that accepts a connection. It has the level of the node's release, which tells the operator
    /// what requests the node knows. The first release sends [`Done`](Self::Done), and ignores the content.
    #[must_use]
    pub fn acceptance() -> Self {
        Self::Block(Bytes::from_static(const { &[Level::LATEST.get()] }))
    }

    /// The latest level that both this release and the sender of an [`acceptance`](Self::acceptance) support.
    #[must_use]
    pub fn accepted_level(&self) -> Level {
        let Self::Block(level) = self else { return Level::FIRST };
        level.first().map_or(Level::FIRST, |number| Level::new(*number).unwrap_or(Level::LATEST))
    }

    /// The frame of an answer, or that of a refusal if the answer exceeds 8 MiB.
    pub(crate) fn encode(answer: &Result<Self, Error>) -> Vec<u8> {
        let mut frame = Vec::new();
        let fits = append_message(&mut frame, MAX_RESPONSE_BYTES, answer);
        if !fits {
            append_refusal(&mut frame, "the answer has more than 8 MiB");
        }
        frame
    }

    /// Removes the answer from the bytes that have followed [`WELCOME`]. Returns `None` while the answer is
    /// incomplete. The inner error is the refusal or the failure that the node reports.
    ///
    /// # Errors
    /// The bytes are no answer, or exceed 8 MiB.
    pub fn take(received: &mut Vec<u8>) -> io::Result<Option<Result<Self, Error>>> {
        let mut answer = None;
        let decoded = read_frames(received, MAX_RESPONSE_BYTES, |message| {
            answer = Some(codec::decode_exact(message)?);
            Ok(())
        });

        let used_bytes = decoded.map_err(|error| io::Error::other(error.to_string()))?;
        received.drain(..used_bytes);
        Ok(answer)
    }
}

/// The words of the subcommand that sends the request.
impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = |decision: &Decision| if *decision == Decision::Commit { "commit" } else { "abort" };
        match self {
            Self::Drain(hosts) => write!(f, "drain {hosts:?}"),
            Self::Status | Self::Shards | Self::Levels => f.write_str("status"),
            Self::Members => f.write_str("members"),
            Self::Limits => f.write_str("limits"),
            Self::SetLimits(change) => write!(f, "limits {change}"),
            Self::Change(Operation::Init) => f.write_str("init"),
            Self::Change(Operation::Remove(node)) => write!(f, "members remove {}", node.get()),
            Self::Change(Operation::SetRole(node, quorate::cluster::Role::Voter)) => {
                write!(f, "members promote {}", node.get())
            }
            Self::Change(Operation::SetRole(node, _)) => write!(f, "members demote {}", node.get()),
            Self::Change(Operation::Replace { spare, replaced }) => {
                write!(f, "members replace {} {}", replaced.get(), spare.get())
            }
            Self::Change(Operation::SetLeadership(node, leadership)) => {
                write!(f, "members leadership {} {}", node.get(), leadership_name(*leadership))
            }
            Self::Transfer(node) => write!(f, "members transfer {}", node.get()),
            Self::Change(Operation::Upgrade(_)) | Self::FinishUpgrade => f.write_str("upgrade"),
            Self::Change(operation) => write!(f, "{operation:?}"),
            Self::Locks(prefix) => write!(f, "locks {prefix:?}"),
            Self::BreakLock(name) => write!(f, "locks break {name:?}"),
            Self::Transactions => f.write_str("transactions"),
            Self::Resolve(tx, decision) => write!(f, "transactions force {tx} {}", verb(decision)),
            Self::ResolveHere(tx, decision) => write!(f, "transactions force {tx} {} --here", verb(decision)),
            Self::ResolveSaga(name, decision) => {
                write!(f, "transactions force {SAGA_PREFIX}{name:?} {}", verb(decision))
            }
            Self::Backup | Self::NextBlock => f.write_str("backup"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes_of(value: &impl Serialize) -> Vec<u8> {
        let mut bytes = Vec::new();
        codec::encode(value, &mut bytes).expect("a vector grows");
        bytes
    }

    #[test]
    fn requests_and_answers_have_these_bytes() {
        let node = NodeId::new(3);
        let tx = TxId { coordinator: node, number: 17 };
        let requests = [
            Request::Status,
            Request::Members,
            Request::Change(Operation::Remove(node)),
            Request::Transfer(node),
            Request::FinishUpgrade,
            Request::Locks("a".into()),
            Request::BreakLock("a".into()),
            Request::Transactions,
            Request::Resolve(tx, Decision::Commit),
            Request::ResolveHere(tx, Decision::Abort),
            Request::Backup,
            Request::NextBlock,
            Request::Shards,
            Request::Drain(vec!["a".into()]),
            Request::ResolveSaga("a".into(), Decision::Abort),
            Request::Levels,
            Request::Limits,
            Request::SetLimits(LimitsChange { waiters: Some(5), ..LimitsChange::default() }),
        ];
        assert_eq!(
            bytes_of(&requests),
            [
                0, 1, 2, 0, 3, 3, 3, 4, 5, 1, b'a', 6, 1, b'a', 7, 8, 3, 17, 0, 9, 3, 17, 1, 10, 11, 12, 13,
                1, 1, b'a', 14, 1, b'a', 1, 15, 16, 17, 0, 1, 5, 0, 0
            ]
        );

        let answers = [Answer::Done, Answer::Found(true), Answer::Block(Bytes::from_static(&[9]))];
        assert_eq!(bytes_of(&answers), [0, 4, 1, 6, 1, 9]);

        let levels = Levels { active: Level::FIRST, supported: vec![(node, Level::TICK_INDEXES)] };
        assert_eq!(bytes_of(&Answer::Levels(levels)), [8, 0, 1, 3, 1]);

        let [locks, waiters, sessions, keys] = [1, 3, 5, 7].map(|used| TableUsage { used, limit: used + 1 });
        let limits = LimitsReport { locks, waiters, sessions, key_bytes: Some(keys) };
        assert_eq!(bytes_of(&Answer::Limits(limits)), [9, 1, 2, 3, 4, 5, 6, 1, 7, 8]);
    }
}
