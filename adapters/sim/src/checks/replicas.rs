//! Simulates the [`Replica`](quorate_driver::replica::Replica) that programs run.
//!
//! Its builder, handles, driver, node, handshakes and record log are the real ones. Only the runtime and the
//! disk are simulated. A state on disk has real files, which a crash puts back to an earlier moment.
//!
//! ```text
//!  clients, nemesis, trials      tasks of one executor, on simulated time
//!       |
//!  Replica<Probe<S>>             the probe tells the history about each call of the application
//!       |
//!  host: sockets, timer, jobs    slow, hung, failing, or cut off by a crash
//! ```

mod aimed;
mod clients;
mod executor;
pub(crate) mod host;
mod laggards;
mod locks;
mod nemesis;
pub(crate) mod network;
mod path;
mod probe;
mod process;
mod programs;
pub mod runtime;
mod storage;
mod trials;
mod upgrades;

use super::application::{Checkable, Inspect};
use super::directory::Scratch;
use crate::trace::Trace;
use crate::world::replay::{Harm, Topic};
use crate::world::simulation::Leases;
use crate::world::{BOUNDED_STEPS, panics};
use crate::{
    BrokenInvariant, Check, Coverage, Fault, Faults, MicrosRange, Outcome, ProcessFault, Report, SimRng,
    Simulation, Violation, ensure,
};
use executor::Executor;
use host::Host;
use path::Path;
use probe::{History, Numbered};
use process::Node;
use programs::Handle;
use quorate::codec::encoded_bytes;
use quorate::{Index, Instant};
use std::cell::{Cell, RefCell, RefMut};
use std::ops::Deref;
use std::rc::Rc;

/// In microseconds, the unit of all times of a [`Site`].
pub const SECOND: u64 = 1_000_000;
/// No correct run has more steps.
const MAX_STEPS: u64 = 3_000_000;

/// Hosts and their network, whatever they run.
pub struct Site {
    seed: u64,
    forks: Vec<(u64, u64)>,
    max_steps: u64,
    pub tasks: Executor,
    pub rng: RefCell<SimRng>,
    pub faults: Faults,
    /// The time at which all faults end.
    pub calm_at: u64,
    pub hosts: Vec<RefCell<Host>>,
    pub trace: RefCell<Trace>,
    /// The number of segments that were sent.
    segments: Cell<u32>,
    /// So many connections of clients are reset when the answers to their requests arrive.
    lost_answers: Cell<u32>,
    faults_hit: RefCell<Coverage>,
    pub paths: RefCell<Coverage>,
    /// Set at the first violation, or after the last trial.
    pub end: RefCell<Option<Check>>,
}

/// The replicas of an application on a site.
struct Cluster<S: Checkable> {
    site: Rc<Site>,
    settings: Settings,
    /// `None` while a host has no process.
    nodes: Vec<RefCell<Option<Node<S>>>>,
    /// The clients of the programs outside the cluster, while they are connected.
    clients: Vec<RefCell<Option<Handle<S>>>>,
    /// The commands with a key, each with the latest entry that was known before it.
    keyed: RefCell<Vec<(Numbered<S>, Index)>>,
    commands: Rc<[S::Command]>,
    inspect: Inspect<S>,
    history: RefCell<History>,
}

/// What all nodes of a run are started with.
struct Settings {
    /// The first node begins the cluster, and the others join it.
    is_initialized: bool,
    /// The release with which all hosts begin.
    first_version: u8,
    /// The size of the largest command.
    command_bytes: usize,
    timeout_micros: u64,
    election_micros: u64,
    leases: Leases,
    snapshot_entries: usize,
    log_bytes: u64,
    backlog_bytes: usize,
    event_bytes: usize,
    /// The number of programs outside the cluster, and the timeout of their clients.
    programs: usize,
    client_timeout_micros: u64,
    storage_bytes: usize,
    outgoing_bytes: usize,
    /// The bytes that a connection holds.
    window_bytes: usize,
}

