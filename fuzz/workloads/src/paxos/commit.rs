//! Simulation of atomic commit in registers. Some nodes coordinate the transactions of one register each, and
//! all nodes take part in them.
//!
//! The application is part of the workload: it sends the operations, and remembers durably what it has
//! prepared.

use quorate::paxos::register::{Config, Event, Outcome, Registers, Request, Ticket};
use quorate::space::Heap;
use quorate::textbook::paxos_commit::{Transactions, Vote};
use quorate::{Instant, NodeId};
use quorate_sim::{
    At, BrokenInvariant, Check, Coverage, SimRng, SubmitResult, Workload, WorkloadContext, ensure,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

type Space = Heap<9, 128, 1, 32>;
/// The simulated machine.
pub type Machine = Registers<Vote, Space, { COORDINATORS as usize }>;

/// A transaction: the register of its coordinator, and its number.
type Transaction = (u16, u64);

/// The first nodes coordinate transactions.
const COORDINATORS: u64 = 3;
/// Timers up to this one are IDs of nodes, and let them act. The others deliver operations.
const MAX_NODE: u64 = 100;

quorate_sim::paths! {
    /// Rare paths that many seeds must reach together.
    pub enum Path {
        /// A transaction committed.
        Committed = "register commit: committed",
        /// A participant voted no.
        Refused = "register commit: no vote",
        /// A participant waited too long, and aborted the transaction or learned the decision.
        TimedOut = "register commit: participant stopped waiting",
        /// A participant learned the decision after a restart.
        Recovered = "register commit: decision learned after a restart",
        /// A participant learned the decision while the coordinator was down.
        Unblocked = "register commit: decision learned without the coordinator",
    }
}

/// The applications of the nodes.
#[derive(Debug)]
pub struct Applications {
    timeout: Duration,
    nodes: Vec<NodeId>,
    /// The nodes that are expected to stay up.
    healthy: Vec<NodeId>,
    is_healed: bool,
    down: BTreeSet<NodeId>,
    /// Durable: the last transaction of each coordinator.
    begun: BTreeMap<NodeId, u64>,
    /// Durable: the transactions that a node has prepared without knowing the decision, since when, and
    /// whether it has restarted since.
    prepared: BTreeMap<(NodeId, u16), (u64, Instant, bool)>,
    /// Operations on their way, by timer.
    operations: BTreeMap<u64, (NodeId, Transaction)>,
    last_timer: u64,
    pending: BTreeMap<(NodeId, Ticket), u16>,
    yes: BTreeMap<Transaction, BTreeSet<NodeId>>,
    decisions: BTreeMap<Transaction, BTreeMap<NodeId, bool>>,
    coverage: Coverage,
}

impl Applications {
    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            timeout: Duration::from_millis(100 + SimRng::seeded(seed ^ 0xC0417).below(1_000)),
            nodes: Vec::new(),
            healthy: Vec::new(),
            is_healed: false,
            down: BTreeSet::new(),
            begun: BTreeMap::new(),
            prepared: BTreeMap::new(),
            operations: BTreeMap::new(),
            last_timer: MAX_NODE,
            pending: BTreeMap::new(),
            yes: BTreeMap::new(),
            decisions: BTreeMap::new(),
            coverage: Coverage::of(Path::NAMES),
        }
    }

    fn hit(&mut self, path: Path) {
        self.coverage.hit(path as usize);
    }

    /// Begins the next transaction of a node, which knows the decision on the last. Sends operations to all
    /// nodes.
    fn begin(&mut self, coordinator: NodeId, now: Instant, context: &mut WorkloadContext<Machine>) {
        let register = coordinator.get() as u16 - 1;
        let number = self.begun.entry(coordinator).or_default();
        *number += 1;
        let transaction = (register, *number);
        self.prepare(coordinator, transaction, now, context);
        for &node in self.nodes.iter().filter(|&&node| node != coordinator) {
            if self.is_healed || context.rng.below(20) > 0 {
                self.last_timer += 1;
                self.operations.insert(self.last_timer, (node, transaction));
                let delay = Duration::from_micros(context.rng.below(20_000));
                context.set_timer(delay, self.last_timer);
            }
        }
    }

    /// A node prepares a transaction and votes, unless it still waits for the decision on an earlier one.
    fn prepare(
        &mut self,
        node: NodeId,
        at: Transaction,
        now: Instant,
        context: &mut WorkloadContext<Machine>,
    ) {
        let (register, transaction) = at;
        if self.down.contains(&node) || self.prepared.contains_key(&(node, register)) {
            return;
        }
        self.prepared.insert((node, register), (transaction, now, false));
        let change = if self.is_healed || context.rng.below(20) > 0 {
            self.yes.entry(at).or_default().insert(node);
            let all = (1 << self.nodes.len()) - 1;
            Vote::Yes { transaction, participants: 1 << (node.get() - 1), all }
        } else {
            self.hit(Path::Refused);
            Vote::No { transaction }
        };
        context.submit(node, register.into(), Request::Change { register, change });
    }

    /// A node asks for the decisions that it waits for, and votes no where it has waited too long.
    fn ask(&mut self, node: NodeId, now: Instant, context: &mut WorkloadContext<Machine>) {
        // Without faults, all nodes vote within seconds.
        let timeout = if self.is_healed { Duration::from_secs(5) } else { self.timeout };
        let own = self.prepared.range((node, 0)..=(node, u16::MAX));
        for (&(_, register), &(transaction, since, _)) in own {
            // Proposers that repeat their requests would delay each other for ever.
            if self.pending.iter().any(|((at, _), pending)| (*at, *pending) == (node, register)) {
                continue;
            }
            let request = if now.since(since) > timeout {
                self.coverage.hit(Path::TimedOut as usize);
                Request::Change { register, change: Vote::No { transaction } }
            } else {
                Request::Get { register }
            };
            context.submit(node, register.into(), request);
        }
    }

    fn on_decided(&mut self, node: NodeId, transaction: Transaction, commit: bool) -> Check {
        if commit {
            self.hit(Path::Committed);
        }
        let yes = self.yes.get(&transaction).map_or(0, BTreeSet::len);
        ensure(!commit || yes == self.nodes.len(), "a transaction commits only if all vote yes", || {
            format!("{transaction:?} with {yes} votes")
        })?;
        let decisions = self.decisions.entry(transaction).or_default();
        decisions.insert(node, commit);
        ensure(decisions.values().all(|&other| other == commit), "all nodes reach the same decision", || {
            format!("{transaction:?}: {decisions:?}")
        })
    }
}

