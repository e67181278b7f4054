//! Wakes one thread from any other.

use crate::sync::atomic::{AtomicU8, Ordering};
use crate::sync::{Condvar, Instant, Mutex, lock, wait, wait_timeout};

/// No notification is pending, and no thread waits.
const EMPTY: u8 = 0;
/// No notification is pending, and the thread waits.
const WAITING: u8 = 1;
/// A notification is pending.
const NOTIFIED: u8 = 2;

/// Wakes one thread from any other.
///
/// A notification without a waiting thread ends the next wait at once. So a thread that checks for work and
/// then waits misses none, if other threads add the work before they notify.
///
/// ```
/// use quorate_driver::Notify;
///
/// let notify = Notify::default();
/// notify.notify();
/// notify.wait(None); // returns at once
/// ```
#[derive(Debug)]
pub struct Notify {
    state: AtomicU8,
    lock: Mutex<()>,
    notified: Condvar,
}

impl Default for Notify {
    fn default() -> Self {
        Self { state: AtomicU8::new(EMPTY), lock: Mutex::default(), notified: Condvar::default() }
    }
}

impl Notify {
    /// Ends the current wait, or else the next one.
    pub fn notify(&self) {
        // Rule notify.release: The woken thread sees what was written before the notification.
        if self.state.swap(NOTIFIED, Ordering::AcqRel) == WAITING {
            // Rule notify.lock: The lock is free only once the waiting thread is asleep.
            drop(lock(&self.lock));
            // Rule notify.wake: A notification wakes the waiting thread.
            self.notified.notify_one();
        }
    }

    /// Waits for a notification or the deadline. Only one thread may call it.
    pub fn wait(&self, deadline: Option<Instant>) {
        // Rule notify.early: An earlier notification ends a wait at once, which sees what was written before.
        if self.state.swap(EMPTY, Ordering::AcqRel) == NOTIFIED {
            return;
        }
        let mut guard = lock(&self.lock);
        // Rule notify.race: A notification is not lost while the thread begins to wait.
        if self.state.compare_exchange(EMPTY, WAITING, Ordering::AcqRel, Ordering::Acquire).is_ok() {
            // Bounded by the notification and the deadline.
            while self.state.load(Ordering::Acquire) == WAITING {
                guard = match deadline {
                    None => wait(&self.notified, guard),
                    Some(deadline) => {
                        let left = deadline.saturating_duration_since(Instant::now());
                        if left.is_zero() {
                            break;
                        }
                        wait_timeout(&self.notified, guard, left)
                    }
                };
            }
        }
        drop(guard);
        // Rule notify.once: A notification ends one wait, which sees what was written before it.
        self.state.swap(EMPTY, Ordering::AcqRel);
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use std::time::Duration;

    /// Later than any test waits.
    fn in_a_minute() -> Option<Instant> {
        Some(Instant::now() + Duration::from_secs(60))
    }

    #[test]
    fn notification_ends_the_current_or_next_wait() {
        let (notify, start) = (Notify::default(), Instant::now());
        notify.notify();
        notify.notify();
        notify.wait(in_a_minute());
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| notify.wait(in_a_minute()));
            while notify.state.load(Ordering::Acquire) != WAITING && start.elapsed().as_secs() < 50 {
                std::thread::yield_now();
            }
            notify.notify();
            waiting.join().expect("no panic");
        });
        assert!(start.elapsed().as_secs() < 50, "a notification was lost");
    }

    #[test]
    fn wait_times_out_and_notifications_coalesce() {
        let (notify, time) = (Notify::default(), Duration::from_millis(20));
        notify.notify();
        notify.notify();
        notify.wait(in_a_minute());
        let start = Instant::now();
        notify.wait(Some(start + time));
        assert!(start.elapsed() >= time);
    }
}
