//! Simulates the [services](quorate_node::services) without a log of commands, on the harness for whole
//! nodes. The seed chooses the engine. Clients use it among faults, and then its scenarios check progress and
//! its rules for lost data.

mod counters;
mod fleet;
mod mutex;
mod registers;

use quorate_node::replica::Error;
use quorate_node::start::{Builder, NodeKind};
use quorate_sim::nodes::{self, Disk, Harness, Nodes, Program, SECOND, Setup, Simulated, address_of};
use quorate_sim::{BrokenInvariant, Check, Outcome, ProcessFault, Simulation, ensure};
use std::ops::Deref;
use std::pin::Pin;
use std::rc::Rc;

type Call<T> = Pin<Box<dyn Future<Output = T>>>;

quorate_sim::paths! {
    /// The rare paths that the seeds should reach.
    enum Path {
        Emptied = "a node continued with an empty disk",
        PutBack = "a node continued with an old copy of its disk",
        ShutOut = "a voter that had lost data stopped",
        Cancelled = "a caller gave up its wait for a lock",
        LeaseExpired = "a lease expired under its guard",
    }
}

/// The clients and the checks of one service.
trait Engine: Default + 'static {
    type Service: Clone + 'static;
    /// The faults include the loss of data at any moment. Otherwise only the scenarios do.
    const SURVIVES_LOSS: bool;

    async fn start(world: &World<Self>, at: usize) -> Result<Self::Service, Error>;
    fn shutdown(service: &Self::Service) -> Call<Result<(), Error>>;
    /// Ends with the process of its host.
    async fn client(world: &World<Self>, at: usize, service: Self::Service) -> Check;
    /// Begins when the faults have ended, and all nodes run.
    async fn check_progress(world: &Rc<World<Self>>) -> Check;
}

struct World<E: Engine> {
    nodes: Nodes<E::Service>,
    engine: E,
}

pub(crate) fn run(simulation: Simulation) -> Outcome {
    let nodes = simulation.nodes();
    match simulation.seed() % 5 {
        0 => World::<registers::Clients>::run(simulation),
        1 => World::<mutex::Clients>::run(simulation),
        2 => World::<counters::Counting>::run(simulation),
        3 => World::<counters::Spending>::run(simulation),
        _ => World::<fleet::Observers>::run(simulation.with_nodes(nodes + fleet::MORE_NODES)),
    }
}

impl<E: Engine> Program for World<E> {
    type Node = E::Service;

    async fn build(&self, at: usize) -> Result<E::Service, Error> {
        E::start(self, at).await
    }

    async fn shutdown(service: &E::Service) -> Result<(), Error> {
        E::shutdown(service).await
    }

    async fn check_stop(&self, at: usize, _: E::Service, _: bool) -> Check {
        let is_shutting_down = self.host(at).process.is_shutting_down;
        ensure(is_shutting_down || self.excuses_failure(at), "a node stops only for a reason", || {
            format!("n{}", at + 1)
        })
    }

    async fn run_scenarios(self: &Rc<Self>) -> Check {
        let all_run = async || {
            let down = self.all().find(|at| self.node(*at).is_none() || self.may_stop(*at));
            ensure(down.is_none(), "all nodes run after the faults", || format!("host {down:?}"))
        };
        // A disk may have failed in the last job of the faults.
        self.tasks.sleep(SECOND).await;
        for at in self.all().filter(|at| self.host(*at).process.has_failed) {
            self.crash(at, false, None);
        }
        self.eventually(40, all_run).await?;

        let result = self.tasks.within(600 * SECOND, E::check_progress(self)).await;
        result.unwrap_or_else(|| ensure(false, "each call ends", String::new))
    }

    fn on_start(self: &Rc<Self>, at: usize, service: E::Service) {
        let this = Rc::clone(self);
        self.spawn_on(at, async move { E::client(&this, at, service).await });
    }

    fn first_start(&self, _: usize) -> u64 {
        if self.below(8) == 0 { self.below(self.faults_end_at) } else { 0 }
    }

