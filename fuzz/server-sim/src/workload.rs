//! Clients of a cluster of servers, and the guarantees that they have.
//!
//! They work in rounds, each with keys and locks of its own, so that the [history](crate::history) of a round
//! is short. In the end, one client reads what is left of all rounds. They work in a third of the seeds, and
//! the others belong to the [scenarios](crate::stage).

mod client;
mod messages;
mod replicas;

use crate::history::{self, Entry, Outcome, ROUND_LEN};
use crate::node::{EPOCH, Event, IDLE_TIMEOUT, Server, Settings, SocketEvent, address, shorten_log};
use crate::scenarios::SCENARIOS;
use crate::stage::{Phase, Setup, Stage};
use client::{Client, Role};
use messages::Messages;
use quorate::cluster;
use quorate::{ClusterId, Instant, NodeId, raft};
use quorate_frontend::{Config, ScriptLimits};
use quorate_sim::{
    At, BrokenInvariant, Check, Coverage, Disk, Health, NodeView, SimRng, SubmitResult, Workload,
    WorkloadContext, ensure,
};
use std::sync::LazyLock;
use std::time::Duration;

/// The cluster of the nodes, and one whose clients have an address that has passed to it.
const CLUSTER: ClusterId = ClusterId::new(0x7F3A << 48);
const OTHER_CLUSTER: ClusterId = ClusterId::new(0x9C01 << 48);
/// After so many rounds the clients slow down, so that no seed takes the time of many.
const BRISK_ROUNDS: usize = 4;
/// The most that a connection may buffer, while its client asks for ten times as much.
const MAX_BUFFERED_BYTES: usize = 4 << 20;

type Context = WorkloadContext<Server>;

quorate_sim::paths! {
    /// Rare paths that many seeds must reach together.
    pub(crate) enum Path {
        /// A request failed, and may take effect.
        Unconfirmed = "server: request without a known outcome",
        /// A request failed without an effect.
        Refused = "server: request refused",
        /// A client sent a request for locks again, to another node.
        Repeated = "server: acquire repeated on another node",
        /// A watched key had changed.
        Conflict = "server: transaction with a changed key",
        /// A client that waited got an element.
        Popped = "server: element for a blocked client",
        /// A subscriber got a message.
        Delivered = "server: message delivered",
        /// A client asked for much, and did not read.
        Flooded = "server: flood of a client that does not read",
        /// A script ran until its limit.
        Looped = "server: endless script",
    }
}

/// The names of the paths, and then those of the scenarios. A few hundred seeds need not reach each scenario
/// that runs alone, so these count together.
static PATHS: LazyLock<Vec<&str>> = LazyLock::new(|| {
    let scenarios = SCENARIOS.iter().filter(|kind| kind.phase != Phase::Alone).map(|kind| kind.name);
    Path::NAMES.iter().copied().chain(scenarios).chain(["scenario that runs alone"]).collect()
});

/// What the clients share.
struct World {
    nodes: Vec<NodeId>,
    rounds: Vec<Vec<Entry>>,
    messages: Messages,
    /// Numbers events, sockets and values.
    count: u64,
    is_healed: bool,
    coverage: Coverage,
}

impl World {
    const fn next_number(&mut self) -> u64 {
        self.count += 1;
        self.count
    }

    fn hit(&mut self, path: Path) {
        self.coverage.hit(path as usize);
    }

    /// Records the outcome of an operation, and checks its round if that was the last one.
    fn complete(&mut self, (round, at): (usize, usize), outcome: Outcome) -> Check {
        let entries = &mut self.rounds[round];
        entries[at].outcome = outcome;
        let is_over = entries.len() >= ROUND_LEN || self.is_healed;
        if is_over && entries.iter().all(|entry| entry.outcome != Outcome::Pending) {
            history::check(round, entries)?;
        }
        Ok(())
    }
}

pub(crate) struct Clients {
    setup: Setup,
    stage: Stage,
    replicas: replicas::Replicas,
    /// The names under which the machines know the nodes.
    address_ids: Vec<NodeId>,
    clients: Vec<Client>,
    world: World,
}

