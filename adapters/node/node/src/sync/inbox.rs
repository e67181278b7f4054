//! The only channel from other threads to an event loop.

use std::collections::VecDeque;
use std::task::Waker;

use super::monitor::Monitor;
use super::{Mutex, enter};

/// A request looks for a run among this many of the latest requests, so that callers of different kinds do
/// not end each other's runs.
const MAX_OPEN_RUNS: usize = 4;

/// A queue of requests `R` and of other inputs `I`. Requests wait while the node is busy, and other inputs
/// never wait. Each item is either taken by the event loop, or returned to its sender.
///
/// Only the requests have a limit here. The other inputs are limited by their sources: each is the result of
/// a job, or belongs to a caller.
#[derive(derive_more::Debug)]
#[debug("Inbox({} of {})", enter(&self.queues).request_count, self.capacity)]
pub struct Inbox<I, R> {
    queues: Mutex<Queues<I, R>>,
    capacity: usize,
    /// Wakes the senders that wait for space in a full inbox.
    space: Monitor<()>,
}

/// A request that may share an `R` with those that arrive in the same turn of the event loop.
pub(crate) trait Joinable<R>: Sized {
    /// Returns true if `earlier` is of the same kind, so that this request has to stay behind it.
    fn follows(&self, earlier: &R) -> bool;

    /// Adds this request to the one that it follows. Returns it if it does not fit.
    fn join(self, earlier: &mut R) -> Result<(), Self>;

    /// Starts a run with this request.
    fn alone(self) -> R;
}

struct Queues<I, R> {
    inputs: Vec<I>,
    /// Each with the number of requests that share it.
    requests: VecDeque<(R, usize)>,
    request_count: usize,
    /// The number of requests and wake-ups since the event loop has last taken its items.
    arrivals: usize,
    /// The waker of the event loop. The first sender takes the waker, so that later senders skip the system
    /// call of waking the event loop again.
    waker: Option<Waker>,
    is_closed: bool,
}

impl<I, R> Queues<I, R> {
    const fn empty() -> Self {
        Self {
            inputs: Vec::new(),
            requests: VecDeque::new(),
            request_count: 0,
            arrivals: 0,
            waker: None,
            is_closed: false,
        }
    }

    fn join(&mut self, request: impl Joinable<R>) {
        let mut latest = self.requests.iter_mut().rev().take(MAX_OPEN_RUNS);
        let Some((run, count)) = latest.find(|(earlier, _)| request.follows(earlier)) else {
            return self.requests.push_back((request.alone(), 1));
        };
        match request.join(run) {
            Ok(()) => *count += 1,
            Err(request) => self.requests.push_back((request.alone(), 1)),
        }
    }
}

impl<I, R> Inbox<I, R> {
    /// Creates an inbox that holds up to `capacity` requests.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self { queues: Mutex::new(Queues::empty()), capacity, space: Monitor::default() }
    }

    /// Makes the event loop take a step.
    pub fn wake(&self) {
        // This fails only if the event loop has ended.
        let _ = self.add((), |_| true, |queues, ()| queues.arrivals += 1);
    }

    /// The number of requests and wake-ups since the last [`take`](Self::take).
    pub fn arrivals(&self) -> usize {
        enter(&self.queues).arrivals
    }

    /// Adds an input, even if the inbox is full of requests, and wakes the event loop.
    ///
    /// # Errors
    /// The inbox is closed.
    pub fn send(&self, input: I) -> Result<(), I> {
        self.add(input, |_| true, |queues, input| queues.inputs.push(input))
    }

    /// Adds a request without waiting.
    ///
    /// # Errors
    /// The inbox is full or closed.
    pub fn try_request(&self, request: R) -> Result<(), R> {
        self.add_request(request, |queues, request| queues.requests.push_back((request, 1)))
    }

    /// As [`try_request`](Self::try_request), for a request that may join a run. It still counts as one
    /// request.
    pub(crate) fn try_join<T: Joinable<R>>(&self, request: T) -> Result<(), T> {
        self.add_request(request, Queues::join)
    }

    fn add_request<T>(&self, request: T, push: impl FnOnce(&mut Queues<I, R>, T)) -> Result<(), T> {
        let has_space = |queues: &Queues<I, R>| queues.request_count < self.capacity;
        self.add(request, has_space, |queues, request| {
            push(queues, request);
            queues.request_count += 1;
            queues.arrivals += 1;
        })
    }

    /// Adds a request, and waits while the inbox is full.
    ///
    /// # Errors
    /// The inbox is closed.
    pub async fn request(&self, request: R) -> Result<(), R> {
        let Err(request) = self.try_request(request) else { return Ok(()) };

        // `try_again` runs whenever space may have become free. It returns `None` to keep waiting, after it
        // has put the request back into `unsent`.
        let mut unsent = Some(request);
        let try_again = |(): &mut ()| {
            let request = unsent.take()?;
            match self.try_request(request) {
                Err(request) if !self.is_closed() => {
                    unsent = Some(request);
                    None
                }
                result => Some(result),
            }
        };
        self.space.until(try_again).await
    }

    /// Adds an item with `push`, and wakes the event loop. Returns the item if the inbox is closed, or if
    /// `has_space` returns false.
    fn add<T>(
        &self,
        item: T,
        has_space: impl FnOnce(&Queues<I, R>) -> bool,
        push: impl FnOnce(&mut Queues<I, R>, T),
    ) -> Result<(), T> {
        let mut queues = enter(&self.queues);
        // After the inbox is closed, no event loop would take the item, so its sender would wait forever.
        if queues.is_closed || !has_space(&queues) {
            return Err(item);
        }

        push(&mut queues, item);
        let waker = queues.waker.take();
        drop(queues);

        if let Some(waker) = waker {
            waker.wake();
        }
        Ok(())
    }

    /// Moves all inputs and up to `limit` requests into the given vectors, and the rest of the last run. The
    /// next item that arrives wakes `waker`. Returns true if requests are left.
    pub fn take(&self, waker: &Waker, inputs: &mut Vec<I>, requests: &mut Vec<R>, limit: usize) -> bool {
        let mut queues = enter(&self.queues);
        let queued_requests = queues.request_count;
        inputs.append(&mut queues.inputs);
        while queued_requests - queues.request_count < limit
            && let Some((request, count)) = queues.requests.pop_front()
        {
            requests.push(request);
            queues.request_count -= count;
        }
        let has_requests_left = queues.request_count > 0;
        queues.arrivals = 0;

        let is_registered = queues.waker.as_ref().is_some_and(|registered| registered.will_wake(waker));
        if !is_registered {
            queues.waker = Some(waker.clone());
        }
        drop(queues);

        // Taking requests from a full inbox wakes the senders.
        if queued_requests >= self.capacity && limit > 0 {
            self.space.update(|()| ());
        }
        has_requests_left
    }

    /// Refuses all further items. Returns the items that the event loop has not taken.
    pub fn close(&self) -> (Vec<I>, VecDeque<R>) {
        let closed = Queues { is_closed: true, ..Queues::empty() };
        let Queues { inputs, requests, .. } = std::mem::replace(&mut *enter(&self.queues), closed);

        // Closing the inbox wakes the senders.
        self.space.update(|()| ());
        (inputs, requests.into_iter().map(|(request, _)| request).collect())
    }

    /// Returns true once the event loop has ended.
    pub fn is_closed(&self) -> bool {
        enter(&self.queues).is_closed
    }
}
