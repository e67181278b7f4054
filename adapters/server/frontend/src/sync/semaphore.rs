//! A fair semaphore whose number of permits can change.

use super::Mutex;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

/// Permits, which tasks get in the order of their arrival. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Semaphore {
    state: Arc<Mutex<State>>,
    /// The semaphore of which this one is a [share](Self::share).
    whole: Option<Arc<Self>>,
}

#[derive(Debug, Default)]
struct State {
    capacity: usize,
    used: usize,
    /// The waiting tasks, by arrival number. Each belongs to a connection, which bounds the queue.
    queue: BTreeMap<u64, Waker>,
    arrivals: u64,
}

impl State {
    /// Returns true if `count` permits are free. Also returns true if no permit is in use, so that a task
    /// that needs more permits than exist runs alone.
    const fn has_capacity(&self, count: usize) -> bool {
        self.used == 0 || self.used + count <= self.capacity
    }

    fn wake_first(&self) {
        if let Some(first) = self.queue.values().next() {
            first.wake_by_ref();
        }
    }
}

impl Semaphore {
    pub(crate) fn new(capacity: usize) -> Self {
        Self { state: Arc::new(Mutex::new(State { capacity, ..State::default() })), whole: None }
    }

    /// Returns a semaphore that can hold at most `capacity` of this one's permits. The tasks of a share queue
    /// behind each other first, so only few of them are ever ahead of a task from outside the share.
    pub(crate) fn share(&self, capacity: usize) -> Self {
        Self { whole: Some(self.clone().into()), ..Self::new(capacity) }
    }

    /// Takes permits, unless that would have to wait.
    pub(crate) fn try_acquire(&self, count: usize) -> Option<Permit> {
        let own = self.try_acquire_own(count)?;
        let Some(whole) = &self.whole else { return Some(own) };
        Some(whole.try_acquire_own(count)?.with_share(own))
    }

    /// Waits for permits.
    pub(crate) async fn acquire(&self, count: usize) -> Permit {
        let own = self.acquire_own(count).await;
        let Some(whole) = &self.whole else { return own };
        whole.acquire_own(count).await.with_share(own)
    }

    fn try_acquire_own(&self, count: usize) -> Option<Permit> {
        let mut state = self.state.lock();
        if !state.queue.is_empty() || !state.has_capacity(count) {
            return None;
        }
        Some(self.take(&mut state, count))
    }

    async fn acquire_own(&self, count: usize) -> Permit {
        if let Some(permit) = self.try_acquire_own(count) {
            return permit;
        }

        let entry = {
            let mut state = self.state.lock();
            state.arrivals += 1;
            QueueEntry { semaphore: self, arrival: state.arrivals }
        };
        let turn = poll_fn(|context| {
            let mut state = self.state.lock();
            state.queue.insert(entry.arrival, context.waker().clone());

            let is_first = state.queue.keys().next() == Some(&entry.arrival);
            if is_first && state.has_capacity(count) {
                Poll::Ready(self.take(&mut state, count))
            } else {
                Poll::Pending
            }
        });
        turn.await
    }

    /// Returns true if no permit is taken or awaited.
    pub(crate) fn is_unused(&self) -> bool {
        let state = self.state.lock();
        state.used == 0 && state.queue.is_empty()
    }

    fn take(&self, state: &mut State, count: usize) -> Permit {
        state.used += count;
        Permit { state: Arc::clone(&self.state), share: None, count, capacity_at_acquire: state.capacity }
    }
}

/// A task's entry in the queue. Dropping the entry wakes the next task.
struct QueueEntry<'s> {
    semaphore: &'s Semaphore,
    arrival: u64,
}

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        let mut state = self.semaphore.state.lock();
        state.queue.remove(&self.arrival);
        state.wake_first();
    }
}

/// One or more permits, which are released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    state: Arc<Mutex<State>>,
    share: Option<Box<Self>>,
    pub(crate) count: usize,
    /// The capacity of the semaphore when the permits were acquired.
    pub(crate) capacity_at_acquire: usize,
}

impl Permit {
    fn with_share(mut self, share: Self) -> Self {
        self.share = Some(share.into());
        self
    }

    /// Changes the capacity of the semaphore, and releases the permits.
    pub(crate) fn release(self, resize: impl FnOnce(usize) -> usize) {
        let mut state = self.state.lock();
        state.capacity = resize(state.capacity);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        state.used -= self.count;
        state.wake_first();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn tasks_beyond_their_share_do_not_queue_ahead_of_others() {
        let whole = Semaphore::new(2);
        let share = whole.share(1);
        let first = share.try_acquire(1);
        let mut second = share.acquire(1).boxed();
        assert!((&mut second).now_or_never().is_none());

        let other = whole.try_acquire(1);
        assert!(other.is_some() && whole.try_acquire(1).is_none());

        drop(first);
        assert!(second.now_or_never().is_some());
    }

    #[test]
    fn small_request_does_not_overtake_a_large_one() {
        let semaphore = Semaphore::new(2);
        let first = semaphore.try_acquire(1).expect("all permits are free");
        let mut large = semaphore.acquire(5).boxed();
        let mut small = semaphore.acquire(1).boxed();
        assert!((&mut large).now_or_never().is_none() && (&mut small).now_or_never().is_none());

        drop(first);
        assert!((&mut small).now_or_never().is_none());
        let large = large.now_or_never().expect("it runs alone");
        assert!((&mut small).now_or_never().is_none());

        drop(large);
        assert!(small.now_or_never().is_some() && semaphore.is_unused());
    }
}
