//! The clock of embassy-time, on a computer that may be suspended.
//!
//! The driver that embassy-time has for `std` stands still during a suspension. The holder of a lock would
//! then rely on a lease that has expired for all other voters.

use embassy_time_driver::Driver;
use embassy_time_queue_utils::Queue;
use quorate_gateway::Clock;
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::Waker;
use std::time::Duration;

embassy_time_driver::time_driver_impl!(static DRIVER: Time = Time {
    timers: OnceLock::new(),
    scheduled: Condvar::new(),
});

/// Gives the process another clock than [`Clock::system`], for a test.
///
/// # Panics
/// The process has already read the time.
pub fn replace_clock(clock: Clock) {
    assert!(DRIVER.timers.set(Timers::start(clock)).is_ok(), "the clock is already running");
}

struct Time {
    timers: OnceLock<Mutex<Timers>>,
    /// Wakes the thread of the timers when their earliest deadline changes.
    scheduled: Condvar,
}

impl Driver for Time {
    fn now(&self) -> u64 {
        self.lock().now_micros()
    }

    fn schedule_wake(&self, at_micros: u64, waker: &Waker) {
        let has_changed = self.lock().queue.schedule_wake(at_micros, waker);
        if has_changed {
            self.scheduled.notify_one();
        }
    }
}

impl Time {
    fn wake_tasks(&self) -> ! {
        let mut timers = self.timers.wait().lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            let now = timers.now_micros();
            let deadline = timers.queue.next_expiration(now);

            // This timeout stands still during a suspension, so a long wait is cut into short ones.
            let wait = Duration::from_micros(deadline - now).min(timers.clock.longest_wait);
            timers = self.scheduled.wait_timeout(timers, wait).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Timers> {
        let timers = self.timers.get_or_init(|| Timers::start(Clock::system()));
        timers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Timers {
    clock: Clock,
    /// The first reading of the clock. The time of embassy-time begins at zero.
    origin_micros: u64,
    queue: Queue,
}

impl Timers {
    fn start(mut clock: Clock) -> Mutex<Self> {
        std::thread::spawn(|| DRIVER.wake_tasks());
        let origin_micros = (clock.now)().as_micros();
        Mutex::new(Self { clock, origin_micros, queue: Queue::new() })
    }

    fn now_micros(&mut self) -> u64 {
        (self.clock.now)().as_micros() - self.origin_micros
    }
}
