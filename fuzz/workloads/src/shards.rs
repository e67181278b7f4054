//! Simulates [`Shards`] on the harness for whole nodes, with six hosts.
//!
//! With an even seed, an [operator](crate::operator) acts among the faults, and crashes aim at each phase
//! of a move. With an odd seed, the faults hit the bootstrap of the first three hosts, and a scenario
//! follows.

mod capacity;
mod clients;
mod members;
mod moves;
mod scenarios;
mod shutdown;
mod succession;

pub use capacity::commits_per_second;
pub use shutdown::shutdown_without_majority;

use crate::operator::{Action, Deployed, Deployment, Runbook, Standing};
use clients::{Counter, Record, Total};
use members::Members;
use quorate::cluster::NodeState;
use quorate_node::replica::Error;
use quorate_node::shards::{Shards, ShardsStatus};
use quorate_node::{Storage, StorageError};
use quorate_sim::nodes::{
    self, Harness, Nodes, Process, Program, SECOND, Setup, Simulated, Site, address_of,
};
use quorate_sim::{BrokenInvariant, Check, Outcome, Simulation, ensure, excused};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::{Deref, Range};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;
use succession::Backup;

const HOSTS: usize = 6;
const FOUNDERS: Range<usize> = 0..3;
const OWN_ACTIONS: &[Action] = {
    use Action::*;
    &[Drain, BackUp, Restore, RestoreOnEachNode, Recover, OldHostsReturn]
};

type ShardsNode = Shards<Counter, Simulated>;

quorate_sim::paths! {
    /// The rare paths that the seeds should reach.
    enum Path {
        CrashWhileStarting = "a crash hit a move whose target had no ID",
        CrashWhileCopying = "a crash hit a move that copied data",
        CrashWhileRemoving = "a crash hit a move whose source was leaving",
        Drained = "a drained host stopped",
        Deleted = "a former replica was deleted",
    }
}

struct World {
    nodes: Nodes<ShardsNode>,
    count: usize,
    deployment: Deployment,
    has_operator: bool,
    /// The hosts that have lost data.
    damaged: RefCell<BTreeSet<usize>>,
    /// The hosts that run with the data of a cluster that was replaced.
    outdated: RefCell<Vec<usize>>,
    /// The latest backup, which may be of an earlier generation.
    backup: RefCell<Option<Backup>>,
    record: RefCell<Record>,
    members: Vec<RefCell<Members>>,
}

fn has_operator(simulation: &Simulation) -> bool {
    simulation.seed().is_multiple_of(2) || !simulation.faults().actions.is_empty()
}

pub(crate) fn prepare(simulation: Simulation) -> Simulation {
    let simulation = simulation.with_nodes(HOSTS).for_replicas();
    // The first move begins after about ten seconds.
    if has_operator(&simulation) { simulation.stretched(4) } else { simulation }
}

pub(crate) fn run(mut simulation: Simulation) -> Outcome {
    let count = simulation.rng().choose(&[2, 2, 3]);
    let has_operator = has_operator(&simulation);
    let actions =
        if has_operator { Deployment::draw_actions(&mut simulation, OWN_ACTIONS) } else { Vec::new() };
    nodes::run(World {
        nodes: Nodes::new(simulation.with_nodes(HOSTS), Setup { paths: Path::NAMES, ..Setup::default() }),
        count,
        deployment: Deployment::new(FOUNDERS.end, HOSTS, actions),
        has_operator,
        damaged: RefCell::default(),
        outdated: RefCell::default(),
        backup: RefCell::default(),
        record: Record::new(count).into(),
        members: (0..count).map(|_| RefCell::default()).collect(),
    })
}

impl Program for World {
    type Node = ShardsNode;

    async fn build(&self, at: usize) -> Result<ShardsNode, Error> {
        let settings = self.settings(at).clone();
        let election_timeout = Duration::from_millis(if self.seed.is_multiple_of(3) { 300 } else { 1000 });
        let directory = self.host(at).directory.clone();
        let builder = ShardsNode::at(address(at), directory)
            .cluster(settings.list.into_iter().map(address))
            .listen(format!("127.0.0.1:{}", address_of(at).port()))
            .count(self.count)
            .max_version(1 + u8::from(settings.has_next_release))
            .serve_query::<Total>()
            .replicas(move |replica| replica.snapshot_entries(40).election_timeout(election_timeout))
            .storages(move |directory| open_storage(&nodes::current::<Self>(), at, directory));
        let builder = if self.rejoins(at) { builder.rejoin() } else { builder };
        if self.is_first_start(at) { builder.init()? } else { builder }.start().await
    }

