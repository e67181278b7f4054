//! The workload for searches: transactions whose applications need no locks.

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

/// The part of a node in a transaction, as the change of its balance.
type Part = Option<i64>;

const WRITES: Part = Some(1);
const READS: Part = Some(0);
const VOTES_NO: Part = Some(-1);
const ABSENT: Part = None;

const VOTE_NO: RequestKind = RequestKind::Other("vote-no");

/// Each request with the part of the coordinator's node, and that of all other nodes, which stay symmetric. A
/// transaction with one participant commits in one phase. The tag of a request is its index here.
const REQUESTS: [(RequestKind, Part, Part); 8] = [
    (RequestKind::Write, WRITES, WRITES),
    (RequestKind::Read, READS, READS),
    (VOTE_NO, VOTES_NO, WRITES),
    (RequestKind::Other("one-reader"), READS, WRITES),
    (RequestKind::Other("one-writer"), WRITES, READS),
    (RequestKind::Other("remote-write"), ABSENT, WRITES),
    (RequestKind::Other("remote-read"), ABSENT, READS),
    (RequestKind::Other("remote-vote-no"), ABSENT, VOTES_NO),
];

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
    fn participants(&self, tag: u64, coordinator: NodeId) -> BTreeMap<NodeId, AccountSteps> {
        let (_, own, others) = REQUESTS[tag as usize];
        let participant = |&node| {
            let delta = if node == coordinator { own } else { others }?;
            Some((node, AccountSteps(vec![AccountStep { account: 0, delta }])))
        };
        self.nodes.iter().filter_map(participant).collect()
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
            Event::Prepare { tx, write_set, .. } if write_set.0.iter().all(|step| step.delta >= 0) => {
                let vote =
                    if write_set.writes() { Request::VotePrepared(tx) } else { Request::VoteReadOnly(tx) };
                self.prepared.insert((node, tx));
                self.steps.on_request(node, vote)?;
                submit(vote);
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
        tag: u64,
        answer: SubmitResult<Machine>,
        _: &mut WorkloadContext<Machine>,
    ) -> Check {
        let SubmitResult::Accepted(ByRole::Coordinator(coordinator::Ticket::Begun(tx))) = answer else {
            return Ok(());
        };
        self.has_ended.insert(tx, false);
        self.steps.on_begun(tx, &self.participants(tag, at.node))
    }

    fn on_sent(&mut self, at: At, to: NodeId, message: &Message<'_, AccountSteps>) -> Check {
        self.steps.on_sent(at.node, to, message)
    }

    fn on_record(
        &mut self,
        at: At,
        (_, record): &(quorate::StoreOwner, ByRole<Record<'_, AccountSteps>, Record<'_, AccountSteps>>),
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
        self.submit(if request == "commit" { RequestKind::Write } else { VOTE_NO }, 1, node, context);
    }
}

impl ExploredWorkload<Machine> for Transactions {
    const HAS_SYMMETRIC_NODES: bool = true;
    const IGNORED_FIELDS: &'static [&'static str] =
        &["incarnation", "foreign", "counters", "records_since_checkpoint"];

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
        // Every other write aborts.
        let kind = if kind == RequestKind::Write && number.is_multiple_of(2) { VOTE_NO } else { kind };
        let Some(tag) = REQUESTS.iter().position(|(known, ..)| *known == kind) else { return false };
        let transaction = Transaction::of(self.participants(tag as u64, node));
        let begin = coordinator::Request::Begin(transaction.expect("each node once"));
        context.submit(node, tag as u64, ByRole::Coordinator(begin));
        true
    }

    fn application_hash(&self, node: NodeId) -> u64 {
        hash_of(&self.applied.iter().filter(|(at, _)| *at == node).collect::<Vec<_>>())
    }
}
