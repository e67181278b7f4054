//! Log entries of a group: the application's commands, and the steps of transactions.

use super::Key;
use crate::{GroupId, Timestamp, TxId, TxTimestamp};
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// Entry of a group's log. `C` is the application's command, `W` its write set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command<C, W> {
    /// Command of the application. If a transaction has locked its keys, the command is queued and the reply
    /// is [`Reply::Queued`].
    Application(C),
    /// Transaction with this group as its only participant (one-phase commit). It queues like a command.
    OnePhaseCommit(W),
    /// Requests shared locks for a query that a transaction blocks.
    AcquireReadLocks(Vec<Key>),
    /// Executes a queued command that has its locks, and releases them. A queued query only releases its
    /// locks.
    ExecuteQueued {
        /// ID from [`Reply::Queued`].
        tx: TxId,
    },
    /// First phase: locks the keys, prepares the write set, and votes.
    Prepare {
        /// While this transaction is pending in the group, a repeated `Prepare` returns the same vote.
        tx: TxId,
        /// Priority in a conflict over locks: the older transaction wins (wound-wait).
        timestamp: TxTimestamp,
        /// The group that decides.
        commit_group: GroupId,
        /// Deadline of the decision, in the time of the commit group.
        decide_by: Timestamp,
        /// Operations of this group.
        write_set: W,
    },
    /// Asks the commit group, which has already prepared the transaction, to commit it. The group refuses if
    /// the deadline has passed.
    Decide {
        /// If this transaction has a record, the reply is the recorded decision.
        tx: TxId,
        /// Groups that must learn the decision. Empty for a read-only transaction, which leaves no record.
        participants: Vec<GroupId>,
        /// Deadline of the decision.
        decide_by: Timestamp,
    },
    /// Second phase: commits or aborts the prepared write set.
    ApplyDecision {
        /// The command has no effect if the group does not have this transaction.
        tx: TxId,
        /// Decision of the commit group.
        commit: bool,
    },
    /// Asks the commit group for the decision, on behalf of a participant in doubt. The group aborts the
    /// transaction if it is undecided.
    RecoverDecision {
        /// The transaction in doubt.
        tx: TxId,
        /// Deadline of the decision.
        decide_by: Timestamp,
    },
    /// Asks the commit group to delete the records of transactions that all participants have acknowledged.
    End(Vec<TxId>),
    /// Heuristic decision of an operator about a participant in doubt.
    DecideHeuristically {
        /// The transaction, which must be prepared in this group.
        tx: TxId,
        /// True for commit, false for abort.
        commit: bool,
    },
    /// Asks the commit group to prepare its write set and commit in one entry, unless the deadline has
    /// passed. All other participants must be prepared. If the keys are locked, the command acts as
    /// [`Prepare`](Self::Prepare).
    PrepareAndDecide {
        /// The transaction, which must be new to this group. The group does not keep the results, so it
        /// cannot answer a repeated command.
        tx: TxId,
        /// Priority in a conflict over locks: the older transaction wins (wound-wait).
        timestamp: TxTimestamp,
        /// This group.
        commit_group: GroupId,
        /// Deadline of the decision.
        decide_by: Timestamp,
        /// Operations of this group.
        write_set: W,
        /// Groups that must learn the decision. Empty for a read-only transaction, which leaves no record.
        participants: Vec<GroupId>,
    },
}

/// Largest encoded size of a transaction ID.
const TX_ID_BYTES: usize = 20;

/// Largest encoded size of [`Command::Decide`] for this many groups.
const fn decide_bytes(groups: usize) -> usize {
    // The 11 bytes are for the tag, the length of the list and the deadline. A group takes up to 10.
    11 + TX_ID_BYTES + 10 * groups
}

/// Largest encoded size of [`Command::PrepareAndDecide`] for this many groups, without the write set.
pub(super) const fn prepare_and_decide_bytes(groups: usize) -> usize {
    // The 30 bytes cover the timestamp and the commit group, which `Decide` lacks.
    30 + decide_bytes(groups)
}

/// Largest encoded size of [`Command::End`] for this many transactions.
pub(super) const fn end_bytes(count: usize) -> usize {
    // The 5 bytes are for the tag and the length of the list.
    5 + TX_ID_BYTES * count
}

/// Reply to an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply<R, G, O> {
    /// Reply of the application.
    Application(R),
    /// Yes vote, or result of a committed write set.
    Prepared(G),
    /// No vote, with the application's reason.
    Abort(O),
    /// The request waits for locks.
    Queued {
        /// ID of the queued request.
        tx: TxId,
        /// Latest wound-wait timestamp that the group has seen.
        latest_timestamp: TxTimestamp,
    },
    /// Too many transactions, keys or bytes are pending. The entry has no effect.
    CapacityExceeded,
    /// Decision about the transaction; `None` if the group has neither a prepared write set nor a record.
    Decided(Option<bool>),
    /// Aborting the transaction before its deadline needs a record, and the group has no capacity for one.
    /// Ask again after the deadline.
    Undecided,
    /// The command has taken effect, in this entry or in an earlier one.
    Acknowledged,
    /// The group has no such transaction or queued request in the required state.
    UnknownTransaction,
}

/// Query of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query<Q> {
    /// Query of the application.
    Application(Q),
    /// Query that has queued for its locks, with its ID.
    WithLocks(Q, TxId),
}

/// Reply to a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueryReply<A, Q> {
    /// Reply of the application.
    Application(A),
    /// A transaction holds conflicting locks. Returns the query and its keys.
    Blocked(Q, Vec<Key>),
}

/// Event that a group reports on every node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notification<N> {
    /// Notification of the application.
    Application(N),
    /// A queued request or a participant got its locks.
    LocksGranted(TxId),
    /// A queued request or a participant has ended. Nodes may now send commands that they hold back.
    LocksReleased,
    /// An older transaction waits for the locks of the named transaction. The coordinator restarts the named
    /// transaction, unless it is already decided.
    Wounded(TxId),
    /// A participant has waited too long for its locks or for the decision.
    InDoubt {
        /// The leader of this group asks the commit group for the decision about this transaction.
        tx: TxId,
        /// The group that decides.
        commit_group: GroupId,
        /// Deadline of the decision.
        decide_by: Timestamp,
    },
    /// Some participants of a committed transaction have not acknowledged it in time.
    Unacknowledged {
        /// The leader of this group resends the decision about this transaction.
        tx: TxId,
        /// All participants.
        participants: Vec<GroupId>,
    },
    /// A heuristic decision contradicts the decision of the commit group.
    HeuristicMixed {
        /// The transaction that the operator has decided.
        tx: TxId,
        /// The operator's decision.
        heuristic_commit: bool,
    },
}
