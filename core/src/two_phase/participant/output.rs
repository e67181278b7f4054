//! Records, messages and events of the participant.

use super::super::message::{Message, ParticipantSource, Participants, PrepareId, Vote};
use super::super::record::{CheckpointRecords, Record};
use super::{Event, Participant, ParticipantState, ParticipantTransaction};
use crate::space::Window;
use crate::{Batch, Command, Output, OutputOf, Space, SplitPoll, TxId, TxTimestamp};

#[derive(Clone, Copy, Debug)]
pub enum RecordPlan {
    /// State of the transaction in this slot.
    Transaction(usize),
    Checkpoint,
}

impl<W: Command, S: Space> SplitPoll for Participant<W, S> {
    /// An event names the slot of its transaction; `None` is [`Event::Recovered`].
    type Plan = Output<Message<'static, W>, RecordPlan, Option<usize>>;

    #[inline(always)]
    fn plan_output(&mut self) -> Option<Self::Plan> {
        if self.ledger.has_unsaved() {
            return self.plan_save();
        }

        // All restored transactions are reported, and only `Event::Recovered` is left.
        if self.recovery_events == 1 {
            self.recovery_events = 0;
            return Some(Output::Event(None));
        }

        // Replies go first. Otherwise transactions that keep repeating their messages would starve them.
        if let Some((to, message)) = self.replies.pop_front() {
            return Some(Output::Send { to, message });
        }

        while let Some(at) = self.ready.pop() {
            if let Some(plan) = self.plan_transaction(at) {
                return Some(plan);
            }
        }
        None
    }

    #[inline(always)]
    fn build_output(&self, plan: Self::Plan) -> OutputOf<'_, Self> {
        match plan {
            Output::Save(write) => Output::Save(write.map(|record| match record {
                RecordPlan::Checkpoint => Record::Checkpoint(CheckpointRecords::of(self)),
                RecordPlan::Transaction(at) => {
                    let (tx, transaction) = self.transactions.entry(at);
                    self.record_of(tx, transaction)
                }
            })),
            Output::Send { to, message } => Output::Send { to, message },
            Output::Event(None) => Output::Event(Event::Recovered),
            Output::Event(Some(at)) => Output::Event(self.build_event(at)),
        }
    }
}

impl<W: Command, S: Space> Participant<W, S> {
    fn plan_save(&mut self) -> Option<<Self as SplitPoll>::Plan> {
        self.records_since_checkpoint += 1;
        let at = self.next_unsaved();
        assert!(at.is_some(), "a staged record is in the queue");
        let mut record = RecordPlan::Transaction(at?);

        // A checkpoint is due after eight records for each slot of the table.
        if self.records_since_checkpoint > 8 * S::REQUESTS as u64 {
            // The checkpoint covers all records that are waiting.
            record = RecordPlan::Checkpoint;
            self.records_since_checkpoint = 1;
            while self.next_unsaved().is_some() {}
        }

        Some(Output::Save(self.ledger.write(record, self.unsaved.is_empty())))
    }

    /// Takes the next transaction to save.
    fn next_unsaved(&mut self) -> Option<usize> {
        let at = self.unsaved.pop()?;
        let (_, transaction) = self.transactions.entry(at);
        if transaction.has_ended() {
            // `plan_transaction` frees the slot.
            self.ready.push(at);
        }
        Some(at)
    }

    /// Plans the next output of a transaction. Frees the slot if the transaction has ended and its record is
    /// written.
    #[inline(always)]
    fn plan_transaction(&mut self, at: usize) -> Option<<Self as SplitPoll>::Plan> {
        let (tx, transaction) = self.transactions.get_mut(at)?;

        // A yes vote is a promise to commit. If a crash lost its record, the coordinator could commit a
        // transaction that this participant no longer knows.
        // Rule 2pc.vote.durable: A participant votes yes only after its vote is durable.
        // Rule 2pc.heuristic.durable: A heuristic decision is durable before it is reported.
        if !self.ledger.is_durable(transaction.epoch) {
            // If the only participant has only read, just the vote waits for the record. The event that
            // releases the locks does not.
            if transaction.state == ParticipantState::ReadOnly && transaction.owes_event {
                transaction.owes_event = false;
                return Some(Output::Event(Some(at)));
            }
            return None;
        }

        let plan = if transaction.owes_event {
            transaction.owes_event = false;
            self.recovery_events = self.recovery_events.saturating_sub(1);
            Output::Event(Some(at))
        } else if transaction.owes_reply {
            transaction.owes_reply = false;
            transaction.sent_at = self.now;
            let message = transaction.vote_or_ack(tx, self.latest_timestamp)?;
            Output::Send { to: tx.coordinator, message }
        } else if let Some(peer) = transaction.pending_sends.next_wrapping(0) {
            transaction.pending_sends.remove(peer);
            let to = self.config.nodes.get(peer).copied()?;
            let message = if transaction.state == ParticipantState::Aborted && to != tx.coordinator {
                Message::Decision { tx, commit: false, prepare_id: PrepareId::ANY }
            } else {
                Message::DecisionRequest { tx, prepare_id: transaction.prepare_id }
            };
            Output::Send { to, message }
        } else {
            // Rule 2pc.finished: A finished transaction frees its slot once nothing depends on it.
            if transaction.has_ended() && !self.unsaved.contains(at) {
                self.transactions.remove(at);
            }
            return None;
        };

        // Rule 2pc.finished.reported: A transaction is forgotten after the application gets its outcome.
        if transaction.has_output() || transaction.has_ended() {
            self.ready.push(at);
        }
        Some(plan)
    }

