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
    /// The parent semaphore, if this semaphore is a [share](Self::share). Each permit is then also acquired
    /// from the parent.
    parent: Option<Arc<Self>>,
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
        Self { state: Arc::new(Mutex::new(State { capacity, ..State::default() })), parent: None }
    }

    /// Returns a child semaphore that can hold at most `capacity` of this semaphore's permits. A task
    /// acquires the child's permits before it queues at the parent. So the child's tasks can put only a few
    /// entries ahead of other tasks in the parent's queue.
    pub(crate) fn share(&self, capacity: usize) -> Self {
        Self { parent: Some(self.clone().into()), ..Self::new(capacity) }
    }

    /// Acquires `count` permits if that is possible without waiting.
    pub(crate) fn try_acquire(&self, count: usize) -> Option<Permit> {
        let permit = self.try_acquire_local(count)?;
        let Some(parent) = &self.parent else { return Some(permit) };
        Some(parent.try_acquire_local(count)?.with_share(permit))
    }

    pub(crate) async fn acquire(&self, count: usize) -> Permit {
        let permit = self.acquire_local(count).await;
        let Some(parent) = &self.parent else { return permit };
        parent.acquire_local(count).await.with_share(permit)
    }

    /// Acquires permits from this semaphore only, not from its parent. Fails if too few are free, or other
    /// tasks are queued.
    fn try_acquire_local(&self, count: usize) -> Option<Permit> {
        let mut state = self.state.lock();
        if !state.queue.is_empty() || !state.has_capacity(count) {
            return None;
        }
        Some(self.take(&mut state, count))
    }

    /// Waits in arrival order for permits of this semaphore only, not of its parent.
    async fn acquire_local(&self, count: usize) -> Permit {
        if let Some(permit) = self.try_acquire_local(count) {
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
