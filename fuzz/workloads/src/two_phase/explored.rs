//! The workload for searches: transactions over all nodes, whose applications need no locks.

use super::accounts::{AccountStep, AccountSteps};
use super::steps::Steps;
use super::workload::Machine;
use quorate::two_phase::participant::{self, Request};
use quorate::two_phase::{ByRole, Config, Message, Record, Transaction, coordinator};
use quorate::{DurableMachine, NodeId, TxId};
use quorate_sim::explore::{ExploredWorkload, RequestKind, hash_of};
use quorate_sim::{At, Check, NodeView, SubmitResult, Workload, WorkloadContext, ensure};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(60 * 60);

/// Transactions that run at the same time. Each step has to be one of the specification.
#[derive(Clone, Debug, Default, Hash)]
pub struct Transactions {
    nodes: Vec<NodeId>,
    steps: Steps,
    /// For each transaction, whether its client has an outcome.
    has_ended: BTreeMap<TxId, bool>,
    /// Transactions that a node has applied. A crash does not undo them.
    applied: BTreeSet<(NodeId, TxId)>,
    /// Transactions whose locks a node would hold.
    prepared: BTreeSet<(NodeId, TxId)>,
}

impl Transactions {
    /// The participants of a transaction, which are all nodes. In every other transaction, the coordinator's node votes
    /// no.
    fn participants(number: u64, coordinator: NodeId, nodes: &[NodeId]) -> BTreeMap<NodeId, AccountSteps> {
        let delta = |node| if number.is_multiple_of(2) && node == coordinator { -1 } else { 1 };
        let steps = |node| AccountSteps(vec![AccountStep { account: 0, delta: delta(node) }]);
        nodes.iter().map(|&node| (node, steps(node))).collect()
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
                self.steps.on_request(node, Request::VotePrepared(tx))?;
                submit(Request::VotePrepared(tx));
            }
            Event::Prepare { tx, .. } => submit(Request::VoteAbort(tx)),
            Event::ReacquireLocks { tx, .. } => _ = self.prepared.insert((node, tx)),
            Event::Recovered => {
                let applied = self.applied.iter().filter(|(at, _)| *at == node);
                applied.for_each(|&(_, tx)| submit(Request::Acknowledge(tx)));
            }
            Event::Decision { tx, commit, .. } => {
                self.prepared.remove(&(node, tx));
                if commit {
                    if self.applied.insert((node, tx)) {
                        self.steps.on_applied(node, tx)?;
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
        self.steps = Steps::of(nodes.len());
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
        self.has_ended.insert(tx, false);
        self.steps.on_begun(tx, &Self::participants(number, at.node, &self.nodes))
    }

    fn on_sent(&mut self, at: At, to: NodeId, message: &Message<'_, AccountSteps>) -> Check {
        self.steps.on_sent(at.node, to, message)
    }

    fn on_record(
        &mut self,
        at: At,
        record: &ByRole<Record<'_, AccountSteps>, Record<'_, AccountSteps>>,
    ) -> Check {
        self.steps.on_record(at.node, record)
    }

    fn on_durable(&mut self, at: At, count: usize) -> Check {
        self.steps.on_durable(at.node, count)
    }

    fn on_event(
        &mut self,
        at: At,
        event: <Machine as quorate::Machine>::Event<'_>,
        context: &mut WorkloadContext<Machine>,
    ) -> Check {
        self.steps.on_event(at.node, &event)?;
        match event {
            ByRole::Coordinator(coordinator::Event::Ended { tx, .. }) => {
                let is_first = self.has_ended.insert(tx, true) == Some(false);
                ensure(is_first, "a transaction has one outcome", || tx.to_string())
            }
            ByRole::Coordinator(coordinator::Event::HeuristicMixed { .. }) => Ok(()),
            ByRole::Participant(event) => self.on_participant_event(at.node, &event, context),
        }
    }

    fn on_crash(&mut self, at: At, _: &mut WorkloadContext<Machine>) -> Check {
        self.steps.on_crash(at.node)?;
        self.prepared.retain(|(node, _)| *node != at.node);
        Ok(())
    }

    fn view(&self, node: NodeId, machine: &Machine) -> NodeView {
        let decided = self.has_ended.iter().next_back().map(|(tx, _)| (node, *tx));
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
