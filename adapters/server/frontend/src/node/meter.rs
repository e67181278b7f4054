//! Limits work to a share of a thread: a token bucket in the form of the generic cell rate algorithm.

use super::Host;
use crate::sync::{Mutex, Permit, Semaphore, Timers};
use quorate::Instant;
use std::sync::Arc;
use std::time::Duration;

/// A user gets the time of one thread divided by this number.
const SHARES: u32 = 6;
/// Time by which work may be ahead of its share.
const BURST: Duration = Duration::from_millis(30);
/// The shortest pause. A trickle of small writes would keep the disks busy all the time, and batches do not.
const PAUSE: Duration = Duration::from_millis(15);

/// The work of one user. No work is interrupted: the user pays afterwards, with a pause. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Meter {
    timers: Timers,
    debt: Arc<Mutex<Debt>>,
    queue: Semaphore,
}

#[derive(Debug, Default)]
struct Debt {
    /// The time at which all work so far is within the share.
    paid_at: Instant,
    /// The end of the last pause.
    resumes_at: Instant,
}

impl Meter {
    pub(crate) fn new(timers: &Timers) -> Self {
        Self { timers: timers.clone(), debt: Arc::default(), queue: Semaphore::new(1) }
    }

    /// Counts work that has taken this processor time, or will.
    pub(crate) fn charge(&self, work: Duration) {
        let (now, mut debt) = (self.timers.now(), self.debt.lock());
        // Rule meter.share: Work counts so many times as a thread has shares.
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

    /// Waits for a permit, and then for a turn. Work that is charged when it ends needs one: otherwise all
    /// connections would begin theirs before the first has paid.
    pub(crate) async fn turn_with(&self, permits: &Semaphore) -> Permit {
        let permit = permits.acquire(1).await;
        self.turn().await;
        permit
    }

    fn resumes_at(&self) -> Instant {
        self.debt.lock().resumes_at
    }
}

/// Charges the work of a function, on any thread. It does nothing for an administrator.
pub(super) struct Stopwatch(pub(super) Option<(Meter, Arc<dyn Host>)>);

impl Stopwatch {
    pub(super) fn measure<T>(self, work: impl FnOnce() -> T) -> T {
        let Some((meter, host)) = self.0 else { return work() };
        let (begun_at, result) = (host.processor_time(), work());
        meter.charge(host.processor_time().saturating_sub(begun_at));
        result
    }
}
