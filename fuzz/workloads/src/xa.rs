//! Simulates the [`Transactions`] that programs run, each node beside a database that fails, hangs, or does
//! not know what it has done.
//!
//! The databases are the oracle: they see each call, and each effect. After the faults, a few trials
//! check what a healthy cluster promises.

mod callers;
mod database;
mod faults;
mod trials;

use callers::Order;
use database::{Connection, Database, Fate};
use futures_util::future::BoxFuture;
use quorate::cluster::{NodeState, Rejection};
use quorate::xa::Coordinator;
use quorate::{TxId, WallTime};
use quorate_disk::Options;
use quorate_driver::replica::{Error, StateService};
use quorate_driver::transactions::Transactions;
use quorate_driver::{Clock, DiskStorage, Driver, Limits, StopReason};
use quorate_sim::internals::runtime::{self, Simulated, SimulatedIo};
use quorate_sim::internals::{Listener, SECOND, Scratch, Site, SkewedClock, address_of, panics};
use quorate_sim::{Check, Coverage, Fault, Happening, NodeView, Outcome, Simulation, ensure};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Deref;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

/// Some runs keep so few outcomes that they forget most.
const FEW_OUTCOMES: u32 = 24;

type Node = Transactions<Connection, Simulated>;
type NodeDriver = Driver<quorate_driver::RawNode<StateService<Coordinator>>, SimulatedIo>;

quorate_sim::paths! {
    /// The rare paths that the seeds should reach.
    enum Path {
        Committed = "a transaction was committed",
        Refused = "a caller got the refusal of a database",
        Unknown = "a caller got no outcome",
        Repeated = "a key was repeated after its commit",
        LatePrepare = "a prepare took effect after its abort",
        FailedWithEffect = "a call failed after its effect",
        Mixed = "a database lost a committed transaction",
        Resolved = "an operator resolved a transaction",
        DiskEmptied = "a disk was emptied",
        DiskPutBack = "an old copy of a disk was put back",
        AllLogsLost = "all logs were lost or put back",
        Moved = "a node moved",
        Removed = "a node was removed",
    }
}

/// The nodes and the databases on a site, and all that callers have asked of them.
struct Bank {
    site: Rc<Site>,
    timeout_micros: u64,
    max_transactions: u32,
    outcomes: u32,
    snapshot_entries: usize,
    /// `None` while a host has no process.
    nodes: Vec<RefCell<Option<Node>>>,
    databases: Vec<RefCell<Database>>,
    orders: RefCell<Vec<Order>>,
    fates: RefCell<BTreeMap<TxId, Fate>>,
    /// The host whose driver takes a turn.
    running: Cell<usize>,
    /// One node at a time loses its data, moves or is removed.
    is_changing: Cell<bool>,
    paths: RefCell<Coverage>,
}

thread_local!(static BANK: RefCell<Option<Rc<Bank>>> = const { RefCell::new(None) });

/// The bank of this run, for code that has to be `Send`.
fn bank() -> Rc<Bank> {
    BANK.with_borrow(Clone::clone).expect("a run is in progress")
}

fn spawn_call(call: BoxFuture<'static, ()>) {
    let bank = bank();
    if bank.now() >= bank.host(bank.running.get()).short_until {
        bank.tasks.spawn(Some(bank.running.get()), call);
    }
}

/// A third of the runs for three nodes have two.
pub(crate) fn run(mut simulation: Simulation) -> Outcome {
    let (nodes, rng) = (simulation.nodes(), simulation.rng());
    let (scratch, nodes) = (Scratch::new(), if nodes == 3 { rng.choose(&[2, 3, 3]) } else { nodes });
    let bank = Rc::new(Bank {
        timeout_micros: rng.choose(&[SECOND / 2, SECOND]),
        max_transactions: rng.choose(&[4, 100]),
        outcomes: rng.choose(&[FEW_OUTCOMES, 1 << 16, 1 << 16]),
        snapshot_entries: rng.choose(&[48, 400]),
        site: Site::new(simulation.with_nodes(nodes), &scratch),
        nodes: (0..nodes).map(|_| RefCell::default()).collect(),
        databases: (0..nodes).map(|_| RefCell::default()).collect(),
        orders: RefCell::default(),
        fates: RefCell::default(),
        running: Cell::new(0),
        is_changing: Cell::new(false),
        paths: Coverage::of(Path::NAMES).into(),
    });
    runtime::SPAWN_CALL.set(spawn_call);
    BANK.set(Some(Rc::clone(&bank)));
    bank.all().for_each(|at| bank.spawn(Rc::clone(&bank).supervise(at)));
    bank.spawn(Rc::clone(&bank).send_orders());
    bank.spawn(Rc::clone(&bank).cause_faults());
    bank.spawn(Rc::clone(&bank).try_calm_cluster());
    let result = panics::catch(|| bank.run());
    // Tasks and sockets refer to the site.
    let _ = panics::catch(|| {
        bank.tasks.abort(|_| true);
        bank.nodes.iter().for_each(|node| drop(node.take()));
        Ok(())
    });
    BANK.take();
    bank.site.paths.swap(&bank.paths);
    bank.outcome(result)
}

