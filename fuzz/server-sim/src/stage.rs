//! Runs [scenarios](crate::scenarios): async functions that talk to the simulated nodes and judge their
//! replies.
//!
//! Some scenarios begin during the faults. A request without a known outcome ends such a scenario. Others
//! begin when the cluster is healthy again, and then nothing may be refused or late. One more may run alone.

mod client;
mod reply;
mod scenario;

pub(crate) use client::Client;
pub(crate) use reply::Reply;
pub(crate) use scenario::Scenario;

use crate::node::{SCENARIO_SHIFT, Server};
use futures_util::future::LocalBoxFuture;
use quorate::{Instant, NodeId};
use quorate_sim::{BrokenInvariant, Check, Health, SimRng, WorkloadContext};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

/// The timer that starts a scenario during the faults.
const START: u64 = u64::MAX;
/// The cluster counts as healthy when its leader has not changed for this time.
const SETTLE_MILLIS: u64 = 600;
/// Scenarios that begin during the faults, at most, and those that begin together after them.
const SCENARIOS_WITH_FAULTS: u64 = 4;
const HEALTHY_SCENARIOS: u64 = 3;

type Context = WorkloadContext<Server>;
type Action = Box<dyn FnOnce(&mut Context)>;

/// Why a scenario ends early.
#[derive(Debug)]
pub(crate) enum Stop {
    /// A fault has hidden the outcome of a request.
    Unknown,
    Violation(BrokenInvariant),
}

pub(crate) type Played<T = ()> = Result<T, Stop>;

/// When a scenario can begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// During the faults, or after them.
    Any,
    /// In a healthy cluster, beside other scenarios.
    Healthy,
    /// In a healthy cluster, as the last client of the run. It may change or break anything.
    Alone,
}

/// A scenario that a [`Stage`] can choose.
pub(crate) struct ScenarioKind {
    pub(crate) name: &'static str,
    pub(crate) phase: Phase,
    /// Its share among the scenarios that can begin.
    pub(crate) weight: u64,
    pub(crate) play: fn(Scenario) -> LocalBoxFuture<'static, Played>,
}

/// The settings of a run that matter to scenarios.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Setup {
    /// They take most of the time of the run, so there is only one scenario.
    pub(crate) has_other_clients: bool,
    pub(crate) max_job_micros: u64,
    pub(crate) request_timeout: Duration,
}

/// What the scenarios know of the world, and ask of it. Times are simulated milliseconds.
#[derive(Default)]
struct Shared {
    setup: Setup,
    now: u64,
    /// The nodes that do not stay down, and the number of all.
    nodes: Vec<NodeId>,
    node_count: usize,
    health: Health,
    has_clock_jumped: bool,
    cut_off: Option<NodeId>,
    /// Since then, all nodes have agreed on the leader. `None` during the faults.
    stable_since: Option<u64>,
    sockets: BTreeMap<u64, Socket>,
    actions: Vec<Action>,
}

impl Shared {
    fn healthy_since(&self) -> Option<u64> {
        let connected = self.health.connected_since(&self.nodes)?.as_micros() / 1_000;
        Some(connected.max(self.stable_since?) + SETTLE_MILLIS)
    }
}

#[derive(Default)]
struct Socket {
    node: NodeId,
    received: Vec<u8>,
    /// Each with the time of its arrival.
    replies: VecDeque<(Reply, u64)>,
    is_closed: bool,
}

/// The scenarios of a run.
pub(crate) struct Stage {
    shared: Rc<RefCell<Shared>>,
    kinds: &'static [ScenarioKind],
    /// Each with its position in `kinds`.
    running: BTreeMap<u64, (usize, Scenario, LocalBoxFuture<'static, Played>)>,
    started: u64,
    /// The phase whose scenarios have begun last.
    phase: Phase,
    /// The term and its leader, and the highest commit index, at the last look.
    leadership: (u64, Option<NodeId>),
    commit: u64,
    /// No other scenario than the one with this name runs.
    only: Option<&'static str>,
    /// The positions of the scenarios that have reached their ends.
    pub(crate) completed: Vec<usize>,
}

impl Stage {
    pub(crate) fn new(kinds: &'static [ScenarioKind], setup: Setup, only: Option<&'static str>) -> Self {
        let shared = Rc::new(RefCell::new(Shared { setup, ..Shared::default() }));
        let (running, leadership, commit, completed) = Default::default();
        Self { shared, kinds, running, started: 0, phase: Phase::Any, leadership, commit, only, completed }
    }

