//! A value that futures can wait for.

use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::task::{Poll, Waker};

use super::{Mutex, enter};

/// A value under a mutex, with a condition variable for futures. A future that is dropped leaves nothing in
/// it.
pub struct Monitor<T>(Mutex<State<T>>);

struct State<T> {
    value: T,
    waiters: BTreeMap<u64, Waker>,
    last_waiter: u64,
}

/// The place of a future among the waiters.
struct Waiter<'m, T>(&'m Monitor<T>, Option<u64>);

impl<T> Monitor<T> {
    /// A monitor without waiters.
    pub fn new(value: T) -> Self {
        Self(Mutex::new(State { value, waiters: BTreeMap::new(), last_waiter: 0 }))
    }

    /// Calls a function with the value, under the lock. No waiter is woken.
    pub fn read<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        read(&enter(&self.0).value)
    }

    /// Changes the value, and wakes all waiters in their order.
    pub fn update<R>(&self, update: impl FnOnce(&mut T) -> R) -> R {
        let mut state = enter(&self.0);
        let (result, waiters) = (update(&mut state.value), std::mem::take(&mut state.waiters));
        drop(state);
        // Rule monitor.wake: A change wakes all waiters.
        waiters.into_values().for_each(Waker::wake);
        result
    }

    /// Calls a function now and after each update, until it has a result. The function may change the value,
    /// but that wakes no other waiter.
    pub async fn until<R>(&self, mut check: impl FnMut(&mut T) -> Option<R>) -> R {
        let mut waiter = Waiter(self, None);
        poll_fn(|context| {
            // One lock covers the look and the registration, so no update comes between them.
            let state = &mut *enter(&self.0);
            if let Some(result) = check(&mut state.value) {
                return Poll::Ready(result);
            }
            state.last_waiter += 1;
            state.waiters.insert(*waiter.1.get_or_insert(state.last_waiter), context.waker().clone());
            Poll::Pending
        })
        .await
    }
}

impl<T> Drop for Waiter<'_, T> {
    fn drop(&mut self) {
        // Rule monitor.dropped: A future that is dropped takes its waker back.
        let _waker = self.1.and_then(|place| enter(&self.0.0).waiters.remove(&place));
    }
}

impl<T: Default> Default for Monitor<T> {
    fn default() -> Self {
        Self::new(T::default())
    }
}

impl<T> fmt::Debug for Monitor<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Monitor({} waiting)", enter(&self.0).waiters.len())
    }
}
