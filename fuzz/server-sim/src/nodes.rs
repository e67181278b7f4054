//! Whole servers on the [harness for nodes](quorate_sim::nodes): the real service of the frontend, on the
//! real driver and log.
//!
//! The listed hosts bootstrap a cluster, and one more host may join it. Clients use keys and a lock, while
//! nodes crash and an [operator](quorate_workloads::operator) changes the cluster. After the faults, the seed
//! plays one [scenario](scenarios). The clients continue meanwhile, and their history has to be linearizable.

mod client;
mod process;
mod scenarios;
mod traffic;
mod upgrade;

pub use scenarios::Scenario;

use crate::node::shorten_log;
use process::Process;
use quorate::cluster::{self, Fact, NodeState, Rejection};
use quorate::{ClusterId, NodeId};
use quorate_frontend::{Release, cluster_settings};
use quorate_node::StopReason;
use quorate_node::replica::Error;
use quorate_sim::nodes::{self, Nodes, Program, SECOND, Setup, address_of};
use quorate_sim::{Check, NodeView, Outcome, Simulation, ensure};
use quorate_workloads::operator::{Action, Deployed, Deployment, Runbook, Standing};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::rc::Rc;
use traffic::Traffic;

/// Fewer listed nodes do not bootstrap a cluster. With more, a joining node could exceed the members' limit.
const MIN_FOUNDERS: usize = 3;
const MAX_FOUNDERS: usize = 7;

quorate_sim::paths! {
    /// The rare paths that the seeds should reach.
    enum Path {
        Damaged = "scenario: a damaged node healed",
        HandedOver = "scenario: a leader shut down",
        Upgraded = "scenario: the cluster was upgraded",
        NewIdInFaults = "a node got a new ID during the faults",
        FrontendForNewId = "a frontend was replaced for a new ID",
        Removed = "a removed node stopped",
        Unconfirmed = "a request had no known outcome",
    }
}

/// The hosts, their clients and the invariants.
struct World {
    nodes: Nodes<Rc<Process>>,
    deployment: Deployment,
    scenario: Scenario,
    /// The latest ID that the node of each host has shown.
    latest_ids: Vec<Cell<Option<NodeId>>>,
    /// The IDs that a fault or the operator has allowed their nodes to give up.
    lost_ids: RefCell<BTreeSet<NodeId>>,
    /// The host of each ID that a node has had.
    ids: RefCell<BTreeMap<(ClusterId, NodeId), usize>>,
    traffic: Traffic,
}

/// Runs a cluster among faults, and then a scenario.
pub(crate) fn run(mut simulation: Simulation, scenario: Scenario) -> Outcome {
    let founders = simulation.nodes().clamp(MIN_FOUNDERS, MAX_FOUNDERS);
    let hosts = founders + 1;
    let mut actions = Deployment::draw_actions(&mut simulation, &[Action::RemoveAndShutDown]);
    // The workload has only one later release.
    actions.retain(|action| *action != Action::Upgrade || scenario != Scenario::Upgrade);

    nodes::run(World {
        nodes: Nodes::new(simulation.with_nodes(hosts), Setup { paths: Path::NAMES, ..Setup::default() }),
        deployment: Deployment::new(founders, hosts, actions),
        scenario,
        latest_ids: vec![Cell::new(None); hosts],
        lost_ids: RefCell::default(),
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

        if matches!(reason, StopReason::Rejected(Rejection::Removed)) {
            self.reach(Path::Removed);
        }
        self.check_stop_reason(at, &reason)
    }

    async fn run_scenarios(self: &Rc<Self>) -> Check {
        self.await_operator().await?;
        self.play(self.scenario).await?;
        self.settle().await?;
        self.audit().await
    }

    fn spawn_tasks(self: &Rc<Self>) {
        self.spawn_clients();
        self.spawn(Rc::clone(self).run_operator());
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

        let is_known = self.latest_ids[at].get() == Some(process.handle().id());
        if is_known {
            return Ok(());
        }
        process.handle().status().member.map_or(Ok(()), |member| self.on_new_id(at, member))
    }

    fn is_enabled(&self, at: usize) -> bool {
        self.settings(at).standing != Standing::Spare
    }

    fn excuses_failed_start(&self, at: usize) -> bool {
        self.excuses_removed(at)
    }
}

impl Deployed for World {
    const LIVENESS_MICROS: u64 = 40 * SECOND;

    fn deployment(&self) -> &Deployment {
        &self.deployment
    }

    /// As `/readyz`.
    async fn is_ready(process: &Rc<Process>) -> bool {
        let Some(frontend) = process.listening() else { return false };
        frontend.confirm_read().await.is_ok() && frontend.can_serve()
    }

    fn lists(process: &Rc<Process>, at: usize) -> bool {
        process.member_at(at).is_some()
    }

    fn describe(process: &Rc<Process>) -> String {
        let status = process.handle().status();
        let nodes = Vec::from_iter(status.nodes.iter().map(|node| (node.row.id, node.state)));
        format!("{:?} sees {nodes:?}, and has {:?}", status.member, status.problems)
    }

    async fn remove(&self, asked: usize, at: usize) -> bool {
        let Some(id) = self.node(asked).and_then(|process| process.member_at(at)) else { return false };
        self.call(asked, &format!("QUORATE.REMOVE {}", id.get())).await.matches("*")
    }

    async fn finish_upgrade(&self, asked: usize) -> bool {
        self.call(asked, "QUORATE.UPGRADE").await.matches("*")
    }

    fn on_data_change(&self, at: usize) {
        self.lost_ids.borrow_mut().extend(self.latest_ids[at].get());
    }

    /// Half of the losses of data are damage that a running node finds.
    async fn take(self: &Rc<Self>, action: Action) -> Check {
        let at = self.any_member();
        if action == Action::ReplaceDisk && self.node(at).is_some() && self.below(2) == 0 {
            self.report_damage(at);
        } else {
            self.take_common(action).await?;
        }

        // The guide has the operator wait for `quorate members`.
        self.settle().await
    }

    /// Each node serves clients, and sees exactly the nodes of all members as active.
    fn check_settled(&self) -> Check {
        const HEALS: &str = "all nodes serve after the faults";
        let members = self.members();
        let mut expected =
            Vec::from_iter(members.iter().map(|at| (self.latest_ids[*at].get(), NodeState::Active)));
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
            ensure(is_healthy, HEALS, || self.describe_all())?;
        }
        Ok(())
    }
}

