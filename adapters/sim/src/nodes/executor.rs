//! Runs futures on one thread and on simulated time. Only a task that was woken is polled, so a lost wake-up
//! shows.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker, ready};

/// Runs futures on one thread and on simulated time, in microseconds.
#[derive(Default)]
pub struct Executor {
    now: Arc<AtomicU64>,
    /// The last number of a task or a timer.
    last: Cell<u64>,
    tasks: RefCell<BTreeMap<u64, Task>>,
    timers: RefCell<BTreeMap<(u64, u64), Waker>>,
    woken: Arc<Mutex<VecDeque<u64>>>,
}

pub(crate) struct Task {
    /// The host whose process runs it.
    pub(crate) owner: Option<usize>,
    future: Pin<Box<dyn Future<Output = ()>>>,
    signal: Arc<Signal>,
}

struct Signal {
    task: u64,
    is_queued: AtomicBool,
    woken: Arc<Mutex<VecDeque<u64>>>,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::Relaxed) {
            self.woken.lock().expect("no panic holds it").push_back(self.task);
        }
    }
}

impl Executor {
    /// The simulated time in microseconds.
    pub(crate) fn now(&self) -> u64 {
        self.now.load(Ordering::Relaxed)
    }

    /// The same for the clock of a node or a client.
    pub fn clock(&self) -> impl Fn() -> u64 + Send + Sync + use<> {
        let now = Arc::clone(&self.now);
        move || now.load(Ordering::Relaxed)
    }

    pub(crate) fn spawn(&self, owner: Option<usize>, future: impl Future<Output = ()> + 'static) -> Waker {
        let (task, woken) = (self.number(), Arc::clone(&self.woken));
        let signal = Arc::new(Signal { task, is_queued: false.into(), woken });
        let waker = Waker::from(Arc::clone(&signal));
        waker.wake_by_ref();
        self.tasks.borrow_mut().insert(task, Task { owner, future: Box::pin(future), signal });
        waker
    }

    /// Drops the tasks of some owners, but for the one that is running.
    pub(crate) fn abort(&self, is_owner: impl Fn(Option<usize>) -> bool) {
        let (aborted, others): (BTreeMap<_, _>, _) =
            self.tasks.take().into_iter().partition(|(_, task)| is_owner(task.owner));
        self.tasks.replace(others);

        // The order in which a map drops its values depends on the version of Rust.
        aborted.into_values().for_each(drop);
    }

    /// Takes the next task that is woken, and advances the time as far as that needs.
    pub(crate) fn next(&self) -> Option<Task> {
        // Ends with the timers.
        loop {
            let woken = self.woken.lock().expect("no panic holds it").pop_front();
            match woken.map(|task| self.tasks.borrow_mut().remove(&task)) {
                Some(Some(task)) => return Some(task),
                Some(None) => {}
                None => {
                    let ((at, _), waker) = self.timers.borrow_mut().pop_first()?;
                    self.now.store(at, Ordering::Relaxed);
                    waker.wake();
                }
            }
        }
    }

    pub(crate) fn poll(&self, mut task: Task) {
        task.signal.is_queued.store(false, Ordering::Relaxed);
        let waker = Waker::from(Arc::clone(&task.signal));
        if task.future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
            self.tasks.borrow_mut().insert(task.signal.task, task);
        }
    }

    pub(crate) fn wake_at(&self, at: u64, waker: &Waker) {
        self.timers.borrow_mut().insert((at.max(self.now()), self.number()), waker.clone());
    }

    /// Returns `Ready` from a time on. `armed` remembers for which time the task is woken.
    pub(crate) fn poll_time(&self, at: u64, armed: &mut u64, context: &Context<'_>) -> Poll<()> {
        if at <= self.now() {
            return Poll::Ready(());
        } else if std::mem::replace(armed, at) != at {
            self.wake_at(at, context.waker());
        }
        Poll::Pending
    }

    /// Waits until a time.
    pub async fn sleep_until(&self, at: u64) {
        let mut armed = 0;
        poll_fn(|context| self.poll_time(at, &mut armed, context)).await;
    }

    /// Waits for a duration.
    pub async fn sleep(&self, micros: u64) {
        self.sleep_until(self.now() + micros).await;
    }

    /// Drops a future that has not ended within a time. The timer does not poll it.
    pub async fn within<T>(&self, micros: u64, future: impl Future<Output = T>) -> Option<T> {
        let (mut timer, mut future) = (pin!(self.sleep(micros)), pin!(future));
        poll_fn(|context| match timer.as_mut().poll(context) {
            Poll::Ready(()) => Poll::Ready(None),
            Poll::Pending => future.as_mut().poll(context).map(Some),
        })
        .await
    }

    /// Polls a future only some time after each wake-up, as a busy runtime does.
    pub(crate) async fn lazily<T>(&self, micros: u64, future: impl Future<Output = T>) -> T {
        let (mut future, mut due, mut armed) = (pin!(future), Some(0), 0);
        poll_fn(|context| {
            ready!(self.poll_time(*due.get_or_insert(self.now() + micros), &mut armed, context));
            due = None;
            future.as_mut().poll(context)
        })
        .await
    }

    fn number(&self) -> u64 {
        self.last.replace(self.last.get() + 1)
    }
}
