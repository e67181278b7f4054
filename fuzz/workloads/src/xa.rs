//! Simulates the [`Transactions`] that programs run, each node beside a database that fails, hangs, or does
//! not know what it has done.
//!
//! The databases are the oracle: they see each call, and each effect. After the faults, a few scenarios
//! check what a healthy cluster promises.

mod callers;
mod database;
mod faults;
mod recovery;
mod scenarios;

use callers::Order;
use database::{Connection, Database, Fate};
use quorate::TxId;
use quorate::cluster::NodeState;
use quorate_node::replica::Error;
use quorate_node::transactions::{Builder, Transactions};
use quorate_sim::nodes::{self, Nodes, Program, SECOND, Setup, Simulated, address_of};
use quorate_sim::{Check, NodeView, Outcome, ProcessFault, Simulation, ensure};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Deref;
use std::rc::Rc;
use std::time::Duration;

/// Some runs keep so few outcomes that they forget most.
const FEW_OUTCOMES: u32 = 24;

type Node = Transactions<Connection, Simulated>;

quorate_sim::paths! {
    /// The rare paths that the seeds should reach.
    enum Path {
        Committed = "a transaction was committed",
        Refused = "a caller got the refusal of a database",
        Unknown = "a caller got no outcome",
        Repeated = "a key was repeated after its commit",
        LatePrepare = "a prepare took effect after its abort",
        RowWait = "a prepare waited for a row lock",
        Contention = "callers contended for one row in all databases",
        FailedWithEffect = "a call failed after its effect",
        Mixed = "a database lost a committed transaction",
        Resolved = "an operator resolved a transaction",
        DiskEmptied = "a disk was emptied",
        DiskPutBack = "an old copy of a disk was put back",
        AllLogsLost = "all logs were lost or put back",
        Restored = "a new cluster was bootstrapped from a backup",
        Recovered = "a new cluster was bootstrapped from survivors",
        InDoubt = "a new cluster listed a transaction in doubt",
        Moved = "a node moved",
        Removed = "a node was removed",
    }
}

/// The nodes and the databases on a site, and all that callers have asked of them.
struct Bank {
    nodes: Nodes<Node>,
    timeout_micros: u64,
    max_transactions: u32,
    outcomes: u32,
    snapshot_entries: usize,
    databases: Vec<RefCell<Database>>,
    orders: RefCell<Vec<Order>>,
    fates: RefCell<BTreeMap<TxId, Fate>>,
    /// One node at a time loses its data, moves or is removed.
    is_changing: Cell<bool>,
}

/// A third of the runs for three nodes have two.
pub(crate) fn run(mut simulation: Simulation) -> Outcome {
    let (nodes, rng) = (simulation.nodes(), simulation.rng());
    let nodes = if nodes == 3 { rng.choose(&[2, 3, 3]) } else { nodes };
    nodes::run(Bank {
        timeout_micros: rng.choose(&[SECOND / 2, SECOND]),
        max_transactions: rng.choose(&[4, 100]),
        outcomes: rng.choose(&[FEW_OUTCOMES, 1 << 16, 1 << 16]),
        snapshot_entries: rng.choose(&[48, 400]),
        nodes: Nodes::new(simulation.with_nodes(nodes), Setup { paths: Path::NAMES, ..Setup::default() }),
        databases: (0..nodes).map(|_| RefCell::default()).collect(),
        orders: RefCell::default(),
        fates: RefCell::default(),
        is_changing: Cell::new(false),
    })
}

impl Program for Bank {
    type Node = Node;

    async fn build(&self, at: usize) -> Result<Node, Error> {
        let builder = self.builder(at).storage(self.open_storage(at)?);
        if self.hosts.len() == 1 {
            return builder.alone().start().await;
        }

        let builder = builder.cluster(self.all().map(|at| self.address(at)));
        if self.is_first_start(at) { builder.init()? } else { builder }.start().await
    }

    async fn shutdown(node: &Node) -> Result<(), Error> {
        node.shutdown().await
    }

    async fn check_stop(&self, at: usize, node: Node, _: bool) -> Check {
        self.check_stop_reason(at, &node.replica().node().stopped().await)
    }