    async fn shutdown(host: &ShardsNode) -> Result<(), Error> {
        host.shutdown().await
    }

    fn is_enabled(&self, at: usize) -> bool {
        self.settings(at).standing != Standing::Spare
    }

    fn excuses_failed_start(&self, at: usize) -> bool {
        let is_drained = self.excuses_removed(at);
        self.on_drained(at);
        is_drained
    }

    async fn check_stop(&self, at: usize, host: ShardsNode, _: bool) -> Check {
        // The reason is known only if no replica was running, because those have ended with the process.
        let reason = format!("{:?}", self.tasks.within(1, host.stopped()).await);

        let Process { started_at, is_shutting_down, .. } = self.host(at).process;
        let lacked_threads = self.host(at).short_until > started_at;
        if is_shutting_down
            || self.excuses_failure(at)
            || self.excuses_full_disk(at)
            || excused(lacked_threads, "shortage of threads: a host stops")
        {
            return Ok(());
        }

        self.on_drained(at);
        ensure(self.host(at).was_removed, "a host stops only for a reason", || {
            format!("{}: {reason}", address(at))
        })
    }

    fn spawn_tasks(self: &Rc<Self>) {
        self.spawn(Rc::clone(self).run_client());
        self.spawn(Rc::clone(self).check_deletions());
        self.spawn(Rc::clone(self).run_operator());
        if self.has_operator {
            // The first actions meet the moves to this host.
            self.enable([FOUNDERS.end]);
            self.spawn(Rc::clone(self).crash_moves());
        }
    }

    fn on_start(self: &Rc<Self>, at: usize, host: ShardsNode) {
        self.spawn_on(at, Rc::clone(self).send_requests((*host).clone(), 2 * SECOND));
        for shard in 0..self.count {
            self.spawn_on(at, Rc::clone(self).follow_replica(at, shard, host.clone()));
        }
    }

    async fn run_scenarios(self: &Rc<Self>) -> Check {
        self.await_operator().await?;
        if !self.has_operator {
            self.run_scenario().await?;
            self.settle().await?;
        }
        self.check_service(&*self.connect_client(0).await?, 0..self.count).await
    }
}

impl Deployed for World {
    const MIN_MEMBERS: usize = 3;
    const LIVENESS_MICROS: u64 = 120 * SECOND;

    fn deployment(&self) -> &Deployment {
        &self.deployment
    }

    async fn is_ready(host: &ShardsNode) -> bool {
        host.ready().await.is_ok()
    }

    fn lists(host: &ShardsNode, at: usize) -> bool {
        host.status().hosts.iter().any(|host| host.address == address(at))
    }

    fn describe(host: &ShardsNode) -> String {
        host.status().to_string()
    }

    async fn remove(&self, asked: usize, at: usize) -> bool {
        let Some(host) = self.node(asked) else { return false };
        host.drain([address(at)]).await.is_ok()
    }

    async fn finish_upgrade(&self, asked: usize) -> bool {
        let Some(host) = self.node(asked) else { return false };
        host.finish_upgrade().await.is_ok()
    }

    async fn take(self: &Rc<Self>, action: Action) -> Check {
        match action {
            Action::BackUp => self.back_up().await.map(drop),
            Action::Restore => self.restore(&[self.any_member()]).await.map(drop),
            Action::RestoreOnEachNode => self.restore(&self.members()).await.map(drop),
            Action::Recover => self.recover().await,
            Action::OldHostsReturn => self.bring_back_old_hosts().await,
            common => self.take_common(common).await,
        }
    }

    fn on_data_change(&self, at: usize) {
        if self.is_enabled(at) {
            self.damaged.borrow_mut().insert(at);
        }
        self.forget_files(at);
    }

