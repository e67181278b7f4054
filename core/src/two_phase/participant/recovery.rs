//! Recovery: restores votes without a decision, and outcomes that the coordinator may need.

use super::super::Config;
use super::super::message::PrepareId;
use super::super::record::{Record, WriteCheckpoint};
use super::super::transaction_table::TransactionTable;
use super::{Participant, ParticipantState, ParticipantTransaction};
use crate::codec::Malformed;
use crate::machine::durable::Ledger;
use crate::space::List;
use crate::{Command, Instant, RestoreError, Space, TxId, TxTimestamp};

impl<W: Command, S: Space> Participant<W, S> {
    /// Creates a participant that has not replayed its records yet.
    pub(in crate::two_phase) fn unrestored(config: Config<S>, now: Instant) -> Self {
        Self {
            coordinator_progress: S::PeerList::from_items(config.nodes.iter().map(|_| Default::default())),
            config,
            now,
            ledger: Ledger::new(0),
            next_prepare_id: PrepareId::ANY,
            latest_timestamp: TxTimestamp::default(),
            transactions: Default::default(),
            recent_decisions: Default::default(),
            retained_count: 0,
            recovery_events: 0,
            ready: Default::default(),
            unsaved: Default::default(),
            replies: Default::default(),
            records_since_checkpoint: 0,
            resend_at: None,
            counters: Default::default(),
        }
    }

    /// Applies the next record.
    pub(in crate::two_phase) fn replay(&mut self, record: Record<'_, W>) -> Result<(), RestoreError> {
        self.records_since_checkpoint += 1;

        match record {
            Record::Prepared { tx, prepare_id, is_first, timestamp, participants, write_set } => {
                let transaction = ParticipantTransaction {
                    prepare_id,
                    is_first,
                    timestamp,
                    participants: participants.node_set_in(&self.config.nodes),
                    write_set: Some(write_set.first().ok_or(Malformed::Content)?),
                    // Rule 2pc.recovery.locks: A restarted participant locks the keys of its prepared
                    // transactions again.
                    owes_event: true,
                    ..self.new_transaction(ParticipantState::Prepared)
                };
                return self.restore_transaction(tx, transaction);
            }
            Record::VotedAbort { tx } => return self.restore_retained(tx, ParticipantState::Aborted),
            Record::OnePhaseCommitted { tx } => {
                return self.restore_retained(tx, ParticipantState::Finished { commit: true });
            }
            Record::HeuristicDecision { tx, commit } => {
                // An operator can decide only a prepared transaction, so the log is malformed unless an
                // earlier record has restored the vote.
                let (_, transaction) = self.transactions.find_mut(tx).ok_or(Malformed::Content)?;
                if !transaction.state.is_in_doubt() {
                    return Err(Malformed::Content.into());
                }

                transaction.state =
                    ParticipantState::HeuristicDecision { commit, is_applied: !commit, is_mixed: false };
                transaction.owes_event = true;
            }
            Record::End { tx } => {
                if let Some(slot) = self.transactions.find(tx) {
                    self.transactions.remove(slot);
                }
                self.note_applied(tx);
            }
            Record::AppliedThrough { coordinator, number } => self.note_applied(TxId { coordinator, number }),
            Record::Checkpoint(records) => {
                self.transactions = TransactionTable::default();
                records.try_for_each(|record| self.replay(record))?;
                self.records_since_checkpoint = 1;
            }
            Record::NumbersReserved { .. } | Record::Committed { .. } => {
                return Err(RestoreError::InvalidSettings(
                    "the records belong to a coordinator, not to a participant",
                ));
            }
        }
        Ok(())
    }

    /// Restores a finished transaction whose outcome is kept until the coordinator confirms it.
    fn restore_retained(&mut self, tx: TxId, state: ParticipantState) -> Result<(), RestoreError> {
        let transaction = ParticipantTransaction { is_retained: true, ..self.new_transaction(state) };
        self.restore_transaction(tx, transaction)
    }

    /// Inserts a transaction from a record, replacing the state that an earlier record has restored for it.
    /// Fails if the table is full.
    fn restore_transaction(
        &mut self,
        tx: TxId,
        transaction: ParticipantTransaction<W>,
    ) -> Result<(), RestoreError> {
        if let Some(old_slot) = self.transactions.find(tx) {
            self.transactions.remove(old_slot);
        }

        let slot = self.transactions.insert(tx, transaction);
        if slot.is_none() {
            return Err(RestoreError::InvalidSettings(
                "the records have more transactions than the settings allow",
            ));
        }
        Ok(())
    }

    /// Starts a new incarnation after the replay. Restored transactions are reported to the application
    /// first.
    pub(in crate::two_phase) fn start_incarnation(&mut self, seed: u64) -> Result<(), RestoreError> {
        self.config.check()?;

        let stored_counts = [self.transactions.len() as u64, self.records_since_checkpoint];
        self.ledger = Ledger::new(self.config.incarnation(seed, stored_counts, self.now));
        // Vote numbers are odd, so that none equals `PrepareId::ANY`.
        self.next_prepare_id = PrepareId(self.ledger.incarnation() | 1);

        let restored = || self.transactions.iter().map(|(_, transaction)| transaction);
        self.retained_count = restored().filter(|transaction| transaction.is_retained).count();
        // The additional event is `Event::Recovered`.
        self.recovery_events = restored().filter(|transaction| transaction.owes_event).count() + 1;

        for slot in self.transactions.slots() {
            self.ready.push(slot);
        }
        self.resend_at = (self.transactions.len() > 0).then_some(self.now);
        Ok(())
    }
}

impl<W: Command, S: Space> WriteCheckpoint<W> for Participant<W, S> {
    fn write_checkpoint(&self, visit: &mut dyn FnMut(Record<'_, W>)) {
        for (&coordinator, progress) in self.config.nodes.iter().zip(self.coordinator_progress.iter()) {
            if progress.applied_through > 0 {
                visit(Record::AppliedThrough { coordinator, number: progress.applied_through });
            }
        }

        for (tx, transaction) in self.transactions.iter() {
            // The record of a heuristic decision is valid only after the record of the vote.
            if let ParticipantState::HeuristicDecision { .. } = transaction.state {
                visit(self.prepared_record(tx, transaction));
            }
            let record = self.record_of(tx, transaction);
            if !matches!(record, Record::End { .. }) {
                visit(record);
            }
        }
    }
}