    async fn cause(self: &Rc<Self>, kind: ProcessFault, at: usize, until: u64) -> Check {
        if kind != ProcessFault::DataLoss || !E::SURVIVES_LOSS {
            return self.cause_on_host(kind, at, until).await;
        }
        let copy = self.copy_disk(at);
        self.tasks.sleep(self.below(until - self.now())).await;
        self.lose_data(at, Some(&copy))
    }
}

impl<E: Engine> World<E> {
    fn run(simulation: Simulation) -> Outcome {
        let setup = Setup { paths: Path::NAMES, window_bytes: 64 << 10, ..Setup::default() };
        nodes::run(Self { nodes: Nodes::new(simulation, setup), engine: E::default() })
    }

    /// Returns true if the node of a host has a reason to stop, and so to fail requests.
    fn may_stop(&self, at: usize) -> bool {
        let process = &self.host(at).process;
        process.has_failed || process.is_shutting_down
    }

    /// Shuts the node of a host down, and keeps the host down.
    async fn retire(&self, at: usize) -> Check {
        let is_clean = self.shut_down(at).await?;
        self.stop(at);
        ensure(is_clean, "a node shuts down", || format!("n{}", at + 1))
    }

    fn copy_disk(&self, at: usize) -> Disk {
        self.host(at).disk.after_process_death()
    }

    /// Restarts a host with an empty disk, or with this old copy.
    fn lose_data(self: &Rc<Self>, at: usize, copy: Option<&Disk>) -> Check {
        let copy = copy.filter(|_| self.below(3) > 0);
        self.reach(if copy.is_none() { Path::Emptied } else { Path::PutBack });
        self.restart_with(at, copy.map(|disk| disk.after_process_death()).unwrap_or_default())
    }

    /// Gives a voter an empty disk, or one from before a start that its peers have seen.
    async fn try_lost_voter<T>(
        self: &Rc<Self>,
        at: usize,
        request: impl Fn(E::Service) -> Call<Result<T, Error>>,
    ) -> Check {
        let copy = self.copy_disk(at);
        self.restart_with(at, copy.after_process_death())?;
        self.tasks.sleep(5 * SECOND).await;
        self.restart_with(at, if self.below(2) == 0 { copy } else { Disk::default() })?;
        self.host(at).process.has_failed = true;
        let error = request(self.service(at)).await.err();
        self.stop(at);
        self.reach(Path::ShutOut);
        let has_remedy = error.as_ref().is_some_and(|error| error.to_string().contains("latest directory"));
        ensure(has_remedy, "a voter that has lost data stops", || format!("{error:?}"))
    }

    /// The settings of a host that lists all hosts.
    fn listed<D: NodeKind>(
        &self,
        at: usize,
        begin: fn(String, &'static str) -> Builder<D>,
    ) -> Result<Builder<D>, Error> {
        let all = self.all().map(|host| address_of(host).to_string());
        Ok(begin(address_of(at).to_string(), "").cluster(all).storage(self.open_fixed_storage(at)?))
    }

    /// Repeats a check until it passes, for some seconds.
    async fn eventually(&self, seconds: u64, check: impl AsyncFn() -> Check) -> Check {
        let deadline = self.now() + seconds * SECOND;
        while self.now() < deadline && check().await.is_err() {
            self.tasks.sleep(SECOND / 10).await;
        }
        check().await
    }

    fn service(&self, at: usize) -> E::Service {
        self.node(at).expect("the node runs")
    }

    fn reach(&self, path: Path) {
        self.paths.borrow_mut().hit(path as usize);
    }
}

impl<E: Engine> Deref for World<E> {
    type Target = Nodes<E::Service>;

    fn deref(&self) -> &Self::Target {
        &self.nodes
    }
}

fn succeeds<T>(invariant: &'static str, result: Result<T, Error>) -> Result<T, BrokenInvariant> {
    result.map_err(|error| BrokenInvariant { invariant, detail: error.to_string() })
}
