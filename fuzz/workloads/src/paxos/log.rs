//! Simulation of replicated logs: the same clients and the same checker for [`MultiPaxos`] and [`Raft`].

use quorate::raft::{self, Content, Raft};
use quorate::space::Heap;
use quorate::textbook::multi_paxos;
use quorate::textbook::multi_paxos::MultiPaxos;
use quorate::{ClusterConfig, DurableMachine, Index, Instant, NodeId, Position, Term};
use quorate_sim::{
    At, BrokenInvariant, Check, Coverage, NodeView, SimRng, SubmitResult, Workload, WorkloadContext, ensure,
    node_index,
};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Commands after which the clients stop. All fit into the log, since Multi-Paxos does not compact it.
const MAX_COMMANDS: u64 = 2_000;
/// The memory of both machines.
pub type Space = Heap<9, 4_096, 64, 64>;

/// A machine that replicates a log of numbers.
pub trait ReplicatedLog: DurableMachine {
    /// The settings of a node.
    fn settings(node: NodeId, nodes: &[NodeId]) -> Self::Settings;
    /// The request that appends a command.
    fn proposal(command: u64) -> Self::Request;
    /// Calls `apply` with each entry that the event reports, and its command, if it has one.
    ///
    /// # Errors
    /// The error that `apply` returned.
    fn for_each_applied(event: &Self::Event<'_>, apply: impl FnMut(Index, Option<u64>) -> Check) -> Check;
    /// Returns true if the node leads, as far as it knows.
    fn is_leader(&self) -> bool;
    /// The term or the round that the node has reached, and its last entry.
    fn stored(&self) -> Position;
    /// Changes [`stored`](Self::stored) as the record does.
    fn store(record: &Self::Record<'_>, stored: &mut Position);
    /// The state that the sender of a message claims to have stored. Unknown for Raft, which has
    /// [its own workload](crate::raft) for that.
    fn claimed(_message: &Self::Message<'_>) -> Position {
        Position::ORIGIN
    }
}

impl ReplicatedLog for MultiPaxos<u64, Space> {
    fn settings(node: NodeId, nodes: &[NodeId]) -> Self::Settings {
        ClusterConfig::new(node, nodes, Duration::from_millis(300))
    }

    fn proposal(command: u64) -> u64 {
        command
    }

    fn for_each_applied(
        event: &multi_paxos::Chosen<'_, u64>,
        mut apply: impl FnMut(Index, Option<u64>) -> Check,
    ) -> Check {
        apply(event.index, Some(*event.command))
    }

    fn is_leader(&self) -> bool {
        self.is_leader()
    }

    fn stored(&self) -> Position {
        Position { term: Term::new(self.promised().round()), index: self.last() }
    }

    fn store(record: &multi_paxos::Record<'_, u64>, stored: &mut Position) {
        let last = Index::new(record.after.get() + record.entries.len() as u64);
        *stored = Position { term: Term::new(record.promised.round()), index: stored.index.max(last) };
    }

    fn claimed(message: &multi_paxos::Message<'_, u64>) -> Position {
        use multi_paxos::Message;
        match *message {
            Message::Promise { ballot, .. } => {
                Position { term: Term::new(ballot.round()), ..Position::ORIGIN }
            }
            Message::Accepted { ballot, through } => {
                Position { term: Term::new(ballot.round()), index: through }
            }
            Message::Prepare { .. } | Message::Accept { .. } | Message::Conflict(_) => Position::ORIGIN,
        }
    }
}

impl ReplicatedLog for Raft<u64, Space> {
    fn settings(node: NodeId, nodes: &[NodeId]) -> Self::Settings {
        raft::Config::new(node, nodes)
    }

    fn proposal(command: u64) -> raft::Request<u64> {
        raft::Request::Propose(command)
    }

    fn for_each_applied(
        event: &raft::Event<'_, u64>,
        mut apply: impl FnMut(Index, Option<u64>) -> Check,
    ) -> Check {
        let raft::Event::Committed { first_index, entries } = event else { return Ok(()) };
        let mut index = *first_index;
        entries.try_for_each(|entry| {
            let command = if let Content::Command(command) = entry.content { Some(command) } else { None };
            apply(index, command)?;
            index = index.next();
            Ok(())
        })
    }

    fn is_leader(&self) -> bool {
        self.status().role == raft::Role::Leader
    }

    fn stored(&self) -> Position {
        Position { term: self.status().term, index: self.status().last }
    }

    fn store(record: &raft::Record<'_, u64>, stored: &mut Position) {
        match record {
            raft::Record::HardState { term, .. } => stored.term = *term,
            raft::Record::Append { after, entries, .. } => {
                stored.index = Index::new(after.get() + entries.len() as u64);
            }
            // Nothing asks for snapshots here, so a checkpoint has the whole log.
            raft::Record::Checkpoint { term, entries, .. } => {
                *stored = Position { term: *term, index: Index::new(entries.len() as u64) };
            }
            raft::Record::SnapshotChunk { .. } | raft::Record::PartialCheckpoint { .. } => {}
        }
    }
}

quorate_sim::paths! {
    /// Rare paths that many seeds must reach together.
    pub enum Path {
        /// Another node led.
        LeaderChanged = "log: leader changed",
        /// A node that does not lead refused a command.
        Refused = "log: command refused",
        /// A command was applied after the node that had accepted it crashed.
        Inherited = "log: command of a failed leader applied",
    }
}

/// A command that a client has sent.
#[derive(Clone, Copy, Debug)]
struct Proposal {
    /// Number of entries that some node had applied before.
    after: usize,
    /// The node that accepted it, until it crashes.
    leader: Option<NodeId>,
}

/// A node, as far as the checker knows it.
#[derive(Debug, Default)]
struct NodeRecords {
    applied: Index,
    written: VecDeque<Position>,
    durable: Position,
}

/// Clients that send unique commands to any node.
#[derive(Debug)]
pub struct Clients {
    interval_micros: u64,
    ids: Vec<NodeId>,
    nodes: Vec<NodeRecords>,
    leader: Option<NodeId>,
    /// A new leader, until the simulator asks for it.
    critical_node: Option<NodeId>,
    /// The applied entries of all nodes.
    log: Vec<Option<u64>>,
    /// The commands that are not applied.
    proposals: BTreeMap<u64, Proposal>,
    last_command: u64,
    /// In the liveness phase, the last command before it.
    last_before_heal: Option<u64>,
    coverage: Coverage,
}

impl Clients {
    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            interval_micros: 2_000 + SimRng::seeded(seed ^ 0x106).below(30_000),
            ids: Vec::new(),
            nodes: Vec::new(),
            leader: None,
            critical_node: None,
            log: Vec::new(),
            proposals: BTreeMap::new(),
            last_command: 0,
            last_before_heal: None,
            coverage: Coverage::of(Path::NAMES),
        }
    }

