//! State transitions of a participant's transactions, and the records and messages that they schedule.

use super::super::message::{Message, PrepareId, Vote};
use super::{CoordinatorProgress, Participant, ParticipantState, ParticipantTransaction};
use crate::machine::durable::Epoch;
use crate::machine::quorum::NodeSet;
use crate::space::Window;
use crate::{Command, NodeId, Space, TxId, TxTimestamp};

impl<W: Command, S: Space> Participant<W, S> {
    pub(super) fn new_transaction(&self, state: ParticipantState) -> ParticipantTransaction<W> {
        ParticipantTransaction {
            state,
            prepare_id: PrepareId::ANY,
            is_first: true,
            timestamp: TxTimestamp::default(),
            participants: NodeSet::EMPTY,
            write_set: None,
            is_retained: false,
            is_wounded: false,
            began_at: self.now,
            sent_at: self.now,
            epoch: Epoch::default(),
            owes_event: false,
            owes_reply: false,
            pending_sends: NodeSet::EMPTY,
        }
    }

    /// Schedules the output of a new transaction, and starts the resend timer if it is not running.
    pub(super) fn activate(&mut self, slot: usize) {
        self.ready.push(slot);
        if self.resend_at.is_none() {
            self.resend_at = Some(self.now.after(self.config.resend_interval));
        }
    }

    /// Tells the application to apply the commit.
    pub(super) fn commit(&mut self, slot: usize) {
        let (_, transaction) = self.transactions.entry_mut(slot);
        transaction.state = ParticipantState::Committing;
        transaction.owes_event = true;
        transaction.owes_reply = false;
        transaction.pending_sends = NodeSet::EMPTY;
        self.ready.push(slot);
    }

    /// Ends a transaction that is aborted or has only read, and tells the application to release its locks.
    pub(super) fn release(&mut self, slot: usize) {
        let (tx, transaction) = self.transactions.entry_mut(slot);
        let previous_state = transaction.state;
        let is_first = transaction.is_first;
        transaction.abort();
        self.ready.push(slot);

        if let ParticipantState::Preparing { is_one_phase } = previous_state {
            self.note_aborted(tx);
            if is_one_phase || is_first {
                // A peer in doubt may ask for this decision. `on_prepare` also looks the decision up, to
                // reject a delayed copy of the transaction.
                self.remember_decision(tx, false);
            }
            if is_one_phase {
                // Rule 2pc.one-phase.abort: The only participant records an abort, so that a late request
                // does not commit.
                self.finish(slot, ParticipantState::Aborted);
            }
        } else {
            // The end record is written along with the next record of another kind. If a crash loses the end
            // record, the participant simply asks for the decision again.
            self.note_applied(tx);
            self.unsaved.push(slot);
        }
    }

    /// Makes the outcome final at this node. The reply to the coordinator waits until the record is durable.
    pub(super) fn finish(&mut self, slot: usize, state: ParticipantState) {
        let (tx, transaction) = self.transactions.entry_mut(slot);
        transaction.state = state;
        transaction.owes_reply = true;
        transaction.pending_sends = NodeSet::EMPTY;

        if !transaction.is_retained {
            self.note_applied(tx);
        }
        self.save(slot);
    }

    /// Returns true if one more outcome may be retained. Retained outcomes may occupy half of the slots.
    pub(super) const fn can_retain(&self) -> bool {
        self.retained_count < S::REQUESTS / 2
    }

    /// Keeps the outcome of a transaction until the coordinator has confirmed it. The caller checks
    /// [`can_retain`](Self::can_retain) first.
    pub(super) fn retain(&mut self, slot: usize) {
        let (_, transaction) = self.transactions.entry_mut(slot);
        transaction.is_retained = true;
        self.retained_count += 1;
    }

    /// Stops retaining an outcome, because the coordinator has received it or has forgotten the transaction.
    pub(super) fn forget_retained(&mut self, slot: usize) {
        let (tx, transaction) = self.transactions.entry_mut(slot);
        transaction.is_retained = false;
        transaction.owes_reply = false;
        transaction.pending_sends = NodeSet::EMPTY;
        let is_aborted = transaction.state == ParticipantState::Aborted;
        self.retained_count -= 1;

        if is_aborted {
            // The abort is remembered for peers that are still in doubt, because the coordinator may crash
            // before it answers them.
            self.remember_decision(tx, false);
            self.note_aborted(tx);
        }
        self.note_applied(tx);
        self.unsaved.push(slot);
    }

    /// Remembers a decision. If the list is full, the oldest decision is evicted.
    pub(super) fn remember_decision(&mut self, tx: TxId, commit: bool) {
        if self.recent_decisions.len() == S::REQUESTS {
            self.recent_decisions.pop_front();
        }
        let fits = self.recent_decisions.push_back((tx, commit)).is_ok();
        assert!(fits, "an old decision was evicted");
    }

