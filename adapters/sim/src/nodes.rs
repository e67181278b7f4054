//! One harness for whole nodes, whatever service they run.
//!
//! Builders, handles, event loops, handshakes and the record log are the real ones. Only the runtime and the
//! disk are simulated. A state on disk has real files, which a crash puts back to an earlier moment.
//!
//! ```text
//!  clients, scenarios, invariants    the workload: a `Program`
//!       |
//!  processes, faults                 starts, turns of event loops, crashes, pauses, partitions, full disks
//!       |
//!  hosts: sockets, timer, jobs       tasks of one executor, on simulated time
//! ```
//!
//! A workload owns [`Nodes`], implements [`Program`], and calls [`run`]. The run has two phases: the hosts
//! suffer random faults until [`Site::faults_end_at`], and then the workload's scenarios check liveness. A
//! scenario can [stop](Nodes::stop) a host, [wipe](Nodes::wipe) it, and [start it
//! differently](Harness::start_with).
//!
//! All times are microseconds since the beginning of the run. This module follows the needs of the workloads
//! in this repository, and may change in any release.

mod backups;
mod clients;
mod executor;
mod guests;
pub(crate) mod host;
mod jobs;
mod nemesis;
pub(crate) mod network;
mod operators;
mod process;
mod program;
pub(crate) mod runtime;
mod stops;
pub(crate) mod storage;

pub use backups::Origin;
pub use executor::Executor;
pub use guests::HostCopy;
pub use host::{Delay, Host, Process};
pub use nemesis::SHUTDOWN_MICROS;
pub use network::address_of;
pub use operators::{LOOPBACK, Operator};
pub use process::Nodes;
pub use program::{Harness, Program, current, run};
pub use runtime::Simulated;

use crate::base::laws;
use crate::trace::Trace;
use crate::world::replay::{Harm, Topic};
use crate::{
    BrokenInvariant, Check, Coverage, Fault, Faults, MicrosRange, Outcome, ProcessFault, Report, SimRng,
    Simulation, Violation, ensure,
};
use quorate::Instant;
use quorate_disk::memory::MemoryDisk;
use quorate_node::Limits;
use std::cell::{Cell, RefCell, RefMut};
use std::ops::Range;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;

crate::paths! {
    /// The rare paths of hosts, whatever they run.
    pub(crate) enum HostPath {
        Reset = "a connection was reset",
        TimedOut = "a connection timed out",
        Hung = "a connection hung",
        WindowFull = "a connection took no more bytes",
        CrashInStart = "a crash cut off a start",
        CrashInLog = "a crash cut off a job of the log",
        CrashInSnapshot = "a crash cut off a snapshot",
        CommitsUndone = "a power failure undid commits of a state",
        ThreadRefused = "a job found no thread",
        EntriesRead = "entries were read from the disk",
        ReadBeforeCrash = "entries were read from a disk that was about to lose power",
    }
}

/// In microseconds, the unit of all times of a [`Site`].
pub const SECOND: u64 = 1_000_000;
/// No correct run has more steps.
const MAX_STEPS: u64 = 3_000_000;

/// The disk that has the log of a host.
pub type Disk = Arc<MemoryDisk>;

/// What a workload tells the harness before a run.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// The names of its rare [paths](crate::paths).
    pub paths: &'static [&'static str],
    /// The bytes that a connection holds.
    pub window_bytes: usize,
    /// The bytes that a node may buffer for a connection, as in its [`Limits`].
    pub outgoing_bytes: usize,
    /// The size of the largest record of a log. A segment is little larger.
    pub max_record_bytes: u32,
}

impl Default for Setup {
    fn default() -> Self {
        let outgoing_bytes = Limits::default().outgoing_bytes;
        Self { paths: &[], window_bytes: outgoing_bytes, outgoing_bytes, max_record_bytes: 496 << 10 }
    }
}

/// Hosts and their network, whatever they run.
pub struct Site {
    /// The seed of the run. A scenario that is chosen by its remainder stays the same when schedules change.
    pub seed: u64,
    forks: Vec<(u64, u64)>,
    max_steps: u64,
    setup: Setup,
    /// The host whose start, event loop or job runs.
    pub(crate) running: Cell<usize>,
    /// Runs event loops, jobs, clients and faults.
    pub tasks: Executor,
    /// The source of all random decisions.
    pub rng: RefCell<SimRng>,
    /// The kinds and rates of the faults of this run.
    pub faults: Faults,
    /// The time at which all faults end.
    pub faults_end_at: u64,
    /// By their numbers.
    pub hosts: Vec<RefCell<Host>>,
    /// Computes the digest, and records the events for a report.
    pub trace: RefCell<Trace>,
    /// The number of segments that were sent.
    segments: Cell<u32>,
    last_volume: Cell<u64>,
    alter_write: RefCell<Option<network::AlterWrite>>,
    /// So many connections of clients are reset when the answers to their requests arrive.
    pub(crate) lost_answers: Cell<u32>,
    faults_hit: RefCell<Coverage>,
    pub(crate) host_paths: RefCell<Coverage>,
    /// The counts of the rare paths of the workload.
    pub paths: RefCell<Coverage>,
    /// Set at the first violation, or after the last scenario.
    end: RefCell<Option<Check>>,
}

