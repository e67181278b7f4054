//! The workload for searches: transactions over all nodes, whose applications need no locks.

use super::accounts::{AccountStep, AccountSteps};
use super::durable_facts::DurableFacts;
use super::transactions::{TransactionHistory, check_recovered, start_transaction};
use super::workload::Machine;
use quorate::two_phase::participant::{self, Request};
use quorate::two_phase::{ByRole, Config, Message, Record, Transaction, Vote, coordinator};
use quorate::{DurableMachine, NodeId, TxId};
use quorate_sim::explore::{ExploredWorkload, RequestKind, hash_of};
use quorate_sim::{At, Check, NodeView, SubmitResult, Workload, WorkloadContext, ensure};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(60 * 60);

/// Transactions that run at the same time, and the invariants of [`Transfers`](super::Transfers) that concern one
/// transaction.
#[derive(Clone, Debug, Default)]
pub struct Transactions {
    nodes: Vec<NodeId>,
    durable_facts: DurableFacts,
    histories: BTreeMap<TxId, TransactionHistory>,
    /// Transactions that a node has applied. A crash does not undo them.
    applied: BTreeSet<(NodeId, TxId)>,
    /// Transactions whose locks a node would hold.
    prepared: BTreeSet<(NodeId, TxId)>,
}

/// Covers all that the invariants depend on.
impl Hash for Transactions {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let Self { nodes: _, durable_facts, histories, applied, prepared } = self;
        (durable_facts, histories, applied, prepared).hash(hasher);
    }
}

impl Transactions {
    /// The participants of a transaction, which are all nodes. In every other transaction, the coordinator's node votes
    /// no.
    fn participants(number: u64, coordinator: NodeId, nodes: &[NodeId]) -> BTreeMap<NodeId, AccountSteps> {
        let delta = |node| if number.is_multiple_of(2) && node == coordinator { -1 } else { 1 };
        let steps = |node| AccountSteps(vec![AccountStep { account: 0, delta: delta(node) }]);
        nodes.iter().map(|&node| (node, steps(node))).collect()
    }

    fn history(&mut self, tx: TxId) -> &mut TransactionHistory {
        self.histories.entry(tx).or_default()
    }

    fn on_participant_event(
        &mut self,
        node: NodeId,
        event: &participant::Event<'_, AccountSteps>,
        context: &mut WorkloadContext<Machine>,
    ) -> Check {
        use participant::Event;
        let mut submit = |request| context.submit(node, 0, ByRole::Participant(request));
        match *event {
            Event::Prepare { tx, .. } if self.applied.contains(&(node, tx)) => {
                submit(Request::Acknowledge(tx))
            }
            Event::Prepare { tx, write_set, .. } if write_set.0.iter().all(|step| step.delta > 0) => {
                self.prepared.insert((node, tx));
                self.history(tx).voted_yes.insert(node);
                submit(Request::VotePrepared(tx));
            }
            Event::Prepare { tx, .. } => submit(Request::VoteAbort(tx)),
            Event::ReacquireLocks { tx, .. } => _ = self.prepared.insert((node, tx)),
            Event::Recovered => {
                let is_held =
                    |tx| self.prepared.contains(&(node, tx)) || self.durable_facts.is_finished(node, tx);
                check_recovered(&self.histories, node, is_held)?;
                let applied = self.applied.iter().filter(|(at, _)| *at == node);
                applied.for_each(|&(_, tx)| submit(Request::Acknowledge(tx)));
            }
            Event::Decision { tx, commit, .. } => {
                self.prepared.remove(&(node, tx));
                self.history(tx).on_decided(tx, node, commit)?;
                if commit {
                    if self.applied.insert((node, tx)) {
                        self.history(tx).on_applied(tx, node)?;
                    }
                    submit(Request::Acknowledge(tx));
                }
            }
            Event::HeuristicMixed { tx, .. } => {
                ensure(false, "only heuristic decisions are reported as mixed outcomes", || tx.to_string())?;
            }
        }
        Ok(())
    }
}

impl Workload<Machine> for Transactions {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> <Machine as DurableMachine>::Settings {
        Config { vote_timeout: HOUR, resend_interval: HOUR, ..Config::new(node, nodes) }
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        self.nodes = nodes.to_vec();
        self.durable_facts = DurableFacts::of(nodes.len());
    }

