//! Tasks of a node: activities that take several log entries, or several groups.

use super::command::{Command, Query};
use super::participant::{CommandOf, Participant};
use super::{Key, Ticket, Transactional};
use crate::{GroupId, Instant, Timestamp, TxId, TxTimestamp, replicated};
use alloc::vec::Vec;

/// Key by which a notification finds its task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TaskKey {
    /// Transaction that this node coordinates.
    Coordinated(TxId),
    /// Queued request of a group, or a transaction that this node recovers for a group.
    InGroup(GroupId, TxId),
}

impl TaskKey {
    pub(super) const fn is_coordinated(self) -> bool {
        matches!(self, Self::Coordinated(_))
    }
}

/// One step of a longer activity, such as coordinating or recovering a transaction. A task sends requests to
/// groups, and waits for their replies.
#[derive(Debug)]
pub(super) struct Task<A: Transactional> {
    pub(super) kind: TaskKind<A>,
    /// Groups whose replies the task needs.
    pub(super) requests: Vec<(GroupId, RequestState)>,
    pub(super) began_at: Instant,
    /// Key in the index of tasks.
    pub(super) key: Option<TaskKey>,
    /// Time of the next check.
    pub(super) timer_at: Option<Instant>,
}

/// State of the request to a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestState {
    /// The request has to be sent: for the first time, or because the group refused or did not confirm it.
    Due,
    /// The group is processing the request.
    InFlight,
    /// The group is processing the request, and has granted locks meanwhile. If the reply still says that the
    /// request is queued, the request is sent again.
    InFlightGranted,
    /// The request waits for locks. It is repeated after a notification, or when the timer fires.
    Queued,
}

/// The request that a task sends to its groups. Each variant except `Transaction` sends the command or query
/// of the same name. A task never changes its kind: the next step of an activity starts a new task.
#[derive(Debug)]
pub(super) enum TaskKind<A: Transactional> {
    /// Executes a queued command when it has its locks. Without a ticket, it releases the locks of a query.
    ExecuteQueued { ticket: Option<Ticket>, tx: TxId },
    /// Queues a query for its locks.
    AcquireReadLocks { ticket: Ticket, query: A::Query, keys: Vec<Key> },
    /// Runs a queued query when it has its locks.
    Query { ticket: Ticket, tx: TxId, query: A::Query },
    /// Coordinates a transaction of a client until it is decided.
    Transaction(CoordinatorTransaction<A>),
    /// Asks the commit group for the decision about a participant in doubt.
    RecoverDecision { participant: GroupId, tx: TxId, decide_by: Timestamp },
    /// Sends a decision to participants until they have acknowledged it. If the commit group has a record to
    /// delete afterwards, `recorded_in` names that group.
    ApplyDecision { tx: TxId, commit: bool, recorded_in: Option<GroupId> },
    /// Deletes transaction records.
    End { transactions: Vec<TxId> },
}

impl<A: Transactional<Query: Clone>> TaskKind<A> {
    /// Builds the request that the task sends to a group.
    pub(super) fn request_to(&self, group: GroupId) -> Option<replicated::Request<Participant<A>>> {
        Some(replicated::Request::Command(match self {
            &Self::ExecuteQueued { tx, .. } => Command::ExecuteQueued { tx },
            Self::AcquireReadLocks { keys, .. } => Command::AcquireReadLocks(keys.clone()),
            Self::Query { tx, query, .. } => {
                return Some(replicated::Request::Query(Query::WithLocks(query.clone(), *tx)));
            }
            Self::Transaction(transaction) => transaction.command_to(group)?,
            &Self::RecoverDecision { tx, decide_by, .. } => Command::RecoverDecision { tx, decide_by },
            &Self::ApplyDecision { tx, commit, .. } => Command::ApplyDecision { tx, commit },
            Self::End { transactions } => Command::End(transactions.clone()),
        }))
    }
}

/// Undecided transaction, as its coordinator sees it.
#[derive(Debug)]
pub(super) struct CoordinatorTransaction<A: Transactional> {
    /// The client's request, until its outcome is reported.
    pub(super) ticket: Option<Ticket>,
    pub(super) tx: TxId,
    pub(super) timestamp: TxTimestamp,
    pub(super) commit_group: GroupId,
    pub(super) decide_by: Timestamp,
    pub(super) participants: Vec<TransactionParticipant<A>>,
    pub(super) phase: CoordinatorPhase,
}

#[derive(Debug)]
pub(super) struct TransactionParticipant<A: Transactional> {
    pub(super) group: GroupId,
    pub(super) write_set: A::WriteSet,
    /// Result of a yes vote.
    pub(super) result: Option<A::PreparedResult>,
}

/// Phase of an undecided transaction. The commit group is asked last, so that it can usually prepare and
/// decide in one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CoordinatorPhase {
    /// All groups but the commit group lock their keys and vote.
    Preparing,
    /// The commit group votes and decides in one entry. `is_wounded` is true if an older transaction has
    /// asked for the locks meanwhile.
    PreparingAndDeciding { is_wounded: bool },
    /// Another request has locked the keys in the commit group. The transaction queues there, and that group
    /// votes like the others.
    PreparingCommitGroup,
    /// The commit group is asked to decide. It has voted yes, or has not confirmed `PrepareAndDecide`.
    Deciding,
}

impl<A: Transactional> CoordinatorTransaction<A> {
    pub(super) fn assert_invariants(&self) {
        assert!(self.participants.len() > 1, "a transaction of one group commits in one phase");

        let mut others =
            self.participants.iter().filter(|participant| participant.group != self.commit_group);
        assert!(others.clone().count() + 1 == self.participants.len(), "the commit group participates");
        assert!(
            self.phase == CoordinatorPhase::Preparing
                || others.all(|participant| participant.result.is_some()),
            "the commit group comes after all other participants"
        );
    }

    /// Builds the command for a group in the current phase of the transaction. `None` if the command needs a
    /// write set and the group has none.
    fn command_to(&self, group: GroupId) -> Option<CommandOf<A>> {
        let &Self { tx, timestamp, commit_group, decide_by, .. } = self;
        let write_set = || {
            let participant = self.participants.iter().find(|participant| participant.group == group)?;
            Some(participant.write_set.clone())
        };

        Some(match self.phase {
            CoordinatorPhase::Preparing | CoordinatorPhase::PreparingCommitGroup => {
                Command::Prepare { tx, timestamp, commit_group, decide_by, write_set: write_set()? }
            }
            CoordinatorPhase::PreparingAndDeciding { .. } => Command::PrepareAndDecide {
                tx,
                timestamp,
                commit_group,
                decide_by,
                write_set: write_set()?,
                participants: self.groups_to_record(),
            },
            CoordinatorPhase::Deciding => {
                Command::Decide { tx, participants: self.groups_to_record(), decide_by }
            }
        })
    }

    /// The participants to list in the record of a commit. The list is empty for a read-only transaction, so
    /// that the commit group keeps no record.
    fn groups_to_record(&self) -> Vec<GroupId> {
        // Rule transaction.read-only.record: A read-only transaction leaves no record.
        if self.is_read_only() {
            return Vec::new();
        }
        self.participants.iter().map(|participant| participant.group).collect()
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.participants.iter().all(|participant| A::is_read_only(&participant.write_set))
    }
}