impl Site {
    fn new(simulation: Simulation, setup: Setup, directory: &Path) -> Self {
        let Simulation { rng, seed, nodes, faults, forks, max_steps, is_recorded, .. } = simulation;
        let site = Self {
            setup,
            running: Cell::new(0),
            seed,
            forks,
            max_steps: max_steps.min(MAX_STEPS),
            tasks: Executor::default(),
            rng: rng.into(),
            faults_end_at: (faults.duration + faults.outage).as_micros() as u64,
            faults,
            hosts: (0..nodes).map(|at| Host::new(directory.join(format!("n{at}")), nodes).into()).collect(),
            trace: RefCell::default(),
            segments: Cell::new(0),
            last_volume: Cell::new(0),
            alter_write: RefCell::default(),
            lost_answers: Cell::new(0),
            faults_hit: Coverage::of(Fault::NAMES).into(),
            host_paths: Coverage::of(HostPath::NAMES).into(),
            paths: Coverage::of(setup.paths).into(),
            end: RefCell::default(),
        };
        site.trace.borrow_mut().recorder = is_recorded.then(Box::default);
        site
    }

    /// Each step polls one task.
    fn run(&self) -> Check {
        let mut forks = &self.forks[..];
        for step in 1..self.max_steps {
            crate::base::watchdog::note_progress();
            let task = self.tasks.next().expect("the scenarios wait for a time");
            self.trace.borrow_mut().step(self.now());
            if let Some((_, seed)) = forks.first().filter(|(at, _)| *at <= step) {
                self.rng.borrow_mut().reseed(*seed);
                forks = &forks[1..];
            }
            if self.is_liveness_phase() {
                self.rng.borrow_mut().end_tape();
            }
            self.rng.borrow().begin_step(step, self.now(), task.owner.map_or(Topic::World, Topic::Node));
            self.running.update(|previous| task.owner.unwrap_or(previous));
            self.tasks.poll(task);
            self.trace.borrow_mut().record(|recorder| recorder.links(self.cut_links()));
            if let Some(end) = self.end.take() {
                return end;
            }
        }
        ensure(false, laws::BOUNDED_STEPS, || "too many steps".into())
    }

    fn outcome(&self, result: Check) -> Outcome {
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
        Outcome { events, ..Outcome::new(report, violation) }
    }

    /// Runs a task, whose error ends the run.
    pub fn spawn(self: &Rc<Self>, task: impl Future<Output = Check> + 'static) {
        let site = Rc::clone(self);
        self.tasks.spawn(None, async move { site.expect(task.await) });
    }

    /// The same for a task that ends with the process of a host. Returns its waker.
    pub fn spawn_on(self: &Rc<Self>, at: usize, task: impl Future<Output = Check> + 'static) -> Waker {
        let site = Rc::clone(self);
        self.tasks.spawn(Some(at), async move { site.expect(task.await) })
    }

    /// Ends the run after this step if the check has failed.
    pub fn expect(&self, check: Check) {
        if check.is_err() {
            self.end.borrow_mut().get_or_insert(check);
        }
    }

    /// The simulated time.
    pub fn now(&self) -> u64 {
        self.tasks.now()
    }

    /// Returns true for the one start at which the operator initializes the cluster.
    pub fn is_first_start(&self, at: usize) -> bool {
        at == 0 && self.now() == 0
    }

    /// Returns true in the liveness phase, which follows the faults.
    pub fn is_liveness_phase(&self) -> bool {
        self.now() >= self.faults_end_at
    }

    /// The numbers of all hosts.
    pub fn all(&self) -> Range<usize> {
        0..self.hosts.len()
    }

    /// Borrows a host. Drop it before any other call that needs this host.
    pub fn host(&self, at: usize) -> RefMut<'_, Host> {
        self.hosts[at].borrow_mut()
    }

    /// A random number below a bound, or zero.
    #[track_caller]
    pub fn below(&self, bound: u64) -> u64 {
        self.rng.borrow_mut().below(bound)
    }

    /// A random item.
    #[track_caller]
    pub fn choose<T: Copy>(&self, items: &[T]) -> T {
        self.rng.borrow_mut().choose(items)
    }

    /// The number of a random host.
    #[track_caller]
    pub fn any_host(&self) -> usize {
        self.below(self.hosts.len() as u64) as usize
    }

    /// A delay from this range, or a short one after the faults.
    #[track_caller]
    pub fn delay(&self, range: MicrosRange) -> u64 {
        if self.is_liveness_phase() { MicrosRange::new(100, 600) } else { range }
            .draw(&mut self.rng.borrow_mut())
    }

    /// Returns true with this probability, until the faults end.
    #[track_caller]
    pub fn happens(&self, parts_per_million: u32) -> bool {
        parts_per_million > 0 && !self.is_liveness_phase() && self.below(1_000_000) < parts_per_million.into()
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
    pub fn befalls(&self, at: usize, parts_per_million: u32, effect: &'static str) -> bool {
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

    /// Shows a step of an operator in the trace.
    pub fn note_step(&self, at: Option<usize>, text: &str) {
        self.trace.borrow_mut().fault(at, || text.into());
    }

    /// Counts a fault for the report.
    pub fn hit(&self, fault: Fault) {
        self.faults_hit.borrow_mut().hit(fault as usize);
    }

    fn reach(&self, path: HostPath) {
        self.host_paths.borrow_mut().hit(path as usize);
    }
}
