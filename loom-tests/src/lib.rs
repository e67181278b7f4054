//! Tests of the channels and the watchdog of `quorate-node` with loom, which runs a test in every
//! interleaving of its threads. Run them in this directory with `cargo test --release`.
//!
//! The tests run the production code. Under `cfg(loom)`, which `.cargo/config.toml` sets, it uses the mutex
//! and the threads of loom. A lost wake-up leaves a thread blocked, which loom reports as a deadlock.
#![forbid(unsafe_code)]

use std::io::Write;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Instant;

/// Maximum number of interleavings. A test with more must be made smaller.
const MAX_EXECUTIONS: usize = 300_000;

/// Maximum number of steps in an interleaving.
const MAX_STEPS: usize = 10_000;

/// Runs a test in every interleaving of its threads.
///
/// # Panics
/// The test panics in one of them, or there are too many.
pub fn explore(test: impl Fn() + Send + Sync + 'static) {
    check(None, test);
}

/// Runs a test in every interleaving with up to `max_preemptions` preemptions. Two find most bugs, and
/// exploring many more takes hours.
///
/// # Panics
/// As [`explore`].
pub fn explore_preemptions(max_preemptions: usize, test: impl Fn() + Send + Sync + 'static) {
    check(Some(max_preemptions), test);
}

fn check(max_preemptions: Option<usize>, test: impl Fn() + Send + Sync + 'static) {
    let (start, executions) = (Instant::now(), Arc::new(AtomicUsize::new(0)));
    let counted = Arc::clone(&executions);
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = max_preemptions;
    builder.max_branches = MAX_STEPS;
    builder.check(move || {
        let before = counted.fetch_add(1, Ordering::Relaxed);
        assert!(before < MAX_EXECUTIONS, "the test has more than {MAX_EXECUTIONS} interleavings");
        test();
    });
    let (thread, bound) =
        (std::thread::current(), max_preemptions.map(|bound| format!(" with up to {bound} preemptions")));
    // The test harness hides the output of `println!` if a test passes.
    let _ = writeln!(
        std::io::stderr(),
        "{}: {} interleavings{} in {:.1} s",
        thread.name().unwrap_or("test"),
        executions.load(Ordering::Relaxed),
        bound.unwrap_or_default(),
        start.elapsed().as_secs_f64()
    );
}

/// Runs a function on a new thread that shares a value.
pub fn spawn<T: 'static, R: 'static>(
    shared: &Arc<T>,
    run: impl FnOnce(&T) -> R + 'static,
) -> loom::thread::JoinHandle<R> {
    let shared = Arc::clone(shared);
    loom::thread::spawn(move || run(&shared))
}

/// A task that a test polls by hand. It counts its wake-ups and its wakers.
#[derive(Default)]
pub struct Task(Arc<WakeUps>);

#[derive(Default)]
struct WakeUps(AtomicUsize);

impl Task {
    /// A new waker of this task.
    pub fn waker(&self) -> Waker {
        Waker::from(Arc::clone(&self.0))
    }

    /// Polls a future once.
    pub fn poll<F: Future>(&self, future: Pin<&mut F>) -> Poll<F::Output> {
        future.poll(&mut Context::from_waker(&self.waker()))
    }

    /// How often the task was woken.
    pub fn wake_ups(&self) -> usize {
        self.0.0.load(Ordering::Relaxed)
    }

    /// How many wakers of this task exist.
    pub fn wakers(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

impl Wake for WakeUps {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}
