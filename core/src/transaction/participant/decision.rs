//! Transactions over several groups: votes and decisions.

use super::super::command::{Notification, Reply};
use super::super::transactional::Transactional;
use super::super::{CLOCK_SLACK, PREPARE_TIMEOUT, RECOVERY_DELAY, RECOVERY_RETRY_MAX, RECOVERY_RETRY_MIN};
use super::transaction_table::{ParticipantState, ParticipantTransaction, PendingEntry, TransactionRecord};
use super::{MAX_TRANSACTIONS, Participant, ReplyOf, collect_keys, is_queued_request};
use crate::codec::encoded_bytes;
use crate::lock_manager::RequestStatus;
use crate::{EntryMeta, GroupId, Timestamp, TxId};
use alloc::vec::Vec;
use core::time::Duration;

impl<A: Transactional> Participant<A> {
    /// Runs the first phase in this group: requests the locks, prepares the write set if they are granted,
    /// and returns the vote. The reply is `Queued` while the transaction waits for locks. A repeated request
    /// returns the current vote, or the recorded decision.
    pub(super) fn prepare(
        &mut self,
        now: EntryMeta,
        tx: TxId,
        mut transaction: ParticipantTransaction<A>,
    ) -> ReplyOf<A> {
        self.latest_timestamp = self.latest_timestamp.max(transaction.timestamp);

        match self.transactions.pending().get(&tx) {
            Some(PendingEntry::Participant(existing)) => return self.vote(tx, &existing.state),
            Some(_) => return Reply::UnknownTransaction,
            None if is_queued_request(tx) => return Reply::UnknownTransaction,
            None => {}
        }
        if let Some(record) = self.transactions.records().get(&tx) {
            // Rule transaction.decided: A transaction that is already decided is not prepared again.
            return Reply::Decided(Some(record.is_commit()));
        }
        if !self.transactions.has_capacity_for(encoded_bytes(&transaction.write_set)) {
            return Reply::CapacityExceeded;
        }

        let keys = collect_keys(|visit| A::keys(&transaction.write_set, visit));
        match self.lock_manager.acquire(tx, transaction.timestamp, keys) {
            Err(_) => return Reply::CapacityExceeded,
            Ok(RequestStatus::Waiting) => {
                // Recovery starts later for a waiting transaction. A live coordinator aborts the transaction
                // before this time.
                transaction.due_at = now.time.after(PREPARE_TIMEOUT + CLOCK_SLACK);
                self.notify_wounded();
            }
            Ok(RequestStatus::Granted) => match self.application.prepare(now, tx, &transaction.write_set) {
                // Rule transaction.prepared.locks: A prepared transaction keeps its locks until it ends.
                Ok(result) => transaction.state = ParticipantState::Prepared(result),
                Err(reason) => {
                    self.lock_manager.release(tx);
                    return Reply::Abort(reason);
                }
            },
        }

        let vote = self.vote(tx, &transaction.state);
        self.transactions.insert(tx, PendingEntry::Participant(transaction));
        vote
    }

    /// The reply to a `Prepare` for a transaction in this `state`.
    fn vote(&self, tx: TxId, state: &ParticipantState<A::PreparedResult, A::AbortReason>) -> ReplyOf<A> {
        match state {
            ParticipantState::WaitingForLocks => {
                Reply::Queued { tx, latest_timestamp: self.latest_timestamp }
            }
            ParticipantState::Prepared(result) => Reply::Prepared(result.clone()),
            ParticipantState::VotedAbort(reason) => Reply::Abort(reason.clone()),
            ParticipantState::HeuristicDecision(_) => Reply::UnknownTransaction,
        }
    }