    fn on_submitted(
        &mut self,
        at: At,
        number: u64,
        answer: SubmitResult<Machine>,
        _: &mut WorkloadContext<Machine>,
    ) -> Check {
        let SubmitResult::Accepted(ByRole::Coordinator(coordinator::Ticket::Begun(tx))) = answer else {
            return Ok(());
        };
        start_transaction(&mut self.histories, tx, Self::participants(number, at.node, &self.nodes))
    }

    fn on_sent(&mut self, at: At, _: NodeId, message: &Message<'_, AccountSteps>) -> Check {
        self.durable_facts.on_sent(at, true, message)?;
        if let Message::Vote { tx, vote: Vote::Prepared(_), .. } = *message
            && self.prepared.contains(&(at.node, tx))
        {
            self.history(tx).open_votes.insert(at.node);
        }
        Ok(())
    }

    fn on_delivered(&mut self, at: At, _: NodeId, message: &Message<'_, AccountSteps>) -> Check {
        if let Message::Decision { tx, .. } = *message {
            self.history(tx).informed.insert(at.node);
        }
        Ok(())
    }

    fn on_record(
        &mut self,
        at: At,
        record: &ByRole<Record<'_, AccountSteps>, Record<'_, AccountSteps>>,
    ) -> Check {
        self.durable_facts.on_record(at.node, record);
        match *record {
            ByRole::Coordinator(Record::End { tx }) => self.history(tx).check_forgotten(tx),
            ByRole::Coordinator(_) | ByRole::Participant(_) => Ok(()),
        }
    }

    fn on_durable(&mut self, at: At, count: usize) -> Check {
        self.durable_facts.on_durable(at.node, count);
        Ok(())
    }

    fn on_event(
        &mut self,
        at: At,
        event: <Machine as quorate::Machine>::Event<'_>,
        context: &mut WorkloadContext<Machine>,
    ) -> Check {
        match event {
            ByRole::Coordinator(coordinator::Event::Ended { tx, outcome, .. }) => {
                let is_sound =
                    outcome != coordinator::Outcome::Committed || self.durable_facts.is_decided(tx);
                ensure(is_sound, "a decision is durable before it is sent", || tx.to_string())?;
                self.history(tx).on_outcome(tx, outcome)
            }
            ByRole::Coordinator(coordinator::Event::HeuristicMixed { tx, .. }) => {
                ensure(false, "only heuristic decisions are reported as mixed outcomes", || tx.to_string())
            }
            ByRole::Participant(event) => self.on_participant_event(at.node, &event, context),
        }
    }

    fn on_crash(&mut self, at: At, _: &mut WorkloadContext<Machine>) -> Check {
        self.durable_facts.on_crash(at.node);
        self.prepared.retain(|(node, _)| *node != at.node);
        Ok(())
    }

    fn view(&self, node: NodeId, machine: &Machine) -> NodeView {
        let decided = self.histories.iter().next_back().map(|(tx, _)| (node, *tx));
        let label = match decided {
            Some(part) if self.applied.contains(&part) => "committed",
            Some(part) if self.prepared.contains(&part) => "in doubt: holds its locks",
            Some(_) | None => "",
        };
        super::view(machine).with_label(label)
    }

    fn requests(&self) -> &'static [&'static str] {
        &["commit", "vote-no"]
    }

    fn ask(&mut self, node: NodeId, request: &str, context: &mut WorkloadContext<Machine>) {
        self.submit(RequestKind::Write, if request == "commit" { 1 } else { 2 }, node, context);
    }
}

impl ExploredWorkload<Machine> for Transactions {
    const HAS_SYMMETRIC_NODES: bool = true;
    const IGNORED_FIELDS: &'static [&'static str] = &["records_since_checkpoint"];

    fn explored() -> Self {
        Self::default()
    }

    fn submit(
        &mut self,
        kind: RequestKind,
        number: u64,
        node: NodeId,
        context: &mut WorkloadContext<Machine>,
    ) -> bool {
        let transaction = Transaction::of(Self::participants(number, node, &self.nodes));
        let begin = coordinator::Request::Begin(transaction.expect("each node once"));
        context.submit(node, number, ByRole::Coordinator(begin));
        kind == RequestKind::Write
    }

    fn application_hash(&self, node: NodeId) -> u64 {
        hash_of(&self.applied.iter().filter(|(at, _)| *at == node).collect::<Vec<_>>())
    }
}
