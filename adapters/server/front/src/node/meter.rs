//! Limits work to a share of a thread: a token bucket in the form of the generic cell rate algorithm.

use super::{Host, SHARES};
use crate::sync::{Mutex, Permit, Semaphore, Timers};
use quorate::Instant;
use std::sync::Arc;
use std::time::Duration;

/// Time by which work may be ahead of its share.
const BURST: Duration = Duration::from_millis(20);

/// The work of one user. No work is interrupted: the user pays afterwards, with a pause. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Meter {
    timers: Timers,
    /// The reading of the clock at which all work so far is within the share.
    paid_at: Arc<Mutex<Duration>>,
    queue: Semaphore,
}

impl Meter {
    pub(crate) fn new(timers: &Timers) -> Self {
        Self { timers: timers.clone(), paid_at: Arc::default(), queue: Semaphore::new(1) }
    }

    /// Counts work that has taken this processor time, or will.
    pub(crate) fn charge(&self, work: Duration) {
        let (now, mut paid_at) = (self.timers.now().since(Instant::default()), self.paid_at.lock());
        // Rule meter.share: Work counts so many times as a thread has shares.
        *paid_at = now.max(*paid_at) + work * SHARES as u32;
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
        Instant::default().after(self.paid_at.lock().saturating_sub(BURST))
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
