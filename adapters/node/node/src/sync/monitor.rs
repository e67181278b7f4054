//! A value that futures can wait for.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::{Poll, Waker};

use super::{Mutex, enter};

/// A value under a mutex, with a condition variable for futures. A future that is dropped removes its waker.
#[derive(derive_more::Debug)]
#[debug("Monitor({} waiting)", enter(&self.0).waiters.len())]
pub struct Monitor<T>(Mutex<State<T>>);

struct State<T> {
    value: T,
    /// The keys rise in the order in which the futures have started to wait.
    waiters: BTreeMap<u64, Waker>,
    last_key: u64,
}

/// The registration of a future among the waiters.
struct Waiter<'m, T> {
    monitor: &'m Monitor<T>,
    /// `None` until the future has to wait for the first time.
    key: Option<u64>,
}

impl<T> Monitor<T> {
    /// A monitor without waiters.
    pub fn new(value: T) -> Self {
        Self(Mutex::new(State { value, waiters: BTreeMap::new(), last_key: 0 }))
    }

    /// Calls a function with the value, under the lock. No waiter is woken.
    pub fn read<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        read(&enter(&self.0).value)
    }

    /// Changes the value in a way for which no future waits.
    pub fn update_quietly(&self, update: impl FnOnce(&mut T)) {
        update(&mut enter(&self.0).value);
    }

    /// Changes the value, and wakes all waiters in the order of their arrival.
    pub fn update<R>(&self, update: impl FnOnce(&mut T) -> R) -> R {
        let mut state = enter(&self.0);
        let result = update(&mut state.value);
        let waiters = std::mem::take(&mut state.waiters);
        drop(state);

        for waker in waiters.into_values() {
            waker.wake();
        }
        result
    }

    /// Calls `check` now and after each update, until it returns a result. `check` may change the value, but
    /// that wakes no other waiter.
    pub async fn until<R>(&self, mut check: impl FnMut(&mut T) -> Option<R>) -> R {
        let mut waiter = Waiter { monitor: self, key: None };
        poll_fn(|context| {
            // One lock covers the check and the registration. An update between the two would wake nobody.
            let state = &mut *enter(&self.0);
            if let Some(result) = check(&mut state.value) {
                return Poll::Ready(result);
            }

            // A future keeps its first key when it is polled again, and so keeps its place in the order of
            // waking.
            state.last_key += 1;
            let key = *waiter.key.get_or_insert(state.last_key);
            state.waiters.insert(key, context.waker().clone());
            Poll::Pending
        })
        .await
    }
}

impl<T> Drop for Waiter<'_, T> {
    fn drop(&mut self) {
        let Some(key) = self.key else { return };

        // The wakers of cancelled futures would otherwise pile up until the next update. The binding keeps
        // the waker alive until the lock is released.
        let _waker = enter(&self.monitor.0).waiters.remove(&key);
    }
}

impl<T: Default> Default for Monitor<T> {
    fn default() -> Self {
        Self::new(T::default())
    }
}