    /// Returns true if a socket or a timer belongs to a scenario.
    pub(crate) const fn owns(number: u64) -> bool {
        number >> SCENARIO_SHIFT > 0
    }

    /// Returns true if a scenario has told a node to stop.
    pub(crate) fn has_dismissed(&self, node: NodeId) -> bool {
        !self.shared.borrow().nodes.contains(&node)
    }

    pub(crate) fn connects(&self, nodes: [NodeId; 2]) -> bool {
        self.shared.borrow().cut_off.is_none_or(|node| !nodes.contains(&node))
    }

    pub(crate) fn set_nodes(&self, nodes: &[NodeId]) {
        let shared = &mut *self.shared.borrow_mut();
        (shared.nodes, shared.node_count) = (nodes.to_vec(), shared.node_count.max(nodes.len()));
    }

    pub(crate) fn on_health(&self, health: &Health) {
        self.shared.borrow_mut().health = health.clone();
    }

    pub(crate) fn on_clock_jumped(&self) {
        self.shared.borrow_mut().has_clock_jumped = true;
    }

    pub(crate) fn on_clients_start(&self, context: &mut Context) {
        for _ in 0..=context.rng.below(if self.shared.borrow().setup.has_other_clients {
            1
        } else {
            self.scaled(SCENARIOS_WITH_FAULTS)
        }) {
            let delay = Duration::from_millis(100 + context.rng.below(4_000));
            context.set_timer(delay, START);
        }
    }

    pub(crate) fn on_timer(&mut self, now: Instant, timer: u64, context: &mut Context) -> Check {
        match timer {
            START if self.phase == Phase::Alone => Ok(()),
            START => self.start(now, &[Phase::Any], context),
            _ => self.poll(now, timer >> SCENARIO_SHIFT, context),
        }
    }

    pub(crate) fn on_bytes(&mut self, now: Instant, id: u64, bytes: &[u8], context: &mut Context) -> Check {
        if let Some(socket) = self.shared.borrow_mut().sockets.get_mut(&id) {
            socket.received.extend_from_slice(bytes);
            let mut rest = &socket.received[..];
            while let Some((reply, after)) = Reply::decode(rest) {
                socket.replies.push_back((reply, now.as_micros() / 1_000));
                rest = after;
            }
            socket.received.drain(..socket.received.len() - rest.len());
        }
        self.poll(now, id >> SCENARIO_SHIFT, context)
    }

    /// Ends the connections that a function selects by node and socket.
    pub(crate) fn disconnect(&self, is_lost: impl Fn((NodeId, u64)) -> bool, context: &mut Context) {
        let sockets = &mut self.shared.borrow_mut().sockets;
        for (id, socket) in sockets.iter_mut().filter(|(id, socket)| is_lost((socket.node, **id))) {
            socket.is_closed = true;
            // By then, the scenario knows whether the node has crashed.
            context.set_timer(Duration::from_millis(1), *id);
        }
    }

