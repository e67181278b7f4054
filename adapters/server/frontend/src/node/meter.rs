//! Limits work to a share of a thread: a token bucket in the form of the generic cell rate algorithm.

use super::Host;
use crate::sync::{Mutex, Permit, Semaphore, Timers};
use quorate::Instant;
use std::sync::Arc;
use std::time::Duration;

/// Each user may use the fraction `1 / SHARES` of one thread's time.
const SHARES: u32 = 6;
/// How far a user's charged time may run ahead of the clock before the user is paused.
const BURST: Duration = Duration::from_millis(30);
/// Minimum length of a pause. Without a minimum, a throttled user would send a steady trickle of small
/// writes, which keeps the disks busy. With it, the writes form batches.
const PAUSE: Duration = Duration::from_millis(15);

/// A rate limiter for the processor time of one user. Running work is never interrupted. Instead, a user who
/// has exceeded the limit is paused before the next piece of work. Clones share the same state.
#[derive(Clone, Debug)]
pub(crate) struct Meter {
    timers: Timers,
    debt: Arc<Mutex<Debt>>,
    queue: Semaphore,
}

#[derive(Debug, Default)]
struct Debt {
    /// The time at which all work charged so far is paid off, at the user's allowed rate.
    paid_at: Instant,
    /// The end of the last pause.
    resumes_at: Instant,
}

impl Meter {
    pub(crate) fn new(timers: &Timers) -> Self {
        Self { timers: timers.clone(), debt: Arc::default(), queue: Semaphore::new(1) }
    }

    /// Charges the processor time that some work has taken, or is about to take.
    pub(crate) fn charge(&self, work: Duration) {
        let now = self.timers.now();
        let mut debt = self.debt.lock();

        // Work counts `SHARES` times, so a user gets only that fraction of a thread.
        debt.paid_at = now.max(debt.paid_at).after(work * SHARES);
        if let Some(excess) = debt.paid_at.since(now).checked_sub(BURST) {
            debt.resumes_at = now.after(excess + PAUSE);
        }
    }

    /// Returns true if further work has to wait for its [turn](Self::turn).
    pub(crate) fn is_exhausted(&self) -> bool {
        self.resumes_at() > self.timers.now()
    }

    /// Waits until one piece of work may begin. Tasks get their turns in the order of their arrival.
    pub(crate) async fn turn(&self) {
        if self.is_exhausted() {
            let _first = self.queue.acquire(1).await;
            self.timers.sleep_until(self.resumes_at()).await;
        }
    }

    /// Waits for one of `permits`, and then until the rate limit allows work. Use this for work that is
    /// charged only after it has run. Without the permit, all connections could start such work before any of
    /// it is charged.
    pub(crate) async fn turn_with(&self, permits: &Semaphore) -> Permit {
        let permit = permits.acquire(1).await;
        self.turn().await;
        permit
    }

    fn resumes_at(&self) -> Instant {
        self.debt.lock().resumes_at
    }
}

/// Measures a function on any thread, and charges its time to a tenant. The work of an administrator is not
/// measured.
pub(super) struct Stopwatch(pub(super) Option<(Meter, Arc<dyn Host>)>);

impl Stopwatch {
    pub(super) fn measure<T>(self, work: impl FnOnce() -> T) -> T {
        let Some((meter, host)) = self.0 else { return work() };

        let started_at = host.processor_time();
        let result = work();
        meter.charge(host.processor_time().saturating_sub(started_at));
        result
    }
}
