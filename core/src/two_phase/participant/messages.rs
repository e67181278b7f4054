//! Messages of coordinators and other participants, and timeouts.

use super::super::Config;
use super::super::message::{Message, Participants, PrepareId};
use super::{CoordinatorProgress, Participant, ParticipantState, ParticipantTransaction};
use crate::{Batch, Command, NodeId, Space, TxId, TxTimestamp};

impl<W: Command, S: Space> Participant<W, S> {
    #[inline(always)]
    pub(super) fn on_message(&mut self, from: NodeId, message: Message<'_, W>) {
        match message {
            Message::Prepare { tx, ended_below, is_one_phase, timestamp, participants, write_set } => {
                self.on_prepare(from, (tx, ended_below, is_one_phase, timestamp), &participants, write_set);
            }
            Message::Decision { tx, commit, prepare_id } => self.on_decision(from, tx, commit, prepare_id),
            Message::DecisionRequest { tx, prepare_id } => self.on_decision_request(from, tx, prepare_id),
            Message::Vote { .. } | Message::Ack { .. } | Message::Wound { .. } => {
                self.counters.drop_message(&self.config, from);
            }
        }
    }

    fn on_prepare(
        &mut self,
        from: NodeId,
        (tx, ended_below, is_one_phase, timestamp): (TxId, u64, bool, TxTimestamp),
        participants: &Participants<'_, W>,
        write_set: Batch<'_, W>,
    ) {
        let coordinator = self.config.peer_index(from).filter(|_| from == tx.coordinator);
        let (Some(coordinator), Some(write_set)) = (coordinator, write_set.first()) else {
            return self.counters.drop_message(&self.config, from);
        };
        self.latest_timestamp = self.latest_timestamp.max(timestamp);
        let Some(progress) = self.coordinator_progress.get_mut(coordinator) else { return };
        progress.ended_below = progress.ended_below.max(ended_below);
        if tx.number < progress.ended_below {
            self.counters.stale_messages += 1;
            return;
        }
        if let Some((at, transaction)) = self.transactions.find_mut(tx) {
            // The coordinator may not have received the reply.
            transaction.owes_reply = transaction.has_voted();
            self.ready.push(at);
            return;
        }
        let CoordinatorProgress { applied_through, aborted_through, .. } = *progress;
        // Rule 2pc.late-vote: A vote that is on its way to an aborted transaction does not count for a late
        // copy of its prepare message. The only participant refuses no other transaction, since its no is
        // final.
        if tx.number <= aborted_through && (!is_one_phase || self.recent_decision(tx) == Some(false)) {
            self.counters.stale_messages += 1;
            return self.vote_abort(tx);
        }
        let transaction = ParticipantTransaction {
            // Rule 2pc.repeat: A transaction that was finished before is not taken for a new one.
            is_first: tx.number > applied_through,
            timestamp,
            participants: participants.node_set_in(&self.config.nodes),
            write_set: Some(write_set),
            owes_event: true,
            ..self.new_transaction(ParticipantState::Preparing { is_one_phase })
        };
        if let Some(at) = self.transactions.insert(tx, transaction) {
            return self.activate(at);
        }
        self.flush_ended();
        // Rule 2pc.one-phase.full: The only participant does not vote no for lack of room, since that is
        // final.
        if is_one_phase {
            self.counters.dropped_replies += 1;
        } else {
            self.vote_abort(tx);
        }
    }

    #[inline(always)]
    fn on_decision(&mut self, from: NodeId, tx: TxId, commit: bool, prepare_id: PrepareId) {
        let Some((at, transaction)) = self.transactions.find_mut(tx) else {
            if self.config.peer_index(from).is_none() {
                self.counters.drop_message(&self.config, from);
            } else if from == tx.coordinator && commit {
                // The commit is applied and forgotten, and the acknowledgement was lost.
                self.reply(from, Message::Ack { tx, commit: true });
            }
            return;
        };
        let is_participant = |peer| transaction.is_first && transaction.participants.contains(peer);
        // Rule 2pc.decision.sender: A decision counts only if the coordinator or a participant sends it.
        if from != tx.coordinator && !self.config.peer_index(from).is_some_and(is_participant) {
            return self.counters.drop_message(&self.config, from);
        }
        let is_about_all = !commit && prepare_id == PrepareId::ANY;
        let is_reader = transaction.prepare_id == PrepareId::ANY;
        // Rule 2pc.decision.vote: A decision applies only to the vote that it names.
        let is_current = transaction.prepare_id == prepare_id || is_reader || is_about_all;
        match transaction.state {
            ParticipantState::Prepared if is_current => {
                // Only a participant that writes has something to commit.
                let has_commit = commit && !is_reader;
                if transaction.is_first {
                    self.remember_decision(tx, commit);
                }
                if has_commit { self.commit(at) } else { self.release(at) }
            }
            ParticipantState::HeuristicDecision { commit: heuristic_commit, is_applied, is_mixed }
                if is_current =>
            {
                // Rule 2pc.heuristic.order: A heuristic decision is reported before its contradiction.
                if !is_applied || transaction.owes_event {
                    return;
                }
                if heuristic_commit == commit || is_mixed && !commit {
                    return self.finish(at, ParticipantState::Finished { commit: heuristic_commit });
                }
                if is_mixed {
                    // Rule 2pc.heuristic.kept: A participant keeps a heuristic abort until the coordinator
                    // has forgotten the transaction, since an acknowledgement may be lost.
                    return self.reply(tx.coordinator, Message::Ack { tx, commit: false });
                }
                // The event is sent before a record ends the transaction. The coordinator repeats its
                // decision.
                transaction.state = ParticipantState::HeuristicDecision {
                    commit: heuristic_commit,
                    is_applied,
                    is_mixed: true,
                };
                transaction.owes_event = true;
                self.counters.heuristic_mixed += 1;
                self.ready.push(at);
            }
            // The decision is about an earlier vote, and is already applied.
            ParticipantState::Preparing { .. }
            | ParticipantState::Prepared
            | ParticipantState::HeuristicDecision { .. }
                if commit =>
            {
                self.reply(tx.coordinator, Message::Ack { tx, commit: true });
            }
            ParticipantState::Preparing { .. } => self.release(at),
            // Rule 2pc.kept: A participant forgets an outcome that it keeps once the coordinator confirms it.
            ParticipantState::Finished { .. } | ParticipantState::Aborted
                if !commit && transaction.is_retained =>
            {
                self.forget_retained(at);
            }
            // The acknowledgement was lost.
            ParticipantState::Finished { .. } if commit => {
                transaction.owes_reply = true;
                self.ready.push(at);
            }
            ParticipantState::Prepared
            | ParticipantState::HeuristicDecision { .. }
            | ParticipantState::Committing
            | ParticipantState::Finished { .. }
            | ParticipantState::Aborted
            | ParticipantState::ReadOnly => {}
        }
    }

