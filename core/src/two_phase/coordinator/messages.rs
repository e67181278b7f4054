//! Messages of participants, and timeouts.

use super::super::Config;
use super::super::message::{PrepareId, Vote};
use super::super::transaction_table::TransactionTable;
use super::output::MessagePlan;
use super::{AbortReason, Coordinator, CoordinatorTransaction, Outcome, Phase};
use crate::space::Window;
use crate::{Command, NodeId, Space, TxId, TxTimestamp};

impl<W: Command, S: Space> TransactionTable<CoordinatorTransaction<W, S>, S> {
    /// Returns the slot of an active transaction, the transaction, and the position of the sender among the
    /// participants. Returns `None` if the sender does not participate.
    fn find_participant(
        &mut self,
        tx: TxId,
        from: NodeId,
    ) -> Option<(usize, &mut CoordinatorTransaction<W, S>, usize)> {
        let (slot, transaction) = self.find_mut(tx)?;
        let participant = transaction.participants.iter().position(|participant| participant.node == from)?;
        Some((slot, transaction, participant))
    }
}

impl<W: Command, S: Space> Coordinator<W, S> {
    /// Handles a message about a transaction that is not active, or in which the sender does not participate.
    ///
    /// A transaction that is not active counts as aborted (presumed abort). `prepare_id` is set if the sender
    /// waits for a decision, and the sender is then told to abort.
    #[cold]
    fn on_unknown_transaction(
        &mut self,
        from: NodeId,
        tx: TxId,
        latest_timestamp: TxTimestamp,
        prepare_id: Option<PrepareId>,
    ) {
        let is_coordinated_here = tx.coordinator == self.config.id;
        // Rule 2pc.recovery.stranger: A node outside the cluster gets no outcome.
        let is_known_node = self.config.nodes.contains(&from);
        // An active transaction may still commit, so it must not be reported as aborted.
        // Rule 2pc.recovery.active: A node that does not participate in an active transaction gets no
        // outcome.
        let is_active = self.transactions.find(tx).is_some();
        if !is_coordinated_here || !is_known_node || is_active {
            self.counters.drop_message(&self.config, from);
            return;
        }

        // Rule 2pc.timestamp: A new transaction is younger than all that its coordinator has seen
        // (wound-wait).
        self.latest_timestamp = self.latest_timestamp.max(latest_timestamp);

        // Rule 2pc.presumed-abort: A transaction without a record was aborted (presumed abort).
        if let Some(prepare_id) = prepare_id {
            self.reply(from, tx, false, prepare_id);
        }
    }

    /// Records a participant's vote. A no vote aborts the transaction, and the last missing vote leads to the
    /// commit. A vote that arrives after the first phase is treated as a request for the decision.
    #[inline(always)]
    pub(super) fn on_vote(&mut self, from: NodeId, tx: TxId, vote: Vote, latest_timestamp: TxTimestamp) {
        let Some((slot, transaction, participant)) = self.transactions.find_participant(tx, from) else {
            self.on_unknown_transaction(from, tx, latest_timestamp, vote.prepare_id());
            return;
        };
        self.latest_timestamp = self.latest_timestamp.max(latest_timestamp);

        if transaction.phase != Phase::Preparing {
            // The participant repeats its vote because it waits for the decision.
            if let Some(prepare_id) = vote.prepare_id() {
                self.repeat_decision(from, slot, participant, prepare_id);
            }
            return;
        }

        transaction.on_answer(participant);
        let mut is_abort = vote == Vote::Abort;
        if let Vote::Prepared(prepare_id) = vote
            && let Some(voter) = transaction.participants.get_mut(participant)
        {
            // A second yes vote with another number means that the participant has lost its first vote, so
            // the transaction aborts.
            is_abort = voter.prepare_id != PrepareId::ANY && voter.prepare_id != prepare_id;
            voter.prepare_id = prepare_id;
        }

        if is_abort {
            self.abort(slot, AbortReason::VotedAbort(from));
            if vote == Vote::Abort {
                // The participant has aborted already, and needs no decision.
                let (_, transaction) = self.transactions.entry_mut(slot);
                transaction.pending_sends.remove(participant);
            }
        } else if transaction.unanswered.is_empty() {
            self.decide_commit(slot);
        }
    }

    pub(super) fn on_decision_request(&mut self, from: NodeId, tx: TxId, prepare_id: PrepareId) {
        match self.transactions.find_participant(tx, from) {
            Some((slot, _, participant)) => self.repeat_decision(from, slot, participant, prepare_id),
            None => self.on_unknown_transaction(from, tx, TxTimestamp::default(), Some(prepare_id)),
        }
    }

