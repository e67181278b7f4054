//! Participation of a keyspace in transactions across groups.
//!
//! Prepare executes the write set in a write buffer and stores the resulting write intents. Commit applies
//! the intents, and abort drops them. The replies of the prepared operations are therefore final. Fencing
//! tokens, revisions and deadlines derive from the log entry that *prepared* the transaction. Fencing tokens
//! still increase, because no other command can write a locked key between prepare and commit.
//!
//! Locked keys do not expire until the transaction ends, so a key may expire late but never early. No new
//! transaction is prepared on a key whose deadline has passed, so that overlapping readers cannot keep the
//! key alive forever.

use super::executor::Executor;
use super::limits::OperationError;
use super::prepared::{PreparedTransaction, WriteIntent};
use super::store::StoreView;
use super::write_buffer::{WriteBuffer, Writes};
use super::{
    Blob, CollectionCommand, Command, IsHeld, Keyspace, ListCommand, Notification, OnFailure, Operation,
    OperationReply, Query, Transaction, WriteOperation, exceeded_limit, is_condition_met,
};
use crate::account::Account;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use quorate::lock_manager::Mode;
use quorate::transaction::Transactional;
use quorate::{EntryMeta, TxId};
use serde::{Deserialize, Serialize};

/// Operations of a transaction across groups that concern one keyspace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteSet {
    /// Watched keys and operations.
    pub transaction: Transaction,
    /// If true, any failed operation or condition aborts the transaction. If false, only a write that exceeds
    /// a limit aborts the transaction, and the other operations take effect despite a failed operation.
    pub requires_all: bool,
    /// The account that is billed for the writes.
    pub account: Account,
}

impl WriteSet {
    /// A write set that no tenant is billed for.
    #[must_use]
    pub const fn new(transaction: Transaction, requires_all: bool) -> Self {
        Self { transaction, requires_all, account: Account::ADMIN }
    }
}

/// Reason for the abort of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AbortReason {
    /// A watched key has changed.
    Conflict,
    /// The condition of an operation does not hold. Contains the reply of that operation.
    ConditionFailed(OperationReply),
    /// An operation failed. After [`OperationError::Expiring`] the client can retry the transaction at once.
    Error(OperationError),
}

impl quorate::Command for WriteSet {
    fn size_bytes(&self) -> usize {
        self.transaction.size_bytes() + Account::BYTES
    }
}

impl<const BYTES: u64> Transactional for Keyspace<BYTES> {
    type WriteSet = WriteSet;
    type PreparedResult = Vec<OperationReply>;
    type AbortReason = AbortReason;

    fn keys(write_set: &WriteSet, visit: &mut dyn FnMut(&[u8], Mode)) {
        write_set.transaction.keys(&mut |key, mode| visit(key, mode));
    }

    fn is_read_only(write_set: &WriteSet) -> bool {
        write_set.transaction.operations.iter().all(|operation| matches!(operation, Operation::Query(_)))
    }

    fn command_keys(command: &Command, visit: &mut dyn FnMut(&[u8], Mode)) {
        command.keys(&mut |key, mode| visit(key, mode));
    }

    fn query_keys(query: &Query, visit: &mut dyn FnMut(&[u8], Mode)) {
        query.keys(&mut |key| visit(key, Mode::Shared));
    }

    fn prepare(
        &mut self,
        now: EntryMeta,
        tx: TxId,
        write_set: &WriteSet,
    ) -> Result<Vec<OperationReply>, AbortReason> {
        self.prepare_beside(now, tx, write_set, &|_| false)
    }

    fn apply_decision(&mut self, now: EntryMeta, tx: TxId, write_set: &WriteSet, commit: bool) {
        let transaction = self.prepared.remove(tx, &mut self.store);
        assert!(transaction.is_some() || !commit, "only a prepared transaction commits");

        // Rule keyspace.abort: An aborted transaction changes nothing.
        if commit && let Some(transaction) = transaction {
            transaction.commit(&mut self.store);
            self.notify_all(&write_set.transaction);
            if write_set.requires_all {
                let mut keys = Vec::new();
                write_set.transaction.keys(&mut |key, _| keys.push(key.clone()));
                self.notifications.push_back(Notification::Committed(keys));
            }
        }

        // Rule keyspace.expire.late: A key that reaches its deadline while it is locked expires after the
        // transaction.
        self.store.expire(now.time);
        self.assert_size_limit();
    }

    fn prepared_count(&self) -> usize {
        self.prepared.len()
    }

    fn is_prepared(&self, tx: TxId, write_set: &WriteSet) -> bool {
        let mut keys = BTreeMap::new();
        write_set.transaction.keys(&mut |key, mode| {
            let strictest = keys.entry(key).or_insert(mode);
            *strictest = mode.max(*strictest);
        });
        self.prepared.has_locked(tx, keys.into_iter())
    }
}

impl<const BYTES: u64> Keyspace<BYTES> {
    /// Like [`prepare`](Transactional::prepare), but creates no key with the name of a lock that a session
    /// holds (`is_held`). If a conflict or a failed condition aborts a write set with `requires_all`, emits a
    /// notification with the contended keys.
    pub(crate) fn prepare_beside(
        &mut self,
        now: EntryMeta,
        tx: TxId,
        write_set: &WriteSet,
        is_held: IsHeld<'_>,
    ) -> Result<Vec<OperationReply>, AbortReason> {
        let prepared = self.try_prepare(now, tx, write_set, is_held);

        if write_set.requires_all
            && let Err(AbortReason::Conflict | AbortReason::ConditionFailed(_)) = prepared
        {
            let contended_lists = write_set.transaction.operations.iter().filter_map(taken_from);
            let keys = self.changed_keys(&write_set.transaction).chain(contended_lists).cloned().collect();
            self.notifications.push_back(Notification::Conflicted(keys));
        }
        prepared
    }