/// Runs replicas whose clients choose among these commands.
pub(super) fn run<S: Checkable>(
    mut simulation: Simulation,
    commands: Rc<[S::Command]>,
    (inspect, earliest_version): (Inspect<S>, u8),
) -> Outcome {
    let (scratch, nodes, leases) = (Scratch::new(), simulation.nodes, simulation.leases());
    let rng = simulation.rng();
    let command_bytes = commands.iter().map(encoded_bytes).max().unwrap_or(0);
    let small_bytes = (1 << 10).max(16 * command_bytes);
    let settings = Settings {
        command_bytes,
        first_version: earliest_version + rng.below((S::VERSION - earliest_version + 1).into()) as u8,
        leases,
        is_initialized: nodes < 3 || rng.below(3) == 0,
        timeout_micros: rng.choose(&[SECOND, 2 * SECOND]),
        election_micros: rng.choose(&[150_000, 300_000]),
        snapshot_entries: rng.choose(&[8, 16, 48]),
        backlog_bytes: rng.choose(&[1 << 10, 4 << 10, 16 << 20]),
        event_bytes: rng.choose(&[2 << 10, 16 << 20]),
        programs: rng.choose(&[0, 1, 3]),
        client_timeout_micros: rng.choose(&[SECOND, 30 * SECOND]),
        storage_bytes: rng.choose(&[small_bytes, 64 << 20]),
        outgoing_bytes: rng.choose(&[2 * small_bytes, 8 << 20]),
        window_bytes: rng.choose(&[small_bytes, 64 << 20]),
        log_bytes: rng.choose(&[1, small_bytes as u64, 32 * small_bytes as u64, 8 << 30]),
    };
    let site = Site::new(simulation, &scratch);
    let nodes = (0..nodes).map(|_| RefCell::default()).collect();
    let (history, clients) =
        (RefCell::default(), (0..settings.programs).map(|_| RefCell::default()).collect());
    let cluster = Rc::new(Cluster {
        site: Rc::clone(&site),
        settings,
        nodes,
        clients,
        keyed: RefCell::default(),
        commands,
        inspect,
        history,
    });

    cluster.begin();
    let result = panics::catch(|| site.run());
    // Tasks and sockets refer to the site.
    let _ = panics::catch(|| {
        site.tasks.abort(|_| true);
        cluster.nodes.iter().for_each(|node| drop(node.take()));
        cluster.clients.iter().for_each(|client| drop(client.take()));
        Ok(())
    });
    site.outcome(result)
}

impl<S: Checkable> Cluster<S> {
    fn begin(self: &Rc<Self>) {
        (0..self.hosts.len()).for_each(|at| self.host(at).release = self.settings.first_version);
        self.history.borrow_mut().allowed_version = self.settings.first_version;
        (0..self.hosts.len()).for_each(|at| self.spawn(Rc::clone(self).supervise(at)));
        self.spawn(Rc::clone(self).send_requests());
        (0..self.settings.programs).for_each(|at| self.spawn(Rc::clone(self).run_program(at)));
        self.spawn(Rc::clone(self).cause_faults());
        self.spawn(Rc::clone(self).change_releases());
        let this = Rc::clone(self);
        self.spawn(async move {
            this.tasks.sleep_until(this.calm_at).await;
            this.try_calm_cluster().await?;
            this.end.borrow_mut().get_or_insert(Ok(()));
            Ok(())
        });
    }
}

impl<S: Checkable> Deref for Cluster<S> {
    type Target = Rc<Site>;

    fn deref(&self) -> &Rc<Site> {
        &self.site
    }
}

impl Site {
    pub fn new(simulation: Simulation, scratch: &Scratch) -> Rc<Self> {
        let Simulation { rng, seed, nodes, faults, forks, max_steps, is_recorded, .. } = simulation;
        let site = Rc::new(Self {
            seed,
            forks,
            max_steps: max_steps.min(MAX_STEPS),
            tasks: Executor::default(),
            rng: rng.into(),
            calm_at: (faults.duration + faults.outage).as_micros() as u64,
            faults,
            hosts: (0..nodes)
                .map(|at| Host::new(scratch.path().join(format!("n{at}")), nodes).into())
                .collect(),
            trace: RefCell::default(),
            segments: Cell::new(0),
            lost_answers: Cell::new(0),
            faults_hit: Coverage::of(Fault::NAMES).into(),
            paths: Coverage::of(Path::NAMES).into(),
            end: RefCell::default(),
        });
        site.trace.borrow_mut().recorder = is_recorded.then(Box::default);
        site
    }