impl Clients {
    /// With the name of a scenario, there are no other clients.
    pub(crate) fn new(seed: u64, scenario: Option<&'static str>) -> Self {
        let mut rng = SimRng::seeded(seed ^ 0x5E4F);
        let mut roles = vec![Role::worker(&mut rng); 2 + rng.below(4) as usize];
        roles.extend([100, 3].map(|steps| Role::Subscriber { steps }));
        roles.extend((rng.below(8) == 0).then_some(Role::Hostile));
        roles.extend((seed % 12 == 8).then_some(Role::Misdirected));
        if scenario.is_some() || seed % 3 != 2 {
            roles.clear();
        }
        let coverage = Coverage::of(&PATHS);
        let setup = Setup {
            has_other_clients: !roles.is_empty(),
            max_job_micros: rng.choose(&[0, 1_000, 50_000]),
            // Few faults last as long as the timeout of the program.
            request_timeout: Duration::from_millis(if roles.is_empty() {
                5_000
            } else {
                rng.choose(&[300, 300, 1_000, 5_000])
            }),
        };
        Self {
            setup,
            stage: Stage::new(SCENARIOS, setup, scenario),
            replicas: Default::default(),
            address_ids: Vec::new(),
            clients: roles.into_iter().enumerate().map(|(number, role)| Client::new(number, role)).collect(),
            world: World {
                nodes: Vec::new(),
                rounds: Vec::new(),
                messages: Messages::default(),
                count: 0,
                is_healed: false,
                coverage,
            },
        }
    }

    /// Ends the connections that a function selects by node and socket.
    fn disconnect(&mut self, is_lost: impl Fn((NodeId, u64)) -> bool, context: &mut Context) -> Check {
        self.stage.disconnect(&is_lost, context);
        let mut lost = self.clients.iter_mut().filter(|client| client.socket().is_some_and(&is_lost));
        lost.try_for_each(|client| client.on_disconnected(&mut self.world))
    }
}

impl Workload<Server> for Clients {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> Settings {
        let script_limits = ScriptLimits { time: Duration::MAX, steps: 2_000 };
        let mut settings = Settings::new(
            CLUSTER,
            node,
            nodes,
            Config { script_limits, idle_timeout: Some(IDLE_TIMEOUT), ..Config::default() },
        );
        settings.cluster.machine.request_timeout = self.setup.request_timeout;
        settings.cluster.machine.log_bytes = [4 << 10, 64 << 10, 8 << 30][node.get() as usize % 3];
        shorten_log(&mut settings.cluster);
        Settings { max_job_micros: self.setup.max_job_micros, ..settings }
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        self.world.nodes = nodes.to_vec();
        self.stage.set_nodes(nodes);
        self.address_ids = nodes.iter().map(|node| cluster::address_id(&address(*node))).collect();
    }

    fn prepare_start(&mut self, at: At, settings: &mut Settings, _: &mut Disk) -> bool {
        settings.time_of_day = EPOCH + Duration::from_micros(at.now.as_micros());
        true
    }

    fn on_health(&mut self, health: &Health) {
        self.stage.on_health(health);
    }

    fn on_clients_start(&mut self, context: &mut Context) {
        self.stage.on_clients_start(context);
        (0..self.clients.len() as u64)
            .for_each(|client| context.set_timer(Duration::from_millis(100), client));
    }

    fn on_timer(&mut self, now: Instant, timer: u64, context: &mut Context) -> Check {
        if Stage::owns(timer) {
            return self.stage.on_timer(now, timer, context);
        }
        let client = &mut self.clients[timer as usize];
        if client.is_done(&self.world) && !client.is_waiting() {
            return Ok(());
        }
        let pause = client.pause(&mut context.rng)
            * (1 + self.world.rounds.len().saturating_sub(BRISK_ROUNDS) as u32);
        context.set_timer(pause, timer);
        client.step(now, &mut self.world, context)
    }

