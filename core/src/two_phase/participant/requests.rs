//! Requests of the application and of operators.

use super::super::message::{Message, PrepareId};
use super::{Participant, ParticipantState, Reason, Request};
use crate::{Command, Space, TxId};

impl<W: Command, S: Space> Participant<W, S> {
    /// Applies a request of the application or an operator to its transaction. Fails if the transaction is
    /// unknown, or if its state does not allow the request.
    pub(super) fn execute_request(&mut self, request: Request) -> Result<(), Reason> {
        let (Request::VotePrepared(tx)
        | Request::VoteReadOnly(tx)
        | Request::VoteAbort(tx)
        | Request::Acknowledge(tx)
        | Request::Wound(tx)
        | Request::DecideHeuristically { tx, .. }) = request;
        let Some((slot, transaction)) = self.transactions.find_mut(tx) else {
            let is_acknowledgement = request == Request::Acknowledge(tx);
            return if is_acknowledgement { self.adopt_applied(tx) } else { Err(Reason::UnknownTransaction) };
        };
        // The application has to receive the transaction's pending event first.
        if transaction.owes_event {
            return Err(Reason::Recovering);
        }

        match (request, transaction.state) {
            (Request::VotePrepared(_), ParticipantState::Preparing { is_one_phase }) => {
                // Rule 2pc.one-phase.new: Only a transaction that is new to the participant commits in one
                // phase.
                let is_new = transaction.is_first;
                if is_one_phase && is_new && self.can_retain() {
                    self.retain(slot);
                    self.commit(slot);
                } else {
                    // The participant votes yes, and leaves the decision to the coordinator. If the
                    // transaction is a duplicate of one that the coordinator has forgotten, the coordinator
                    // aborts it.
                    self.vote_prepared(slot);
                }
            }
            (Request::VoteReadOnly(_), ParticipantState::Preparing { is_one_phase }) => {
                if is_one_phase {
                    transaction.owes_event = true;
                    self.ready.push(slot);
                    self.finish(slot, ParticipantState::ReadOnly);
                } else {
                    transaction.state = ParticipantState::Prepared;
                    transaction.owes_reply = true;
                    // Rule 2pc.read.durable: A participant that only reads votes after its record is durable.
                    self.save(slot);
                }
            }
            (Request::VoteAbort(_), ParticipantState::Preparing { is_one_phase }) => {
                // Rule 2pc.one-phase.no: A no from the only participant is final.
                if is_one_phase {
                    self.finish(slot, ParticipantState::Aborted);
                } else {
                    self.transactions.remove(slot);
                    self.vote_abort(tx);
                }
            }
            (Request::Acknowledge(_), ParticipantState::Preparing { is_one_phase }) => {
                // Rule 2pc.one-phase.capacity: The only participant finishes only if it can retain the
                // outcome.
                if is_one_phase {
                    if !self.can_retain() {
                        return Err(Reason::Busy);
                    }
                    self.retain(slot);
                }
                self.finish(slot, ParticipantState::Finished { commit: true });
            }
            (Request::Acknowledge(_), ParticipantState::Committing) => {
                self.finish(slot, ParticipantState::Finished { commit: true })
            }
            (
                Request::Acknowledge(_),
                ParticipantState::HeuristicDecision { commit: true, is_applied: false, .. },
            ) => {
                transaction.state =
                    ParticipantState::HeuristicDecision { commit: true, is_applied: true, is_mixed: false };
            }
            (Request::Wound(_), ParticipantState::Preparing { .. } | ParticipantState::Prepared) => {
                transaction.is_wounded = true;
                self.reply(tx.coordinator, Message::Wound { tx });
            }
            (Request::DecideHeuristically { commit, .. }, ParticipantState::Prepared) => {
                return self.decide_heuristically(slot, commit);
            }
            _ => return Err(Reason::WrongState),
        }
        Ok(())
    }

    /// Gives the yes vote a number, and schedules its record. The vote is sent once the record is durable.
    fn vote_prepared(&mut self, slot: usize) {
        let (_, transaction) = self.transactions.entry_mut(slot);
        transaction.state = ParticipantState::Prepared;
        transaction.owes_reply = true;
        transaction.prepare_id = self.next_prepare_id;

        // Each incarnation starts at a pseudorandom odd number. Adding 2 keeps the numbers odd, so that none
        // equals `PrepareId::ANY`, which is 0.
        self.next_prepare_id = PrepareId(self.next_prepare_id.0.wrapping_add(2));
        self.save(slot);
    }

    /// Records a commit that the application remembers but the participant does not. An earlier incarnation
    /// crashed before it wrote the record, or has already forgotten the transaction.
    #[cold]
    fn adopt_applied(&mut self, tx: TxId) -> Result<(), Reason> {
        if !self.can_retain() {
            return Err(Reason::Busy);
        }

        let transaction = self.new_transaction(ParticipantState::Committing);
        let slot = self.transactions.insert(tx, transaction).ok_or(Reason::Busy)?;
        self.activate(slot);
        self.retain(slot);
        self.finish(slot, ParticipantState::Finished { commit: true });
        Ok(())
    }

    /// Applies an operator's decision to a prepared transaction. Fails during recovery, and while the vote is
    /// not durable.
    fn decide_heuristically(&mut self, slot: usize, commit: bool) -> Result<(), Reason> {
        // Rule 2pc.heuristic.recovery: A heuristic decision waits until all prepared transactions are
        // recovered.
        if self.is_reacquiring_locks() {
            return Err(Reason::Recovering);
        }
        let Some((_, transaction)) = self.transactions.get_mut(slot) else { return Err(Reason::WrongState) };
        if !self.ledger.is_durable(transaction.epoch) {
            return Err(Reason::WrongState);
        }

        if transaction.prepare_id == PrepareId::ANY {
            // The participant has only read, so a commit and an abort have the same effect: they release the
            // locks.
            self.release(slot);
        } else {
            transaction.state =
                ParticipantState::HeuristicDecision { commit, is_applied: !commit, is_mixed: false };
            transaction.owes_event = true;
            self.save(slot);
        }
        Ok(())
    }
}
