//! The steps of one transaction, with those that cannot be observed.
//!
//! Three kinds are hidden: a message between a coordinator and the participant of its node, a decision
//! without a record, and a number that speaks for many transactions. A hidden step is taken only if the
//! specification allows it, so it cannot excuse an observed step that no behaviour has.

use crate::checks::refusal;
use crate::two_phase::AccountSteps;
use quorate::two_phase::{Participants, PrepareId};
use quorate::{NodeId, TxId};
use quorate_sim::Check;
use quorate_specification::Conformance;
use quorate_specification::two_phase::{Constants, NodeNumber, Phase, Record, Step, TwoPhase, Vote};
use std::collections::BTreeMap;

/// The numbers that speak for many transactions of one coordinator.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Marks {
    /// Its durable reservation.
    pub(super) reserved_below: u64,
    /// The greatest such number that it has sent.
    pub(super) ended_below: u64,
    /// The greatest number whose end is durable, by participant.
    pub(super) ended_through: BTreeMap<NodeNumber, u64>,
}

impl Marks {
    pub(super) fn has_ended(&self, p: NodeNumber, tx: TxId) -> bool {
        self.ended_through.get(&p).is_some_and(|through| tx.number <= *through)
    }
}

#[derive(Clone, Debug, Hash)]
pub(super) struct Behaviour {
    tx: TxId,
    state: Conformance<TwoPhase>,
    /// The number that the specification has for each durable vote of a writer, sorted.
    votes: Vec<(NodeId, Vote, PrepareId)>,
    is_decided: bool,
}

impl Behaviour {
    pub(super) fn new(tx: TxId, participants: &BTreeMap<NodeId, AccountSteps>) -> Self {
        let participant = participants.keys().map(|node| node.get()).collect();
        let writer =
            participants.iter().filter(|(_, work)| work.writes()).map(|(node, _)| node.get()).collect();
        Self {
            tx,
            state: Conformance::new(&Constants { participant, writer }),
            votes: Vec::new(),
            is_decided: false,
        }
    }

    pub(super) fn state(&self) -> &TwoPhase {
        &self.state
    }

    pub(super) const fn is_decided(&self) -> bool {
        self.is_decided
    }

    /// The number of a vote. One that is not durable would be the next.
    pub(super) fn number(&self, node: NodeId, id: PrepareId) -> Vote {
        if id == PrepareId::default() {
            return 0;
        }
        let known = self.votes.iter().rfind(|vote| vote.0 == node && vote.2 == id);
        known.map_or_else(|| self.next_number(node), |vote| vote.1)
    }

    /// Like all records, this one may be repeated by a checkpoint.
    pub(super) fn on_decision_written(
        &mut self,
        participants: &Participants<'_, AccountSteps>,
        marks: &Marks,
    ) -> Check {
        if matches!(self.state.phase(), Phase::Deciding | Phase::Committed) {
            return Ok(());
        }
        let mut counts = Vec::new();
        participants.for_each(|node, id| counts.push(Step::Count(node.get(), self.number(node, id))));
        counts.into_iter().chain([Step::Decide]).try_for_each(|step| self.take(step, marks))
    }

    pub(super) fn on_vote_durable(
        &mut self,
        node: NodeId,
        id: PrepareId,
        is_first: bool,
        marks: &Marks,
    ) -> Check {
        if self.state.participant(node.get()).is_some_and(|part| part.holds(self.number(node, id))) {
            return Ok(());
        }
        if id != PrepareId::default() {
            let place = self.votes.partition_point(|vote| vote.0 <= node);
            self.votes.insert(place, (node, self.next_number(node), id));
        }
        self.take(Step::Prepare(node.get(), is_first), marks)
    }