    async fn run_scenarios(self: &Rc<Self>) -> Check {
        self.check_liveness().await
    }

    fn spawn_tasks(self: &Rc<Self>) {
        self.spawn(Rc::clone(self).send_orders());
        self.spawn(Rc::clone(self).disturb_databases());
    }

    fn on_start(self: &Rc<Self>, _: usize, node: Node) {
        self.spawn(Rc::clone(self).wait_until_ready(node));
    }

    fn on_turn(&self, at: usize) -> Check {
        self.trace.borrow_mut().record(|recorder| {
            let view = NodeView::labelled(if self.leader() == Some(at) { "Leader" } else { "Follower" });
            recorder.state(at as u8 + 1, view.field("prepared", &self.database(at).prepared.len()));
        });
        Ok(())
    }

    fn leader(&self) -> Option<usize> {
        self.all().find(|at| self.node(*at).is_some_and(|node| node.status().is_leader))
    }

    async fn cause(self: &Rc<Self>, kind: ProcessFault, at: usize, until: u64) -> Check {
        self.cause_fault(kind, at, until).await
    }
}

impl Bank {
    /// The settings of a node, without its storage and its cluster.
    fn builder(&self, at: usize) -> Builder<Connection, Simulated> {
        let directory = self.host(at).directory.clone();
        Node::at(self.address(at), directory, Connection(at))
            .listen(nodes::LOOPBACK)
            .rejoin()
            .timeout(Duration::from_micros(self.timeout_micros))
            .snapshot_entries(self.snapshot_entries)
            .max_transactions(self.max_transactions)
            .keep_outcomes(self.outcomes)
    }

    /// A program ends if this fails.
    async fn wait_until_ready(self: Rc<Self>, node: Node) -> Check {
        let member = || node.replica().node().status().member;
        let first = member();
        let Err(error) = node.ready().await else {
            if first.is_some() && member() != first {
                crate::Corner::ReadyUnderNewId.reach();
            }
            return Ok(());
        };
        let has_stopped = self.tasks.within(1, node.stopped()).await.is_some();
        ensure(has_stopped, "a wait until ready fails only with its node", || error.to_string())
    }

    fn address(&self, at: usize) -> String {
        format!("{}:{}", address_of(at).ip(), address_of(at).port() + self.host(at).moves)
    }

    /// Returns true if the bootstrap has ended, all nodes run, and each has admitted the present process of
    /// all others as an active member.
    fn is_whole(&self) -> bool {
        let statuses = self.all().map(|at| Some(self.node(at)?.replica().node().status()));
        let Some(statuses) = statuses.collect::<Option<Vec<_>>>() else { return false };
        statuses.iter().all(|status| {
            let members = status.nodes.iter().filter(|node| node.state != NodeState::Removed);
            let has = |at: usize| {
                members.clone().any(|node| {
                    let is_there = statuses[at].member.is_some_and(|(_, id)| id == node.row.id);
                    is_there && node.state == NodeState::Active && node.row.node.address == self.address(at)
                })
            };
            let is_complete = [members.clone().count(), status.admitted.len() + 1] == [statuses.len(); 2];
            is_complete && !status.awaits_list && status.problems.is_empty() && self.all().all(has)
        })
    }

    /// Waits for a condition, which has to hold within a time.
    async fn soon(&self, micros: u64, invariant: &'static str, holds: impl AsyncFn() -> bool) -> Check {
        let deadline = self.now() + micros;
        while !holds().await {
            ensure(self.now() < deadline, invariant, || {
                let describe = |at| {
                    let status = self.node(at).map(|node| node.status().to_string()).unwrap_or_default();
                    format!("n{} has prepared {:?}\n{status}", at + 1, self.database(at).prepared)
                };
                self.all().map(describe).collect()
            })?;
            self.tasks.sleep(20_000).await;
        }
        Ok(())
    }

    fn reach(&self, path: Path) {
        self.paths.borrow_mut().hit(path as usize);
    }
}

impl Deref for Bank {
    type Target = Nodes<Node>;

    fn deref(&self) -> &Self::Target {
        &self.nodes
    }
}