    /// Commits a transaction that is prepared in this commit group, unless its deadline has passed. `groups`
    /// are the participants that have to learn the decision. A repeated request returns the recorded
    /// decision.
    pub(super) fn decide(
        &mut self,
        now: EntryMeta,
        tx: TxId,
        groups: &[GroupId],
        decide_by: Timestamp,
    ) -> ReplyOf<A> {
        if let Some(record) = self.transactions.records().get(&tx) {
            return Reply::Decided(Some(record.is_commit()));
        }

        let is_prepared = matches!(
            self.transactions.pending().get(&tx),
            Some(PendingEntry::Participant(ParticipantTransaction {
                state: ParticipantState::Prepared(_),
                ..
            }))
        );
        // Rule transaction.commit.prepared: The commit group commits only a transaction that is still
        // prepared there.
        if !is_prepared {
            // The transaction was aborted, decided by an operator, or finished long ago.
            return Reply::Decided(None);
        }

        // After the deadline, recovery answers "abort" without leaving a record. A commit after the deadline
        // would contradict that answer.
        // Rule transaction.deadline: A transaction does not commit after its deadline.
        if now.time > decide_by {
            return Reply::Decided(Some(false));
        }

        self.commit_and_record(now, tx, groups);
        Reply::Decided(Some(true))
    }

    /// Prepares and commits in one entry. All other participants are prepared, so the commit group needs no
    /// prepared state.
    pub(super) fn prepare_and_decide(
        &mut self,
        now: EntryMeta,
        tx: TxId,
        transaction: ParticipantTransaction<A>,
        groups: &[GroupId],
    ) -> ReplyOf<A> {
        let is_committed = self.transactions.records().get(&tx).is_some_and(TransactionRecord::is_commit);
        if is_committed || self.transactions.pending().contains_key(&tx) {
            // The group has seen this request before. It cannot repeat its first reply, because it has not
            // kept the results.
            return Reply::UnknownTransaction;
        }
        // Rule transaction.deadline.prepare: The commit group does not prepare a transaction after its
        // deadline.
        if now.time > transaction.decide_by {
            return Reply::Decided(Some(false));
        }

        let reply = self.prepare(now, tx, transaction);
        // Rule transaction.commit.waits: A transaction that waits for locks in its commit group is not
        // committed yet.
        if let Reply::Prepared(_) = reply {
            self.commit_and_record(now, tx, groups);
        }
        reply
    }

    /// Commits the transaction in this group, and records the decision.
    fn commit_and_record(&mut self, now: EntryMeta, tx: TxId, groups: &[GroupId]) {
        // Rule transaction.commit.own: The commit group applies its own operations with the decision.
        self.apply_decision(now, tx, true);

        // If the commit had no record, a participant in doubt that asks later would be told to abort.
        // Rule transaction.commit.recorded: The commit group keeps the decision for the other participants.
        if !groups.is_empty() {
            let participants = groups.to_vec();
            let due_at = now.time.after(RECOVERY_DELAY);
            self.transactions.insert_record(tx, TransactionRecord { participants, due_at });
        }
    }

    /// Commits or aborts a transaction in this group, removes it, and releases its locks. Does nothing if the
    /// transaction is not pending here.
    pub(super) fn apply_decision(&mut self, now: EntryMeta, tx: TxId, commit: bool) {
        let Some(PendingEntry::Participant(transaction)) = self.transactions.pending().get(&tx) else {
            return;
        };

        match transaction.state {
            ParticipantState::Prepared(_) => {
                self.application.apply_decision(now, tx, &transaction.write_set, commit)
            }
            // Rule transaction.heuristic: A heuristic decision that contradicts the outcome is reported.
            ParticipantState::HeuristicDecision(heuristic_commit) if heuristic_commit != commit => {
                self.notifications.push_back(Notification::HeuristicMixed { tx, heuristic_commit });
            }
            ParticipantState::WaitingForLocks
            | ParticipantState::VotedAbort(_)
            | ParticipantState::HeuristicDecision(_) => {}
        }

        self.transactions.remove(tx);
        self.release_locks(now, tx);
    }

    /// Deletes the record of a commit. The record of an abort stays until its deadline.
    pub(super) fn end(&mut self, tx: TxId) {
        if self.transactions.records().get(&tx).is_some_and(TransactionRecord::is_commit) {
            self.transactions.remove_record(tx);
        }
    }

