//! Runs the short jobs of a node on its tokio worker, which saves the switch to another thread and back.
//!
//! A job that hangs keeps its worker, while the node continues with its stand-in. So jobs may occupy only
//! half of the workers. A runtime with one thread runs no job in place.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_node::Task;
use tokio::runtime::{Builder, Handle};
use tokio::task::block_in_place;

/// The number of [jobs](Job) of all nodes in this process. The same command may hang on each of them.
static JOBS: AtomicUsize = AtomicUsize::new(0);

/// A runtime that has shut down, and so starts no thread.
static STOPPED: LazyLock<Handle> = LazyLock::new(|| {
    let runtime = Builder::new_current_thread().build().expect("a runtime without I/O needs no resource");
    let handle = runtime.handle().clone();
    runtime.shutdown_background();
    handle
});

/// A task that may occupy a worker.
pub(super) struct Job(Task, Permit);

struct Permit;

impl Job {
    /// Returns the task if it needs another thread.
    pub(super) fn admit(task: Task, runtime: &Handle) -> Result<Self, Task> {
        let add_one = |jobs| (jobs < runtime.metrics().num_workers() / 2).then_some(jobs + 1);
        if task.is_short() && JOBS.try_update(Ordering::Relaxed, Ordering::Relaxed, add_one).is_ok() {
            Ok(Self(task, Permit))
        } else {
            Err(task)
        }
    }

    pub(super) fn run(self) {
        let Self(task, _permit) = self;
        outside_runtime(|| task.run());
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        JOBS.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Lets the application call `blocking_send` or `block_on`, as it can on any other thread, and lets other
/// workers steal all tasks of this one.
///
/// `block_in_place` also asks the current runtime for a thread that replaces this worker. That would cost a
/// read a third of its rate, so the request goes to a runtime that ignores it.
fn outside_runtime(call: impl FnOnce()) {
    let application = Handle::current();
    let _stopped = STOPPED.enter();
    block_in_place(|| {
        let _application = application.enter();
        call();
    });
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn call_may_block_and_starts_no_thread() {
        let threads = Arc::new(AtomicUsize::new(0));
        let started = Arc::clone(&threads);
        let count = move || _ = started.fetch_add(1, Ordering::Relaxed);
        let runtime = Builder::new_multi_thread().worker_threads(1).on_thread_start(count).build();
        let runtime = runtime.expect("it starts");

        let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
        runtime.spawn(async move { outside_runtime(|| sender.blocking_send(7).expect("it has space")) });
        assert_eq!(receiver.blocking_recv(), Some(7));

        // This waits for all threads.
        drop(runtime);
        assert_eq!(threads.load(Ordering::Relaxed), 1);
    }
}