    /// Begins the next phase if it is due, and returns what the run still waits for. `is_quiet` is true if
    /// the other clients have ended.
    pub(crate) fn advance(
        &mut self,
        now: Instant,
        servers: &[(NodeId, &Server)],
        is_quiet: bool,
        context: &mut Context,
    ) -> Result<Option<String>, BrokenInvariant> {
        let millis = now.as_micros() / 1_000;
        self.observe(millis, servers);
        let is_healthy = self.shared.borrow().healthy_since().is_some_and(|since| since <= millis);
        if self.shared.borrow().setup.has_other_clients {
            self.phase = Phase::Alone;
        }
        if self.phase == Phase::Any && is_healthy {
            self.phase = Phase::Healthy;
            (0..self.scaled(HEALTHY_SCENARIOS))
                .try_for_each(|_| self.start(now, &[Phase::Any, Phase::Healthy], context))?;
        }
        if self.phase == Phase::Healthy && is_healthy && is_quiet && self.running.is_empty() {
            self.phase = Phase::Alone;
            if self.only.is_some() || context.rng.below(2) == 0 {
                self.start(now, &[Phase::Alone], context)?;
            }
        }
        Ok(match self.running.values().next() {
            Some((_, scenario, _)) => Some(scenario.explain("it does not end")),
            None => (self.phase != Phase::Alone).then(|| servers.iter().map(describe).collect()),
        })
    }

    /// Each request costs a larger cluster more, so it has a scenario less in each phase.
    fn scaled(&self, scenarios: u64) -> u64 {
        scenarios - u64::from(self.shared.borrow().node_count > 3)
    }

    /// Notes whether all nodes follow the same leader as before.
    fn observe(&mut self, now: u64, servers: &[(NodeId, &Server)]) {
        let shared = &mut *self.shared.borrow_mut();
        let mut is_stable = shared.cut_off.is_none();
        let mut commit = 0;
        for (_, server) in servers.iter().filter(|(node, _)| shared.nodes.contains(node)) {
            let Some(machine) = server.cluster.machine() else { continue };
            let status = machine.status();
            let leadership = (status.term.get(), status.leader);
            is_stable &= leadership == self.leadership;
            is_stable &= status.leader.is_some_and(|leader| shared.nodes.contains(&leader));
            self.leadership = leadership;
            // The nodes have to complete what the faults have left.
            if self.phase == Phase::Any {
                is_stable &= status.applied.get() >= self.commit;
            }
            commit = commit.max(status.commit.get());
        }
        self.commit = commit;
        shared.stable_since = shared.stable_since.filter(|_| is_stable).or(Some(now));
    }

    fn start(&mut self, now: Instant, phases: &[Phase], context: &mut Context) -> Check {
        let fits = |kind: &ScenarioKind| {
            phases.contains(&kind.phase) && self.only.is_none_or(|name| name == kind.name)
        };
        let kinds = self.kinds.iter().enumerate().filter(|(_, kind)| fits(kind));
        let lots: Vec<_> = kinds.flat_map(|(at, kind)| (0..kind.weight).map(move |_| at)).collect();
        if lots.is_empty() {
            return Ok(());
        }
        self.started += 1;
        self.shared.borrow_mut().now = now.as_micros() / 1_000;
        let (at, rng) = (context.rng.choose(&lots), SimRng::seeded(context.rng.next_u64() ^ now.as_micros()));
        let scenario = Scenario::new(Rc::clone(&self.shared), self.kinds[at].name, self.started, rng);
        self.running.insert(self.started, (at, scenario.clone(), (self.kinds[at].play)(scenario)));
        self.poll(now, self.started, context)
    }

    fn poll(&mut self, now: Instant, number: u64, context: &mut Context) -> Check {
        self.shared.borrow_mut().now = now.as_micros() / 1_000;
        let Some((at, _, future)) = self.running.get_mut(&number) else { return Ok(()) };
        if let Poll::Ready(end) = future.as_mut().poll(&mut std::task::Context::from_waker(Waker::noop())) {
            match end {
                Ok(()) => self.completed.push(*at),
                Err(Stop::Unknown) => {}
                Err(Stop::Violation(broken)) => return Err(broken),
            }
            self.running.remove(&number);
        }
        self.shared.borrow_mut().actions.drain(..).for_each(|action| action(context));
        Ok(())
    }
}

/// What can keep a node from counting as healthy.
fn describe((node, server): &(NodeId, &Server)) -> String {
    let Some(machine) = server.cluster.machine() else { return format!("{node} is no member. ") };
    format!("{node} follows {:?}, and has applied {}. ", machine.status().leader, machine.applied())
}
