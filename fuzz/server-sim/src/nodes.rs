//! Whole servers on the [harness for nodes](quorate_sim::nodes): the real service of the frontend, on the
//! real driver and log.
//!
//! The listed hosts bootstrap a cluster, and one more host may join it. Clients use keys and a lock, while
//! nodes crash, shut down, lose their data and are removed. After the faults, the seed plays one
//! [scenario](scenarios). The clients continue meanwhile, and their history has to be linearizable.

mod client;
mod process;
mod scenarios;
mod traffic;
mod upgrade;

pub use scenarios::Scenario;

use crate::node::shorten_log;
use process::Process;
use quorate::cluster::{self, Fact, NodeState, Rejection, Role, Start};
use quorate::{ClusterId, NodeId};
use quorate_frontend::{Release, cluster_settings};
use quorate_node::StopReason;
use quorate_node::replica::Error;
use quorate_sim::nodes::{self, Harness, Nodes, Program, SECOND, Setup, address_of};
use quorate_sim::{Check, NodeView, Outcome, ProcessFault, Simulation, ensure};
use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::ops::Deref;
use std::rc::Rc;
use traffic::Traffic;

/// Fewer listed nodes do not bootstrap a cluster. With more, a joining node could exceed the members' limit.
const MIN_FOUNDERS: usize = 3;
const MAX_FOUNDERS: usize = 7;
/// The time of a first start that only a scenario causes.
const NEVER: u64 = u64::MAX / 2;

quorate_sim::paths! {
    /// The rare paths that the seeds should reach.
    enum Path {
        Joined = "scenario: a node joined",
        Wiped = "scenario: a wiped node healed",
        Damaged = "scenario: a damaged node healed",
        Replaced = "scenario: a node replaced another",
        HandedOver = "scenario: a leader shut down",
        Upgraded = "scenario: the cluster was upgraded",
        NewIdInFaults = "a node got a new ID during the faults",
        FrontendForNewId = "a frontend was replaced for a new ID",
        Removed = "a removed node stopped",
        Unconfirmed = "a request had no known outcome",
    }
}

/// What the operator has set up on a host, and what the checks know about it.
#[derive(Debug)]
struct Server {
    start: Start,
    /// The release with which it starts next.
    release: Release,
    /// The latest ID that its node has shown.
    id: Option<NodeId>,
    /// The ID that a fault or a scenario has allowed its node to give up.
    lost_id: Option<NodeId>,
}

/// The hosts, their clients and the invariants. The last host is not listed, and joins.
struct World {
    nodes: Nodes<Rc<Process>>,
    scenario: Scenario,
    /// The last host joins during the faults.
    joins_early: bool,
    servers: Vec<RefCell<Server>>,
    /// The host of each ID that a node has had.
    ids: RefCell<BTreeMap<(ClusterId, NodeId), usize>>,
    traffic: Traffic,
}

/// Runs a cluster among faults, and then a scenario.
pub(crate) fn run(mut simulation: Simulation, scenario: Scenario) -> Outcome {
    let founders = simulation.nodes().clamp(MIN_FOUNDERS, MAX_FOUNDERS);
    let wants_early_join = simulation.rng().below(3) == 0;

    let id_of = |at: usize| NodeId::new(at as u64 + 1);
    let listed: BTreeMap<_, _> = (0..founders).map(|at| (id_of(at), address_of(at).to_string())).collect();
    let server = |start| Server { start, release: Release::THIS, id: None, lost_id: None }.into();
    let mut servers: Vec<RefCell<Server>> =
        (0..founders).map(|at| server(Start::Listed { id: id_of(at), nodes: listed.clone() })).collect();
    servers.push(server(Start::Join { cluster: None, role: Role::Voter, replaces: None }));

    let setup = Setup { paths: Path::NAMES, ..Setup::default() };
    let nodes = Nodes::new(simulation.with_nodes(servers.len()), setup);
    let joins_early = wants_early_join && nodes.faults_end_at > 0 && !scenario.starts_joiner();
    nodes::run(World {
        nodes,
        scenario,
        joins_early,
        servers,
        ids: RefCell::default(),
        traffic: Traffic::default(),
    })
}

impl Program for World {
    type Node = Rc<Process>;