    /// The moves have ended, the hosts have their shares, and no former replica has files.
    fn check_settled(&self) -> Check {
        let enabled = Vec::from_iter(self.all().filter(|at| self.is_enabled(*at)));
        let mut loads = BTreeSet::new();

        for &at in &enabled {
            let status = self.node(at).map(|host| host.status());
            let is_settled = |status: &&ShardsStatus| {
                let hosts = status.hosts.iter().map(|host| host_of(&host.address));
                status.is_current
                    && status.is_balanced
                    // The list of a host may name others that the operator has not added yet.
                    && status.problems.iter().all(|problem| problem.starts_with("no node has joined"))
                    && hosts.eq(enabled.clone())
            };
            let Some(status) = status.as_ref().filter(is_settled) else {
                let shown = status.map_or("it is down".into(), |status| status.to_string());
                return ensure(false, "moves end", || {
                    format!("{} of hosts {enabled:?}:\n{shown}", address(at))
                });
            };

            let own = status.hosts.iter().find(|host| host.address == address(at));
            let assigned =
                own.iter().flat_map(|own| &own.shards).map(|shard| self.shard_directory(at, *shard));
            let stored = self.shard_directories(at);
            ensure(stored == assigned.collect(), "no former replica has files", || address(at))?;
            loads.insert(stored.len());

            let all_vote = own.iter().flat_map(|own| &own.shards).all(|shard| self.votes(at, *shard));
            ensure(all_vote, "each replica is one of three voters", || address(at))?;
        }

        let spread = loads.last().zip(loads.first()).map(|(most, least)| most - least);
        ensure(spread <= Some(1), "loads differ by at most one", || format!("{loads:?}"))
    }
}

impl World {
    fn votes(&self, at: usize, shard: usize) -> bool {
        let replica = self.node(at).and_then(|host| host.local(shard));
        let status = replica.map(|replica| replica.status()).unwrap_or_default();
        status.members.iter().map(|member| member.state).eq([NodeState::Active; 3])
            && status.members.iter().any(|member| Some(member.id) == status.id)
    }

    /// A drained host stops by itself, and its supervisor does not start it again.
    fn on_drained(&self, at: usize) {
        let mut settings = self.settings(at);
        if settings.standing == Standing::Leaving {
            settings.standing = Standing::Spare;
            self.reach(Path::Drained);
        }
    }

    /// Repeats a check until it passes, for some seconds.
    async fn eventually(&self, seconds: u64, check: impl Fn() -> Check) -> Check {
        let deadline = self.now() + seconds * SECOND;
        while self.now() < deadline && check().is_err() {
            self.tasks.sleep(SECOND / 10).await;
        }
        check()
    }

    /// The status of any host that reaches a majority.
    fn current_status(&self) -> Option<ShardsStatus> {
        self.all().filter_map(|at| Some(self.node(at)?.status())).find(|status| status.is_current)
    }

    fn shard_directory(&self, at: usize, shard: usize) -> PathBuf {
        self.host(at).directory.join(format!("shard-{shard}"))
    }

    fn shard_directories(&self, at: usize) -> BTreeSet<PathBuf> {
        let entries = std::fs::read_dir(&self.host(at).directory).into_iter().flatten().flatten();
        let of_shards = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("shard"));
        of_shards.map(|entry| entry.path()).collect()
    }

    fn enable(self: &Rc<Self>, hosts: impl IntoIterator<Item = usize>) {
        for at in hosts {
            self.settings(at).standing = Standing::Member;
            // The founders keep their first list, as a real program does.
            if !FOUNDERS.contains(&at) {
                self.settings(at).list = self.all().filter(|other| *other != at).collect();
            }
            self.expect(self.start(at));
        }
    }

    fn running(&self, at: usize) -> ShardsNode {
        self.node(at).expect("the host runs")
    }

    fn reach(&self, path: Path) {
        self.paths.borrow_mut().hit(path as usize);
    }
}

impl Deref for World {
    type Target = Nodes<ShardsNode>;

    fn deref(&self) -> &Self::Target {
        &self.nodes
    }
}

fn open_storage(
    site: &Site,
    at: usize,
    directory: &std::path::Path,
) -> Result<Box<dyn Storage>, StorageError> {
    // A recovery writes its log to real files when the program starts.
    if directory.ends_with("assignment") {
        site.import_log(at, directory)?;
        return Ok(Box::new(site.open_storage(at)?));
    }
    site.import_guest_log(at, directory)?;
    site.open_guest_storage(at, directory)
}

fn address(at: usize) -> String {
    address_of(at).to_string()
}

/// The number of the host that has this address, or a replica at it.
fn host_of(address: &str) -> usize {
    (0..HOSTS).find(|at| address.starts_with(&format!("{}:", address_of(*at).ip()))).expect("a host")
}

fn succeeds<T>(invariant: &'static str, result: Result<T, impl ToString>) -> Result<T, BrokenInvariant> {
    result.map_err(|error| BrokenInvariant { invariant, detail: error.to_string() })
}
