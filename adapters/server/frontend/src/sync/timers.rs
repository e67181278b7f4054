//! The time as the driver reports it, and the tasks that sleep.

use super::Mutex;
use futures_util::future::{Either, select};
use quorate::Instant;
use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// The readings of the clocks of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Time {
    /// The monotonic clock, which the node's machine uses too.
    pub now: Instant,
    /// The time of day, since 1970.
    pub unix: Duration,
}

/// All timers of a node. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Timers(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    now_micros: AtomicU64,
    unix_micros: AtomicU64,
    state: Mutex<State>,
    driver: Waker,
}

#[derive(Debug, Default)]
struct State {
    /// The sleeping tasks, by wake-up time and a unique number.
    sleeping: BTreeMap<(Instant, u64), Waker>,
    count: u64,
    /// The deadline that was last reported to the driver. An earlier timer has to wake the driver.
    reported: Option<Instant>,
    /// The driver will never report the time again, so every sleep completes at once.
    is_stopped: bool,
}

impl Timers {
    /// `driver` is woken when the [`deadline`](Self::deadline) becomes earlier.
    pub(crate) fn new(driver: Waker) -> Self {
        Self(Arc::new(Shared {
            now_micros: AtomicU64::new(0),
            unix_micros: AtomicU64::new(0),
            state: Mutex::default(),
            driver,
        }))
    }

    pub(crate) fn now(&self) -> Instant {
        Instant::from_micros(self.0.now_micros.load(Ordering::Relaxed))
    }

    /// The time of day, since 1970.
    pub(crate) fn unix(&self) -> Duration {
        Duration::from_micros(self.0.unix_micros.load(Ordering::Relaxed))
    }

    pub(crate) fn unix_millis(&self) -> u64 {
        self.0.unix_micros.load(Ordering::Relaxed) / 1_000
    }

    /// The current time plus `duration`.
    pub(crate) fn after(&self, duration: Duration) -> Instant {
        self.now().after(duration)
    }

    pub(crate) fn set(&self, time: Time) {
        self.0.now_micros.fetch_max(time.now.as_micros(), Ordering::Relaxed);
        self.0.unix_micros.store(u64::try_from(time.unix.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(crate) fn expire(&self) {
        let now = self.now();
        let mut state = self.0.state.lock();
        while let Some(expired) = state.sleeping.first_entry().filter(|first| first.key().0 <= now) {
            expired.remove().wake();
        }
    }

    /// Returns the time of the earliest timer. The driver is woken if an even earlier timer is set
    /// afterwards.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let mut state = self.0.state.lock();
        state.reported = state.sleeping.keys().next().map(|(time, _)| *time);
        state.reported
    }

    /// Ends every sleep, including future ones.
    pub(crate) fn stop(&self) {
        let mut state = self.0.state.lock();
        state.is_stopped = true;
        for waker in std::mem::take(&mut state.sleeping).into_values() {
            waker.wake();
        }
    }

    pub(crate) fn sleep_until(&self, time: Instant) -> Sleep {
        Sleep { timers: self.clone(), until: time, number: None }
    }

    pub(crate) fn sleep(&self, duration: Duration) -> Sleep {
        self.sleep_until(self.after(duration))
    }

    /// Returns the output of a future, or `None` if the future is still pending at `time`.
    pub(crate) async fn timeout_at<F: Future>(&self, time: Instant, future: F) -> Option<F::Output> {
        match select(pin!(future), self.sleep_until(time)).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }

    /// Returns the output of a future, or `None` if the future is still pending after `duration`.
    pub(crate) fn timeout<F: Future>(
        &self,
        duration: Duration,
        future: F,
    ) -> impl Future<Output = Option<F::Output>> {
        self.timeout_at(self.after(duration), future)
    }
}

/// Completes at a point in time.
#[derive(Debug)]
pub(crate) struct Sleep {
    timers: Timers,
    pub(crate) until: Instant,
    number: Option<u64>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let Self { timers, until, number } = self.get_mut();
        let state = &mut *timers.0.state.lock();
        if state.is_stopped || *until <= timers.now() {
            return Poll::Ready(());
        }

        state.count += 1;
        let number = *number.get_or_insert(state.count);
        state.sleeping.insert((*until, number), context.waker().clone());

        // If this timer is earlier than the driver's deadline, wake the driver so that it asks for the new
        // deadline.
        if state.reported.is_none_or(|reported| *until < reported) {
            state.reported = Some(*until);
            timers.0.driver.wake_by_ref();
        }
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            self.timers.0.state.lock().sleeping.remove(&(self.until, number));
        }
    }
}
