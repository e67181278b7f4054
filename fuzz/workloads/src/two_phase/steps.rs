//! Translates requests, records, messages and events into steps of `TwoPhase.tla`. Each transaction is one
//! behaviour of it.

mod behaviour;

use super::accounts::AccountSteps;
use behaviour::{Behaviour, Marks};
use quorate::two_phase::coordinator::{self, Outcome};
use quorate::two_phase::participant::{self, Request};
use quorate::two_phase::{ByRole, Message, PrepareId, Record, Vote};
use quorate::{NodeId, TxId};
use quorate_sim::{BrokenInvariant, Check, node_index};
use quorate_specification::two_phase::{self as specification, Participant, Phase, Step, TwoPhase, Work};
use std::collections::{BTreeMap, VecDeque};

/// The meaning of a record, or of a part of a checkpoint, once it is durable.
#[derive(Clone, Debug, Hash)]
enum Fact {
    ReservedBelow(u64),
    EndedThrough(TxId),
    Prepared(TxId, PrepareId, bool),
    Step(TxId, Step),
    /// A checkpoint of the coordinator has only these transactions.
    OnlyDecisions(Vec<TxId>),
    /// The same for the participant.
    OnlyParts(Vec<TxId>),
}

/// All transactions of a run.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Steps {
    behaviours: BTreeMap<TxId, Behaviour>,
    /// By coordinator.
    marks: Vec<Marks>,
    /// By node, the facts of each record that is not durable.
    unsynced: Vec<VecDeque<Vec<Fact>>>,
}

impl Steps {
    pub(super) fn of(nodes: usize) -> Self {
        Self {
            behaviours: BTreeMap::new(),
            marks: vec![Marks::default(); nodes],
            unsynced: vec![VecDeque::new(); nodes],
        }
    }

    /// A coordinator has accepted a transaction. After a crash it can reuse an ID that has had no effect.
    pub(super) fn on_begun(&mut self, tx: TxId, participants: &BTreeMap<NodeId, AccountSteps>) -> Check {
        if self.state(tx).is_some_and(|state| state.phase() != Phase::Unused) {
            return self.take(tx, Step::Begin);
        }
        self.behaviours.insert(tx, Behaviour::new(tx, participants));
        Ok(())
    }

    /// A participant has accepted a request.
    pub(super) fn on_request(&mut self, node: NodeId, request: Request) -> Check {
        match request {
            Request::VotePrepared(tx) | Request::VoteReadOnly(tx) => self.take(tx, Step::Agree(node.get())),
            // A reader writes no record of it.
            Request::DecideHeuristically { tx, commit }
                if self.part(node, tx).is_some_and(|part| !part.is_writer) =>
            {
                self.take(tx, Step::Force(node.get(), commit))
            }
            Request::DecideHeuristically { .. }
            | Request::VoteAbort(_)
            | Request::Acknowledge(_)
            | Request::Wound(_) => Ok(()),
        }
    }

    pub(super) fn on_applied(&mut self, node: NodeId, tx: TxId) -> Check {
        self.take(tx, Step::Apply(node.get()))
    }

    pub(super) fn on_sent(&mut self, from: NodeId, to: NodeId, message: &Message<'_, AccountSteps>) -> Check {
        let (tx, p, q) = (message.tx(), from.get(), to.get());
        let (behaviour, marks) = self.behaviour(tx)?;
        let step = match *message {
            Message::Prepare { ended_below, .. } => {
                marks.ended_below = marks.ended_below.max(ended_below);
                return Ok(());
            }
            Message::Vote { vote: Vote::Prepared(id), .. } => Step::VoteYes(p, behaviour.number(from, id)),
            Message::Vote { vote: Vote::ReadOnly, .. } => Step::VoteYes(p, 0),
            Message::Vote { vote: Vote::Abort, .. } => Step::VoteNo(p),
            Message::Decision { commit, prepare_id, .. } if from == tx.coordinator => {
                Step::Inform(q, commit, behaviour.number(to, prepare_id))
            }
            Message::Decision { commit, prepare_id, .. } => {
                Step::Answer(p, q, commit, behaviour.number(to, prepare_id))
            }
            Message::Ack { commit, .. } => Step::Acknowledge(p, commit),
            Message::DecisionRequest { .. } if to != tx.coordinator => Step::Query(p),
            // The coordinator of the specification answers and aborts without being asked.
            Message::DecisionRequest { .. } | Message::Wound { .. } => return Ok(()),
        };
        behaviour.take(step, marks)
    }

