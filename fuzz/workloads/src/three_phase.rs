//! Simulation of three-phase commit: transactions that some nodes commit while others abort.

use crate::checks::settings::{SettingsOf, wrong_lists};
use quorate::space::Heap;
use quorate::textbook::three_phase::{Body, Event, Message, Record, Request, State, ThreePhase};
use quorate::{ClusterConfig, Instant, NodeId, TxId};
use quorate_sim::explore::{ExploredWorkload, RequestKind};
use quorate_sim::{
    At, BrokenInvariant, Check, Coverage, NodeView, SimRng, SubmitResult, Workload, WorkloadContext, ensure,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{Hash, Hasher};
use std::time::Duration;

/// The simulated machine.
pub type Machine = ThreePhase<Heap<9, 1>>;

/// The invariant that three-phase commit violates when a message is late.
pub const SAME_DECISION: &str = "all nodes reach the same decision";

/// With a timeout from this one on, all nodes answer in time when there are no faults.
const SAFE_TIMEOUT: Duration = Duration::from_millis(300);

/// Tag of the transaction that must commit after the faults. Other requests have the tag 0.
const PROBE: u64 = 1;

quorate_sim::paths! {
    /// Rare paths that many seeds must reach together.
    pub enum Path {
        /// A node voted no.
        VotedNo = "three-phase: no vote",
        /// A node restarted after its yes vote.
        InDoubt = "three-phase: in doubt after a restart",
        /// A transaction was aborted although no node voted no.
        Aborted = "three-phase: aborted because of silence",
        /// A coordinator had to wait until all nodes knew its last decision.
        Busy = "three-phase: coordinator busy",
    }
}

/// Applications that begin transactions and vote.
#[derive(Clone, Debug)]
pub struct Transactions {
    timeout: Duration,
    allows_split: bool,
    /// The nodes that are expected to stay up.
    healthy: Vec<NodeId>,
    nodes: Vec<NodeId>,
    is_healed: bool,
    /// Transactions in which a node voted no. A vote is lost with its record.
    refused: BTreeSet<(TxId, NodeId)>,
    decisions: BTreeMap<TxId, BTreeMap<NodeId, bool>>,
    /// Contents of the last durable record of each node, and of the later ones.
    durable: BTreeMap<NodeId, Vec<(u64, State)>>,
    unsynced: BTreeMap<NodeId, VecDeque<Vec<(u64, State)>>>,
    probe: Option<TxId>,
    coverage: Coverage,
}

impl Transactions {
    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            timeout: Duration::from_millis(20 + SimRng::seeded(seed ^ 0x3BC).below(600)),
            allows_split: false,
            healthy: Vec::new(),
            nodes: Vec::new(),
            is_healed: false,
            refused: BTreeSet::new(),
            decisions: BTreeMap::new(),
            durable: BTreeMap::new(),
            unsynced: BTreeMap::new(),
            probe: None,
            coverage: Coverage::of(Path::NAMES),
        }
    }

    /// The workload of a seed in which all nodes vote yes, and that continues after a split, to show what
    /// follows.
    #[must_use]
    pub fn allowing_split(seed: u64) -> Self {
        Self { allows_split: true, timeout: SAFE_TIMEOUT, ..Self::new(seed) }
    }

    /// The workload for scripts, in which all nodes vote yes.
    #[must_use]
    pub fn scripted() -> Self {
        Self { timeout: SAFE_TIMEOUT, is_healed: true, ..Self::new(0) }
    }

    fn hit(&mut self, path: Path) {
        self.coverage.hit(path as usize);
    }

    fn on_decided(&mut self, node: NodeId, tx: TxId, commit: bool) -> Check {
        let is_refused = self.refused.iter().any(|(refused, _)| *refused == tx);
        if !commit && !is_refused {
            self.hit(Path::Aborted);
        }
        ensure(!commit || !is_refused, "a transaction commits only if all vote yes", || tx.to_string())?;
        let decisions = self.decisions.entry(tx).or_default();
        let earlier = decisions.insert(node, commit);
        ensure(earlier.is_none_or(|earlier| earlier == commit), "no decision is reversed", || {
            format!("{tx} at {node}")
        })?;
        let is_same = decisions.values().all(|&other| other == commit);
        ensure(is_same || self.allows_split, SAME_DECISION, || {
            let list = |commit| {
                let nodes = decisions.iter().filter(|&(_, &decision)| decision == commit);
                nodes.map(|(node, _)| node.to_string()).collect::<Vec<_>>().join(", ")
            };
            format!("transaction {tx} is committed at {} and aborted at {}", list(true), list(false))
        })
    }
}

