//! Replicas with an [operator](crate::operator), who may replace the cluster, and clients that outlive it.

mod builds;
mod clients;
mod operations;
mod recovery;

use crate::operator::{Action, Deployed, Deployment, Runbook, Standing};
use builds::Change;
use clients::Clients;
use quorate::cluster::NodeState;
use quorate::{CommandIndex, EntryMeta, Event, Since, State};
use quorate_node::StopReason;
use quorate_node::admin::Request;
use quorate_node::replica::{ClientHandle, Error, Replica, ReplicaBuilder};
use quorate_sim::nodes::{self, LOOPBACK, Nodes, Program, Setup, Simulated, address_of};
use quorate_sim::{Check, Outcome, Simulation, ensure, excused};
use recovery::{Backup, Generation};
use serde::{Deserialize, Serialize};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Deref;
use std::rc::Rc;

const SPARE_HOSTS: usize = 2;
const OWN_ACTIONS: &[Action] = {
    use Action::*;
    &[
        BackUp,
        Restore,
        Recover,
        Panic,
        ChangeType,
        ChangeApply,
        RemoveAndShutDown,
        RestoreOnEachNode,
        OldHostsReturn,
        ReuseAddress,
    ]
};

type Node = Replica<List, Simulated>;
type Handle = ClientHandle<List>;

quorate_sim::paths! {
    /// The rare paths that the seeds should reach, besides the actions.
    enum Path {
        PortTried = "the port for operators was tried",
    }
}

/// The numbers of all commands. Each reply has all of them, and so shows the history of its cluster.
#[derive(Debug, Default, Serialize)]
struct List {
    numbers: Vec<u32>,
    /// The indexes that had a tick, but no command.
    ticks: Vec<CommandIndex>,
    tally: Tally,
    #[serde(skip)]
    events: Vec<Event>,
}

/// Counts in all versions, although a snapshot keeps each field only from its own version on.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Tally {
    #[serde(with = "Since::<3>")]
    sum: u64,
    #[serde(with = "Since::<2>")]
    commands: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Command {
    Append(u32),
    /// Clears the list, and then panics.
    Panic,
}

impl State for List {
    const VERSION: u8 = 3;

    type Command = Command;
    type Reply = (CommandIndex, Vec<u32>);

    fn tick(&mut self, entry: EntryMeta) {
        self.ticks.push(entry.index);
    }

    fn apply(&mut self, entry: EntryMeta, command: &Command) -> Self::Reply {
        self.ticks.pop();
        let Command::Append(number) = *command else {
            self.numbers.clear();
            nodes::current::<Succession>().panicked_at.set(Some(entry.index));
            // Unlike `panic!`, this neither prints nor ends a fuzzer.
            std::panic::resume_unwind(Box::new("a defect of the application"));
        };

        self.numbers.push(nodes::current::<Succession>().number_to_append(number));
        self.tally.sum += u64::from(number);
        self.tally.commands += 1;
        self.events.push(Event::new("length", &self.numbers.len()));
        (entry.index, self.numbers.clone())
    }

    fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }
}

struct Succession {
    nodes: Nodes<Node>,
    deployment: Deployment,
    snapshot_entries: usize,
    /// The versions of the first release and of the next one.
    versions: [u8; 2],
    /// The setting `listen` for the next start.
    listen: Cell<&'static str>,
    /// The index of a command that has panicked, until it is skipped.
    panicked_at: Cell<Option<CommandIndex>>,
    /// The host that runs an unrelated cluster.
    stranger: Cell<Option<usize>>,
    /// The hosts that run a build with a mistake.
    changed_builds: RefCell<BTreeMap<usize, Change>>,
    /// The first cluster and its successors.
    generations: RefCell<Vec<Generation>>,
    /// The latest backup, which may be of an earlier generation.
    backup: RefCell<Option<Backup>>,
    clients: Clients,
}

pub(super) fn run(mut simulation: Simulation) -> Outcome {
    let actions = Deployment::draw_actions(&mut simulation, OWN_ACTIONS);
    let founders = simulation.nodes();
    let mut simulation = simulation.with_more_nodes(SPARE_HOSTS);
    nodes::run(Succession {
        deployment: Deployment::new(founders, simulation.nodes(), actions),
        snapshot_entries: simulation.rng().choose(&[16, 400]),
        versions: [[1, 2], [2, 3], [1, 3]][(simulation.seed() / 8 % 3) as usize],
        nodes: Nodes::new(simulation, Setup { paths: Path::NAMES, ..Setup::default() }),
        listen: Cell::new(LOOPBACK),
        panicked_at: Cell::new(None),
        stranger: Cell::new(None),
        changed_builds: RefCell::default(),
        generations: vec![Generation::default()].into(),
        backup: RefCell::default(),
        clients: Clients::default(),
    })
}

impl Program for Succession {
    type Node = Node;

