//! Runs a short job *in place*: on the thread of its node, between two turns. That saves the switch to
//! another thread and back, which costs more than most commands do.
//!
//! A job that is expected to be short may still hang. So the thread gives up the event loop while it runs the
//! job, and takes the event loop back afterwards. If that takes too long, a watchdog takes the event loop
//! first, and resumes it on another thread. The node then sees a slow job, as if the job had a thread of its
//! own.

use std::sync::Arc;
use std::time::Duration;

use super::Task;
use crate::sync::thread::{self, Thread};
use crate::sync::{Mutex, enter};

/// The watchdog takes the event loop from a job that has run for between one and two periods.
const PERIOD: Duration = Duration::from_millis(10);

/// Keeps a node running while a job that runs in place hangs. Its thread starts with the first such job,
/// sleeps while there are none, and ends when this value is dropped.
#[derive(Default, derive_more::Debug)]
#[debug("Watchdog")]
pub struct Watchdog(Option<Mailbox>);

/// A [`Task`] that may run on the thread of its node.
#[derive(derive_more::Debug)]
#[debug("WatchedTask({:?})", self.task.queue)]
#[must_use = "the node waits for the result"]
pub struct WatchedTask {
    task: Task,
    watchdog: Mailbox,
}

/// Holds the latest order for the thread of a watchdog. A node runs one job in place at a time, so a new
/// order makes the previous one obsolete.
#[derive(Clone)]
struct Mailbox {
    order: Arc<Mutex<Option<Order>>>,
    thread: Thread,
}

enum Order {
    /// Call this function after a period. It does nothing if the job has ended by then.
    TakeOver(Box<dyn FnOnce() + Send>),
    Stop,
}

impl Watchdog {
    /// Prepares a task to run in place. Run it after the present turn of the event loop.
    ///
    /// # Errors
    /// The task needs [another thread](super::system::Workers), because it is not short, or because the
    /// watchdog cannot be started.
    pub fn watch(&mut self, task: Task) -> Result<WatchedTask, Task> {
        if !task.is_short {
            return Err(task);
        }
        if self.0.is_none() {
            self.0 = start_thread();
        }

        match self.0.clone() {
            Some(watchdog) => Ok(WatchedTask { task, watchdog }),
            None => Err(task),
        }
    }
}

impl WatchedTask {
    /// Runs the task on this thread, and returns the `event_loop`. If the task takes more than 10 to 20 ms,
    /// the thread of the watchdog calls `resume` with the event loop meanwhile, and the result is `None`.
    pub fn run<D: Send + 'static>(self, event_loop: D, resume: impl FnOnce(D) + Send + 'static) -> Option<D> {
        let unattended = Arc::new(Mutex::new(Some(event_loop)));

        let watched = Arc::clone(&unattended);
        let take_over = move || {
            let event_loop = enter(&watched).take();
            if let Some(event_loop) = event_loop {
                resume(event_loop);
            }
        };
        self.watchdog.send(Order::TakeOver(Box::new(take_over)));

        self.task.run();
        enter(&unattended).take()
    }
}

impl Mailbox {
    /// Needs no system call while the watchdog waits for the end of a period, as it does on a busy node.
    fn send(&self, order: Order) {
        *enter(&self.order) = Some(order);
        self.thread.unpark();
    }
}

fn start_thread() -> Option<Mailbox> {
    let order = Arc::default();
    let received = Arc::clone(&order);
    let spawned =
        thread::Builder::new().name("quorate-watchdog".into()).spawn(move || follow_orders(&received));
    Some(Mailbox { order, thread: spawned.ok()?.thread().clone() })
}

fn follow_orders(mailbox: &Mutex<Option<Order>>) {
    // Bounded by the life of the node.
    loop {
        let order = enter(mailbox).take();
        match order {
            Some(Order::TakeOver(take_over)) => {
                thread::sleep(PERIOD);
                take_over();
            }
            Some(Order::Stop) => return,
            None => thread::park(),
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        if let Some(mailbox) = &self.0 {
            mailbox.send(Order::Stop);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    const LONG: Duration = Duration::from_secs(30);

    #[test]
    fn event_loop_resumes_elsewhere_while_its_job_hangs() {
        let mut watchdog = Watchdog::default();
        for _ in 0..3 {
            let quick = watchdog.watch(Task::short(|| ())).expect("it is short");
            quick.run("loop", drop);

            let (resume, resumed) = channel();
            let hung = Task::short(move || assert_eq!(resumed.recv_timeout(LONG), Ok("loop")));
            let hung = watchdog.watch(hung).expect("it is short");
            assert_eq!(hung.run("loop", move |name| resume.send(name).expect("the job waits")), None);
        }
    }

    #[test]
    fn long_task_is_handed_back() {
        let long = Task { is_short: false, ..Task::short(|| ()) };
        assert!(Watchdog::default().watch(long).is_err());
    }
}