impl Workload<Machine> for Transactions {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> ClusterConfig<Heap<9, 1>> {
        ClusterConfig::new(node, nodes, self.timeout)
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        (self.nodes, self.healthy) = (nodes.to_vec(), nodes.to_vec());
    }

    fn on_clients_start(&mut self, context: &mut WorkloadContext<Machine>) {
        context.set_timer(Duration::ZERO, 0);
    }

    fn on_timer(&mut self, _: Instant, _: u64, context: &mut WorkloadContext<Machine>) -> Check {
        if !self.is_healed {
            let node = self.nodes[context.rng.below(self.nodes.len() as u64) as usize];
            context.submit(node, 0, Request::Begin);
            let next = Duration::from_millis(context.rng.below(10));
            context.set_timer(next, 0);
        }
        Ok(())
    }

    fn on_submitted(
        &mut self,
        _: At,
        tag: u64,
        answer: SubmitResult<Machine>,
        _: &mut WorkloadContext<Machine>,
    ) -> Check {
        match answer {
            SubmitResult::Accepted(tx) if tag == PROBE => self.probe = Some(tx),
            SubmitResult::Refused(refusal) if refusal.request == Request::Begin => self.hit(Path::Busy),
            SubmitResult::Accepted(_) | SubmitResult::Refused(_) | SubmitResult::Unreachable => {}
        }
        Ok(())
    }

    fn on_sent(&mut self, at: At, _: NodeId, Message { tx, body }: &Message) -> Check {
        let decision = match *body {
            Body::State(state) => state.decision(),
            Body::Decision { commit } => Some(commit),
            Body::Prepare | Body::PreCommit => None,
            Body::StateRequest => return Ok(()),
        };
        let index = self.nodes.iter().position(|&node| node == tx.coordinator);
        let durable = self.durable.get(&at.node).zip(index).map(|(states, index)| states[index]);
        let is_durable = durable.is_some_and(|(number, state)| {
            number == tx.number && (decision.is_none() || decision == state.decision())
        });
        ensure(is_durable, "votes and decisions are durable before they are sent", || {
            format!("{} sends {body:?} about {tx}, its disk has {durable:?}", at.node)
        })
    }

    fn on_record(&mut self, at: At, record: &Record<'_>) -> Check {
        self.unsynced.entry(at.node).or_default().push_back(record.transactions().collect());
        Ok(())
    }

    fn on_durable(&mut self, at: At, count: usize) -> Check {
        let last = self.unsynced.entry(at.node).or_default().drain(..count).next_back();
        self.durable.extend(last.map(|states| (at.node, states)));
        Ok(())
    }

    fn on_crash(&mut self, at: At, _: &mut WorkloadContext<Machine>) -> Check {
        self.unsynced.remove(&at.node);
        let durable = self.durable.get(&at.node);
        let is_durable = |tx: TxId| {
            let coordinator = self.nodes.iter().position(|&node| node == tx.coordinator);
            let latest = coordinator.and_then(|index| durable?.get(index));
            latest.is_some_and(|(number, state)| {
                *number > tx.number || *number == tx.number && state.decision() == Some(false)
            })
        };
        self.refused.retain(|&(tx, node)| node != at.node || is_durable(tx));
        Ok(())
    }

    fn on_restored(&mut self, _: At, machine: &Machine) -> Check {
        let is_in_doubt =
            |&node: &NodeId| machine.latest(node).is_some_and(|(_, state)| state == State::InDoubt);
        if self.nodes.iter().any(is_in_doubt) {
            self.hit(Path::InDoubt);
        }
        Ok(())
    }

