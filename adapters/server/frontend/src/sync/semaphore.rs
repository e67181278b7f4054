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
        Self { state: Arc::new(Mutex::new(State { capacity, ..State::default() })), whole: None }
    }

    /// A semaphore that has at most `capacity` of these permits. Its tasks queue behind each other first, so
    /// few of them are ever ahead of another task.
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
        (state.queue.is_empty() && state.has_room(count)).then(|| self.take(&mut state, count))
    }

    async fn acquire_own(&self, count: usize) -> Permit {
        if let Some(permit) = self.try_acquire_own(count) {
            return permit;
        }
        let place = {
            let mut state = self.state.lock();
            state.arrivals += 1;
            Place(self, state.arrivals)
        };
        let turn = poll_fn(|context| {
            let mut state = self.state.lock();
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
        let state = self.state.lock();
        state.used == 0 && state.queue.is_empty()
    }

    fn take(&self, state: &mut State, count: usize) -> Permit {
        state.used += count;
        Permit { state: Arc::clone(&self.state), share: None, count, capacity_then: state.capacity }
    }
}

/// A place in the queue, by the number of its arrival. Dropping it wakes the next task.
struct Place<'s>(&'s Semaphore, u64);

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.queue.remove(&self.1);
        state.wake_first();
    }
}

/// Permits that return when this is dropped.
#[derive(Debug)]
pub(crate) struct Permit {
    state: Arc<Mutex<State>>,
    share: Option<Box<Self>>,
    pub(crate) count: usize,
    /// The capacity of the semaphore when they were taken.
    pub(crate) capacity_then: usize,
}

impl Permit {
    fn with_share(mut self, share: Self) -> Self {
        self.share = Some(share.into());
        self
    }

    /// Returns the permits, and changes the capacity of the semaphore.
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
        let (first, mut second) = (share.try_acquire(1), share.acquire(1).boxed());
        assert!((&mut second).now_or_never().is_none());
        let other = whole.try_acquire(1);
        assert!(other.is_some() && whole.try_acquire(1).is_none());
        drop(first);
        assert!(second.now_or_never().is_some());
    }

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
