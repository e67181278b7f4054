//! Pending transactions, queued requests and decisions of a group, each with the time of its next check.

use super::super::transactional::Transactional;
use super::super::{MAX_PENDING_BYTES, RECOVERY_DELAY};
use crate::codec::encoded_bytes;
use crate::{GroupId, Timestamp, TxId, TxTimestamp};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// Transaction or request that holds locks, or waits for them. Snapshots contain it in this form.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub(super) enum PendingEntry<A: Transactional> {
    /// Participant of a transaction over several groups.
    Participant(ParticipantTransaction<A>),
    /// Command that is queued behind a lock.
    Command(QueueState, A::Command),
    /// Transaction of this group alone that is queued behind a lock.
    OnePhaseCommit(QueueState, A::WriteSet),
    /// Query that is queued. The lock manager stores its keys.
    ReadLocks(QueueState),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub(super) struct ParticipantTransaction<A: Transactional> {
    pub(super) due_at: Timestamp,
    pub(super) timestamp: TxTimestamp,
    pub(super) commit_group: GroupId,
    pub(super) decide_by: Timestamp,
    pub(super) received_at: Timestamp,
    pub(super) write_set: A::WriteSet,
    pub(super) state: ParticipantState<A::PreparedResult, A::AbortReason>,
}

/// State of a participant in a transaction. The entry is removed once the decision is applied.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ParticipantState<R, O> {
    /// The transaction waits for its locks. Next: `Prepared` or `VotedAbort`.
    WaitingForLocks,
    /// The group has voted yes, and the transaction holds its locks until the decision.
    Prepared(R),
    /// The transaction got its locks, but the application could not prepare it. The locks are released.
    VotedAbort(O),
    /// An operator has committed (`true`) or aborted the transaction. The decision of the commit group is
    /// still unknown.
    HeuristicDecision(bool),
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct QueueState {
    pub(super) due_at: Timestamp,
    /// True if the request has its locks and waits to be executed.
    pub(super) is_granted: bool,
}

/// Decision of this group as the commit group.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TransactionRecord {
    /// Groups that must commit. Empty for an abort.
    pub(super) participants: Vec<GroupId>,
    /// For a commit, the time to send the decision again. For an abort, the time after which the transaction
    /// cannot commit any more.
    pub(super) due_at: Timestamp,
}

impl TransactionRecord {
    pub(super) const fn is_commit(&self) -> bool {
        !self.participants.is_empty()
    }
}

impl<A: Transactional> ParticipantTransaction<A> {
    pub(super) fn new(
        now: Timestamp,
        timestamp: TxTimestamp,
        commit_group: GroupId,
        decide_by: Timestamp,
        write_set: &A::WriteSet,
    ) -> Self {
        Self {
            due_at: now.after(RECOVERY_DELAY),
            timestamp,
            commit_group,
            decide_by,
            received_at: now,
            write_set: write_set.clone(),
            state: ParticipantState::WaitingForLocks,
        }
    }
}

impl<A: Transactional> PendingEntry<A> {
    const fn due_at_mut(&mut self) -> &mut Timestamp {
        match self {
            Self::Participant(transaction) => &mut transaction.due_at,
            Self::Command(queue, _) | Self::OnePhaseCommit(queue, _) | Self::ReadLocks(queue) => {
                &mut queue.due_at
            }
        }
    }

    /// State of a queued request; `None` for a transaction over several groups.
    pub(super) const fn queue_state(&mut self) -> Option<&mut QueueState> {
        match self {
            Self::Participant(_) => None,
            Self::Command(queue, _) | Self::OnePhaseCommit(queue, _) | Self::ReadLocks(queue) => Some(queue),
        }
    }

    pub(super) fn size_bytes(&self) -> usize {
        match self {
            Self::Participant(transaction) => encoded_bytes(&transaction.write_set),
            Self::Command(_, command) => encoded_bytes(command),
            Self::OnePhaseCommit(_, write_set) => encoded_bytes(write_set),
            Self::ReadLocks(_) => 0,
        }
    }
}