    /// Returns the decision of this commit group to a participant in doubt. A transaction without a record is
    /// aborted. The reply is `Undecided` if that abort needs a record and none can be stored.
    pub(super) fn recover_decision(&mut self, now: EntryMeta, tx: TxId, decide_by: Timestamp) -> ReplyOf<A> {
        // Queued requests have no decision.
        if is_queued_request(tx) {
            return Reply::UnknownTransaction;
        }
        if let Some(record) = self.transactions.records().get(&tx) {
            return Reply::Decided(Some(record.is_commit()));
        }

        // The transaction has not committed, so it is aborted (presumed abort). After its deadline the
        // transaction can no longer commit, so the abort needs no record. Before the deadline, a record of
        // the abort has to prevent a later commit. That record is kept until just after the deadline.
        let due_at = decide_by.after(Duration::from_micros(1));
        let is_before_deadline = now.time <= decide_by;
        // `due_at` equals `decide_by` only at the largest timestamp. No record could outlast that deadline.
        let can_record = self.transactions.records().len() < MAX_TRANSACTIONS && due_at != decide_by;
        if is_before_deadline && !can_record {
            return Reply::Undecided;
        }

        self.apply_decision(now, tx, false);
        // Rule transaction.abort: An early abort is recorded, so the transaction cannot commit later.
        if is_before_deadline {
            // Rule transaction.abort.kept: The record of an abort is kept until the deadline has passed.
            self.transactions.insert_record(tx, TransactionRecord { participants: Vec::new(), due_at });
        }
        Reply::Decided(Some(false))
    }

    /// Applies an operator's decision to a prepared transaction, and releases its locks. The entry remains
    /// until the commit group's decision arrives, so that a contradiction can be reported.
    pub(super) fn decide_heuristically(&mut self, now: EntryMeta, tx: TxId, commit: bool) -> ReplyOf<A> {
        let Some(PendingEntry::Participant(ParticipantTransaction {
            write_set,
            state: state @ ParticipantState::Prepared(_),
            ..
        })) = self.transactions.get_mut(tx)
        else {
            return Reply::UnknownTransaction;
        };

        self.application.apply_decision(now, tx, write_set, commit);
        *state = ParticipantState::HeuristicDecision(commit);
        self.release_locks(now, tx);
        Reply::Decided(Some(commit))
    }

    /// Handles the deadlines that have passed: starts recovery for transactions in doubt, drops queued
    /// requests, and repeats decisions. A transaction that remains gets a new deadline.
    pub(super) fn check_deadlines(&mut self, now: EntryMeta) {
        // The due transactions are collected first, so that each is handled only once. Close to the largest
        // timestamp, a new deadline is due immediately, so a loop over the table itself would never end.
        for tx in self.transactions.take_due(now.time) {
            match self.transactions.pending().get(&tx) {
                Some(PendingEntry::Participant(transaction)) => {
                    let waited = now.time.since(transaction.received_at);
                    let ParticipantTransaction { commit_group, decide_by, .. } = *transaction;
                    // Rule transaction.recovery: A participant in doubt asks the commit group for the
                    // outcome.
                    self.notifications.push_back(Notification::InDoubt { tx, commit_group, decide_by });

                    let delay = (waited / 4).clamp(RECOVERY_RETRY_MIN, RECOVERY_RETRY_MAX);
                    self.transactions.set_due_at(tx, now.time.after(delay));
                }
                Some(_) => {
                    // A queued request has timed out. Its client has gone, or has already received a timeout.
                    // Rule transaction.queue.timeout: A queued command leaves the queue after a timeout.
                    self.transactions.remove(tx);
                    self.release_locks(now, tx);
                }
                None => self.repeat_decision(now, tx),
            }
        }
    }

    /// Handles a transaction record whose deadline has passed. A commit is announced to the participants
    /// again. The record of an abort is deleted.
    fn repeat_decision(&mut self, now: EntryMeta, tx: TxId) {
        let Some(record) = self.transactions.records().get(&tx) else { return };
        if !record.is_commit() {
            // The deadline has passed, so the transaction cannot commit any more.
            self.transactions.remove_record(tx);
            return;
        }

        let participants = record.participants.clone();
        // Rule transaction.commit.resend: The commit group repeats the outcome until all participants
        // confirm.
        self.notifications.push_back(Notification::Unacknowledged { tx, participants });
        self.transactions.set_due_at(tx, now.time.after(RECOVERY_RETRY_MIN));
    }
}
