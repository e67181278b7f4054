//! The life of the program on a host: its starts, the turns of its event loop, and its ends.

use super::host::{Crash, Process, StateFiles};
use super::network::Listener;
use super::runtime::{self, AnyEventLoop, SimulatedIo};
use super::{Disk, HostPath, Program, Setup, Site};
use crate::base::directory::Scratch;
use crate::world::clock::SkewedClock;
use crate::{Check, Fault, Happening, MicrosRange, Simulation, ensure, excused};
use quorate_node::Clock;
use quorate_node::replica::Error;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::ops::Deref;
use std::pin::pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

/// An event loop that takes this many turns within [`SPIN_MICROS`] waits for nothing.
const MAX_TURNS: u64 = 5_000;
const SPIN_MICROS: u64 = 50_000;
const RESTART_DELAY: MicrosRange = MicrosRange::new(1_000, 400_000);

/// The hosts and their network, and the handles of the nodes that run on its hosts.
pub struct Nodes<N> {
    pub(crate) site: Rc<Site>,
    /// `None` while a host has no process.
    handles: Vec<RefCell<Option<N>>>,
    /// Has the directories of all hosts.
    pub(super) scratch: Scratch,
    /// The number of directories that `wipe` has given to hosts.
    new_directories: Cell<usize>,
}

impl<N: Clone> Nodes<N> {
    /// Creates the hosts of a simulation, with empty disks.
    pub fn new(simulation: Simulation, setup: Setup) -> Self {
        let scratch = Scratch::new();
        let site = Rc::new(Site::new(simulation, setup, scratch.path()));
        let handles = site.all().map(|_| RefCell::default()).collect();
        Self { site, handles, scratch, new_directories: Cell::new(0) }
    }

    /// The node of a host, if the host has a process.
    pub fn node(&self, at: usize) -> Option<N> {
        self.handles[at].borrow().clone()
    }

    /// Kills the process of a host at once. The host stays down until it is
    /// [started](super::Harness::start), so a scenario can replace its disk and its directory.
    pub fn stop(&self, at: usize) {
        self.crash(at, false, None);
        self.clean_up(at);
    }

    /// Stops a host, and gives it an empty disk and a new directory. Its former directory stays as it is.
    pub fn wipe(&self, at: usize) {
        self.stop(at);
        self.new_directories.update(|count| count + 1);

        let mut host = self.host(at);
        host.disk = Disk::default();
        host.volumes.clear();
        host.directory = self.scratch.path().join(format!("n{at}-{}", self.new_directories.get()));
        host.state = StateFiles::default();
    }

    /// Drops all that a process had, and leaves the disks as they were at its end. Returns the time of the
    /// next start, if the crash has set one.
    fn clean_up(&self, at: usize) -> Option<u64> {
        self.tasks.abort(|owner| owner == Some(at));
        let Crash { disk, volumes, state, restart_at } = self.drop_process(at)?;
        self.trace.borrow_mut().note(at, || Happening::Crash { lost: 0 });

        let mut host = self.host(at);
        host.disk = disk;
        host.volumes = volumes;
        if let (Some(image), Some(directory)) = (state, &host.state.directory) {
            image.put_back(directory);
        }
        restart_at
    }

    pub(super) fn drop_process(&self, at: usize) -> Option<Crash> {
        drop(self.handles[at].take());
        // Its sockets borrow the host when they are dropped.
        let process = std::mem::take(&mut self.host(at).process);
        process.crash
    }
}

impl<N> Deref for Nodes<N> {
    type Target = Rc<Site>;

    fn deref(&self) -> &Rc<Site> {
        &self.site
    }
}

/// Starts a host at a time, unless a scenario has stopped or started it before.
pub(super) fn start_later<P: Program>(program: &Rc<P>, at: usize, time: u64) {
    let this = Rc::clone(program);
    program.spawn_on(at, async move {
        this.tasks.sleep_until(time).await;
        start(&this, at)
    });
}

pub(super) fn start<P: Program>(program: &Rc<P>, at: usize) -> Check {
    if program.node(at).is_some() || !program.is_enabled(at) {
        return Ok(());
    }
    program.tasks.abort(|owner| owner == Some(at));

    let now = program.now();
    if now > 0 && program.befalls(at, program.faults.aimed / 2, "is about to lose power as it starts") {
        program.cut_power_after(at, program.below(20) as usize);
    }
    let Err(error) = launch(program, at, program.build(at)) else { return Ok(()) };

    let has_lost_power = program.host(at).process.crash.is_some();
    let is_excused = excused(has_lost_power, "power cut: a start fails")
        || program.excuses_full_disk(at)
        || program.excuses_failed_start(at);
    ensure(is_excused, "a node starts", || format!("n{}: {error:?}", at + 1))?;

    program.crash(at, false, None);
    restart(program, at);
    Ok(())
}