impl World {
    fn cluster_settings(&self, at: usize) -> cluster::Settings<quorate_frontend::Machine> {
        let settings = self.settings(at).clone();
        let mut config = cluster::Config::new(address_of(at).to_string());
        config.rejoins = self.rejoins(at);
        config.list = settings.list.iter().map(|at| address_of(*at).to_string()).collect();
        config.replaces = settings.replaces.and_then(|old| self.latest_ids[old].get());

        let log_bytes = [4 << 10, 64 << 10, 8 << 30][at % 3];
        let mut settings = cluster_settings(config, self.release_of(at), log_bytes);
        shorten_log(&mut settings);
        settings
    }

    fn release_of(&self, at: usize) -> Release {
        if self.settings(at).has_next_release { upgrade::NEXT } else { Release::THIS }
    }

    /// Fails if a node has a new ID without a reason. The cluster would heal, and so hide the defect.
    fn on_new_id(&self, at: usize, member @ (cluster, id): (ClusterId, NodeId)) -> Check {
        let mut ids = self.ids.borrow_mut();
        let is_one_cluster = ids.keys().all(|(known, _)| *known == cluster);
        ensure(is_one_cluster, "there is one cluster", || format!("{} has {member:?}", name(at)))?;
        // A host may get an earlier directory back.
        let first_host = *ids.entry(member).or_insert(at);
        ensure(first_host == at, "an ID is given once", || format!("{} has {id}", name(at)))?;

        let Some(previous) = self.latest_ids[at].replace(Some(id)) else { return Ok(()) };
        if !self.is_liveness_phase() {
            self.reach(Path::NewIdInFaults);
        }
        let may_change = self.lost_ids.borrow().contains(&previous);
        ensure(may_change, "a node with its data keeps its ID", || format!("{} has {id}", name(at)))
    }

    /// Repeats a check until it passes, for a limited time.
    async fn eventually(&self, check: impl AsyncFn() -> Check) -> Check {
        let deadline = self.now() + Self::LIVENESS_MICROS;
        loop {
            let result = check().await;
            if result.is_ok() || self.now() >= deadline {
                return result;
            }
            self.tasks.sleep(SECOND / 10).await;
        }
    }

    fn reach(&self, path: Path) {
        self.paths.borrow_mut().hit(path as usize);
    }

    /// Tells a running node what its storage reports if it cannot read a file.
    fn report_damage(&self, at: usize) {
        self.on_data_change(at);
        self.process(at).handle().report(Fact::Damage);
    }

    fn process(&self, at: usize) -> Rc<Process> {
        self.node(at).expect("the node runs")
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