impl Bank {
    /// Starts the program again whenever it has ended.
    async fn supervise(self: Rc<Self>, at: usize) -> Check {
        // Bounded by the run.
        loop {
            let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
            self.host(at).process.waker = Some(waker);
            self.host(at).is_off = false;
            self.trace.borrow_mut().note(at, || Happening::Start);
            let seed = self.rng.borrow_mut().next_u64();
            let (node, launch) = match runtime::start(self.clock(), seed, pin!(self.build(at))) {
                (Poll::Ready(Ok(node)), Some(launch)) => (node, launch),
                (failed, _) => return ensure(false, "a node starts", || format!("n{}: {failed:?}", at + 1)),
            };
            self.nodes[at].replace(Some(node.clone()));
            self.spawn(Rc::clone(&self).wait_until_ready(node.clone()));
            self.host(at).process.listener = Some(Listener::default());
            let (site, cluster, bytes) =
                (Rc::clone(&self.site), Rc::new(()), Limits::default().outgoing_bytes);
            let io = SimulatedIo {
                site,
                cluster,
                window_bytes: bytes,
                outgoing_bytes: bytes,
                at,
                is_client: false,
                timer: (0, 0),
            };
            if self.drive(at, launch.driver(io)).await {
                let (reason, host) = (node.replica().node().stopped().await, self.host(at));
                let is_removed = matches!(reason, StopReason::Rejected(Rejection::Removed));
                let has_reason = is_removed || host.process.has_failed || host.process.is_shutting_down;
                ensure(has_reason, "a node stops only for a reason", || format!("n{}: {reason}", at + 1))?;
            }
            drop(node);
            self.tasks.sleep_until(self.clean_up(at, &self.nodes[at])).await;
        }
    }

    /// A program ends if this fails.
    async fn wait_until_ready(self: Rc<Self>, node: Node) -> Check {
        let Err(error) = node.ready().await else { return Ok(()) };
        let has_stopped = self.tasks.within(1, node.stopped()).await.is_some();
        ensure(has_stopped, "a wait until ready fails only with its node", || error.to_string())
    }

    fn clock(&self) -> Clock {
        let drift = self.below(u64::from(self.faults.max_drift_ppm) + 1) as i32;
        if drift != 0 {
            self.hit(Fault::ClockDrifted);
        }
        let (time, date, skew) =
            (self.tasks.clock(), self.tasks.clock(), SkewedClock::new(self.now(), 0, drift));
        Clock::new(move || skew.read(time()))
            .with_wall_time(move || WallTime::from_unix(Duration::from_micros(date())))
    }

    /// As a program does it, but with small segments.
    async fn build(&self, at: usize) -> Result<Node, Error> {
        let options = Options {
            first_segment_bytes: 32 << 10,
            reserve_bytes: 16 << 10,
            max_record_bytes: 496 << 10,
            segment_bytes: 512 << 10,
            ..Options::default()
        };
        let directory = self.host(at).directory.clone();
        let builder = Node::at(self.address(at), directory, Connection(at))
            .storage(DiskStorage::open_managed_in(Arc::clone(&self.host(at).disk), options)?)
            .rejoin()
            .timeout(Duration::from_micros(self.timeout_micros))
            .snapshot_entries(self.snapshot_entries)
            .max_transactions(self.max_transactions)
            .keep_outcomes(self.outcomes);
        match self.hosts.len() {
            1 => builder.alone().start().await,
            _ => builder.cluster(self.all().map(|at| self.address(at))).start().await,
        }
    }

    /// Polls a driver until its process ends. Returns false after a crash.
    async fn drive(&self, at: usize, mut driver: NodeDriver) -> bool {
        let (mut next_turn, mut armed) = (0, 0);
        let has_stopped = poll_fn(|context| {
            let (now, paused_until) = (self.now(), self.host(at).paused_until);
            if self.host(at).process.crash.is_some() {
                return Poll::Ready(false);
            }
            ready!(self.tasks.poll_time(next_turn.max(paused_until), &mut armed, context));
            let batch = if self.is_calm() { 0 } else { self.below(self.faults.max_batch_micros) };
            next_turn = now + 1 + batch + self.host(at).slow.at(now);
            self.running.set(at);
            self.trace.borrow_mut().record(|recorder| {
                let view = NodeView::labelled(if self.leader() == Some(at) { "Leader" } else { "Follower" });
                recorder.state(at as u8 + 1, view.field("prepared", &self.database(at).prepared.len()));
            });
            driver.poll(context).map(|()| true)
        })
        .await;
        self.crash(at, false, None);
        has_stopped
    }

    fn all(&self) -> std::ops::Range<usize> {
        0..self.hosts.len()
    }

    fn node(&self, at: usize) -> Option<Node> {
        self.nodes[at].borrow().clone()
    }

    fn leader(&self) -> Option<usize> {
        self.all().find(|at| self.node(*at).is_some_and(|node| node.status().is_leader))
    }

    fn address(&self, at: usize) -> String {
        format!("{}:{}", address_of(at).ip(), address_of(at).port() + self.host(at).moves)
    }

    /// Returns true if all nodes run, and each has admitted the present process of all others as an active
    /// member.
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
            is_complete && status.problems.is_empty() && self.all().all(has)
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
    type Target = Rc<Site>;

    fn deref(&self) -> &Rc<Site> {
        &self.site
    }
}
