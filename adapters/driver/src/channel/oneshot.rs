//! A channel for one value.

use std::fmt;
use std::time::Duration;

use crate::sync::{Arc, Condvar, Instant, Mutex, lock, wait, wait_timeout};

/// Creates a channel for one value. Each end detects that the other was dropped.
///
/// ```
/// use quorate_driver::oneshot;
///
/// let (sender, receiver) = oneshot();
/// std::thread::spawn(move || sender.send(7));
/// assert_eq!(receiver.wait(), Some(7));
/// ```
pub fn oneshot<T>() -> (OneshotSender<T>, OneshotReceiver<T>) {
    let shared = Arc::new(OneshotChannel {
        state: Mutex::new(OneshotState::Empty { has_waiter: false }),
        filled: Condvar::default(),
    });
    (OneshotSender(Arc::clone(&shared)), OneshotReceiver(shared))
}

/// Sender of a [`oneshot`] channel. Dropping it ends the wait of the receiver.
pub struct OneshotSender<T>(Arc<OneshotChannel<T>>);

/// Receiver of a [`oneshot`] channel.
#[must_use = "dropping the receiver discards the value"]
pub struct OneshotReceiver<T>(Arc<OneshotChannel<T>>);

struct OneshotChannel<T> {
    state: Mutex<OneshotState<T>>,
    filled: Condvar,
}

enum OneshotState<T> {
    /// Waking the receiver costs a system call, so the sender does it only if `has_waiter`.
    Empty {
        has_waiter: bool,
    },
    Full(T),
    /// The sender or the receiver was dropped, or the value was taken.
    Abandoned,
}

impl<T> OneshotSender<T> {
    /// Sends the value and wakes the receiver.
    ///
    /// # Errors
    /// The receiver was dropped. Returns the value.
    pub fn send(self, value: T) -> Result<(), T> {
        self.0.complete(OneshotState::Full(value)).map_err(|returned| match returned {
            OneshotState::Full(value) => value,
            OneshotState::Empty { .. } | OneshotState::Abandoned => {
                unreachable!("`complete` returns its argument")
            }
        })
    }

    /// Returns `true` if the receiver was dropped.
    #[must_use]
    pub fn is_abandoned(&self) -> bool {
        matches!(*lock(&self.0.state), OneshotState::Abandoned)
    }
}

impl<T> OneshotReceiver<T> {
    /// Waits for the value. Returns `None` if the sender was dropped.
    #[must_use]
    pub fn wait(self) -> Option<T> {
        self.wait_until(None).unwrap_or_else(|_| unreachable!("a wait without a deadline does not time out"))
    }

    /// Waits for the value for a limited time. Returns `None` if the sender was dropped.
    ///
    /// # Errors
    /// The timeout expired. Returns the receiver, to wait again.
    pub fn wait_timeout(self, timeout: Duration) -> Result<Option<T>, Self> {
        self.wait_until(Instant::now().checked_add(timeout))
    }

    fn wait_until(self, deadline: Option<Instant>) -> Result<Option<T>, Self> {
        let mut state = lock(&self.0.state);
        // Bounded by the sender, which sends or is dropped, and by the deadline.
        while let OneshotState::Empty { has_waiter } = &mut *state {
            // Rule oneshot.waiting: The receiver marks that it waits, so that the sender wakes it.
            *has_waiter = true;
            state = match deadline.map(|deadline| deadline.saturating_duration_since(Instant::now())) {
                None => wait(&self.0.filled, state),
                Some(Duration::ZERO) => {
                    *has_waiter = false;
                    drop(state);
                    return Err(self);
                }
                Some(left) => wait_timeout(&self.0.filled, state, left),
            };
        }
        match std::mem::replace(&mut *state, OneshotState::Abandoned) {
            OneshotState::Full(value) => Ok(Some(value)),
            OneshotState::Empty { .. } | OneshotState::Abandoned => Ok(None),
        }
    }
}

impl<T> OneshotChannel<T> {
    /// Replaces the empty state and wakes the receiver. Returns `new_state` if the channel is no longer
    /// empty.
    fn complete(&self, new_state: OneshotState<T>) -> Result<(), OneshotState<T>> {
        // Rule oneshot.order: The value is stored before the receiver wakes up.
        let mut state = lock(&self.state);
        // Rule oneshot.once: A value is sent once.
        let OneshotState::Empty { has_waiter } = *state else { return Err(new_state) };
        *state = new_state;
        drop(state);
        // Rule oneshot.wake: A value wakes the receiver.
        if has_waiter {
            self.filled.notify_one();
        }
        Ok(())
    }
}

impl<T> Drop for OneshotSender<T> {
    fn drop(&mut self) {
        // Rule oneshot.sender.dropped: A dropped sender wakes the receiver.
        // Fails if a value was sent or the receiver was dropped.
        let _ = self.0.complete(OneshotState::Abandoned);
    }
}

impl<T> Drop for OneshotReceiver<T> {
    fn drop(&mut self) {
        // Rule oneshot.receiver.dropped: A dropped receiver discards the value.
        let state = std::mem::replace(&mut *lock(&self.0.state), OneshotState::Abandoned);
        drop(state);
    }
}

impl<T> fmt::Debug for OneshotSender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OneshotSender")
    }
}

impl<T> fmt::Debug for OneshotReceiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OneshotReceiver")
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn each_end_detects_that_the_other_dropped() {
        let (sender, receiver) = oneshot::<u64>();
        assert!(!sender.is_abandoned());
        drop(receiver);
        assert!(sender.is_abandoned());
        assert_eq!(sender.send(1), Err(1));
        let (sender, receiver) = oneshot::<u64>();
        drop(sender);
        assert_eq!(receiver.wait(), None);
    }

    #[test]
    fn timed_out_wait_can_be_resumed() {
        let (sender, receiver) = oneshot();
        let receiver = receiver.wait_timeout(Duration::from_millis(1)).expect_err("no value was sent");
        sender.send(7).expect("the receiver exists");
        assert_eq!(receiver.wait_timeout(Duration::ZERO).ok(), Some(Some(7)));
    }
}
