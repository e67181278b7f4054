//! Recovery: restores the commits that not all participants have acknowledged.

use super::super::Config;
use super::super::message::{ParticipantSource, Participants};
use super::super::record::{Record, WriteCheckpoint};
use super::super::transaction::TransactionParticipant;
use super::super::transaction_table::TransactionTable;
use super::{Coordinator, CoordinatorTransaction, Phase};
use crate::machine::durable::Ledger;
use crate::space::List;
use crate::{Command, Instant, RestoreError, Space, TxId, TxTimestamp};

impl<W: Command, S: Space> Coordinator<W, S> {
    /// Creates a coordinator that has not replayed its records yet.
    pub(in crate::two_phase) fn unrestored(config: Config<S>, now: Instant) -> Self {
        let ledger = Ledger::new(0);
        Self {
            config,
            now,
            latest_timestamp: TxTimestamp::default(),
            next_round: 0,
            reserved_below: 0,
            reserved_epoch: ledger.epoch(),
            ledger,
            is_reserving: false,
            ended_below: 0,
            transactions: Default::default(),
            ready: Default::default(),
            unsaved: Default::default(),
            end_records: Default::default(),
            records_since_checkpoint: 0,
            replies: Default::default(),
            resend_at: None,
            counters: Default::default(),
        }
    }

    /// Applies the next record.
    pub(in crate::two_phase) fn replay(&mut self, record: Record<'_, W>) -> Result<(), RestoreError> {
        self.records_since_checkpoint += 1;

        match record {
            Record::NumbersReserved { below } => self.reserved_below = self.reserved_below.max(below),
            Record::Committed { tx, participants } => return self.replay_committed(tx, &participants),
            Record::End { tx } => {
                if let Some(slot) = self.transactions.find(tx) {
                    self.transactions.remove(slot);
                }
            }
            Record::Checkpoint(records) => {
                self.transactions = TransactionTable::default();
                records.try_for_each(|record| self.replay(record))?;
                self.records_since_checkpoint = 1;
            }
            Record::Prepared { .. }
            | Record::VotedAbort { .. }
            | Record::OnePhaseCommitted { .. }
            | Record::HeuristicDecision { .. }
            | Record::AppliedThrough { .. } => {
                return Err(RestoreError::InvalidSettings(
                    "the records belong to a participant, not to a coordinator",
                ));
            }
        }
        Ok(())
    }

    /// Restores a committed transaction in its second phase, so that the decision is sent again. The outcome
    /// is not reported to the application again.
    fn replay_committed(&mut self, tx: TxId, participants: &Participants<'_, W>) -> Result<(), RestoreError> {
        if tx.coordinator != self.config.id {
            return Err(RestoreError::InvalidSettings(
                "the records belong to another coordinator: check the node ID",
            ));
        }

        let mut restored = S::PeerList::default();
        let mut fits = true;
        participants.for_each(|node, prepare_id| {
            let pushed = restored.push(TransactionParticipant { node, write_set: None, prepare_id });
            fits &= pushed.is_ok();
        });

        let phase = Phase::Completing { commit: true };
        let mut transaction = CoordinatorTransaction::new(phase, TxTimestamp::default(), restored, self.now);
        // Rule 2pc.recovery.read-only: A restarted coordinator does not wait for participants that only read.
        transaction.unanswered = transaction.writers();
        transaction.is_reported = true;
        if self.transactions.find(tx).is_none() {
            let inserted_slot = self.transactions.insert(tx, transaction);
            fits &= inserted_slot.is_some();
        }

        if !fits {
            return Err(RestoreError::InvalidSettings(
                "the records have more transactions or participants than the settings allow",
            ));
        }
        Ok(())
    }

    /// Starts a new incarnation after the replay, and schedules the restored decisions to be sent again.
    pub(in crate::two_phase) fn start_incarnation(&mut self, seed: u64) -> Result<(), RestoreError> {
        self.config.check()?;
        if self.reserved_below > u64::MAX / 2 {
            return Err(RestoreError::InvalidSettings("the coordinator has used all transaction numbers"));
        }
        if self.transactions.iter().any(|(tx, _)| tx.number >= self.reserved_below) {
            return Err(RestoreError::InvalidSettings(
                "a decision about a transaction number that is not reserved",
            ));
        }

        let stored_counts = [self.reserved_below, self.records_since_checkpoint];
        self.ledger = Ledger::new(self.config.incarnation(seed, stored_counts, self.now));

        // The first round is at least 1, so that no transaction gets the number 0. A participant without any
        // history treats number 0 as possibly applied.
        self.next_round = self.reserved_below.div_ceil(S::REQUESTS as u64).max(1);
        let numbers = self.transactions.iter().map(|(tx, _)| tx.number);
        self.ended_below = numbers.min().unwrap_or(self.reserved_below);

        for slot in self.transactions.slots() {
            self.ready.push(slot);
        }
        self.resend_at = (self.transactions.len() > 0).then_some(self.now);
        Ok(())
    }
}

impl<W: Command, S: Space> CoordinatorTransaction<W, S> {
    pub(super) fn committed_record(&self, tx: TxId) -> Record<'_, W> {
        let participants = Participants(ParticipantSource::Transaction(&self.participants));
        Record::Committed { tx, participants }
    }
}

impl<W: Command, S: Space> WriteCheckpoint<W> for Coordinator<W, S> {
    fn write_checkpoint(&self, visit: &mut dyn FnMut(Record<'_, W>)) {
        visit(Record::NumbersReserved { below: self.reserved_below });
        for (tx, transaction) in self.transactions.iter() {
            if transaction.is_recorded() {
                visit(transaction.committed_record(tx));
            }
        }
    }
}
