//! Participant: one group's locks, prepared write sets and transaction records, replicated with the
//! application.

mod decision;
mod queue;
mod snapshot;
mod transaction_table;

use super::Key;
use super::command::{Command, Notification, Query, QueryReply, Reply};
use super::transactional::Transactional;
use crate::codec::{BufferFull, Malformed, Sink};
use crate::lock_manager::{LockManager, Mode, RequestStatus};
use crate::space::Heap;
use crate::{Application, EntryMeta, GroupId, NodeId, Timestamp, TxId, TxTimestamp, WallTime};
use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use transaction_table::{
    ParticipantState, ParticipantTransaction, PendingEntry, QueueState, TransactionTable,
};

/// Limit on locked keys in a group.
const MAX_LOCKED_KEYS: usize = 65_536;
/// Limit on transactions and queued requests in a group.
const MAX_TRANSACTIONS: usize = 4096;

type KeyLockManager = LockManager<Key, Heap<1, 1>, MAX_LOCKED_KEYS, MAX_TRANSACTIONS>;
pub(super) type CommandOf<A> = Command<<A as Application>::Command, <A as Transactional>::WriteSet>;
pub(super) type ReplyOf<A> =
    Reply<<A as Application>::Reply, <A as Transactional>::PreparedResult, <A as Transactional>::AbortReason>;
pub(super) type NotificationOf<A> = Notification<<A as Application>::Notification>;

/// Application of one group, with its locks, its prepared write sets, and the records of transactions that it
/// decides.
///
/// Guarantees:
///
/// - A prepared write set takes effect completely or not at all, as the commit group decides.
/// - Until the decision, nobody reads the keys that the write set writes, and nobody writes the keys that it
///   reads.
/// - Conflicting requests run in the order of the wait queue.
/// - The record of a commit stays until all participants have acknowledged it. A transaction without a record
///   whose deadline has passed is aborted.
#[derive(Debug)]
pub struct Participant<A: Transactional> {
    application: A,
    lock_manager: KeyLockManager,
    transactions: TransactionTable<A>,
    /// Latest wound-wait timestamp seen.
    pub(super) latest_timestamp: TxTimestamp,
    /// Time at which newly granted requests are processed. Grants are processed in a later entry than the one
    /// that released the locks, so that two requests never write the same key in one entry.
    grants_due_at: Option<Timestamp>,
    notifications: VecDeque<NotificationOf<A>>,
}

/// Participant in doubt: prepared, without a decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InDoubt {
    /// Names the transaction in a heuristic decision.
    pub tx: TxId,
    /// Priority in a conflict over locks: the older transaction wins (wound-wait).
    pub timestamp: TxTimestamp,
    /// The group of the participant.
    pub group: GroupId,
    /// The group that decides.
    pub commit_group: GroupId,
    /// Start of the transaction in this group, in the group's time.
    pub received_at: Timestamp,
    /// The operator's decision, if there is one.
    pub heuristic_commit: Option<bool>,
}

impl<A: Transactional> Default for Participant<A> {
    fn default() -> Self {
        Self {
            application: A::default(),
            lock_manager: KeyLockManager::default(),
            transactions: TransactionTable::default(),
            latest_timestamp: TxTimestamp::default(),
            grants_due_at: None,
            notifications: VecDeque::new(),
        }
    }
}

impl<A: Transactional> Participant<A> {
    /// The application's state after the last applied entry. Reads through this reference ignore all locks.
    pub const fn application(&self) -> &A {
        &self.application
    }

    /// The time at which a transaction started in this group. `None` if the transaction has ended, or if the
    /// ID belongs to a queued request.
    pub(super) fn received_at(&self, tx: TxId) -> Option<Timestamp> {
        let PendingEntry::Participant(transaction) = self.transactions.pending().get(&tx)? else {
            return None;
        };
        Some(transaction.received_at)
    }

    /// Transactions in doubt in this group, and those with a heuristic decision that is not confirmed.
    pub(super) fn in_doubt(&self, group: GroupId) -> impl Iterator<Item = InDoubt> {
        self.transactions.pending().iter().filter_map(move |(&tx, entry)| {
            let PendingEntry::Participant(transaction) = entry else { return None };
            let heuristic_commit = match transaction.state {
                ParticipantState::Prepared(_) => None,
                ParticipantState::HeuristicDecision(commit) => Some(commit),
                ParticipantState::WaitingForLocks | ParticipantState::VotedAbort(_) => return None,
            };
            let ParticipantTransaction { timestamp, commit_group, received_at, .. } = *transaction;
            Some(InDoubt { tx, timestamp, group, commit_group, received_at, heuristic_commit })
        })
    }

