//! Messages of coordinators and other participants, and timeouts.

use super::super::Config;
use super::super::message::{Message, Participants, PrepareId};
use super::{CoordinatorProgress, Participant, ParticipantState, ParticipantTransaction};
use crate::{Batch, Command, NodeId, Space, TxId, TxTimestamp};

/// The fields of [`Message::Prepare`] that borrow nothing.
struct PrepareHeader {
    tx: TxId,
    ended_below: u64,
    is_one_phase: bool,
    timestamp: TxTimestamp,
}

impl<W: Command, S: Space> Participant<W, S> {
    #[inline(always)]
    pub(super) fn on_message(&mut self, from: NodeId, message: Message<'_, W>) {
        match message {
            Message::Prepare { tx, ended_below, is_one_phase, timestamp, participants, write_set } => {
                let header = PrepareHeader { tx, ended_below, is_one_phase, timestamp };
                self.on_prepare(from, header, &participants, write_set);
            }
            Message::Decision { tx, commit, prepare_id } => self.on_decision(from, tx, commit, prepare_id),
            Message::DecisionRequest { tx, prepare_id } => self.on_decision_request(from, tx, prepare_id),
            Message::Vote { .. } | Message::Ack { .. } | Message::Wound { .. } => {
                self.counters.drop_message(&self.config, from);
            }
        }
    }

    /// Handles a `Prepare`. A new transaction is added to the table and passed to the application. A repeated
    /// request makes the participant repeat its reply. A request for a transaction that has ended is dropped,
    /// and one that may have been aborted here gets a no vote.
    fn on_prepare(
        &mut self,
        from: NodeId,
        header: PrepareHeader,
        participants: &Participants<'_, W>,
        write_set: Batch<'_, W>,
    ) {
        let PrepareHeader { tx, ended_below, is_one_phase, timestamp } = header;
        let coordinator_index = if from == tx.coordinator { self.config.peer_index(from) } else { None };
        let Some((coordinator_index, write_set)) = coordinator_index.zip(write_set.first()) else {
            self.counters.drop_message(&self.config, from);
            return;
        };

        self.latest_timestamp = self.latest_timestamp.max(timestamp);
        let Some(progress) = self.coordinator_progress.get_mut(coordinator_index) else { return };
        progress.ended_below = progress.ended_below.max(ended_below);
        if tx.number < progress.ended_below {
            self.counters.stale_messages += 1;
            return;
        }

        if let Some((slot, transaction)) = self.transactions.find_mut(tx) {
            // The request is a repetition, so the coordinator may have missed the vote. The vote is sent
            // again.
            transaction.owes_reply = transaction.has_voted();
            self.ready.push(slot);
            return;
        }

        let CoordinatorProgress { applied_through, aborted_through, .. } = *progress;
        // The application may still be working on a transaction that was aborted here. If a delayed `Prepare`
        // started that transaction again, the vote on the first copy would count for the second.
        // So the participant votes no. `aborted_through` is only an upper bound, and also covers transactions
        // that never ran here. In a one-phase commit a no vote is final, so there the participant votes no
        // only if it remembers the abort of this very transaction.
        // Rule 2pc.late-vote: A vote that is on its way to an aborted transaction does not count for a late
        // copy of its prepare message.
        let may_be_aborted =
            tx.number <= aborted_through && (!is_one_phase || self.recent_decision(tx) == Some(false));
        if may_be_aborted {
            self.counters.stale_messages += 1;
            self.vote_abort(tx);
            return;
        }

        let transaction = ParticipantTransaction {
            // Rule 2pc.repeat: A transaction that may have finished before is not mistaken for a new one.
            is_first: tx.number > applied_through,
            timestamp,
            participants: participants.node_set_in(&self.config.nodes),
            write_set: Some(write_set),
            owes_event: true,
            ..self.new_transaction(ParticipantState::Preparing { is_one_phase })
        };
        if let Some(slot) = self.transactions.insert(tx, transaction) {
            self.activate(slot);
            return;
        }

        // The table is full. Ended transactions free their slots once their records are written.
        self.flush_ended();
        // Rule 2pc.one-phase.full: The only participant does not vote no because its table is full, since
        // that vote is final.
        if is_one_phase {
            self.counters.dropped_replies += 1;
        } else {
            self.vote_abort(tx);
        }
    }