    /// Executes a write set in a write buffer. If the write set can commit, locks its keys, stores its write
    /// intents, and returns the replies to its operations.
    fn try_prepare(
        &mut self,
        now: EntryMeta,
        tx: TxId,
        write_set: &WriteSet,
        is_held: IsHeld<'_>,
    ) -> Result<Vec<OperationReply>, AbortReason> {
        assert!(
            self.store.deadline().is_none_or(|deadline| now.time < deadline),
            "tick comes before prepare"
        );
        assert!(!self.prepared.contains(tx), "a transaction is prepared once");

        let WriteSet { transaction, requires_all, account } = write_set;
        // Rule keyspace.limits: A transaction is prepared only within the limits for commands.
        transaction.check_limits().map_err(AbortReason::Error)?;
        let keys = self.keys_to_prepare(now, transaction)?;
        // Rule keyspace.watch: A transaction is prepared only if its watched keys are unchanged.
        if !self.are_watched_unchanged(transaction) {
            return Err(AbortReason::Conflict);
        }

        // A prepared transaction must be able to commit. If two transactions counted on the same free space,
        // their commits would push the keyspace beyond its limit.
        // Rule keyspace.reserved.prepare: Two prepared transactions do not reserve the same space.
        let limit_bytes = BYTES - self.prepared.reserved_bytes();
        let reply_limit = if *requires_all { OnFailure::Abort } else { OnFailure::Continue };
        let mut buffer = WriteBuffer::of(&self.store);
        let mut executor = Executor { store: &mut buffer, limit_bytes, is_held };
        let replies = executor.execute_all(now, &transaction.operations, reply_limit, *account);
        for (operation, reply) in transaction.operations.iter().zip(&replies) {
            // Rule keyspace.condition: A failed operation aborts the transaction.
            check_operation(operation, reply, *requires_all)?;
        }

        let writes = self.bill(buffer, *account).map_err(AbortReason::Error)?;
        let prepared = PreparedTransaction::of(write_intents(keys, writes), *account, &self.store);
        if !self.prepared.has_share_for(&prepared) {
            return Err(AbortReason::Error(OperationError::PreparedShareFull));
        }
        // Rule keyspace.prepared.limit: Prepared transactions are limited in size.
        if !self.prepared.has_space_for(&prepared) {
            return Err(AbortReason::Error(OperationError::Full));
        }

        self.prepared.insert(tx, prepared, &mut self.store);
        self.assert_size_limit();
        Ok(replies)
    }

    /// Returns the keys of a transaction with their lock modes. Fails if the deadline of a key has passed.
    fn keys_to_prepare(
        &self,
        now: EntryMeta,
        transaction: &Transaction,
    ) -> Result<BTreeMap<Blob, Mode>, AbortReason> {
        let mut keys = BTreeMap::new();
        let mut is_expiring = false;
        transaction.keys(&mut |key, mode| {
            assert!(!self.prepared.conflicts(key, mode), "the keys of prepared transactions do not conflict");

            let deadline = self.store.get(key).and_then(|item| item.deadline);
            if deadline.is_some_and(|deadline| deadline.time <= now.time) {
                is_expiring = true;
            }

            let strictest = keys.entry(key.clone()).or_insert(mode);
            // Rule keyspace.mode: A key that is read and written is locked exclusively.
            *strictest = mode.max(*strictest);
        });

        // Rule keyspace.expire.prepare: A transaction is not prepared on a key that has reached its deadline.
        if is_expiring {
            return Err(AbortReason::Error(OperationError::Expiring));
        }
        Ok(keys)
    }
}

/// Returns a write intent for each locked key. `changed` contains the new values of the keys that the
/// transaction has written.
fn write_intents(keys: BTreeMap<Blob, Mode>, mut changed: Writes) -> Vec<(Blob, WriteIntent)> {
    let mut intents = Vec::with_capacity(keys.len());
    for (key, mode) in keys {
        let written = changed.remove(&key);
        let intent = match written {
            Some(Some(item)) => WriteIntent::Put(item),
            Some(None) => WriteIntent::Delete,
            None if mode == Mode::Shared => WriteIntent::Read,
            None => WriteIntent::Unchanged,
        };
        intents.push((key, intent));
    }

    assert!(changed.is_empty(), "an operation changes only its own keys");
    intents
}

/// Returns the key of the list if the operation removes a given element from a list. Other clients may
/// compete for that element.
const fn taken_from(operation: &Operation) -> Option<&Blob> {
    match operation {
        Operation::Write(WriteOperation::Collection {
            key,
            command: CollectionCommand::List(ListCommand::TakeFirst | ListCommand::TakeLast),
            ..
        }) => Some(key),
        Operation::Write(_) | Operation::Query(_) => None,
    }
}

/// Returns an error if this reply aborts the transaction.
fn check_operation(
    operation: &Operation,
    reply: &OperationReply,
    requires_all: bool,
) -> Result<(), AbortReason> {
    // Rule keyspace.whole.prepare: A write that exceeds a limit in one group aborts the transaction in all.
    if let Some(error) = exceeded_limit(operation, reply) {
        return Err(AbortReason::Error(error));
    }

    match (operation, reply) {
        (_, OperationReply::Error(error)) if requires_all => Err(AbortReason::Error(*error)),
        (Operation::Write(write), _) if requires_all && !is_condition_met(write, reply) => {
            Err(AbortReason::ConditionFailed(reply.clone()))
        }
        (Operation::Write(_) | Operation::Query(_), _) => Ok(()),
    }
}