    /// The record of a step is durable.
    pub(super) fn on_durable(&mut self, step: Step, marks: &Marks) -> Check {
        let is_repeated = match step {
            Step::Store => std::mem::replace(&mut self.is_decided, true),
            Step::Refuse(p) => self.has(p, Record::Refused),
            Step::Retain(p) => self.has(p, Record::Retained),
            Step::Force(p, commit) => self.has(p, Record::Forced(commit)),
            _ => false,
        };
        if is_repeated { Ok(()) } else { self.take(step, marks) }
    }

    /// Takes an observed step.
    pub(super) fn take(&mut self, step: Step, marks: &Marks) -> Check {
        self.enable(step, marks);
        self.state.take(&step).map_err(|claim| refusal(claim, format_args!("{step:?} in {}", self.tx)))?;
        // The participant beside the coordinator replies as soon as it may.
        match step {
            Step::Prepare(p, _) if p == self.local() => _ = self.infer(Step::VoteYes(p, self.vote(p)), marks),
            Step::End(p) | Step::Retain(p) if p == self.local() => {
                _ = self.infer(Step::Acknowledge(p, true), marks)
            }
            _ => {}
        }
        Ok(())
    }

    /// Takes a hidden step, if the specification allows it.
    fn infer(&mut self, step: Step, marks: &Marks) -> bool {
        self.enable(step, marks) && self.state.take(&step).is_ok()
    }

    /// Takes the hidden causes of a step until it is enabled. Returns whether it is.
    fn enable(&mut self, step: Step, marks: &Marks) -> bool {
        self.state.allows(&step).is_ok()
            || self
                .causes(step, marks)
                .into_iter()
                .any(|cause| self.infer(cause, marks) && self.state.allows(&step).is_ok())
    }

    /// The hidden steps that may come before a step. No step is among the causes of its causes.
    fn causes(&self, step: Step, marks: &Marks) -> Vec<Step> {
        let (local, is_one_phase) = (self.local(), self.state.is_one_phase());
        let told = |p| {
            let is_in_doubt = self.state.participant(p).is_some_and(|part| part.is_in_doubt());
            if p == local && is_in_doubt {
                vec![Step::Inform(p, true, self.vote(p)), Step::Inform(p, false, self.vote(p))]
            } else if p == local || !is_in_doubt && self.tx.number < marks.ended_below {
                vec![Step::Inform(p, false, 0)]
            } else {
                Vec::new()
            }
        };
        // A checkpoint has only the greatest number of the transactions that end with it.
        let ended = |p| {
            let is_covered = is_one_phase && self.has(p, Record::None) && marks.has_ended(p, self.tx);
            Some(Step::End(p)).filter(|end| is_covered && self.state.allows(end).is_ok())
        };
        match step {
            Step::Begin if self.tx.number < marks.reserved_below => vec![Step::Reserve],
            Step::Report(true) | Step::Inform(_, true, _) => vec![Step::Conclude],
            Step::Report(false) => vec![Step::Abort],
            Step::Inform(_, false, _) => vec![Step::Abort, Step::Conclude],
            Step::Conclude if is_one_phase => vec![Step::VoteYes(local, 0)],
            Step::Abort if is_one_phase => vec![Step::VoteNo(local)],
            Step::ReportMixed(p) if p == local => vec![Step::Acknowledge(p, false)],
            Step::VoteYes(p, _) | Step::VoteNo(p) | Step::Agree(p) => ended(p).into_iter().collect(),
            Step::Release(p) => ended(p).into_iter().chain(told(p)).collect(),
            Step::Commit(p) | Step::End(p) | Step::Answer(p, ..) => told(p),
            _ => Vec::new(),
        }
    }

    /// The participant beside the coordinator, if that node takes part.
    const fn local(&self) -> NodeNumber {
        self.tx.coordinator.get()
    }

    fn has(&self, p: NodeNumber, record: Record) -> bool {
        self.state.participant(p).is_some_and(|part| part.record == record)
    }

    fn vote(&self, p: NodeNumber) -> Vote {
        self.state.participant(p).map_or(0, |part| part.vote)
    }

    fn next_number(&self, node: NodeId) -> Vote {
        self.vote(node.get()) + 1
    }
}
