//! The task of a node, which decides when the event loop takes its turns.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use quorate_node::{Drivable, EventLoop, Io};
use tokio::task::{JoinSet, coop, yield_now};
use tokio::time::Instant;

use super::gathering::Gathering;
use super::in_place::Job;
use super::io::TokioIo;

/// In a test with a paused clock, the longest real time for which the clock is kept from advancing while the
/// node's threads are busy. A sync on a busy disk takes seconds.
const MAX_HOLD: Duration = Duration::from_secs(5);

pub(super) type TokioEventLoop<N> = Box<EventLoop<N, TokioIo>>;

/// Holds an event loop, so that another thread can take it between two turns.
pub(super) struct Slot<N: Drivable>(Mutex<Option<TokioEventLoop<N>>>);

/// Stops the node in its slot when it is dropped, as with the tasks of a runtime.
pub(super) struct Owner<N: Drivable>(pub(super) Arc<Slot<N>>);

impl<N: Drivable> Slot<N> {
    pub(super) fn new(event_loop: TokioEventLoop<N>) -> Arc<Self> {
        Arc::new(Self(Mutex::new(Some(event_loop))))
    }

    /// Takes the event loop, and so ends the task that has polled it.
    pub(super) fn take(&self) -> Option<TokioEventLoop<N>> {
        let mut event_loop = self.lock().take()?;
        event_loop.io_mut().waker.wake_task();
        Some(event_loop)
    }

    /// Returns `None` during a turn.
    pub(super) fn try_lock(&self) -> Option<MutexGuard<'_, Option<TokioEventLoop<N>>>> {
        self.0.try_lock().ok()
    }

    fn lock(&self) -> MutexGuard<'_, Option<TokioEventLoop<N>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<N: Drivable> Drop for Owner<N> {
    fn drop(&mut self) {
        self.0.take();
    }
}

/// Polls the event loop until the node has stopped, or has left the slot.
pub(super) async fn run<N: Drivable>(owner: Owner<N>) {
    let mut turns = Turns::default();

    // The turns are exempt from tokio's cooperative budget, because the event loop limits their work itself.
    // With the budget, reads could use it up and starve the writes.
    while let Some(job) = coop::unconstrained(poll_fn(|context| turns.poll(&owner.0, context))).await {
        job.run();
        coop::consume_budget().await;
    }
}

#[derive(Default)]
struct Turns {
    gathering: Gathering,
    clock_holder: Option<JoinSet<()>>,
}

impl Turns {
    /// Takes one turn, or postpones it. Returns a job to run in place, or `None` at the end.
    fn poll<N: Drivable>(&mut self, slot: &Slot<N>, context: &mut Context<'_>) -> Poll<Option<Job>> {
        let mut slot = slot.lock();
        let Some(event_loop) = slot.as_mut() else { return Poll::Ready(None) };
        let waker = event_loop.io_mut().waker.register(context);
        let context = &mut Context::from_waker(&waker);

        let expects_more = self.gathering.observe(event_loop.arrivals(), std::time::Instant::now);
        if expects_more {
            event_loop.io_mut().yield_turn(context);
            return Poll::Pending;
        }

        let began = Instant::now();
        event_loop.io_mut().runnable_since = None;
        let has_stopped = event_loop.poll(context).is_ready();
        if has_stopped {
            *slot = None;
            return Poll::Ready(None);
        }

        // In tests, tokio's clock may be paused, which shows as no time having elapsed. A paused clock jumps
        // to the next timer once all tasks wait, even if a thread or a socket is about to wake one. So a
        // helper task holds the clock while the event loop is busy.
        let ended = Instant::now();
        if !event_loop.is_busy() || ended > began {
            self.clock_holder = None;
        } else if self.clock_holder.is_none() {
            self.clock_holder = Some(JoinSet::from_iter([hold_clock(context.waker().clone())]));
        }

        let io = event_loop.io_mut();
        let Some(job) = io.in_place.take() else { return Poll::Pending };
        io.runnable_since = Some(ended);
        io.waker.forget_task();
        Poll::Ready(Some(job))
    }
}

/// Keeps the runtime busy and wakes the node repeatedly, for up to `MAX_HOLD`, so that a paused clock does
/// not jump. The node cannot do this by waking itself. While another thread is in the middle of waking the
/// node, the node's task is in no run queue, and the runtime appears idle.
async fn hold_clock(node: Waker) {
    let began = std::time::Instant::now();
    while began.elapsed() < MAX_HOLD {
        std::thread::yield_now();
        yield_now().await;
        node.wake_by_ref();
    }
}