    /// Number of entries that any node has applied.
    #[must_use]
    pub const fn applied(&self) -> usize {
        self.log.len()
    }

    fn hit(&mut self, path: Path) {
        self.coverage.hit(path as usize);
    }

    fn propose<M: ReplicatedLog>(&mut self, node: NodeId, context: &mut WorkloadContext<M>) {
        self.last_command += 1;
        self.proposals.insert(self.last_command, Proposal { after: self.log.len(), leader: None });
        context.submit(node, self.last_command, M::proposal(self.last_command));
    }

    fn apply(&mut self, at: At, index: Index, command: Option<u64>) -> Check {
        let applied = &mut self.nodes[node_index(at.node)].applied;
        ensure(index == applied.next(), "entries are applied in order, without gaps", || {
            format!("{at} applied {index} after {applied}")
        })?;
        *applied = index;
        if let Some(known) = self.log.get(index.get() as usize - 1) {
            return ensure(*known == command, "all nodes apply the same entries", || {
                let name = |command: Option<u64>| {
                    command.map_or("nothing".into(), |command| format!("command {command}"))
                };
                format!("{at} applied {} at {index}, another node {}", name(command), name(*known))
            });
        }
        self.log.push(command);
        let Some(command) = command else { return Ok(()) };
        let Some(proposal) = self.proposals.remove(&command) else {
            return Err(BrokenInvariant::new(
                "a command is applied once, and only if a client has sent it",
                format!("{at} applied {command} at {index}"),
            ));
        };
        if proposal.leader.is_none() {
            self.hit(Path::Inherited);
        }
        ensure(
            index.get() > proposal.after as u64,
            "a command follows those that were applied before it",
            || format!("{at} applied {command} at {index}, but {} were applied before it", proposal.after),
        )
    }
}

impl<M: ReplicatedLog> Workload<M> for Clients {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> M::Settings {
        M::settings(node, nodes)
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        self.ids = nodes.to_vec();
        self.nodes.resize_with(nodes.len(), NodeRecords::default);
    }

    fn on_clients_start(&mut self, context: &mut WorkloadContext<M>) {
        context.set_timer(Duration::ZERO, 0);
    }