/// Creates a process, and the task that polls its event loop. After an error, the caller ends the process.
pub(super) fn launch<P: Program>(
    program: &Rc<P>,
    at: usize,
    build: impl Future<Output = Result<P::Node, Error>>,
) -> Result<P::Node, Error> {
    program.boot(at);
    let late_reading = Arc::default();
    let clock = clock::<P>(program, at, Arc::clone(&late_reading));
    program.host(at).process.clock = Some(clock.clone());
    let seed = program.rng.borrow_mut().next_u64();

    let (started, launched) = runtime::start(clock, seed, pin!(build));
    program.check_power(at, HostPath::CrashInStart);
    let Poll::Ready(started) = started else { panic!("the start of n{} waits", at + 1) };
    let node = started?;

    let event_loop = launched.expect("a node has an event loop")(SimulatedIo::of_node(program, at));
    let runner = Runner { at, event_loop, late_reading, next_turn: 0, armed: 0, turns: 0, counted_since: 0 };
    let waker = program.spawn_on(at, supervise(Rc::clone(program), runner));
    program.handles[at].replace(Some(node.clone()));
    program.host(at).process.listen(waker);

    program.on_start(at, node.clone());
    Ok(node)
}

/// A clock that begins at zero and drifts. If `late_reading` has a time, the next reading shows that.
fn clock<P: Program>(site: &Site, at: usize, late_reading: Arc<Mutex<Option<u64>>>) -> Clock {
    let max_drift = site.faults.max_drift_ppm as i32;
    let any_drift = site.below(2 * max_drift as u64 + 1) as i32 - max_drift;
    let drift = site.choose(&[any_drift, any_drift, -max_drift, max_drift]);
    if drift != 0 {
        site.hit(Fault::ClockDrifted);
    }

    let skew = SkewedClock::new(site.now(), 0, drift);
    let time = site.tasks.clock();
    let date = site.tasks.clock();
    Clock::new(move || {
        skew.read(late_reading.lock().expect("no panic holds it").take().unwrap_or_else(&time))
    })
    .with_wall_time(move || P::wall_time(at, date()))
}

/// Polls an event loop until its process ends, and then plans the next start.
async fn supervise<P: Program>(program: Rc<P>, mut runner: Runner) -> Check {
    let at = runner.at;
    poll_fn(|context| runner.poll_turn(&*program, context)).await?;

    let has_crashed = program.host(at).process.crash.is_some();
    let had_open_files = program.host(at).process.has_open_files();
    program.crash(at, false, None);
    drop(runner);

    if !has_crashed {
        let node = program.node(at).expect("it has started");
        program.check_stop(at, node, had_open_files).await?;
    }
    restart(&program, at);
    Ok(())
}

fn restart<P: Program>(program: &Rc<P>, at: usize) {
    let time = program.clean_up(at).unwrap_or_else(|| program.now() + program.delay(RESTART_DELAY));
    start_later(program, at, time);
}

/// Gives an event loop its turns.
struct Runner {
    at: usize,
    event_loop: Box<dyn AnyEventLoop>,
    /// The next reading of its clock, if that was made before a pause.
    late_reading: Arc<Mutex<Option<u64>>>,
    /// The earliest time of the next turn, and the one for which the task is woken.
    next_turn: u64,
    armed: u64,
    turns: u64,
    counted_since: u64,
}

impl Runner {
    /// Returns `Ready` when the process has ended.
    fn poll_turn<P: Program>(&mut self, program: &P, context: &mut Context<'_>) -> Poll<Check> {
        let at = self.at;
        if program.host(at).process.crash.is_some() {
            return Poll::Ready(Ok(()));
        }
        let due = self.next_turn.max(program.host(at).paused_until);
        ready!(program.tasks.poll_time(due, &mut self.armed, context));

        self.next_turn = program.next_turn(at);
        self.count_turn(program.now())?;

        // A pause may begin just after the event loop has read its clock. Only leases depend on that.
        let paused_at = program.host(at).paused_at.take();
        if paused_at.is_some() && program.faults.lease_drift_percent.is_some() {
            *self.late_reading.lock().expect("no panic holds it") = paused_at;
        }

        program.running.set(at);
        let polled = self.event_loop.poll(context);
        program.on_turn(at)?;
        polled.map(Ok)
    }

    fn count_turn(&mut self, now: u64) -> Check {
        if now >= self.counted_since + SPIN_MICROS {
            self.counted_since = now;
            self.turns = 0;
        }
        self.turns += 1;
        ensure(self.turns < MAX_TURNS, "a node does not spin", || format!("{:?}", self.event_loop))
    }
}

impl Site {
    /// The host whose program runs at this moment, or has run last.
    pub fn running_host(&self) -> usize {
        self.running.get()
    }

    /// The earliest time of an event loop's turn after the one that begins now.
    pub(super) fn next_turn(&self, at: usize) -> u64 {
        let batch = if self.is_liveness_phase() { 0 } else { self.below(self.faults.max_batch_micros) };
        self.now() + 1 + batch + self.host(at).slow.at(self.now())
    }

    /// Gives a host a process that has no task yet.
    fn boot(&self, at: usize) {
        self.trace.borrow_mut().note(at, || Happening::Start);
        self.running.set(at);

        let mut host = self.host(at);
        host.is_off = false;
        host.paused_at = None;
        host.process.waker = Some(Waker::noop().clone());
        host.process.started_at = self.now();
        host.process.release = host.release;
        host.disk.set_time(Duration::from_micros(self.now()));
        // The disk may be a copy of a full one.
        if self.now() >= host.full_until {
            host.disk.set_capacity(None);
        }
    }
}

impl Process {
    fn listen(&mut self, task: Waker) {
        if self.crash.is_none() {
            self.waker = Some(task);
            self.listener = Some(Listener::default());
        }
    }

    fn has_open_files(&self) -> bool {
        !self.jobs.is_empty() || self.open_state.strong_count() > 0
    }
}
