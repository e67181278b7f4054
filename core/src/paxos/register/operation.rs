//! The progress of one request.

use super::{AcceptorRequest, Config, Contents, Event, Message, Outcome, Ticket};
use crate::codec::{self, EncodingError};
use crate::machine::quorum::NodeSet;
use crate::paxos::Change;
use crate::paxos::synod::{Ballot, Proposer, Reader};
use crate::{Instant, Space, time};

/// Number of retries after which the retry interval stops doubling.
const MAX_DOUBLINGS: u32 = 6;

/// A request that has been accepted.
#[derive(Debug)]
pub(super) struct Operation<C: Change, S: Space> {
    ticket: Ticket,
    pub(super) register: u16,
    /// `None` for a read.
    change: Option<C>,
    /// The ballot at which the change was proposed, and the value that the change produced.
    pub(super) attempt: Option<(Ballot, C::Value)>,
    pub(super) phase: Phase<C::Value, S>,
    /// ID of the latest request to the acceptors, which their answers repeat.
    pub(super) request_id: Option<u64>,
    /// Nodes to which the latest request has yet to be sent.
    pub(super) unsent: NodeSet,
    pub(super) retries: u32,
    pub(super) retry_at: Instant,
    pub(super) expires_at: Instant,
}

#[derive(Debug)]
pub(super) enum Phase<V, S: Space> {
    /// Waits until an earlier operation of this node has finished its change of the register.
    Queued,
    Reading(Reader<Contents<V, S>>),
    Proposing(Proposer<Contents<V, S>>),
    /// The outcome waits to be polled by the application.
    Done(Outcome<V>),
}

impl<C: Change, S: Space> Operation<C, S> {
    pub(super) const fn new(ticket: Ticket, register: u16, change: Option<C>, expires_at: Instant) -> Self {
        Self {
            ticket,
            register,
            change,
            attempt: None,
            phase: Phase::Queued,
            request_id: None,
            unsent: NodeSet::EMPTY,
            retries: 0,
            retry_at: expires_at,
            expires_at,
        }
    }

    pub(super) const fn is_done(&self) -> bool {
        matches!(self.phase, Phase::Done(_))
    }

    /// Time without a majority after which the current attempt is repeated.
    pub(super) fn retry_micros(&self, config: &Config<S>) -> u64 {
        time::duration_to_micros(config.retry_interval).saturating_mul(1 << self.retries.min(MAX_DOUBLINGS))
    }

    /// The request to the acceptors in this phase.
    pub(super) fn message(&self) -> Option<Message<C::Value, S>> {
        let request = match &self.phase {
            Phase::Reading(_) => AcceptorRequest::Read,
            Phase::Proposing(proposer) if proposer.is_proposing() => {
                AcceptorRequest::Accept(proposer.ballot(), proposer.value().clone())
            }
            Phase::Proposing(proposer) => AcceptorRequest::Prepare(proposer.ballot()),
            Phase::Queued | Phase::Done(_) => return None,
        };
        Some(Message::Request { id: self.request_id?, register: self.register, request })
    }

    /// Starts phase 2 if a majority has promised the ballot, and does nothing otherwise. Fails if the new
    /// value does not survive encoding.
    pub(super) fn propose(&mut self) -> Result<(), EncodingError> {
        let Phase::Proposing(proposer) = &mut self.phase else { return Ok(()) };
        if !proposer.has_quorum() {
            return Ok(());
        }

        let ballot = proposer.ballot();
        let mut contents = proposer.value().clone();

        // The value that phase 1 found may already include an earlier attempt, and applying the change again
        // would apply it twice. So the proposer first gets that value chosen unchanged, and then checks
        // whether the chosen value includes the attempt.
        // Rule register.settle: While an earlier attempt may still take effect, a proposer only proposes the
        // value that it has found.
        let may_apply = self.attempt.is_none();
        if may_apply
            && let Some(change) = &self.change
            && let Some(value) = change.apply(&contents.value)
        {
            // Rule register.decodes: A register stores a value in the form in which other nodes decode it. A
            // value that does not decode is refused.
            let value = if S::ENCODING_CHECKS { codec::round_trip(&value)? } else { value };
            contents.update(ballot, value.clone());
            self.attempt = Some((ballot, value));
        }

        proposer.propose(contents);
        Ok(())
    }

    /// Waits until `retry_at` before the next attempt, and ignores further answers to the current attempt.
    pub(super) const fn pause(&mut self, retry_at: Instant) {
        self.request_id = None;
        self.unsent = NodeSet::EMPTY;
        self.retry_at = retry_at;
    }

    pub(super) fn finish(&mut self, outcome: Outcome<C::Value>) {
        self.request_id = None;
        self.unsent = NodeSet::EMPTY;
        self.phase = Phase::Done(outcome);
    }

    pub(super) fn into_event(self) -> Option<Event<C::Value>> {
        match self.phase {
            Phase::Done(outcome) => Some(Event { ticket: self.ticket, outcome }),
            Phase::Queued | Phase::Reading(_) | Phase::Proposing(_) => None,
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        match self.phase {
            Phase::Queued => Some(self.expires_at),
            Phase::Reading(_) | Phase::Proposing(_) => Some(self.retry_at.min(self.expires_at)),
            Phase::Done(_) => None,
        }
    }
}
