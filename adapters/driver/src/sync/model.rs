//! Simulated time for loom, which has none. Time stands still until a thread calls [`expire_all_timeouts`].
//!
//! A test without that call shows that a notification ends a wait. A test with it shows what happens if a
//! timeout expires at any moment.

use std::sync::LockResult;
use std::time::Duration;

use loom::sync::{Mutex, MutexGuard};

loom::lazy_static! {
    static ref TIME: Mutex<Time> = Mutex::new(Time { has_passed: false, sleepers: Vec::new() });
}

/// loom's threads, with stacks that are large enough to restore a machine.
pub mod thread {
    pub use loom::thread::JoinHandle;

    /// Stands in for the builder of the standard library.
    #[derive(Debug)]
    pub struct Builder;

    impl Builder {
        /// A builder for a thread with a large stack.
        #[must_use]
        #[allow(clippy::new_ret_no_self, reason = "callers use it like the builder of the standard library")]
        pub fn new() -> loom::thread::Builder {
            loom::thread::Builder::new().stack_size(1 << 16)
        }
    }
}

struct Time {
    has_passed: bool,
    /// One entry for each thread that waits with a timeout.
    sleepers: Vec<Condvar>,
}

/// A point in time: [`Duration::ZERO`] before all timeouts expire, [`Duration::MAX`] after.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(Duration);

impl Instant {
    /// Current time.
    #[must_use]
    pub fn now() -> Self {
        Self(if super::lock(&TIME).has_passed { Duration::MAX } else { Duration::ZERO })
    }

    /// Adds a duration. Never returns `None`.
    #[must_use]
    pub fn checked_add(self, time: Duration) -> Option<Self> {
        Some(Self(self.0.saturating_add(time)))
    }

    /// Time since `earlier`, or zero.
    #[must_use]
    pub fn saturating_duration_since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// Time since this point.
    #[must_use]
    pub fn elapsed(self) -> Duration {
        Self::now().saturating_duration_since(self)
    }
}

/// loom's condition variable with timeouts.
#[derive(Clone, Debug, Default)]
pub struct Condvar(std::sync::Arc<loom::sync::Condvar>);

impl Condvar {
    /// Waits for a notification.
    ///
    /// # Errors
    /// Never: a panic ends the test.
    pub fn wait<'a, T>(&self, guard: MutexGuard<'a, T>) -> LockResult<MutexGuard<'a, T>> {
        self.0.wait(guard)
    }

    /// Waits for a notification or [`expire_all_timeouts`].
    ///
    /// # Errors
    /// Never: a panic ends the test.
    pub fn wait_timeout<'a, T>(
        &self,
        guard: MutexGuard<'a, T>,
        _: Duration,
    ) -> LockResult<(MutexGuard<'a, T>, ())> {
        let mut time = super::lock(&TIME);
        if time.has_passed {
            return Ok((guard, ()));
        }
        time.sleepers.push(self.clone());
        drop(time);
        let guard = super::wait(self, guard);
        super::lock(&TIME).wake(self);
        Ok((guard, ()))
    }

    /// Wakes one waiting thread.
    pub fn notify_one(&self) {
        self.0.notify_one();
    }

    /// Wakes all waiting threads.
    pub fn notify_all(&self) {
        self.0.notify_all();
    }
}

impl Time {
    /// Removes one entry of a thread that waited for `condvar`.
    fn wake(&mut self, condvar: &Condvar) {
        let at = self.sleepers.iter().position(|asleep| std::sync::Arc::ptr_eq(&asleep.0, &condvar.0));
        self.sleepers.swap_remove(at.expect("each waiting thread has an entry"));
    }
}

/// Expires all timeouts, current and future ones.
pub fn expire_all_timeouts() {
    super::lock(&TIME).has_passed = true;
    // Bounded by the waiting threads. A thread between its entry and its wait is woken in a later iteration.
    loop {
        let asleep = super::lock(&TIME).sleepers.clone();
        if asleep.is_empty() {
            return;
        }
        asleep.iter().for_each(Condvar::notify_all);
        loom::thread::yield_now();
    }
}