    async fn build(&self, at: usize) -> Result<Rc<Process>, Error> {
        Process::start(self, at).await
    }

    async fn shutdown(process: &Rc<Process>) -> Result<(), Error> {
        process.shut_down().await
    }

    async fn check_stop(&self, at: usize, process: Rc<Process>, _: bool) -> Check {
        let reason = process.handle().stopped().await;
        ensure(process.frontends.current().has_ended(), "a frontend ends with its node", || name(at))?;

        if matches!(reason, StopReason::Rejected(Rejection::Removed)) && self.server(at).is_healing() {
            self.reach(Path::Removed);
            return Ok(());
        }
        self.check_stop_reason(at, &reason)
    }

    async fn run_scenarios(self: &Rc<Self>) -> Check {
        // A disk may have failed in the last job of the faults, and a removal may still take effect.
        if self.faults_end_at > 0 {
            self.tasks.sleep(2 * SECOND).await;
        }
        for at in self.all().filter(|at| self.host(*at).process.has_failed) {
            // After `crash`, the dead process would pass for healthy until its task has run.
            self.stop(at);
            self.start(at)?;
        }

        self.await_health().await?;
        self.play(self.scenario).await?;
        self.await_health().await?;
        self.audit().await
    }

    fn spawn_tasks(self: &Rc<Self>) {
        self.spawn_clients();
    }

    fn on_start(self: &Rc<Self>, at: usize, process: Rc<Process>) {
        let this = Rc::clone(self);
        self.spawn_on(at, async move { process.follow_frontends(&this).await });
    }

    fn on_turn(&self, at: usize) -> Check {
        let Some(process) = self.node(at) else { return Ok(()) };
        self.trace.borrow_mut().record(|recorder| {
            let status = process.handle().status();
            let view = NodeView::labelled(if status.member.is_some() { "Member" } else { "Without ID" });
            let view = view.field("id", &process.handle().id()).field("problems", &status.problems);
            recorder.state(at as u8 + 1, view);
        });

        let is_known = self.server(at).id == Some(process.handle().id());
        if is_known {
            return Ok(());
        }
        process.handle().status().member.map_or(Ok(()), |member| self.on_new_id(at, member))
    }

    fn first_start(&self, at: usize) -> u64 {
        if at != self.joiner() {
            0
        } else if self.joins_early {
            self.below(self.faults_end_at)
        } else {
            NEVER
        }
    }

    async fn cause(self: &Rc<Self>, kind: ProcessFault, at: usize, until: u64) -> Check {
        match kind {
            ProcessFault::DataLoss | ProcessFault::Removal if !self.may_lose_id(at) => Ok(()),
            ProcessFault::DataLoss if self.below(2) == 0 => self.restart_wiped(at),
            ProcessFault::DataLoss => {
                self.report_damage(at);
                Ok(())
            }
            ProcessFault::Removal => {
                self.remove(at).await;
                Ok(())
            }
            _ => self.cause_on_host(kind, at, until).await,
        }
    }
}

/// Settings and invariants.
impl World {
    fn settings(&self, at: usize) -> cluster::Settings<quorate_frontend::Machine> {
        let server = self.server(at);
        let mut config = cluster::Config::new(address_of(at).to_string(), server.start.clone());
        config.rejoins = true;
        if at == self.joiner() {
            config.seeds = (0..at).map(|founder| address_of(founder).to_string()).collect();
        }

        let log_bytes = [4 << 10, 64 << 10, 8 << 30][at % 3];
        let mut settings = cluster_settings(config, server.release, log_bytes);
        shorten_log(&mut settings);
        settings
    }

    /// Fails if a node has a new ID without a reason. The cluster would heal, and so hide the defect.
    fn on_new_id(&self, at: usize, member @ (cluster, id): (ClusterId, NodeId)) -> Check {
        let mut ids = self.ids.borrow_mut();
        let is_one_cluster = ids.keys().all(|(known, _)| *known == cluster);
        ensure(is_one_cluster, "there is one cluster", || format!("{} has {member:?}", name(at)))?;
        let previous_host = ids.insert(member, at);
        ensure(previous_host.is_none(), "an ID is given once", || format!("{} has {id}", name(at)))?;

        let mut server = self.server(at);
        let may_change = server.id.is_none() || server.is_healing();
        ensure(may_change, "a node with its data keeps its ID", || format!("{} has {id}", name(at)))?;

        if server.id.is_some() && !self.is_liveness_phase() {
            self.reach(Path::NewIdInFaults);
        }
        server.id = Some(id);
        // The node has taken the other member's place, and does not ask for that again.
        if let Start::Join { replaces, .. } = &mut server.start {
            *replaces = None;
        }
        Ok(())
    }