    pub(super) fn on_event(
        &mut self,
        node: NodeId,
        event: &ByRole<coordinator::Event, participant::Event<'_, AccountSteps>>,
    ) -> Check {
        use participant::Event;
        let p = node.get();
        match *event {
            ByRole::Coordinator(coordinator::Event::Ended { tx, outcome, .. }) => match outcome {
                Outcome::Committed => self.take(tx, Step::Report(true)),
                Outcome::Aborted(_) => self.take(tx, Step::Report(false)),
                Outcome::Unknown => Ok(()),
            },
            ByRole::Coordinator(coordinator::Event::HeuristicMixed { tx, participant }) => {
                self.take(tx, Step::ReportMixed(participant.get()))
            }
            ByRole::Participant(Event::Prepare { tx, .. } | Event::HeuristicMixed { tx, .. }) => {
                self.behaviour(tx).map(drop)
            }
            ByRole::Participant(Event::Decision { tx, commit, .. }) => {
                self.take(tx, if commit { Step::Commit(p) } else { Step::Release(p) })
            }
            ByRole::Participant(Event::ReacquireLocks { tx, .. }) => self.take(tx, Step::Recover(p, true)),
            ByRole::Participant(Event::Recovered) => {
                self.take_in_parts(node, Step::Recover(p, false), |_, part| part.work == Work::Down)
            }
        }
    }

    pub(super) fn on_record(
        &mut self,
        node: NodeId,
        record: &ByRole<Record<'_, AccountSteps>, Record<'_, AccountSteps>>,
    ) -> Check {
        let mut facts = Vec::new();
        match record {
            ByRole::Coordinator(record) => self.collect(node, true, record, &mut facts)?,
            ByRole::Participant(record) => self.collect(node, false, record, &mut facts)?,
        }
        self.unsynced[node_index(node)].push_back(facts);
        Ok(())
    }

    pub(super) fn on_durable(&mut self, node: NodeId, count: usize) -> Check {
        for _ in 0..count {
            let facts = self.unsynced[node_index(node)].pop_front().expect("the record was written");
            facts.into_iter().try_for_each(|fact| self.on_fact(node, fact))?;
        }
        Ok(())
    }

    /// A crash is a step only of the transactions that it can affect.
    pub(super) fn on_crash(&mut self, node: NodeId) -> Check {
        self.unsynced[node_index(node)].clear();
        self.take_where(Step::Restart, |tx, state| {
            tx.coordinator == node && !matches!(state.phase(), Phase::Unused | Phase::Unknown)
        })?;
        self.take_in_parts(node, Step::Crash(node.get()), |_, part| {
            part.work != Work::Idle || part.is_in_doubt()
        })
    }

    /// Whether the decision to commit has ever been durable.
    pub(super) fn is_decided(&self, tx: TxId) -> bool {
        self.behaviours.get(&tx).is_some_and(Behaviour::is_decided)
    }

    /// The heuristic decision on the disk of a node.
    pub(super) fn heuristic_decision(&self, node: NodeId, tx: TxId) -> Option<bool> {
        let specification::Record::Forced(commit) = self.part(node, tx)?.record else { return None };
        Some(commit)
    }

    /// Whether a node cannot tell that it has never voted in a transaction.
    pub(super) fn may_have_forgotten(&self, node: NodeId, tx: TxId) -> bool {
        let covers = |fact: &Fact| {
            matches!(
                fact,
                Fact::EndedThrough(last) if last.coordinator == tx.coordinator && last.number >= tx.number
            )
        };
        self.marks[node_index(tx.coordinator)].has_ended(node.get(), tx)
            || self.unsynced[node_index(node)].iter().flatten().any(covers)
    }