    /// The decision about a transaction, if it is one of the latest.
    pub(super) fn recent_decision(&self, tx: TxId) -> Option<bool> {
        let (older, newer) = self.recent_decisions.as_slices();
        older.iter().chain(newer).find(|(id, _)| *id == tx).map(|&(_, commit)| commit)
    }

    /// Notes that this transaction has ended here. From now on, a `Prepare` with this or a lower number from
    /// the same coordinator may be a duplicate.
    pub(super) fn note_applied(&mut self, tx: TxId) {
        if let Some(progress) = self.progress_mut(tx.coordinator) {
            progress.applied_through = progress.applied_through.max(tx.number);
        }
    }

    /// Notes that this transaction was aborted here, although the application may still be about to vote in
    /// it.
    fn note_aborted(&mut self, tx: TxId) {
        if let Some(progress) = self.progress_mut(tx.coordinator) {
            progress.aborted_through = progress.aborted_through.max(tx.number);
        }
    }

    fn progress_mut(&mut self, coordinator: NodeId) -> Option<&mut CoordinatorProgress> {
        self.config.peer_index(coordinator).and_then(|peer| self.coordinator_progress.get_mut(peer))
    }

    pub(super) fn progress(&self, coordinator: NodeId) -> CoordinatorProgress {
        let peer = self.config.peer_index(coordinator);
        peer.and_then(|peer| self.coordinator_progress.get(peer)).copied().unwrap_or_default()
    }

    /// Schedules the write of a transaction's record, and holds back the transaction's messages and events
    /// until that record is durable. Waiting end records are written along with it.
    pub(super) fn save(&mut self, slot: usize) {
        let (_, transaction) = self.transactions.entry_mut(slot);
        // If the transaction kept the epoch of its earlier record, an output could be sent before the new
        // record is durable.
        // Rule 2pc.vote.rewritten: A record that was written again is durable only with the later receipt.
        transaction.epoch = self.ledger.stage();
        self.unsaved.push(slot);
    }

    /// Queues the transactions that may have waited for a record to become durable.
    pub(super) fn on_saved(&mut self) {
        for slot in self.transactions.slots() {
            let Some((_, transaction)) = self.transactions.get(slot) else { continue };
            // Rule 2pc.vote.receipt: A vote is sent when the receipt of its record arrives.
            if transaction.has_output() || transaction.has_ended() {
                self.ready.push(slot);
            }
        }
    }

    /// Starts a write of the waiting end records. An ended transaction occupies its slot until its record is
    /// written.
    pub(super) fn flush_ended(&mut self) {
        if !self.unsaved.is_empty() {
            self.ledger.stage();
        }
    }

    /// Sends a no vote without writing a record.
    pub(super) fn vote_abort(&mut self, tx: TxId) {
        let latest_timestamp = self.latest_timestamp;
        self.reply(tx.coordinator, Message::Vote { tx, vote: Vote::Abort, latest_timestamp });
    }

    /// Queues a message that does not depend on a record. If the queue is full, the message is dropped, and
    /// the peer asks again.
    pub(super) fn reply(&mut self, to: NodeId, message: Message<'static, W>) {
        let queued = self.replies.push_back((to, message));
        if queued.is_err() {
            self.counters.dropped_replies += 1;
        }
    }
}

impl<W> ParticipantTransaction<W> {
    /// Aborts the transaction. The application is notified only if it has already received the transaction.
    pub(super) fn abort(&mut self) {
        let is_known_to_application = !self.owes_event && self.write_set.is_some();
        self.owes_event = is_known_to_application;
        self.state = ParticipantState::Aborted;
        self.owes_reply = false;
        self.pending_sends = NodeSet::EMPTY;

        // Rule 2pc.one-phase.release: The only participant reports an abort after the record of its vote is
        // durable. Without a record, a late request could commit after a crash.
        if self.participants.len() > 1 {
            // The abort makes the vote irrelevant, so the release of the locks need not wait for the vote's
            // record. The default epoch is always durable.
            self.epoch = Epoch::default();
        }
    }

    /// Returns true if there is a vote or an acknowledgement for the coordinator.
    pub(super) const fn has_voted(&self) -> bool {
        !matches!(self.state, ParticipantState::Preparing { .. } | ParticipantState::Committing)
    }

    /// Returns true if the transaction waits for a message from the coordinator: the decision, or the
    /// confirmation of a retained outcome.
    pub(super) const fn awaits_coordinator(&self) -> bool {
        match self.state {
            ParticipantState::Preparing { .. }
            | ParticipantState::Prepared
            | ParticipantState::HeuristicDecision { .. } => true,
            ParticipantState::Committing | ParticipantState::ReadOnly => false,
            ParticipantState::Finished { .. } | ParticipantState::Aborted => self.is_retained,
        }
    }
}