    fn on_event(&mut self, at: At, event: Event, context: &mut WorkloadContext<Machine>) -> Check {
        match event {
            Event::Prepare(tx) => {
                let commit = self.is_healed || self.allows_split || context.rng.below(10) > 0;
                if !commit {
                    self.refused.insert((tx, at.node));
                    self.hit(Path::VotedNo);
                }
                context.submit(at.node, 0, Request::Vote { tx, commit });
                Ok(())
            }
            Event::Decided { tx, commit } => self.on_decided(at.node, tx, commit),
        }
    }

    fn on_heal(&mut self, _: Instant, healthy: &[NodeId], _: &mut WorkloadContext<Machine>) {
        (self.is_healed, self.healthy) = (true, healthy.to_vec());
    }

    /// All transactions end. If all nodes are back and answer in time, a last one commits.
    fn check_liveness(
        &mut self,
        _: Instant,
        machines: &[(NodeId, &Machine)],
        context: &mut WorkloadContext<Machine>,
    ) -> Result<Option<String>, BrokenInvariant> {
        let is_whole = self.healthy.len() == self.nodes.len();
        let mut open = Vec::new();
        for (node, machine) in machines {
            for (tx, state) in self.nodes.iter().filter_map(|&coordinator| machine.latest(coordinator)) {
                // A node that stays down may be the only one that knows the decision.
                if state.decision().is_none() && (is_whole || state != State::InDoubt) {
                    open.push(format!("{tx} is {state:?} at {node}"));
                }
            }
        }
        let decisions = self.probe.and_then(|tx| self.decisions.get(&tx));
        let is_aborted = decisions.is_none_or(|nodes| nodes.values().any(|commit| !commit));
        let is_committed = !is_aborted && decisions.is_some_and(|nodes| nodes.len() == self.nodes.len());
        let can_commit = is_whole && self.timeout >= SAFE_TIMEOUT;
        if can_commit && is_aborted {
            context.submit(self.nodes[0], PROBE, Request::Begin);
        }
        let is_done = open.is_empty() && (is_committed || !can_commit);
        Ok((!is_done).then(|| format!("open: {open:?}, the last transaction: {decisions:?}")))
    }

    fn coverage(&self) -> Coverage {
        self.coverage.clone()
    }

    fn view(&self, _: NodeId, machine: &Machine) -> NodeView {
        let latest = self.nodes.iter().filter_map(|coordinator| machine.latest(*coordinator));
        let latest: Vec<_> = latest
            .map(|(tx, state)| (tx, format!("{state:?}").to_lowercase().replace("indoubt", "in doubt")))
            .collect();
        let label = Vec::from_iter(latest.iter().map(|(tx, state)| format!("{state} {tx}"))).join(", ");
        let row = |view: NodeView, (tx, state): &(TxId, String)| {
            view.field(format!("begun by {}", tx.coordinator), &format_args!("{tx} {state}"))
        };
        latest.iter().fold(NodeView::labelled(label), row).parts("node", machine)
    }

    fn requests(&self) -> &'static [&'static str] {
        &["commit"]
    }

    fn ask(&mut self, node: NodeId, _: &str, context: &mut WorkloadContext<Machine>) {
        context.submit(node, 0, Request::Begin);
    }

    fn wrong_settings(&self, own: &SettingsOf<Machine>, _: bool) -> Vec<SettingsOf<Machine>> {
        wrong_lists(own.id, &own.nodes)
            .iter()
            .map(|(id, nodes)| ClusterConfig::new(*id, nodes, own.timeout))
            .collect()
    }
}

/// Covers all that the invariants depend on.
impl Hash for Transactions {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (&self.refused, &self.decisions, &self.durable, &self.unsynced).hash(hasher);
    }
}

impl ExploredWorkload<Machine> for Transactions {
    const HAS_SYMMETRIC_NODES: bool = true;
    const IGNORED_FIELDS: &'static [&'static str] = &["incarnation", "foreign"];

    /// All nodes vote yes, as they do after the faults.
    fn explored() -> Self {
        Self { timeout: Duration::from_secs(60 * 60), is_healed: true, ..Self::new(0) }
    }

    fn submit(
        &mut self,
        kind: RequestKind,
        number: u64,
        node: NodeId,
        context: &mut WorkloadContext<Machine>,
    ) -> bool {
        context.submit(node, number, Request::Begin);
        kind == RequestKind::Write
    }
}