    fn on_timer(&mut self, _: Instant, _: u64, context: &mut WorkloadContext<M>) -> Check {
        if self.last_before_heal.is_none() && self.last_command < MAX_COMMANDS {
            let next = Duration::from_micros(context.rng.below(2 * self.interval_micros));
            context.set_timer(next, 0);
            let any = self.ids[context.rng.below(self.ids.len() as u64) as usize];
            let node = self.leader.filter(|_| context.rng.below(8) > 0).unwrap_or(any);
            (0..=context.rng.below(4)).for_each(|_| self.propose(node, context));
        }
        Ok(())
    }

    fn on_submitted(
        &mut self,
        at: At,
        command: u64,
        answer: SubmitResult<M>,
        _: &mut WorkloadContext<M>,
    ) -> Check {
        match answer {
            SubmitResult::Accepted(_) => {
                let proposal = self.proposals.get_mut(&command);
                proposal.into_iter().for_each(|proposal| proposal.leader = Some(at.node));
            }
            SubmitResult::Refused(_) => {
                self.proposals.remove(&command);
                self.hit(Path::Refused);
            }
            SubmitResult::Unreachable => _ = self.proposals.remove(&command),
        }
        Ok(())
    }

    fn on_sent(&mut self, at: At, _: NodeId, message: &M::Message<'_>) -> Check {
        let (claimed, durable) = (M::claimed(message), self.nodes[node_index(at.node)].durable);
        let is_durable = claimed.term <= durable.term && claimed.index <= durable.index;
        ensure(is_durable, "a node answers after its state is durable", || {
            format!("{at} claims {claimed}, its disk has {durable}")
        })
    }

    fn on_record(&mut self, at: At, record: &M::Record<'_>) -> Check {
        let NodeRecords { written, durable, .. } = &mut self.nodes[node_index(at.node)];
        let mut stored = written.back().copied().unwrap_or(*durable);
        M::store(record, &mut stored);
        written.push_back(stored);
        Ok(())
    }

    fn on_durable(&mut self, at: At, count: usize) -> Check {
        let NodeRecords { written, durable, .. } = &mut self.nodes[node_index(at.node)];
        *durable = written.drain(..count).next_back().unwrap_or(*durable);
        Ok(())
    }

    fn on_event(&mut self, at: At, event: M::Event<'_>, _: &mut WorkloadContext<M>) -> Check {
        M::for_each_applied(&event, |index, command| self.apply(at, index, command))
    }

    fn on_crash(&mut self, at: At, _: &mut WorkloadContext<M>) -> Check {
        let node = &mut self.nodes[node_index(at.node)];
        node.written.clear();
        node.applied = Index::default();
        let lost = self.proposals.values_mut().filter(|proposal| proposal.leader == Some(at.node));
        lost.for_each(|proposal| proposal.leader = None);
        Ok(())
    }

    fn on_restored(&mut self, at: At, machine: &M) -> Check {
        let (restored, durable) = (machine.stored(), self.nodes[node_index(at.node)].durable);
        ensure(restored == durable, "a node keeps its state across restarts", || {
            format!("{at} comes up with {restored}, its disk has {durable}")
        })
    }

    fn after_step(&mut self, at: At, machine: &M) -> Check {
        let is_new = machine.is_leader() && self.leader != Some(at.node);
        if is_new {
            self.critical_node = Some(at.node);
        }
        if is_new && self.leader.replace(at.node).is_some() {
            self.hit(Path::LeaderChanged);
        }
        Ok(())
    }

    fn preferred_victim(&self) -> Option<NodeId> {
        self.leader
    }

    fn take_critical_node(&mut self) -> Option<NodeId> {
        self.critical_node.take()
    }

    fn on_heal(&mut self, _: Instant, _: &[NodeId], _: &mut WorkloadContext<M>) {
        self.last_before_heal = Some(self.last_command);
    }

    fn check_liveness(
        &mut self,
        _: Instant,
        machines: &[(NodeId, &M)],
        context: &mut WorkloadContext<M>,
    ) -> Result<Option<String>, BrokenInvariant> {
        let behind = machines
            .iter()
            .filter(|(node, _)| self.nodes[node_index(*node)].applied.get() < self.log.len() as u64);
        let behind = behind.count();
        let is_new_applied = self.log.iter().flatten().any(|&command| Some(command) > self.last_before_heal);
        if !is_new_applied && let Some((leader, _)) = machines.iter().find(|(_, machine)| machine.is_leader())
        {
            self.propose(*leader, context);
        }
        let is_done = behind == 0 && is_new_applied;
        Ok((!is_done)
            .then(|| format!("{behind} nodes are behind, a new command is applied: {is_new_applied}")))
    }

    fn coverage(&self) -> Coverage {
        self.coverage.clone()
    }

    fn view(&self, _: NodeId, machine: &M) -> NodeView {
        let label = if machine.is_leader() { "Leader" } else { "Follower" };
        NodeView::labelled(label).parts("", machine)
    }
}