    /// Each step polls one task.
    pub fn run(&self) -> Check {
        let mut forks = &self.forks[..];
        for step in 1..self.max_steps {
            crate::world::watchdog::note_progress();
            let task = self.tasks.next().expect("the trials wait for a time");
            self.trace.borrow_mut().step(self.now());
            if let Some((_, seed)) = forks.first().filter(|(at, _)| *at <= step) {
                self.rng.borrow_mut().reseed(*seed);
                forks = &forks[1..];
            }
            if self.is_calm() {
                self.rng.borrow_mut().end_tape();
            }
            self.rng.borrow().begin_step(step, self.now(), task.owner.map_or(Topic::World, Topic::Node));
            self.tasks.poll(task);
            self.trace.borrow_mut().record(|recorder| recorder.links(self.cut_links()));
            if let Some(end) = self.end.take() {
                return end;
            }
        }
        ensure(false, BOUNDED_STEPS, || "too many steps".into())
    }

    pub fn outcome(&self, result: Check) -> Outcome {
        let (mut trace, now) = (self.trace.take(), Instant::from_micros(self.now()));
        let violation = result.err().map(|BrokenInvariant { invariant, detail }| {
            trace.record(|recorder| recorder.violation(invariant, &detail));
            Violation { invariant, detail, seed: self.seed, step: trace.steps(), now }
        });
        let report = Report {
            events: trace.steps(),
            simulated: now.since(Instant::default()),
            faults: self.faults_hit.borrow().clone(),
            paths: self.paths.borrow().clone(),
            digest: trace.digest(),
        };
        let events = trace.recorder.map(|recorder| recorder.events).unwrap_or_default();
        Outcome { report, violation, known_violation: None, history: None, events }
    }

    /// Runs a task, whose error ends the run.
    pub fn spawn(self: &Rc<Self>, task: impl Future<Output = Check> + 'static) {
        let site = Rc::clone(self);
        self.tasks.spawn(None, async move { site.expect(task.await) });
    }

    pub fn expect(&self, check: Check) {
        if check.is_err() {
            self.end.borrow_mut().get_or_insert(check);
        }
    }

    pub fn now(&self) -> u64 {
        self.tasks.now()
    }

    pub fn is_calm(&self) -> bool {
        self.now() >= self.calm_at
    }

    pub fn host(&self, at: usize) -> RefMut<'_, Host> {
        self.hosts[at].borrow_mut()
    }

    #[track_caller]
    pub fn below(&self, bound: u64) -> u64 {
        self.rng.borrow_mut().below(bound)
    }

    #[track_caller]
    pub fn choose<T: Copy>(&self, items: &[T]) -> T {
        self.rng.borrow_mut().choose(items)
    }

    #[track_caller]
    pub fn any_host(&self) -> usize {
        self.below(self.hosts.len() as u64) as usize
    }

    /// A delay from this range, or a short one after the faults.
    #[track_caller]
    pub fn delay(&self, range: MicrosRange) -> u64 {
        if self.is_calm() { MicrosRange::new(100, 600) } else { range }.draw(&mut self.rng.borrow_mut())
    }

    /// Returns true with this probability, until the faults end.
    #[track_caller]
    fn happens(&self, parts_per_million: u32) -> bool {
        parts_per_million > 0 && !self.is_calm() && self.below(1_000_000) < parts_per_million.into()
    }

    /// Returns true unless a report leaves out this fault of a host, to find the cause of a failure.
    #[track_caller]
    pub fn strikes(&self, at: usize, fault: ProcessFault) -> bool {
        let strikes = self.rng.borrow().strikes(at, Harm::Process(fault));
        if strikes {
            self.trace.borrow_mut().fault(Some(at), || fault.effect().into());
        }
        strikes
    }

    /// As [`happens`](Self::happens), for a fault of a host with this effect.
    #[track_caller]
    fn befalls(&self, at: usize, parts_per_million: u32, effect: &'static str) -> bool {
        let strikes = self.happens(parts_per_million) && self.rng.borrow().strikes(at, Harm::Node(effect));
        if strikes {
            self.trace.borrow_mut().fault(Some(at), || effect.into());
        }
        strikes
    }

    /// The links that deliver nothing now, by the numbers of their hosts.
    fn cut_links(&self) -> Vec<(u8, u8)> {
        let all = 0..self.hosts.len();
        let links = all.clone().flat_map(|from| all.clone().map(move |to| (from, to)));
        let cut = links.filter(|&(from, to)| from != to && self.host(from).cut_until[to] > self.now());
        cut.map(|(from, to)| (from as u8 + 1, to as u8 + 1)).collect()
    }

    pub fn hit(&self, fault: Fault) {
        self.faults_hit.borrow_mut().hit(fault as usize);
    }

    fn reach(&self, path: Path) {
        self.paths.borrow_mut().hit(path as usize);
    }
}
