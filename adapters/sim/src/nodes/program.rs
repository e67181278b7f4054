//! What a workload supplies, and one run of it.

use super::{Nodes, Site, nemesis, process};
use crate::base::{overflow, panics};
use crate::world::exceptions;
use crate::{BrokenInvariant, Check, Outcome, ProcessFault};
use quorate::WallTime;
use quorate_node::replica::Error;
use std::any::Any;
use std::cell::RefCell;
use std::ops::Deref;
use std::rc::Rc;
use std::time::Duration;

/// A time of day in 2027, in seconds. A restore refuses a clock that was never set.
const START_OF_RUN: u64 = 1_800_000_000;

/// The program that each host runs, with its clients and its invariants.
///
/// The harness starts the program on each host, causes faults, and starts it again whenever it has ended.
/// `at` is always the number of a host, from zero.
pub trait Program: Deref<Target = Nodes<<Self as Program>::Node>> + Sized + 'static {
    /// The handle of a running node.
    type Node: Clone + 'static;

    /// Starts the node of a host on the [`Simulated`](super::Simulated) runtime, as a real program does.
    /// The future is polled once.
    fn build(&self, at: usize) -> impl Future<Output = Result<Self::Node, Error>>;

    /// Asks a node to shut down, and waits for that.
    fn shutdown(node: &Self::Node) -> impl Future<Output = Result<(), Error>>;

    /// Fails unless a fault explains why a node has stopped by itself. `had_open_files` says whether a job
    /// or the application outlived the event loop.
    fn check_stop(&self, at: usize, node: Self::Node, had_open_files: bool) -> impl Future<Output = Check>;

    /// Checks what a healthy cluster promises. Begins when the faults have ended, and ends the run.
    fn run_scenarios(self: &Rc<Self>) -> impl Future<Output = Check>;

    /// Spawns the tasks that last for the whole run, such as clients.
    fn spawn_tasks(self: &Rc<Self>) {}

    /// Spawns the tasks that belong to one start of a node.
    fn on_start(self: &Rc<Self>, _at: usize, _node: Self::Node) {}

    /// Checks and records the state of a node after each turn of its event loop.
    fn on_turn(&self, _at: usize) -> Check {
        Ok(())
    }

    /// Returns true if a fault of the workload explains why a start has failed.
    fn excuses_failed_start(&self, _at: usize) -> bool {
        false
    }

    /// Returns false while a host is to stay down. The workload [starts](Harness::start) it afterwards.
    fn is_enabled(&self, _at: usize) -> bool {
        true
    }

    /// The time at which a host starts the program first.
    fn first_start(&self, _at: usize) -> u64 {
        0
    }

    /// The time of day that a host shows at the simulated time `now`.
    fn wall_time(_at: usize, now: u64) -> WallTime {
        WallTime::from_unix(Duration::from_secs(START_OF_RUN) + Duration::from_micros(now))
    }

    /// The host that gets half of the faults.
    fn leader(&self) -> Option<usize> {
        None
    }

    /// Causes a fault that lasts until a time. A workload overrides this to add `DataLoss` and `Removal`,
    /// because only it knows when its cluster survives them.
    fn cause(self: &Rc<Self>, kind: ProcessFault, at: usize, until: u64) -> impl Future<Output = Check> {
        self.cause_on_host(kind, at, until)
    }
}

/// What the harness does for any [`Program`]. [`Nodes::stop`] is the counterpart of `start`.
pub trait Harness: Program {
    /// Starts the program of a host now, unless it runs. If a fault prevents that, the host tries again.
    ///
    /// # Errors
    /// The start has failed without a fault.
    fn start(self: &Rc<Self>, at: usize) -> Check {
        process::start(self, at)
    }

    /// Stops a host, and starts it in another way than [`Program::build`], for example from a backup. Later
    /// restarts use `build` again.
    ///
    /// # Errors
    /// Those of `build`. The host then stays down.
    fn start_with(
        self: &Rc<Self>,
        at: usize,
        build: impl Future<Output = Result<Self::Node, Error>>,
    ) -> Result<Self::Node, Error> {
        self.stop(at);
        process::launch(self, at, build).inspect_err(|_| self.stop(at))
    }

    /// Stops a host, and starts it with another disk for its log.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    fn restart_with(self: &Rc<Self>, at: usize, disk: super::Disk) -> Check {
        self.stop(at);
        self.host(at).disk = disk;
        self.start(at)
    }

    /// Shuts the node of a host down, after which the host starts it again. Returns whether the node has
    /// stopped without a problem.
    fn shut_down(&self, at: usize) -> impl Future<Output = Result<bool, BrokenInvariant>> {
        nemesis::shut_down(self, at)
    }

    /// Causes a fault of a host, of its process or of its network.
    fn cause_on_host(&self, kind: ProcessFault, at: usize, until: u64) -> impl Future<Output = Check> {
        nemesis::cause(self, kind, at, until)
    }
}

impl<P: Program> Harness for P {}

/// The run on this thread.
struct Current {
    site: Rc<Site>,
    program: Rc<dyn Any>,
}

thread_local!(static CURRENT: RefCell<Option<Current>> = const { RefCell::new(None) });

/// The program of the run on this thread, for code that has to be `Send`, such as an application.
///
/// # Panics
/// If no program of this type runs.
pub fn current<P: Program>() -> Rc<P> {
    let program = CURRENT.with_borrow(|current| Some(Rc::clone(&current.as_ref()?.program)));
    program.and_then(|program| program.downcast().ok()).expect("this program runs")
}

pub(super) fn current_site() -> Rc<Site> {
    CURRENT.with_borrow(|current| Rc::clone(&current.as_ref().expect("a program runs").site))
}

/// Runs a program among faults, and then its scenarios. The first violation ends the run.
pub fn run<P: Program>(program: P) -> Outcome {
    overflow::warn_unless_checked::<P>();

    let program = Rc::new(program);
    let site = Rc::clone(&program.site);
    CURRENT.set(Some(Current { site: Rc::clone(&site), program: Rc::clone(&program) as _ }));

    let (result, exceptions) = exceptions::collect(|| {
        panics::catch(|| {
            spawn_all(&program);
            site.run()
        })
    });
    let outcome = Outcome { exceptions, ..site.outcome(result) };

    // Tasks and sockets refer to the site, which would never be freed. After a violation, a drop may panic.
    let _ = panics::catch(|| {
        site.tasks.abort(|_| true);
        for at in site.all() {
            program.drop_process(at);
        }
        drop(program);
        CURRENT.take();
        Ok(())
    });
    CURRENT.take();
    outcome
}

fn spawn_all<P: Program>(program: &Rc<P>) {
    for at in program.all() {
        process::start_later(program, at, program.first_start(at));
    }
    program.spawn_tasks();
    program.spawn(nemesis::schedule(Rc::clone(program)));

    let this = Rc::clone(program);
    program.spawn(async move {
        this.tasks.sleep_until(this.faults_end_at).await;
        this.disarm_faults();
        this.run_scenarios().await?;
        this.end.borrow_mut().get_or_insert(Ok(()));
        Ok(())
    });
}