    pub(super) fn on_wound(&mut self, from: NodeId, tx: TxId) {
        let Some((slot, transaction, _)) = self.transactions.find_participant(tx, from) else {
            self.on_unknown_transaction(from, tx, TxTimestamp::default(), None);
            return;
        };

        if transaction.can_abort() {
            self.abort(slot, AbortReason::Wounded);
        }
    }

    /// Repeats the decision for a participant that asks for it or votes again. `prepare_id` is the number of
    /// the vote that the participant asks about.
    fn repeat_decision(&mut self, from: NodeId, slot: usize, participant: usize, prepare_id: PrepareId) {
        // This function deliberately does not update `sent_at`. If it did, a participant that keeps asking
        // would keep postponing the resend.
        // Rule 2pc.resend: An answer to one participant does not delay the decision for the others.
        let (tx, transaction) = self.transactions.entry_mut(slot);
        let recorded_id =
            transaction.participants.get(participant).map_or(PrepareId::ANY, |voter| voter.prepare_id);
        let is_recorded_vote = [PrepareId::ANY, recorded_id].contains(&prepare_id);

        match transaction.phase {
            Phase::Completing { commit } if is_recorded_vote || !commit => {
                let decided_id = if commit { recorded_id } else { PrepareId::ANY };
                self.reply(from, tx, commit, decided_id);
            }
            // A delayed `Prepare` made the participant vote again. The decision rests on the earlier vote, so
            // the participant has to abort the later one.
            Phase::Deciding(_) | Phase::Completing { .. } if !is_recorded_vote => {
                self.reply(from, tx, false, prepare_id)
            }
            Phase::Preparing | Phase::Deciding(_) | Phase::Completing { .. } => {}
        }
    }

    /// Handles a participant's acknowledgement. In a one-phase commit, the acknowledgement is the decision.
    /// `is_committed` is false if an operator has aborted the transaction at that participant.
    #[inline(always)]
    pub(super) fn on_ack(&mut self, from: NodeId, tx: TxId, is_committed: bool) {
        let Some((slot, transaction, participant)) = self.transactions.find_participant(tx, from) else {
            self.on_unknown_transaction(from, tx, TxTimestamp::default(), None);
            return;
        };

        match transaction.phase {
            Phase::Preparing if transaction.is_one_phase() && is_committed => self.complete(slot, true),
            Phase::Preparing | Phase::Deciding(_) => self.counters.invalid_messages += 1,
            Phase::Completing { .. } => {
                if transaction.unanswered.contains(participant) && !is_committed {
                    transaction.heuristic_aborts.insert(participant);
                    self.counters.heuristic_mixed += 1;
                }

                transaction.on_answer(participant);
                if transaction.unanswered.is_empty() || !is_committed {
                    self.ready.push(slot);
                }
            }
        }
    }

    /// Repeats unanswered messages, and aborts transactions whose votes are late.
    pub(super) fn on_resend_timer(&mut self) {
        let Config { resend_interval, vote_timeout, .. } = self.config;

        // `ended_below` is recomputed as the lowest number of an active transaction. Without one, it is the
        // first number of the next round.
        self.ended_below = self.next_round * S::REQUESTS as u64;
        for slot in self.transactions.slots() {
            let Some((tx, transaction)) = self.transactions.get_mut(slot) else { continue };
            self.ended_below = self.ended_below.min(tx.number);

            if transaction.sent_at.after(resend_interval) <= self.now {
                transaction.sent_at = self.now;
                transaction.pending_sends = transaction.pending_sends.union(transaction.unanswered);
            }
            self.ready.push(slot);

            let is_overdue =
                transaction.phase == Phase::Preparing && transaction.began_at.after(vote_timeout) <= self.now;
            if is_overdue {
                if transaction.can_abort() {
                    self.abort(slot, AbortReason::TimedOut);
                } else {
                    // In a one-phase commit the coordinator cannot abort, because the participant decides and
                    // may have committed already.
                    transaction.report_outcome(Outcome::Unknown);
                }
            }
        }

        let has_transactions = self.transactions.len() > 0;
        self.resend_at = has_transactions.then(|| self.now.after(resend_interval.min(vote_timeout)));
    }

    /// Queues a decision for a participant. If the queue is full, the decision is dropped, and the
    /// participant asks again.
    fn reply(&mut self, to: NodeId, tx: TxId, commit: bool, prepare_id: PrepareId) {
        let queued = self.replies.push_back((to, MessagePlan::Decision { tx, commit, prepare_id }));
        if queued.is_err() {
            self.counters.dropped_replies += 1;
        }
    }
}
