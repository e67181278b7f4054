//! `Watchdog`: exactly one thread continues with the driver, whenever the job ends or the node stops.
//!
//! Loom reports a thread that never ends as a deadlock. So each test also shows that no watchdog outlives its
//! driver.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use loom::future::block_on;
use loom::thread;
use quorate_loom_tests::{explore, explore_preemptions};
use quorate_node::Task;
use quorate_node::sync::{Inbox, Monitor};
use quorate_node::system::Watchdog;

/// The parts of an event loop that a take-over concerns.
struct Driver {
    watchdog: Watchdog,
    inbox: Arc<Inbox<JobResult, ()>>,
    stopped: Latch,
}

/// The count of references shows whether a result has been dropped, which closes the files of a real one.
type JobResult = Arc<()>;

/// A runtime's way to continue with a driver that the watchdog has taken.
#[derive(Clone, Copy)]
enum Runtime {
    /// The thread of the watchdog runs the driver, which gets a new watchdog.
    Threads,
    /// Another worker runs the driver, which keeps its watchdog.
    Tokio,
}

/// An event for which threads can wait.
#[derive(Clone, Default)]
struct Latch(Arc<Monitor<bool>>);

impl Driver {
    fn new() -> Self {
        Self { watchdog: Watchdog::default(), inbox: Arc::new(Inbox::new(0)), stopped: Latch::default() }
    }

    /// Runs a job in place, and calls `next` on the thread that gets the driver. Returns true after a
    /// take-over.
    fn run(
        mut self,
        runtime: Runtime,
        job: impl FnOnce() + Send + 'static,
        next: impl FnOnce(Self) + Clone + Send + 'static,
    ) -> bool {
        let next_elsewhere = next.clone();
        let resume = move |mut driver: Self| match runtime {
            Runtime::Threads => {
                driver.watchdog = Watchdog::default();
                next_elsewhere(driver);
            }
            Runtime::Tokio => drop(thread::spawn(move || next_elsewhere(driver))),
        };

        let task = self.watchdog.watch(Task::short(job)).expect("the task is short");
        let Some(driver) = task.run(self, resume) else { return true };
        next(driver);
        false
    }

    /// A job that only sends its result to this driver.
    fn quick_job(&self, result: JobResult) -> impl FnOnce() + use<> {
        let inbox = Arc::clone(&self.inbox);
        move || drop(inbox.send(result))
    }

    fn wait_for_result(&self) {
        let mut results = Vec::new();
        block_on(poll_fn(|context| {
            self.inbox.take(context.waker(), &mut results, &mut Vec::new(), 0);
            if results.is_empty() { Poll::Pending } else { Poll::Ready(()) }
        }));
    }

    /// Runs a job that hangs until the node has stopped, which therefore needs a take-over.
    fn hang_and_stop(self, runtime: Runtime) {
        let stopped = self.stopped.clone();
        let is_taken_over = self.run(runtime, move || stopped.wait(), Self::stop);
        assert!(is_taken_over);
    }

    /// A driver that is lost instead never reports its stop.
    fn stop(self) {
        drop(self.watchdog);
        self.inbox.close();
        self.stopped.open();
    }
}

impl Latch {
    fn open(&self) {
        self.0.update(|is_open| *is_open = true);
    }

    fn wait(&self) {
        block_on(self.0.until(|is_open| is_open.then_some(())));
    }
}

/// Explores a race between a job and the watchdog on each runtime, and checks that each of them wins in some
/// interleaving. `race` returns true after a take-over.
fn explore_race(race: fn(Runtime) -> bool) {
    for runtime in [Runtime::Threads, Runtime::Tokio] {
        let outcomes = Arc::<[AtomicBool; 2]>::default();
        let seen = Arc::clone(&outcomes);
        explore_preemptions(4, move || seen[usize::from(race(runtime))].store(true, Ordering::Relaxed));

        assert!(outcomes.iter().all(|is_seen| is_seen.load(Ordering::Relaxed)), "one side always wins");
    }
}

#[test]
fn job_that_ends_during_take_over_delivers_its_result() {
    explore_race(|runtime| {
        let driver = Driver::new();
        let stopped = driver.stopped.clone();
        let job = driver.quick_job(JobResult::default());

        let is_taken_over = driver.run(runtime, job, |driver| {
            driver.wait_for_result();
            driver.stop();
        });
        stopped.wait();
        is_taken_over
    });
}

#[test]
fn shutdown_during_take_over_drops_the_result() {
    explore_race(|runtime| {
        let driver = Driver::new();
        let stopped = driver.stopped.clone();
        // The handles of a node keep its inbox alive.
        let _handle = Arc::clone(&driver.inbox);
        let result = JobResult::default();
        let job = driver.quick_job(Arc::clone(&result));

        let is_taken_over = driver.run(runtime, job, Driver::stop);
        stopped.wait();

        assert_eq!(Arc::strong_count(&result), 1);
        is_taken_over
    });
}

#[test]
fn node_shuts_down_while_its_job_hangs() {
    for runtime in [Runtime::Threads, Runtime::Tokio] {
        explore(move || Driver::new().hang_and_stop(runtime));
    }
}

/// The second order may arrive while the watchdog sleeps for the first one, or while it still resumes the
/// driver.
#[test]
fn hung_job_is_taken_over_however_the_previous_one_ended() {
    explore_race(|runtime| Driver::new().run(runtime, || (), move |driver| driver.hang_and_stop(runtime)));
}

/// The watchdog's call of `resume` may last as long as the node runs.
#[test]
fn thread_of_a_job_does_not_wait_for_the_resumed_driver() {
    explore(|| {
        let resumed = Latch::default();
        let returned = Latch::default();
        let job = {
            let resumed = resumed.clone();
            move || resumed.wait()
        };
        let next = {
            let returned = returned.clone();
            move |_driver| {
                resumed.open();
                returned.wait();
            }
        };

        Driver::new().run(Runtime::Threads, job, next);
        returned.open();
    });
}
