//! Runs the short jobs of a node on its tokio worker, under a [`Watchdog`].
//!
//! A job that hangs keeps its worker. So a job runs in place only if another worker is left to take the node
//! over. That is never the case on a runtime with one thread, which includes each runtime with a paused
//! clock.

use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_node::system::{Watchdog, WatchedTask};
use quorate_node::{Drivable, Task};
use tokio::runtime::Handle;

use super::turns::{self, TokioEventLoop};

/// The number of [permits](Permit) of all nodes in this process. The same command may hang on each of them.
static PERMITS: AtomicUsize = AtomicUsize::new(0);

/// Chooses the jobs that run in place.
pub(super) struct InPlace {
    /// Jobs may occupy half of the workers, so that the rest of the program continues if they all hang.
    max_permits: usize,
    watchdog: Watchdog,
    next: Option<Job>,
}

pub(super) struct Job {
    task: WatchedTask,
    permit: Permit,
}

/// Allows one job to occupy a worker.
struct Permit;

impl InPlace {
    pub(super) fn new() -> Self {
        let max_permits = Handle::current().metrics().num_workers() / 2;
        Self { max_permits, watchdog: Watchdog::default(), next: None }
    }

    /// Keeps a task for the end of the present turn, or returns it if it needs another thread.
    pub(super) fn offer(&mut self, task: Task) -> Result<(), Task> {
        if self.next.is_some() {
            return Err(task);
        }
        let Some(permit) = Permit::acquire(self.max_permits) else { return Err(task) };

        let task = self.watchdog.watch(task)?;
        self.next = Some(Job { task, permit });
        Ok(())
    }

    pub(super) const fn take(&mut self) -> Option<Job> {
        self.next.take()
    }
}

impl Job {
    /// Starts a task that runs this job, and then continues as the task of the node.
    ///
    /// The last caller that the node has answered waits in the worker's LIFO slot, from which no other worker
    /// can steal. A job in the node's old task would block that caller. The new task takes over the slot, so
    /// it runs next on this thread, and the caller moves to a queue that other workers see.
    pub(super) fn spawn<N: Drivable>(self, event_loop: TokioEventLoop<N>) {
        let Self { task, permit } = self;
        let runtime = Handle::current();
        let resume = move |event_loop| drop(runtime.spawn(turns::run(event_loop)));

        tokio::spawn(async move {
            let event_loop = task.run(event_loop, resume);
            drop(permit);

            if let Some(event_loop) = event_loop {
                turns::run(event_loop).await;
            }
        });
    }
}

impl Permit {
    fn acquire(max_permits: usize) -> Option<Self> {
        let add_one = |permits| {
            // Jobs that hang leave a worker for the nodes.
            let is_available = permits < max_permits;
            is_available.then_some(permits + 1)
        };
        PERMITS.try_update(Ordering::Relaxed, Ordering::Relaxed, add_one).ok()?;
        Some(Self)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        PERMITS.fetch_sub(1, Ordering::Relaxed);
    }
}