    /// Builds the event for the current state of a transaction.
    fn build_event(&self, at: usize) -> Event<'_, W> {
        let (tx, transaction) = self.transactions.entry(at);
        let timestamp = transaction.timestamp;
        let Some(write_set) = &transaction.write_set else {
            unreachable!("a transaction with an event has a write set")
        };

        match transaction.state {
            ParticipantState::Preparing { .. } => Event::Prepare { tx, timestamp, write_set },
            ParticipantState::Prepared => Event::ReacquireLocks { tx, timestamp, write_set },
            ParticipantState::Committing => Event::Decision { tx, commit: true, write_set },
            ParticipantState::HeuristicDecision { commit, is_mixed: true, .. } => {
                Event::HeuristicMixed { tx, heuristic_commit: commit }
            }
            ParticipantState::HeuristicDecision { commit, .. } | ParticipantState::Finished { commit } => {
                Event::Decision { tx, commit, write_set }
            }
            ParticipantState::Aborted | ParticipantState::ReadOnly => {
                Event::Decision { tx, commit: false, write_set }
            }
        }
    }

    /// Builds the record for the current state of a transaction.
    pub(super) fn record_of<'p>(
        &'p self,
        tx: TxId,
        transaction: &'p ParticipantTransaction<W>,
    ) -> Record<'p, W> {
        match transaction.state {
            ParticipantState::HeuristicDecision { commit, .. } => Record::HeuristicDecision { tx, commit },
            ParticipantState::Prepared => self.prepared_record(tx, transaction),
            // A one-phase commit has no record until it is applied.
            ParticipantState::Committing if !transaction.is_retained => self.prepared_record(tx, transaction),
            ParticipantState::Finished { .. } if transaction.is_retained => Record::OnePhaseCommitted { tx },
            ParticipantState::Aborted if transaction.is_retained => Record::VotedAbort { tx },
            ParticipantState::Preparing { .. }
            | ParticipantState::Committing
            | ParticipantState::Finished { .. }
            | ParticipantState::Aborted
            | ParticipantState::ReadOnly => Record::End { tx },
        }
    }

    pub(super) fn prepared_record<'p>(
        &'p self,
        tx: TxId,
        transaction: &'p ParticipantTransaction<W>,
    ) -> Record<'p, W> {
        let source = ParticipantSource::Subset(&self.config.nodes, transaction.participants);
        Record::Prepared {
            tx,
            prepare_id: transaction.prepare_id,
            is_first: transaction.is_first,
            timestamp: transaction.timestamp,
            participants: Participants(source),
            write_set: Batch::from_slice(transaction.write_set.as_slice()),
        }
    }
}

impl<W> ParticipantTransaction<W> {
    /// Builds the vote or acknowledgement for the current state, if there is one.
    fn vote_or_ack(&self, tx: TxId, latest_timestamp: TxTimestamp) -> Option<Message<'static, W>> {
        let vote = match self.state {
            ParticipantState::ReadOnly => Vote::ReadOnly,
            ParticipantState::Prepared if self.prepare_id == PrepareId::ANY => Vote::ReadOnly,
            ParticipantState::Prepared | ParticipantState::HeuristicDecision { .. } => {
                Vote::Prepared(self.prepare_id)
            }
            ParticipantState::Aborted => Vote::Abort,
            ParticipantState::Finished { commit } => return Some(Message::Ack { tx, commit }),
            ParticipantState::Preparing { .. } | ParticipantState::Committing => return None,
        };
        Some(Message::Vote { tx, vote, latest_timestamp })
    }

    /// Returns true if the transaction has output, now or after a sync.
    pub(super) const fn has_output(&self) -> bool {
        self.owes_reply || self.owes_event || !self.pending_sends.is_empty()
    }

    /// Returns true if the transaction can be forgotten when its record is written.
    pub(super) const fn has_ended(&self) -> bool {
        let is_final = matches!(
            self.state,
            ParticipantState::Finished { .. } | ParticipantState::Aborted | ParticipantState::ReadOnly
        );
        is_final && !self.is_retained && !self.has_output()
    }
}
