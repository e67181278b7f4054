//! The one channel from all threads to a driver.

use std::collections::VecDeque;
use std::fmt;
use std::task::Waker;

use super::monitor::Monitor;
use super::{Mutex, enter};

/// Requests `R`, which wait while the node is busy, and other inputs `I`, which never do. Each is either
/// taken by the driver, or returned to its sender.
///
/// The requests are bounded here. Each other input is the result of a job, or stands for a caller.
pub struct Inbox<I, R> {
    queues: Mutex<Queues<I, R>>,
    capacity: usize,
    room: Monitor<()>,
}

struct Queues<I, R> {
    inputs: Vec<I>,
    requests: VecDeque<R>,
    /// The first sender takes it, since waking a thread costs a system call.
    driver: Option<Waker>,
    is_closed: bool,
}

impl<I, R> Inbox<I, R> {
    /// An inbox for this many requests.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        let queues = Queues { inputs: Vec::new(), requests: VecDeque::new(), driver: None, is_closed: false };
        Self { queues: Mutex::new(queues), capacity, room: Monitor::default() }
    }

    /// Makes the driver take a step.
    pub fn wake(&self) {
        let driver = enter(&self.queues).driver.take();
        driver.into_iter().for_each(Waker::wake);
    }

    /// Adds an input, even if the inbox is full of requests, and wakes the driver.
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
        // Rule inbox.full: A full inbox returns the request.
        let has_room = |queues: &Queues<I, R>| queues.requests.len() < self.capacity;
        self.add(request, has_room, |queues, request| queues.requests.push_back(request))
    }

    /// Adds a request, and waits while the inbox is full.
    ///
    /// # Errors
    /// The inbox is closed.
    pub async fn request(&self, request: R) -> Result<(), R> {
        let Err(request) = self.try_request(request) else { return Ok(()) };
        let mut request = Some(request);
        let try_again = |(): &mut ()| match self.try_request(request.take()?) {
            Err(returned) if !self.is_closed() => request.replace(returned).and(None),
            result => Some(result),
        };
        self.room.until(try_again).await
    }

    fn add<T>(
        &self,
        item: T,
        has_room: impl FnOnce(&Queues<I, R>) -> bool,
        add: impl FnOnce(&mut Queues<I, R>, T),
    ) -> Result<(), T> {
        let mut queues = enter(&self.queues);
        // Rule inbox.closed: A closed inbox returns what it gets.
        if queues.is_closed || !has_room(&queues) {
            return Err(item);
        }
        add(&mut queues, item);
        let driver = queues.driver.take();
        drop(queues);
        // Rule inbox.wake: An input wakes the driver.
        driver.into_iter().for_each(Waker::wake);
        Ok(())
    }

    /// Moves all inputs and up to `limit` requests to the driver, which is woken for the next one. Returns
    /// true if requests are left.
    pub fn take(&self, driver: &Waker, inputs: &mut Vec<I>, requests: &mut Vec<R>, limit: usize) -> bool {
        let mut queues = enter(&self.queues);
        let waiting = queues.requests.len();
        inputs.append(&mut queues.inputs);
        requests.extend(queues.requests.drain(..waiting.min(limit)));
        if !queues.driver.as_ref().is_some_and(|earlier| earlier.will_wake(driver)) {
            queues.driver = Some(driver.clone());
        }
        drop(queues);
        // Rule inbox.room: Room in a full inbox wakes the senders.
        if waiting >= self.capacity && limit > 0 {
            self.room.update(|()| ());
        }
        waiting > limit
    }

    /// Refuses all that follows. Returns what the driver has not taken.
    pub fn close(&self) -> (Vec<I>, VecDeque<R>) {
        let closed = Queues { inputs: Vec::new(), requests: VecDeque::new(), driver: None, is_closed: true };
        let Queues { inputs, requests, .. } = std::mem::replace(&mut *enter(&self.queues), closed);
        // Rule inbox.close.wake: Closing the inbox wakes the senders.
        self.room.update(|()| ());
        (inputs, requests)
    }

    /// Returns true once the driver has ended.
    pub fn is_closed(&self) -> bool {
        enter(&self.queues).is_closed
    }
}

impl<I, R> fmt::Debug for Inbox<I, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Inbox({} of {})", enter(&self.queues).requests.len(), self.capacity)
    }
}
