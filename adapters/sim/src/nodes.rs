//! Simulated hosts for whole nodes: an executor, TCP, disks, and their faults.

pub(crate) mod directory;
mod executor;
pub(crate) mod host;
pub(crate) mod jobs;
mod nemesis;
pub(crate) mod network;

pub mod runtime;
pub(crate) mod storage;

use crate::trace::Trace;
use crate::world::BOUNDED_STEPS;
use crate::world::replay::{Harm, Topic};
use crate::{
    BrokenInvariant, Check, Coverage, Fault, Faults, MicrosRange, Outcome, ProcessFault, Report, SimRng,
    Simulation, Violation, ensure,
};
use directory::Scratch;
use executor::Executor;
use host::Host;
use quorate::Instant;
use std::cell::{Cell, RefCell, RefMut};
use std::rc::Rc;

crate::paths! {
    /// The rare paths of hosts, whatever they run.
    pub(crate) enum HostPath {
        Reset = "a connection was reset",
        TimedOut = "a connection timed out",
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
    pub(crate) lost_answers: Cell<u32>,
    faults_hit: RefCell<Coverage>,
    pub(crate) host_paths: RefCell<Coverage>,
    pub paths: RefCell<Coverage>,
    /// Set at the first violation, or after the last trial.
    pub end: RefCell<Option<Check>>,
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
            host_paths: Coverage::of(HostPath::NAMES).into(),
            paths: Coverage::of(&[]).into(),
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
    pub(crate) fn happens(&self, parts_per_million: u32) -> bool {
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
    pub(crate) fn befalls(&self, at: usize, parts_per_million: u32, effect: &'static str) -> bool {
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

    fn reach(&self, path: HostPath) {
        self.host_paths.borrow_mut().hit(path as usize);
    }
}