/// Pending entries and transaction records. No transaction has both a pending entry and a record.
#[derive(Debug)]
pub(super) struct TransactionTable<A: Transactional> {
    pending: BTreeMap<TxId, PendingEntry<A>>,
    records: BTreeMap<TxId, TransactionRecord>,
    /// Time of the next check of each pending entry and each record.
    deadlines: BTreeSet<(Timestamp, TxId)>,
    /// Total size of the pending entries.
    bytes: usize,
}

impl<A: Transactional> Default for TransactionTable<A> {
    fn default() -> Self {
        Self::new(BTreeMap::new(), BTreeMap::new())
    }
}

impl<A: Transactional> TransactionTable<A> {
    pub(super) fn new(
        mut pending: BTreeMap<TxId, PendingEntry<A>>,
        records: BTreeMap<TxId, TransactionRecord>,
    ) -> Self {
        let entries = pending.iter_mut().map(|(tx, entry)| (*entry.due_at_mut(), *tx));
        let deadlines = entries.chain(records.iter().map(|(tx, record)| (record.due_at, *tx))).collect();
        let bytes = pending.values().map(PendingEntry::size_bytes).sum();
        Self { pending, records, deadlines, bytes }
    }

    pub(super) const fn pending(&self) -> &BTreeMap<TxId, PendingEntry<A>> {
        &self.pending
    }

    pub(super) const fn records(&self) -> &BTreeMap<TxId, TransactionRecord> {
        &self.records
    }

    /// Time of the next check.
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        self.deadlines.first().map(|(due_at, _)| *due_at)
    }

    /// Returns whether another entry of this size fits.
    pub(super) const fn has_capacity_for(&self, size_bytes: usize) -> bool {
        // Rule transaction.bytes: Prepared transactions and queued commands are limited in bytes.
        self.bytes.saturating_add(size_bytes) <= MAX_PENDING_BYTES
    }

    pub(super) fn insert(&mut self, tx: TxId, mut entry: PendingEntry<A>) {
        self.deadlines.insert((*entry.due_at_mut(), tx));
        self.bytes = self.bytes.saturating_add(entry.size_bytes());
        let replaced = self.pending.insert(tx, entry);
        assert!(replaced.is_none(), "a transaction is prepared or queued once");
    }

    pub(super) fn remove(&mut self, tx: TxId) -> Option<PendingEntry<A>> {
        let mut entry = self.pending.remove(&tx)?;
        self.deadlines.remove(&(*entry.due_at_mut(), tx));
        // Rule transaction.bytes.released: A transaction that ends frees its bytes for others.
        self.bytes -= entry.size_bytes();
        Some(entry)
    }

    /// Borrows a pending entry. The caller must not change the size or the deadline of the entry, because the
    /// table tracks both.
    pub(super) fn get_mut(&mut self, tx: TxId) -> Option<&mut PendingEntry<A>> {
        self.pending.get_mut(&tx)
    }

    pub(super) fn insert_record(&mut self, tx: TxId, record: TransactionRecord) {
        self.deadlines.insert((record.due_at, tx));
        self.records.insert(tx, record);
    }

    pub(super) fn remove_record(&mut self, tx: TxId) {
        if let Some(record) = self.records.remove(&tx) {
            self.deadlines.remove(&(record.due_at, tx));
        }
    }

    /// Postpones the next check of a transaction.
    pub(super) fn set_due_at(&mut self, tx: TxId, new_due_at: Timestamp) {
        let due_at = if let Some(entry) = self.pending.get_mut(&tx) {
            entry.due_at_mut()
        } else if let Some(record) = self.records.get_mut(&tx) {
            &mut record.due_at
        } else {
            return;
        };

        self.deadlines.remove(&(*due_at, tx));
        *due_at = new_due_at;
        self.deadlines.insert((new_due_at, tx));
    }

    /// Removes the deadlines that have passed, and returns their transactions. The caller gives each
    /// transaction a new deadline, or removes it.
    pub(super) fn take_due(&mut self, now: Timestamp) -> Vec<TxId> {
        let mut due_transactions = Vec::new();
        while let Some(&(due_at, tx)) = self.deadlines.first()
            && due_at <= now
        {
            self.deadlines.pop_first();
            due_transactions.push(tx);
        }
        due_transactions
    }
}
