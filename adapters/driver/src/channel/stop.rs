//! A signal with a reason, for any number of waiting threads.

use std::time::Duration;

use crate::sync::{Condvar, Instant, Mutex, lock, wait, wait_timeout};

/// A signal that is set once, with a reason, and wakes all waiting threads.
///
/// ```
/// use quorate_driver::StopSignal;
///
/// let signal = StopSignal::default();
/// assert!(signal.set("first"));
/// assert!(!signal.set("second"));
/// assert_eq!(signal.wait(), "first");
/// ```
#[derive(Debug)]
pub struct StopSignal<T> {
    reason: Mutex<Option<T>>,
    changed: Condvar,
}

impl<T> Default for StopSignal<T> {
    fn default() -> Self {
        Self { reason: Mutex::new(None), changed: Condvar::default() }
    }
}

impl<T: Clone> StopSignal<T> {
    /// Sets the signal. Returns `false` and drops `reason` if it was already set.
    pub fn set(&self, reason: T) -> bool {
        // Rule stop.order: The reason is stored before waiting threads wake up.
        let mut current = lock(&self.reason);
        // Rule stop.first: The first reason counts.
        if current.is_some() {
            return false;
        }
        *current = Some(reason);
        drop(current);
        // Rule stop.wake: A stop signal wakes all waiting threads.
        self.changed.notify_all();
        true
    }

    /// Returns the reason if the signal is set.
    #[must_use]
    pub fn reason(&self) -> Option<T> {
        lock(&self.reason).clone()
    }

    /// Waits for the signal.
    pub fn wait(&self) -> T {
        let mut reason = lock(&self.reason);
        // Bounded by the signal.
        loop {
            match &*reason {
                Some(reason) => return reason.clone(),
                None => reason = wait(&self.changed, reason),
            }
        }
    }

    /// Waits for the signal for a limited time. Returns `None` if the timeout expired.
    pub fn wait_timeout(&self, timeout: Duration) -> Option<T> {
        let deadline = Instant::now().checked_add(timeout);
        let mut reason = lock(&self.reason);
        // Bounded by the signal and the timeout.
        loop {
            let left =
                deadline.map_or(timeout, |deadline| deadline.saturating_duration_since(Instant::now()));
            if reason.is_some() || left.is_zero() {
                return reason.clone();
            }
            reason = wait_timeout(&self.changed, reason, left);
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn wait_ends_on_signal_or_timeout() {
        let signal = StopSignal::default();
        assert_eq!(signal.wait_timeout(Duration::from_millis(1)), None);
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| signal.wait_timeout(Duration::MAX));
            assert!(signal.set(1));
            assert_eq!(waiting.join().expect("no panic"), Some(1));
        });
        assert_eq!((signal.set(2), signal.reason()), (false, Some(1)));
    }
}