    fn on_submitted(
        &mut self,
        _: At,
        socket: u64,
        answer: SubmitResult<Server>,
        context: &mut Context,
    ) -> Check {
        if answer.ticket().is_some() { Ok(()) } else { self.disconnect(|(_, id)| id == socket, context) }
    }

    fn on_event(&mut self, at: At, event: Event<'_>, context: &mut Context) -> Check {
        match event {
            Event::Socket(socket, SocketEvent::Reply(bytes)) if Stage::owns(socket) => {
                self.stage.on_bytes(at.now, socket, &bytes.0, context)
            }
            Event::Socket(socket, SocketEvent::Reply(bytes)) => {
                let mut client =
                    self.clients.iter_mut().filter(|client| client.socket() == Some((at.node, socket)));
                client.try_for_each(|client| client.on_bytes(&bytes.0, &mut self.world))
            }
            Event::Socket(socket, SocketEvent::Closed(_)) => self.disconnect(|(_, id)| id == socket, context),
            Event::Cluster(cluster::Event::Stopped(stop)) if !self.stage.has_dismissed(at.node) => {
                Err(BrokenInvariant::new("replicas agree, and keep their data", format!("{at}: {stop:?}")))
            }
            Event::Cluster(_) | Event::Internal => Ok(()),
        }
    }

    fn on_crash(&mut self, at: At, context: &mut Context) -> Check {
        self.disconnect(|(node, _)| node == at.node, context)
    }

    fn recipient(&self, from: NodeId, address_id: NodeId) -> Option<NodeId> {
        self.address_ids
            .iter()
            .position(|known| *known == address_id)
            .map(|at| NodeId::new(at as u64 + 1))
            .filter(|to| self.stage.connects([from, *to]))
    }

    fn address_id(&self, node: NodeId) -> NodeId {
        self.address_ids[node.get() as usize - 1]
    }

    fn after_step(&mut self, at: At, server: &Server) -> Check {
        if at.clock.is_none() {
            self.stage.on_clock_jumped();
        }
        self.world.messages.clocks.insert(at.node, server.time().unix);
        self.replicas.after_step(at.node, server)?;
        let bytes = server.peak_buffered_bytes;
        ensure(bytes <= MAX_BUFFERED_BYTES, "a connection takes bounded memory", || {
            format!("{at} buffers {bytes} bytes")
        })
    }

    fn on_heal(&mut self, _: Instant, healthy: &[NodeId], _: &mut Context) {
        (self.world.nodes, self.world.is_healed) = (healthy.to_vec(), true);
        self.stage.set_nodes(healthy);
        if let Some(first) = self.clients.first_mut() {
            first.role = Role::Auditor { round: 0 };
        }
    }

    fn check_liveness(
        &mut self,
        now: Instant,
        servers: &[(NodeId, &Server)],
        context: &mut Context,
    ) -> Result<Option<String>, BrokenInvariant> {
        let busy = self.clients.iter().find(|client| client.is_waiting() || !client.is_done(&self.world));
        let scenarios = self.stage.advance(now, servers, busy.is_none(), context)?;
        Ok(busy.map(|client| format!("{:?} waits", client.role)).or(scenarios))
    }

    fn liveness_timeout(&self) -> Duration {
        Duration::from_secs(240 + 2 * self.world.rounds.len() as u64)
    }

    fn coverage(&self) -> Coverage {
        let mut coverage = self.world.coverage.clone();
        for at in &self.stage.completed {
            coverage
                .hit(PATHS.iter().position(|name| *name == SCENARIOS[*at].name).unwrap_or(PATHS.len() - 1));
        }
        coverage
    }

    fn view(&self, _: NodeId, server: &Server) -> NodeView {
        let Some(machine) = server.cluster.machine() else { return NodeView::labelled("Follower") };
        let label = if machine.status().role == raft::Role::Leader { "Leader" } else { "Follower" };
        NodeView::labelled(label).field("applied", &machine.applied())
    }
}