    /// Returns whether no transaction is pending and no record is kept.
    pub fn is_idle(&self) -> bool {
        self.transactions.pending().is_empty() && self.transactions.records().is_empty()
    }

    /// Returns whether a transaction over several groups holds a lock on the key. The locks of queued
    /// single-group requests are ignored.
    fn is_locked_by_transaction(&self, key: &[u8]) -> bool {
        let mut transactions = self.lock_manager.transactions_of(key).filter(|tx| !is_queued_request(*tx));
        transactions.any(|tx| self.lock_manager.status(tx) == Some(RequestStatus::Granted))
    }

    /// Returns whether a queued query has been granted its locks.
    fn has_read_locks(&self, tx: TxId) -> bool {
        let entry = self.transactions.pending().get(&tx);
        // Rule transaction.queue.query: A queued query reads only after it gets its locks.
        matches!(entry, Some(PendingEntry::ReadLocks(QueueState { is_granted: true, .. })))
    }

    /// Returns whether a queued request has to wait for its locks.
    pub(super) fn is_waiting(&self, tx: TxId) -> bool {
        self.lock_manager.status(tx) == Some(RequestStatus::Waiting)
    }

    /// Returns whether a command of any node is queued for this key.
    pub(super) fn has_queued_command(&self, key: &[u8]) -> bool {
        let pending = self.transactions.pending();
        self.lock_manager.transactions_of(key).any(|tx| {
            matches!(pending.get(&tx), Some(PendingEntry::Command(..) | PendingEntry::OnePhaseCommit(..)))
        })
    }

    /// Runs after each entry. The checks in constant time also run in release builds.
    fn assert_invariants(&self) {
        assert!(
            !self.transactions.pending().is_empty() || self.lock_manager.transactions().next().is_none(),
            "only pending transactions hold locks"
        );
        assert!(
            self.is_idle() == self.transactions.deadline().is_none(),
            "each pending transaction and each record has a deadline"
        );

        // The complete check takes quadratic time.
        if cfg!(debug_assertions) && self.transactions.pending().len() <= 64 {
            let broken = self.check_invariants().and_then(|()| self.lock_manager.check_invariants()).err();
            assert!(broken.is_none(), "{broken:?}");
        }
    }
}

/// Returns whether an ID belongs to a queued request, and not to a transaction over several groups.
fn is_queued_request(tx: TxId) -> bool {
    tx.coordinator == NodeId::default()
}

/// Collects the keys that `visit` reports. A key that is reported twice is listed once, with the stricter
/// mode.
fn collect_keys(visit: impl FnOnce(&mut dyn FnMut(&[u8], Mode))) -> Vec<(Key, Mode)> {
    let mut keys: Vec<(Key, Mode)> = Vec::new();
    visit(&mut |key, mode| keys.push((Box::from(key), mode)));

    // For equal keys the stricter mode sorts first, so that is the one which `dedup_by` keeps.
    keys.sort_unstable_by(|(left_key, left_mode), (right_key, right_mode)| {
        left_key.cmp(right_key).then_with(|| right_mode.cmp(left_mode))
    });
    keys.dedup_by(|(key, _), (previous_key, _)| previous_key == key);
    keys
}

impl<A: Transactional<Query: Clone>> Application for Participant<A> {
    const CHECKS_SNAPSHOTS: bool = A::CHECKS_SNAPSHOTS;
    const MAX_DEFERRAL: core::time::Duration = A::MAX_DEFERRAL;
    const VERSION: u8 = A::VERSION;

    type Command = CommandOf<A>;
    type Reply = ReplyOf<A>;
    type Query = Query<A::Query>;
    type QueryReply = QueryReply<A::QueryReply, A::Query>;
    type Notification = NotificationOf<A>;

    fn migrate(&mut self, now: EntryMeta) {
        self.application.migrate(now);
    }

    fn can_wait(&self, command: &CommandOf<A>) -> bool {
        matches!(command, Command::Application(command) if self.application.can_wait(command))
    }