    /// The hosts that belong to the cluster, or are about to join it.
    fn members(&self) -> Vec<usize> {
        let has_joiner = self.joins_early || self.node(self.joiner()).is_some();
        self.all().filter(|at| *at != self.joiner() || has_joiner).collect()
    }

    /// Checks that each node serves clients, and sees exactly the nodes of all hosts as active members.
    fn check_health(&self) -> Check {
        const HEALS: &str = "all nodes serve after the faults";
        let members = self.members();
        let mut expected = Vec::from_iter(members.iter().map(|at| (self.server(*at).id, NodeState::Active)));
        expected.sort_by_key(|(id, _)| *id);

        for at in members {
            let is_shutting_down = self.host(at).process.is_shutting_down;
            let frontend = self.node(at).and_then(|process| process.listening());
            let Some(frontend) = frontend.filter(|_| !is_shutting_down) else {
                return ensure(false, HEALS, || format!("{} accepts no clients", name(at)));
            };

            let status = frontend.cluster();
            let present = status.nodes.iter().filter(|node| node.state != NodeState::Removed);
            let sees_all = present.map(|node| (Some(node.row.id), node.state)).eq(expected.iter().copied());
            let is_healthy = sees_all && frontend.can_serve() && !status.refuses_data;
            ensure(is_healthy, HEALS, || format!("{}: {status:?}", name(at)))?;
        }
        Ok(())
    }

    async fn await_health(&self) -> Check {
        self.eventually(async || self.check_health()).await
    }

    /// Repeats a check until it passes, for 40 seconds at most.
    async fn eventually(&self, check: impl AsyncFn() -> Check) -> Check {
        let deadline = self.now() + 40 * SECOND;
        loop {
            let result = check().await;
            if result.is_ok() || self.now() >= deadline {
                return result;
            }
            self.tasks.sleep(SECOND / 10).await;
        }
    }

    fn joiner(&self) -> usize {
        self.servers.len() - 1
    }

    fn server(&self, at: usize) -> RefMut<'_, Server> {
        self.servers[at].borrow_mut()
    }

    fn reach(&self, path: Path) {
        self.paths.borrow_mut().hit(path as usize);
    }
}

/// The faults after which a node needs a new ID.
impl World {
    /// One member of a healthy cluster may lose its ID at a time.
    fn may_lose_id(&self, at: usize) -> bool {
        let is_any_healing = self.all().any(|host| self.server(host).is_healing());
        self.node(at).is_some() && !is_any_healing && self.check_health().is_ok()
    }

    /// Allows the node of a host to give up its ID, and returns that ID.
    fn allow_new_id(&self, at: usize) -> NodeId {
        let mut server = self.server(at);
        server.lost_id = server.id;
        server.id.expect("the node is a member")
    }

    fn restart_wiped(self: &Rc<Self>, at: usize) -> Check {
        self.allow_new_id(at);
        self.wipe(at);
        self.start(at)
    }

    /// Tells a running node what its storage reports if it cannot read a file.
    fn report_damage(&self, at: usize) {
        self.allow_new_id(at);
        self.process(at).handle().report(Fact::Damage);
    }

    /// The removed node stops, and joins again at its next start.
    async fn remove(&self, at: usize) {
        let id = self.allow_new_id(at);
        self.call(self.choose(&self.members()), &format!("QUORATE.REMOVE {}", id.get())).await;
    }

    fn process(&self, at: usize) -> Rc<Process> {
        self.node(at).expect("the node runs")
    }
}

impl Server {
    fn is_healing(&self) -> bool {
        self.id.is_some() && self.id == self.lost_id
    }
}

impl Deref for World {
    type Target = Nodes<Rc<Process>>;

    fn deref(&self) -> &Self::Target {
        &self.nodes
    }
}

/// The name of a host in reports.
fn name(at: usize) -> String {
    format!("n{}", at + 1)
}