impl Workload<Machine> for Applications {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> Config<Space> {
        // A round trip and its syncs take up to 200 ms.
        Config { retry_interval: Duration::from_millis(200), ..Config::new(node, nodes) }
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        (self.nodes, self.healthy) = (nodes.to_vec(), nodes.to_vec());
    }

    fn on_clients_start(&mut self, context: &mut WorkloadContext<Machine>) {
        self.nodes.iter().for_each(|node| context.set_timer(Duration::ZERO, node.get()));
    }

    fn on_timer(&mut self, now: Instant, timer: u64, context: &mut WorkloadContext<Machine>) -> Check {
        if let Some((node, transaction)) = self.operations.remove(&timer) {
            self.prepare(node, transaction, now, context);
            return Ok(());
        }
        let node = NodeId::new(timer);
        if !self.down.contains(&node) {
            let is_idle = !self.prepared.contains_key(&(node, timer as u16 - 1));
            if is_idle && !self.is_healed && timer <= COORDINATORS {
                self.begin(node, now, context);
            }
            self.ask(node, now, context);
        }
        let next = Duration::from_millis(100 + context.rng.below(300));
        context.set_timer(next, timer);
        Ok(())
    }

    fn on_submitted(
        &mut self,
        at: At,
        tag: u64,
        answer: SubmitResult<Machine>,
        _: &mut WorkloadContext<Machine>,
    ) -> Check {
        if let SubmitResult::Accepted(ticket) = answer {
            self.pending.insert((at.node, ticket), tag as u16);
        }
        Ok(())
    }

    fn on_event(&mut self, at: At, event: Event<Transactions>, _: &mut WorkloadContext<Machine>) -> Check {
        let Some(register) = self.pending.remove(&(at.node, event.ticket)) else { return Ok(()) };
        let (Outcome::Applied(value) | Outcome::Current(value)) = event.outcome else { return Ok(()) };
        let key = (at.node, register);
        let Some(&(transaction, _, has_restarted)) = self.prepared.get(&key) else { return Ok(()) };
        let Some(commit) = value.decision(transaction) else { return Ok(()) };
        self.prepared.remove(&key);
        if has_restarted {
            self.hit(Path::Recovered);
        }
        if self.down.contains(&NodeId::new(u64::from(register) + 1)) {
            self.hit(Path::Unblocked);
        }
        self.on_decided(at.node, (register, transaction), commit)
    }

    fn on_crash(&mut self, at: At, _: &mut WorkloadContext<Machine>) -> Check {
        self.down.insert(at.node);
        self.pending.retain(|(node, _), _| *node != at.node);
        let own = self.prepared.range_mut((at.node, 0)..=(at.node, u16::MAX));
        own.for_each(|(_, (_, _, has_restarted))| *has_restarted = true);
        Ok(())
    }

    fn on_restored(&mut self, at: At, _: &Machine) -> Check {
        self.down.remove(&at.node);
        Ok(())
    }

    fn on_heal(&mut self, _: Instant, healthy: &[NodeId], _: &mut WorkloadContext<Machine>) {
        (self.is_healed, self.healthy) = (true, healthy.to_vec());
    }

    /// All nodes that are up learn all decisions, also if a coordinator stays down. If all are up, a last
    /// transaction commits.
    fn check_liveness(
        &mut self,
        now: Instant,
        _: &[(NodeId, &Machine)],
        context: &mut WorkloadContext<Machine>,
    ) -> Result<Option<String>, BrokenInvariant> {
        let is_up = |node: &NodeId| self.healthy.contains(node);
        let open: Vec<_> = self.prepared.keys().filter(|(node, _)| is_up(node)).collect();
        if !open.is_empty() {
            return Ok(Some(format!("undecided: {open:?}")));
        }
        let first = self.nodes[0];
        let last = (0, self.begun.get(&first).copied().unwrap_or_default());
        let is_committed = self
            .decisions
            .get(&last)
            .is_some_and(|nodes| nodes.len() == self.nodes.len() && nodes.values().all(|&commit| commit));
        if is_committed || self.healthy.len() < self.nodes.len() {
            return Ok(None);
        }
        self.begin(first, now, context);
        Ok(Some("no transaction has committed".into()))
    }

    fn coverage(&self) -> Coverage {
        self.coverage.clone()
    }
}