    fn tick(&mut self, now: EntryMeta) {
        self.application.tick(now);
        self.check_deadlines(now);
        // Requests that got their locks through a release in an earlier entry continue now.
        if self.grants_due_at.is_some_and(|due_at| due_at <= now.time) {
            self.process_grants(now);
        }
        self.assert_invariants();
    }

    fn apply(&mut self, now: EntryMeta, command: &CommandOf<A>) -> ReplyOf<A> {
        let reply = match command {
            Command::Application(command) => self.apply_command(now, command),
            Command::OnePhaseCommit(write_set) => {
                let keys = collect_keys(|visit| A::keys(write_set, visit));
                let request = PendingEntry::OnePhaseCommit(QueueState::default(), write_set.clone());
                self.execute_or_queue(now, keys, request)
            }
            Command::AcquireReadLocks(keys) => {
                let keys = keys.iter().map(|key| (key.clone(), Mode::Shared)).collect();
                self.execute_or_queue(now, keys, PendingEntry::ReadLocks(QueueState::default()))
            }
            Command::ExecuteQueued { tx } => self.execute_queued(now, *tx),
            Command::Prepare { tx, timestamp, commit_group, decide_by, write_set } => {
                let transaction =
                    ParticipantTransaction::new(now.time, *timestamp, *commit_group, *decide_by, write_set);
                self.prepare(now, *tx, transaction)
            }
            Command::Decide { tx, participants, decide_by } => {
                self.decide(now, *tx, participants, *decide_by)
            }
            Command::ApplyDecision { tx, commit } => {
                self.apply_decision(now, *tx, *commit);
                Reply::Acknowledged
            }
            Command::RecoverDecision { tx, decide_by } => self.recover_decision(now, *tx, *decide_by),
            Command::End(transactions) => {
                for tx in transactions {
                    self.end(*tx);
                }
                Reply::Acknowledged
            }
            Command::DecideHeuristically { tx, commit } => self.decide_heuristically(now, *tx, *commit),
            Command::PrepareAndDecide { tx, timestamp, commit_group, decide_by, write_set, participants } => {
                let transaction =
                    ParticipantTransaction::new(now.time, *timestamp, *commit_group, *decide_by, write_set);
                self.prepare_and_decide(now, *tx, transaction, participants)
            }
        };

        self.assert_invariants();
        reply
    }

    fn next_notification(&mut self) -> Option<NotificationOf<A>> {
        self.notifications
            .pop_front()
            .or_else(|| self.application.next_notification().map(Notification::Application))
    }

    fn deadline(&self) -> Option<Timestamp> {
        let deadlines = [self.application.deadline(), self.transactions.deadline(), self.grants_due_at];
        deadlines.into_iter().flatten().min()
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        self.application.wall_deadline()
    }

    fn query(&self, now: Timestamp, query: &Query<A::Query>) -> QueryReply<A::QueryReply, A::Query> {
        let query = match query {
            // A queued query that holds its shared locks can run at once, because those locks exclude all
            // writers.
            Query::WithLocks(query, tx) if self.has_read_locks(*tx) => {
                return QueryReply::Application(self.application.query(now, query));
            }
            Query::Application(query) | Query::WithLocks(query, _) => query,
        };

        if !self.transactions.pending().is_empty() {
            let mut is_blocked = false;
            A::query_keys(query, &mut |key, mode| {
                is_blocked |= self.lock_manager.conflicts(key, mode) && self.is_locked_by_transaction(key);
            });
            // A transaction that locks a key may have committed in other groups already, so reading the value
            // in this group could be a stale read. Queued commands block no query, because they have not
            // changed anything yet.
            // Rule transaction.query: A query waits for transactions that lock its keys.
            if is_blocked {
                let keys = collect_keys(|visit| A::query_keys(query, visit));
                return QueryReply::Blocked(query.clone(), keys.into_iter().map(|(key, _)| key).collect());
            }
        }

        QueryReply::Application(self.application.query(now, query))
    }

    fn freeze(&self, version: u8) -> Option<crate::FrozenSnapshot> {
        self.freeze(version)
    }

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        self.encode_own_state(sink)?;
        self.application.write_snapshot(sink)
    }

    fn write_snapshot_for(&self, version: u8, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        self.encode_own_state(sink)?;
        self.application.write_snapshot_for(version, sink)
    }

    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        *self = Self::decode(bytes)?;
        Ok(())
    }
}