    async fn build(&self, at: usize) -> Result<Node, Error> {
        let builder =
            if self.stranger.get() == Some(at) { self.builder(at).alone() } else { self.listed(at) };
        let builder = builder.storage(self.open_storage(at)?);
        if self.is_first_start(at) { builder.init()? } else { builder }.start().await
    }

    async fn shutdown(node: &Node) -> Result<(), Error> {
        node.shutdown().await
    }

    async fn check_stop(&self, at: usize, node: Node, _: bool) -> Check {
        let has_panicked = self.panicked_at.get().is_some();
        match node.node().stopped().await {
            StopReason::Application(_) if excused(has_panicked, "command that panics: a node stops") => {
                Ok(())
            }
            StopReason::Application(_)
                if excused(self.change_at(at).is_some(), "changed build: a node stops") =>
            {
                Ok(())
            }
            reason => self.check_stop_reason(at, &reason),
        }
    }

    fn is_enabled(&self, at: usize) -> bool {
        self.settings(at).standing != Standing::Spare
    }

    fn excuses_failed_start(&self, at: usize) -> bool {
        self.excuses_removed(at)
    }

    fn spawn_tasks(self: &Rc<Self>) {
        self.spawn(Rc::clone(self).run_clients());
        self.spawn(Rc::clone(self).operate_during_faults());
    }

    async fn run_scenarios(self: &Rc<Self>) -> Check {
        self.await_operator().await?;
        self.await_clients().await?;
        if self.seed % 32 == 6 {
            self.try_operations().await?;
            self.paths.borrow_mut().hit(Path::PortTried as usize);
        }
        Ok(())
    }

    fn leader(&self) -> Option<usize> {
        self.all().find(|at| self.node(*at).is_some_and(|node| node.status().is_leader))
    }
}

impl Deployed for Succession {
    fn deployment(&self) -> &Deployment {
        &self.deployment
    }

    async fn is_ready(node: &Node) -> bool {
        node.ready().await.is_ok()
    }

    fn lists(node: &Node, at: usize) -> bool {
        node.status().members.iter().any(|member| member.address == address(at))
    }

    fn describe(node: &Node) -> String {
        node.status().to_string()
    }

    fn check_settled(&self) -> Check {
        let status = |at| {
            let node = self.node(at).filter(|_| !self.host(at).process.is_shutting_down);
            node.map(|node| node.status()).unwrap_or_default()
        };
        let mut statuses = Vec::from_iter(self.members().into_iter().map(status));
        statuses.sort_by_key(|status| status.id);

        let agree = statuses.iter().all(|status| {
            let seen = status.members.iter().map(|member| (Some(member.id), member.state));
            seen.eq(statuses.iter().map(|own| (own.id, NodeState::Active)))
        });
        ensure(agree, "the cluster heals", || self.describe_all())
    }

    async fn remove(&self, asked: usize, at: usize) -> bool {
        let Some(node) = self.node(asked) else { return false };
        node.remove(&address(at)).await.is_ok()
    }

    async fn finish_upgrade(&self, asked: usize) -> bool {
        self.operate(asked, Request::FinishUpgrade).await.is_ok()
    }

    async fn take(self: &Rc<Self>, action: Action) -> Check {
        match action {
            Action::BackUp => self.back_up().await.map(drop),
            Action::Restore => self.restore(&[self.any_member()]).await.map(drop),
            Action::RestoreOnEachNode => self.restore(&self.members()).await.map(drop),
            Action::Recover => self.recover().await.map(drop),
            Action::Panic => self.skip_panic().await,
            Action::ChangeType => self.change_type().await,
            Action::ChangeApply => self.change_apply().await,
            Action::OldHostsReturn => self.bring_back_old_hosts().await,
            Action::ReuseAddress => self.reuse_address().await,
            common => self.take_common(common).await,
        }
    }
}

impl Succession {
    /// The settings of a node, without its storage and its list.
    fn builder(&self, at: usize) -> ReplicaBuilder<List, Simulated> {
        let directory = self.host(at).directory.clone();
        let builder = Node::at(address(at), directory)
            .listen(self.listen.get())
            .serve_clients()
            .max_version(self.versions[usize::from(self.settings(at).has_next_release)])
            .snapshot_entries(self.snapshot_entries);
        if self.rejoins(at) { builder.rejoin() } else { builder }
    }

    fn listed(&self, at: usize) -> ReplicaBuilder<List, Simulated> {
        self.builder(at).cluster(self.settings(at).list.iter().copied().map(address))
    }

    fn running(&self, at: usize) -> Node {
        self.node(at).expect("a healthy node runs")
    }
}

impl Deref for Succession {
    type Target = Nodes<Node>;

    fn deref(&self) -> &Self::Target {
        &self.nodes
    }
}

fn address(at: usize) -> String {
    address_of(at).to_string()
}
