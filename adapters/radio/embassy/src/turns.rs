//! Lets tasks take turns, in the order in which they have asked.
//!
//! The primitives of embassy-sync do not fit. Its mutex has one waker, so two waiting tasks wake each other
//! endlessly, and a busy task starves the others. Its fair semaphore loses a wake-up if the first waiter is
//! cancelled.

use core::future::poll_fn;
use core::task::{Poll, Waker};
use embassy_sync::blocking_mutex::CriticalSectionMutex;
use embassy_time::{Duration, Timer};

/// The capacity of the wait queue.
const MAX_WAITERS: usize = 8;
/// A task that finds the queue full retries at this interval.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A fair mutex without data.
pub(crate) struct Turns(CriticalSectionMutex<WaitQueue>);

struct WaitQueue {
    last_number: u32,
    /// The first entry holds the mutex, and the others wait in order.
    waiters: heapless::Vec<Waiter, MAX_WAITERS>,
}

struct Waiter {
    number: u32,
    waker: Option<Waker>,
}

/// An entry in the wait queue. Dropping it removes the entry, and wakes the first remaining waiter.
pub(crate) struct Turn<'t> {
    turns: &'t Turns,
    /// Differs from the numbers of all recent turns.
    number: u32,
}

impl Turns {
    pub(crate) const fn new() -> Self {
        let queue = WaitQueue { last_number: 0, waiters: heapless::Vec::new() };
        Self(CriticalSectionMutex::new(queue))
    }

    /// Waits until all earlier turns have ended.
    pub(crate) async fn take(&self) -> Turn<'_> {
        let turn = loop {
            match self.with_queue(WaitQueue::enter) {
                Some(number) => break Turn { turns: self, number },
                None => Timer::after(RETRY_INTERVAL).await,
            }
        };

        poll_fn(|context| self.with_queue(|queue| queue.poll(turn.number, context.waker()))).await;
        turn
    }

    /// Returns true if no task has a turn or waits for one.
    pub(crate) fn is_free(&self) -> bool {
        self.with_queue(|queue| queue.waiters.is_empty())
    }

    fn with_queue<T>(&self, access: impl FnOnce(&mut WaitQueue) -> T) -> T {
        self.0.lock(access)
    }
}

impl WaitQueue {
    /// Appends a waiter, and returns its number. Returns `None` if the queue is full.
    fn enter(&mut self) -> Option<u32> {
        self.last_number = self.last_number.wrapping_add(1);
        self.waiters.push(Waiter { number: self.last_number, waker: None }).ok()?;
        Some(self.last_number)
    }

    /// Returns `Ready` if the waiter with this number is first in the queue. Otherwise stores its waker.
    fn poll(&mut self, number: u32, waker: &Waker) -> Poll<()> {
        // The waiter is in the queue, so it is the first if it is not among the others.
        let Some(waiter) = self.waiters.iter_mut().skip(1).find(|waiter| waiter.number == number) else {
            return Poll::Ready(());
        };
        waiter.waker = Some(waker.clone());
        Poll::Pending
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let next = self.turns.with_queue(|queue| {
            let position = queue.waiters.iter().position(|waiter| waiter.number == self.number)?;
            queue.waiters.remove(position);
            queue.waiters.first_mut()?.waker.take()
        });
        if let Some(waker) = next {
            waker.wake();
        }
    }
}