    /// Adds the facts of a record. Writing a decision is a step of its own.
    fn collect(
        &mut self,
        node: NodeId,
        coordinates: bool,
        record: &Record<'_, AccountSteps>,
        facts: &mut Vec<Fact>,
    ) -> Check {
        let p = node.get();
        match *record {
            Record::NumbersReserved { below } => facts.push(Fact::ReservedBelow(below)),
            Record::Committed { tx, ref participants } => {
                let (behaviour, marks) = self.behaviour(tx)?;
                behaviour.on_decision_written(participants, marks)?;
                facts.push(Fact::Step(tx, Step::Store));
            }
            Record::End { tx } if coordinates => facts.push(Fact::Step(tx, Step::Forget)),
            Record::End { tx } => facts.extend([Fact::Step(tx, Step::End(p)), Fact::EndedThrough(tx)]),
            Record::Prepared { tx, prepare_id, is_first, .. } => {
                facts.push(Fact::Prepared(tx, prepare_id, is_first))
            }
            Record::VotedAbort { tx } => facts.push(Fact::Step(tx, Step::Refuse(p))),
            Record::OnePhaseCommitted { tx } => facts.push(Fact::Step(tx, Step::Retain(p))),
            Record::HeuristicDecision { tx, commit } => facts.push(Fact::Step(tx, Step::Force(p, commit))),
            Record::AppliedThrough { coordinator, number } => {
                facts.push(Fact::EndedThrough(TxId { coordinator, number }))
            }
            Record::Checkpoint(ref records) => {
                let mut results = Vec::new();
                records.for_each(&mut |record| results.push(self.collect(node, coordinates, &record, facts)));
                let kept = facts.iter().filter_map(Fact::tx).collect();
                facts.insert(0, if coordinates { Fact::OnlyDecisions(kept) } else { Fact::OnlyParts(kept) });
                return results.into_iter().collect();
            }
        }
        Ok(())
    }

    fn on_fact(&mut self, node: NodeId, fact: Fact) -> Check {
        match fact {
            Fact::ReservedBelow(below) => self.marks[node_index(node)].reserved_below = below,
            Fact::EndedThrough(tx) => {
                let through =
                    self.marks[node_index(tx.coordinator)].ended_through.entry(node.get()).or_default();
                *through = tx.number.max(*through);
            }
            Fact::Prepared(tx, id, is_first) => {
                let (behaviour, marks) = self.behaviour(tx)?;
                behaviour.on_vote_durable(node, id, is_first, marks)?;
            }
            Fact::Step(tx, step) => {
                let (behaviour, marks) = self.behaviour(tx)?;
                behaviour.on_durable(step, marks)?;
            }
            Fact::OnlyDecisions(kept) => self.take_where(Step::Forget, |tx, state| {
                tx.coordinator == node && state.phase() == Phase::Committed && !kept.contains(&tx)
            })?,
            Fact::OnlyParts(kept) => {
                self.marks.iter_mut().for_each(|marks| _ = marks.ended_through.remove(&node.get()));
                self.take_in_parts(node, Step::End(node.get()), |tx, part| {
                    !part.is_vacant() && !kept.contains(&tx)
                })?;
            }
        }
        Ok(())
    }

    fn take(&mut self, tx: TxId, step: Step) -> Check {
        let (behaviour, marks) = self.behaviour(tx)?;
        behaviour.take(step, marks)
    }

    fn take_where(&mut self, step: Step, applies: impl Fn(TxId, &TwoPhase) -> bool) -> Check {
        let mut chosen =
            self.behaviours.iter_mut().filter(|(tx, behaviour)| applies(**tx, behaviour.state()));
        chosen.try_for_each(|(tx, behaviour)| behaviour.take(step, &self.marks[node_index(tx.coordinator)]))
    }

    fn take_in_parts(
        &mut self,
        node: NodeId,
        step: Step,
        applies: impl Fn(TxId, &Participant) -> bool,
    ) -> Check {
        self.take_where(step, |tx, state| state.participant(node.get()).is_some_and(|part| applies(tx, part)))
    }

    /// The behaviour of a transaction, which begins with the first sign of it.
    fn behaviour(&mut self, tx: TxId) -> Result<(&mut Behaviour, &mut Marks), BrokenInvariant> {
        let unknown = || BrokenInvariant::new("only a client begins a transaction", tx);
        let behaviour = self.behaviours.get_mut(&tx).ok_or_else(unknown)?;
        let marks = &mut self.marks[node_index(tx.coordinator)];
        if behaviour.state().phase() == Phase::Unused {
            behaviour.take(Step::Begin, marks)?;
        }
        Ok((behaviour, marks))
    }

    fn state(&self, tx: TxId) -> Option<&TwoPhase> {
        self.behaviours.get(&tx).map(Behaviour::state)
    }

    fn part(&self, node: NodeId, tx: TxId) -> Option<&Participant> {
        self.state(tx)?.participant(node.get())
    }
}

impl Fact {
    const fn tx(&self) -> Option<TxId> {
        match *self {
            Self::Prepared(tx, ..) | Self::Step(tx, _) => Some(tx),
            Self::ReservedBelow(_) | Self::EndedThrough(_) | Self::OnlyDecisions(_) | Self::OnlyParts(_) => {
                None
            }
        }
    }
}
