//! Tasks of a node: activities that take several log entries, or several groups.

use super::command::{Command, Query};
use super::participant::{CommandOf, Participant};
use super::{Key, Ticket, Transactional};
use crate::{GroupId, Instant, Timestamp, TxId, TxTimestamp, replicated};
use alloc::vec::Vec;

/// Key of a task: a transaction that this node coordinates, or a transaction or queued request of a group.
pub(super) type TaskKey = (Option<GroupId>, TxId);

/// Activity of this node.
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
    /// It is sent next, for the first time or because the group refused or did not confirm it.
    Due,
    /// The group processes it.
    InFlight,
    /// The group processes it, and has meanwhile granted locks. If the reply is that it waits for locks, it
    /// is due again.
    InFlightGranted,
    /// It waits for locks. It is repeated after a notification or a timer.
    Queued,
}

/// The requests of a task to its groups. Each kind but `Transaction` sends one command or query with the same
/// name. The next step of an activity is a new task.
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
    /// Sends a decision to participants until they have acknowledged it. `recorded_in` is the commit group,
    /// if it has a record to delete then.
    ApplyDecision { tx: TxId, commit: bool, recorded_in: Option<GroupId> },
    /// Deletes transaction records.
    End { transactions: Vec<TxId> },
}

impl<A: Transactional<Query: Clone>> TaskKind<A> {
    /// Request to a group.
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

/// Phase of an undecided transaction. The commit group comes last, so that it mostly prepares and decides in
/// one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CoordinatorPhase {
    /// All groups but the commit group lock their keys and vote.
    Preparing,
    /// The commit group votes and decides in one entry. Meanwhile an older transaction may need the locks.
    PreparingAndDeciding { is_wounded: bool },
    /// The keys are locked in the commit group, so it queues for them and votes like the others.
    PreparingCommitGroup,
    /// The commit group is prepared, or does not answer, and decides.
    Deciding,
}

impl<A: Transactional> CoordinatorTransaction<A> {
    pub(super) fn assert_invariants(&self) {
        assert!(self.participants.len() > 1, "a transaction of one group commits in one phase");
        let mut others = self.participants.iter().filter(|part| part.group != self.commit_group);
        assert!(others.clone().count() + 1 == self.participants.len(), "the commit group participates");
        assert!(
            self.phase == CoordinatorPhase::Preparing || others.all(|part| part.result.is_some()),
            "the commit group comes after all other participants"
        );
    }

    fn command_to(&self, group: GroupId) -> Option<CommandOf<A>> {
        let &Self { tx, timestamp, commit_group, decide_by, .. } = self;
        let write_set = || Some(self.participants.iter().find(|part| part.group == group)?.write_set.clone());
        // Rule transaction.read-only.record: A read-only transaction leaves no record.
        let participants =
            || self.participants.iter().filter(|_| !self.is_read_only()).map(|part| part.group);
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
                participants: participants().collect(),
            },
            CoordinatorPhase::Deciding => {
                Command::Decide { tx, participants: participants().collect(), decide_by }
            }
        })
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.participants.iter().all(|part| A::is_read_only(&part.write_set))
    }
}