    /// Handles a decision from the coordinator or from another participant. `prepare_id` names the yes vote
    /// that the decision is about. Applies the decision if that vote is the current one, and repeats an
    /// acknowledgement that was lost.
    #[inline(always)]
    fn on_decision(&mut self, from: NodeId, tx: TxId, commit: bool, prepare_id: PrepareId) {
        let Some((slot, transaction)) = self.transactions.find_mut(tx) else {
            if self.config.peer_index(from).is_none() {
                self.counters.drop_message(&self.config, from);
            } else if from == tx.coordinator && commit {
                // This node has applied the commit and forgotten the transaction. The coordinator repeats the
                // decision because the acknowledgement was lost.
                self.reply(from, Message::Ack { tx, commit: true });
            }
            return;
        };

        // If a delayed `Prepare` may have started the transaction here a second time, only the coordinator's
        // decision is accepted, and not that of another participant.
        let is_trusted_peer = |peer| transaction.is_first && transaction.participants.contains(peer);
        // Rule 2pc.decision.sender: A decision counts only if the coordinator or a participant sends it.
        if from != tx.coordinator && !self.config.peer_index(from).is_some_and(is_trusted_peer) {
            self.counters.drop_message(&self.config, from);
            return;
        }

        let aborts_all_votes = !commit && prepare_id == PrepareId::ANY;
        let is_read_only = transaction.prepare_id == PrepareId::ANY;
        // A delayed `Prepare` can cause a second vote in a transaction that is applied and forgotten. A
        // commit of the first vote must not apply the write set again.
        // Rule 2pc.decision.vote: A decision applies only to the vote that it names.
        let is_about_current_vote = transaction.prepare_id == prepare_id || is_read_only || aborts_all_votes;

        match transaction.state {
            ParticipantState::Prepared if is_about_current_vote => {
                if transaction.is_first {
                    self.remember_decision(tx, commit);
                }

                // Only a participant that writes has something to commit.
                if commit && !is_read_only {
                    self.commit(slot);
                } else {
                    self.release(slot);
                }
            }
            ParticipantState::HeuristicDecision { commit: heuristic_commit, is_applied, is_mixed }
                if is_about_current_vote =>
            {
                // Rule 2pc.heuristic.order: A heuristic decision is reported before its contradiction.
                if !is_applied || transaction.owes_event {
                    return;
                }

                // The coordinator needs no acknowledgement of an abort. So a heuristic commit that
                // contradicts an abort can finish as soon as the contradiction has been reported.
                let is_settled = heuristic_commit == commit || (is_mixed && !commit);
                if is_settled {
                    self.finish(slot, ParticipantState::Finished { commit: heuristic_commit });
                    return;
                }

                // Rule 2pc.heuristic.kept: A participant keeps a heuristic abort until the coordinator has
                // forgotten the transaction, since an acknowledgement may be lost.
                if is_mixed {
                    self.reply(tx.coordinator, Message::Ack { tx, commit: false });
                    return;
                }

                // The application has to learn of the contradiction before a record ends the transaction. The
                // coordinator repeats its decision, and the transaction continues from there.
                transaction.state = ParticipantState::HeuristicDecision {
                    commit: heuristic_commit,
                    is_applied,
                    is_mixed: true,
                };
                transaction.owes_event = true;
                self.counters.heuristic_mixed += 1;
                self.ready.push(slot);
            }
            // The commit is about an earlier vote in this transaction, which this node has already applied.
            // It only needs to be acknowledged.
            ParticipantState::Preparing { .. }
            | ParticipantState::Prepared
            | ParticipantState::HeuristicDecision { .. }
                if commit =>
            {
                self.reply(tx.coordinator, Message::Ack { tx, commit: true });
            }
            ParticipantState::Preparing { .. } => self.release(slot),
            // Rule 2pc.kept: A participant forgets a retained outcome once the coordinator confirms it.
            ParticipantState::Finished { .. } | ParticipantState::Aborted
                if !commit && transaction.is_retained =>
            {
                self.forget_retained(slot);
            }
            // The acknowledgement was lost.
            ParticipantState::Finished { .. } if commit => {
                transaction.owes_reply = true;
                self.ready.push(slot);
            }
            ParticipantState::Prepared
            | ParticipantState::HeuristicDecision { .. }
            | ParticipantState::Committing
            | ParticipantState::Finished { .. }
            | ParticipantState::Aborted
            | ParticipantState::ReadOnly => {}
        }
    }

