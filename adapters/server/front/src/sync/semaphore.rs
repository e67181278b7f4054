//! A fair semaphore whose number of permits can change.

use super::Mutex;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

/// Permits, which tasks get in the order of their arrival. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Semaphore(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    capacity: usize,
    used: usize,
    /// By the number of their arrival. Each belongs to a connection, so there is a limit.
    queue: BTreeMap<u64, Waker>,
    arrivals: u64,
}

impl State {
    /// A task that needs more permits than exist runs alone.
    const fn has_room(&self, count: usize) -> bool {
        self.used == 0 || self.used + count <= self.capacity
    }

    fn wake_first(&self) {
        self.queue.values().take(1).for_each(Waker::wake_by_ref);
    }
}

impl Semaphore {
    pub(crate) fn new(capacity: usize) -> Self {
        Self(Arc::new(Mutex::new(State { capacity, ..State::default() })))
    }

    /// Takes permits, unless that would have to wait.
    pub(crate) fn try_acquire(&self, count: usize) -> Option<Permit> {
        let mut state = self.0.lock();
        (state.queue.is_empty() && state.has_room(count)).then(|| self.take(&mut state, count))
    }

    /// Waits for permits.
    pub(crate) async fn acquire(&self, count: usize) -> Permit {
        if let Some(permit) = self.try_acquire(count) {
            return permit;
        }
        let place = {
            let mut state = self.0.lock();
            state.arrivals += 1;
            Place(self, state.arrivals)
        };
        let turn = poll_fn(|context| {
            let mut state = self.0.lock();
            state.queue.insert(place.1, context.waker().clone());
            let is_first = state.queue.keys().next() == Some(&place.1);
            if is_first && state.has_room(count) {
                Poll::Ready(self.take(&mut state, count))
            } else {
                Poll::Pending
            }
        });
        turn.await
    }

    /// Returns true if no permit is taken or awaited.
    pub(crate) fn is_unused(&self) -> bool {
        let state = self.0.lock();
        state.used == 0 && state.queue.is_empty()
    }

    fn take(&self, state: &mut State, count: usize) -> Permit {
        state.used += count;
        Permit { semaphore: self.clone(), count, capacity_then: state.capacity }
    }
}

/// A place in the queue.
struct Place<'s>(&'s Semaphore, u64);

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        state.queue.remove(&self.1);
        state.wake_first();
    }
}

/// Permits that return when this is dropped.
#[derive(Debug)]
pub(crate) struct Permit {
    semaphore: Semaphore,
    pub(crate) count: usize,
    /// The capacity of the semaphore when they were taken.
    pub(crate) capacity_then: usize,
}

impl Permit {
    /// Returns the permits, and changes the capacity of the semaphore.
    pub(crate) fn release(self, resize: impl FnOnce(usize) -> usize) {
        let mut state = self.semaphore.0.lock();
        state.capacity = resize(state.capacity);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.semaphore.0.lock();
        state.used -= self.count;
        state.wake_first();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn small_request_does_not_overtake_a_large_one() {
        let semaphore = Semaphore::new(2);
        let first = semaphore.try_acquire(1).expect("there is room");
        let (mut large, mut small) = (semaphore.acquire(5).boxed(), semaphore.acquire(1).boxed());
        assert!((&mut large).now_or_never().is_none() && (&mut small).now_or_never().is_none());

        drop(first);
        assert!((&mut small).now_or_never().is_none());
        let large = large.now_or_never().expect("it runs alone");
        assert!((&mut small).now_or_never().is_none());
        drop(large);
        assert!(small.now_or_never().is_some() && semaphore.is_unused());
    }
}
