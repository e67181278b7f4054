//! Messages of participants, and timeouts.

use super::super::Config;
use super::super::message::{PrepareId, Vote};
use super::super::transaction_table::TransactionTable;
use super::output::MessagePlan;
use super::{AbortReason, Coordinator, CoordinatorTransaction, Outcome, Phase};
use crate::space::Window;
use crate::{Command, NodeId, Space, TxId, TxTimestamp};

impl<W: Command, S: Space> TransactionTable<CoordinatorTransaction<W, S>, S> {
    /// An active transaction with its slot, and the position of the sender among its participants.
    fn find_participant(
        &mut self,
        tx: TxId,
        from: NodeId,
    ) -> Option<(usize, &mut CoordinatorTransaction<W, S>, usize)> {
        let (at, transaction) = self.find_mut(tx)?;
        let participant = transaction.participants.iter().position(|participant| participant.node == from)?;
        Some((at, transaction, participant))
    }
}

impl<W: Command, S: Space> Coordinator<W, S> {
    /// Handles a message about a transaction in which the sender does not participate. If the transaction is
    /// not active, it has no record and is aborted (presumed abort).
    #[cold]
    fn on_unknown_transaction(
        &mut self,
        from: NodeId,
        tx: TxId,
        latest_timestamp: TxTimestamp,
        prepare_id: Option<PrepareId>,
    ) {
        // Rule 2pc.recovery.stranger: A node outside the cluster gets no outcome.
        let is_ours = tx.coordinator == self.config.id && self.config.nodes.contains(&from);
        // Rule 2pc.recovery.active: A node that does not participate in an active transaction gets no
        // outcome.
        if !is_ours || self.transactions.find(tx).is_some() {
            return self.counters.drop_message(&self.config, from);
        }
        // Rule 2pc.timestamp: A new transaction is younger than all that its coordinator has seen
        // (wound-wait).
        self.latest_timestamp = self.latest_timestamp.max(latest_timestamp);
        // Rule 2pc.presumed-abort: A transaction without a record was aborted (presumed abort).
        prepare_id.into_iter().for_each(|prepare_id| self.reply(from, tx, false, prepare_id));
    }

    #[inline(always)]
    pub(super) fn on_vote(&mut self, from: NodeId, tx: TxId, vote: Vote, latest_timestamp: TxTimestamp) {
        let Some((at, transaction, participant)) = self.transactions.find_participant(tx, from) else {
            return self.on_unknown_transaction(from, tx, latest_timestamp, vote.prepare_id());
        };
        self.latest_timestamp = self.latest_timestamp.max(latest_timestamp);
        if transaction.phase != Phase::Preparing {
            // The participant repeats its vote because it waits for the decision.
            let prepare_id = vote.prepare_id().into_iter();
            return prepare_id.for_each(|id| self.repeat_decision(from, at, participant, id));
        }
        transaction.on_answer(participant);
        let mut is_abort = vote == Vote::Abort;
        if let (Vote::Prepared(prepare_id), Some(part)) =
            (vote, transaction.participants.get_mut(participant))
        {
            // A second vote with another number means that the participant has lost the first one.
            is_abort = part.prepare_id != PrepareId::ANY && part.prepare_id != prepare_id;
            part.prepare_id = prepare_id;
        }
        if is_abort {
            self.abort(at, AbortReason::VotedAbort(from));
            if vote == Vote::Abort {
                // The participant has aborted already.
                self.transactions.entry_mut(at).1.pending_sends.remove(participant);
            }
        } else if transaction.unanswered.is_empty() {
            self.decide_commit(at);
        }
    }

    pub(super) fn on_decision_request(&mut self, from: NodeId, tx: TxId, prepare_id: PrepareId) {
        match self.transactions.find_participant(tx, from) {
            Some((at, _, participant)) => self.repeat_decision(from, at, participant, prepare_id),
            None => self.on_unknown_transaction(from, tx, TxTimestamp::default(), Some(prepare_id)),
        }
    }

    pub(super) fn on_wound(&mut self, from: NodeId, tx: TxId) {
        let Some((at, transaction, _)) = self.transactions.find_participant(tx, from) else {
            return self.on_unknown_transaction(from, tx, TxTimestamp::default(), None);
        };
        if transaction.can_abort() {
            self.abort(at, AbortReason::Wounded);
        }
    }

    /// Repeats the decision for a participant that asks, or votes again.
    fn repeat_decision(&mut self, from: NodeId, at: usize, participant: usize, prepare_id: PrepareId) {
        // Rule 2pc.resend: An answer to one participant does not delay the decision for the others.
        let (tx, transaction) = self.transactions.entry_mut(at);
        let counted_id =
            transaction.participants.get(participant).map_or(PrepareId::ANY, |part| part.prepare_id);
        let is_counted = [PrepareId::ANY, counted_id].contains(&prepare_id);
        match transaction.phase {
            Phase::Completing { commit } if is_counted || !commit => {
                self.reply(from, tx, commit, if commit { counted_id } else { PrepareId::ANY });
            }
            // A delayed message made the participant vote again. The transaction counts its other vote.
            Phase::Deciding(_) | Phase::Completing { .. } if !is_counted => {
                self.reply(from, tx, false, prepare_id)
            }
            Phase::Preparing | Phase::Deciding(_) | Phase::Completing { .. } => {}
        }
    }

    #[inline(always)]
    pub(super) fn on_ack(&mut self, from: NodeId, tx: TxId, is_committed: bool) {
        let Some((at, transaction, participant)) = self.transactions.find_participant(tx, from) else {
            return self.on_unknown_transaction(from, tx, TxTimestamp::default(), None);
        };
        match transaction.phase {
            Phase::Preparing if transaction.is_one_phase() && is_committed => self.complete(at, true),
            Phase::Preparing | Phase::Deciding(_) => self.counters.invalid_messages += 1,
            Phase::Completing { .. } => {
                if transaction.unanswered.contains(participant) && !is_committed {
                    transaction.heuristic_aborts.insert(participant);
                    self.counters.heuristic_mixed += 1;
                }
                transaction.on_answer(participant);
                if transaction.unanswered.is_empty() || !is_committed {
                    self.ready.push(at);
                }
            }
        }
    }

    /// Repeats unanswered messages, and aborts transactions whose votes are late.
    pub(super) fn on_resend_timer(&mut self) {
        let Config { resend_interval, vote_timeout, .. } = self.config;
        self.ended_below = self.next_round * S::REQUESTS as u64;
        for at in self.transactions.slots() {
            let Some((tx, transaction)) = self.transactions.get_mut(at) else { continue };
            self.ended_below = self.ended_below.min(tx.number);
            if transaction.sent_at.after(resend_interval) <= self.now {
                transaction.sent_at = self.now;
                transaction.pending_sends = transaction.pending_sends.union(transaction.unanswered);
            }
            self.ready.push(at);
            if transaction.phase == Phase::Preparing && transaction.began_at.after(vote_timeout) <= self.now {
                if transaction.can_abort() {
                    self.abort(at, AbortReason::TimedOut);
                } else {
                    transaction.report_outcome(Outcome::Unknown);
                }
            }
        }
        self.resend_at =
            (self.transactions.len() > 0).then(|| self.now.after(resend_interval.min(vote_timeout)));
    }

    /// Queues a decision. If the queue is full, the participant asks again.
    fn reply(&mut self, to: NodeId, tx: TxId, commit: bool, prepare_id: PrepareId) {
        if self.replies.push_back((to, MessagePlan::Decision { tx, commit, prepare_id })).is_err() {
            self.counters.dropped_replies += 1;
        }
    }
}