    /// Handles a participant in doubt that asks for the decision.
    fn on_decision_request(&mut self, from: NodeId, tx: TxId, prepare_id: PrepareId) {
        // A no vote for a coordinator outside the cluster would reach nobody, and its outcome would stay for
        // ever.
        let coordinator = self.config.peer_index(tx.coordinator);
        let Some(peer) = self.config.peer_index(from).filter(|_| coordinator.is_some()) else {
            return self.counters.drop_message(&self.config, from);
        };
        if let Some(commit) = self.recent_decision(tx) {
            return self.reply(from, Message::Decision { tx, commit, prepare_id });
        }
        if self.transactions.find(tx).is_none() {
            // `Prepare` was lost, got a no vote, or came before a crash. This node has not voted yes, unless
            // it may have applied the transaction and forgotten it.
            if tx.number <= self.progress(tx.coordinator).applied_through || !self.can_retain() {
                return;
            }
            let mut transaction = self.new_transaction(ParticipantState::Preparing { is_one_phase: false });
            transaction.participants.insert(peer);
            // If the table is full, the peer asks again.
            let Some(at) = self.transactions.insert(tx, transaction) else { return };
            self.activate(at);
        }
        let can_retain = self.can_retain();
        let Some((at, transaction)) = self.transactions.find_mut(tx) else { return };
        let has_refused = transaction.state == ParticipantState::Aborted && transaction.is_retained;
        // Any node may learn of a no vote: it harms nobody, and its record does not list the participants.
        // Rule 2pc.recovery.participant: Only another participant may ask a participant for the outcome.
        if !has_refused && !transaction.participants.contains(peer) {
            return self.counters.drop_message(&self.config, from);
        }
        // Rule 2pc.refuse.first: A participant votes no for a peer only in a transaction that is new to it.
        if !transaction.is_first {
            return;
        }
        if matches!(transaction.state, ParticipantState::Preparing { .. }) && can_retain {
            // This node has not voted. A no vote now aborts the transaction for everyone.
            transaction.abort();
            transaction.owes_reply = true;
            transaction.pending_sends.insert(peer);
            self.retain(at);
            self.save(at);
        } else if has_refused {
            transaction.pending_sends.insert(peer);
            self.ready.push(at);
        }
    }

    /// Asks for missing decisions, and forgets retained outcomes that the coordinator needs no more.
    pub(super) fn on_resend_timer(&mut self) {
        let Config { id, resend_interval, vote_timeout, .. } = self.config;
        let me = self.config.peer_index(id);
        for at in self.transactions.slots() {
            let Some((tx, transaction)) = self.transactions.get(at) else { continue };
            if !transaction.awaits_coordinator() {
                continue;
            }
            if transaction.is_retained && tx.number < self.progress(tx.coordinator).ended_below {
                self.forget_retained(at);
                continue;
            }
            let (_, transaction) = self.transactions.entry_mut(at);
            if transaction.sent_at.after(resend_interval) > self.now {
                continue;
            }
            transaction.sent_at = self.now;
            // Asks the coordinator first, and the other participants after its vote timeout. A participant
            // that has not voted may answer with a no, which would abort a transaction that still has time.
            let is_too_long = transaction.began_at.after(vote_timeout) <= self.now;
            // Rule 2pc.recovery.timeout: Participants ask each other for the outcome only after the
            // coordinator's vote timeout.
            if transaction.state.is_in_doubt() && is_too_long && transaction.is_first {
                transaction.pending_sends = transaction.participants;
                me.into_iter().for_each(|me| transaction.pending_sends.remove(me));
            }
            let coordinator = self.config.peer_index(tx.coordinator);
            coordinator.into_iter().for_each(|peer| transaction.pending_sends.insert(peer));
            let is_wounded = transaction.is_wounded;
            self.ready.push(at);
            if is_wounded {
                self.reply(tx.coordinator, Message::Wound { tx });
            }
        }
        // The records of ended transactions may have found no other record to be written with.
        self.flush_ended();
        self.resend_at = (self.transactions.len() > 0).then(|| self.now.after(resend_interval));
    }
}