    /// Answers another participant that is in doubt and asks for the decision (cooperative termination).
    fn on_decision_request(&mut self, from: NodeId, tx: TxId, prepare_id: PrepareId) {
        // Both the sender and the transaction's coordinator have to be in the cluster. A no vote could not
        // reach an unknown coordinator, and this node would retain the outcome for ever.
        let coordinator = self.config.peer_index(tx.coordinator);
        let (Some(peer), Some(_)) = (self.config.peer_index(from), coordinator) else {
            self.counters.drop_message(&self.config, from);
            return;
        };

        if let Some(commit) = self.recent_decision(tx) {
            self.reply(from, Message::Decision { tx, commit, prepare_id });
            return;
        }

        if self.transactions.find(tx).is_none() {
            // This node does not have the transaction: the `Prepare` was lost, got a no vote, or came before
            // a crash. The node adds the transaction in order to vote no below. It must not do so if it may
            // have applied the transaction and forgotten it.
            let may_be_applied = tx.number <= self.progress(tx.coordinator).applied_through;
            if may_be_applied || !self.can_retain() {
                return;
            }

            let mut transaction = self.new_transaction(ParticipantState::Preparing { is_one_phase: false });
            transaction.participants.insert(peer);
            // If the table is full, the peer asks again.
            let Some(slot) = self.transactions.insert(tx, transaction) else { return };
            self.activate(slot);
        }

        let can_retain = self.can_retain();
        let Some((slot, transaction)) = self.transactions.find_mut(tx) else { return };
        let has_retained_abort = transaction.state == ParticipantState::Aborted && transaction.is_retained;
        // A retained no vote is reported to any node that asks. That is harmless, and the sender cannot be
        // checked, because the record of a no vote does not list the participants.
        // Rule 2pc.recovery.participant: Only another participant may ask a participant for the outcome.
        if !has_retained_abort && !transaction.participants.contains(peer) {
            self.counters.drop_message(&self.config, from);
            return;
        }
        // If a delayed `Prepare` has started the transaction here a second time, the first run may have
        // committed. A no vote would then make the peer abort a committed transaction.
        // Rule 2pc.refuse.first: A participant votes no for a peer only in a transaction that is new to it.
        if !transaction.is_first {
            return;
        }

        if matches!(transaction.state, ParticipantState::Preparing { .. }) && can_retain {
            // This node has not voted. A no vote now aborts the transaction for everyone.
            transaction.abort();
            transaction.owes_reply = true;
            transaction.pending_sends.insert(peer);
            self.retain(slot);
            self.save(slot);
        } else if has_retained_abort {
            transaction.pending_sends.insert(peer);
            self.ready.push(slot);
        }
    }

    /// Asks for missing decisions, and forgets retained outcomes that the coordinator no longer needs.
    pub(super) fn on_resend_timer(&mut self) {
        let Config { id, resend_interval, vote_timeout, .. } = self.config;
        let own_index = self.config.peer_index(id);

        for slot in self.transactions.slots() {
            let Some((tx, transaction)) = self.transactions.get(slot) else { continue };
            if !transaction.awaits_coordinator() {
                continue;
            }
            if transaction.is_retained && tx.number < self.progress(tx.coordinator).ended_below {
                self.forget_retained(slot);
                continue;
            }

            let (_, transaction) = self.transactions.entry_mut(slot);
            if transaction.sent_at.after(resend_interval) > self.now {
                continue;
            }
            transaction.sent_at = self.now;

            // A participant that has not voted yet answers a request for the decision by voting no. Asking
            // other participants before the vote timeout would therefore abort transactions that could still
            // commit.
            // Rule 2pc.recovery.timeout: Participants ask each other for the outcome only after the
            // coordinator's vote timeout.
            let is_overdue = transaction.began_at.after(vote_timeout) <= self.now;
            if transaction.state.is_in_doubt() && is_overdue && transaction.is_first {
                transaction.pending_sends = transaction.participants;
                if let Some(own_index) = own_index {
                    transaction.pending_sends.remove(own_index);
                }
            }
            if let Some(coordinator) = self.config.peer_index(tx.coordinator) {
                transaction.pending_sends.insert(coordinator);
            }

            let is_wounded = transaction.is_wounded;
            self.ready.push(slot);
            if is_wounded {
                self.reply(tx.coordinator, Message::Wound { tx });
            }
        }

        // End records are usually written along with the next record of another kind. The timer writes them
        // in case no such record comes.
        self.flush_ended();
        self.resend_at = (self.transactions.len() > 0).then(|| self.now.after(resend_interval));
    }
}
