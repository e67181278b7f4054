//! The task of a node, which decides when the event loop takes its turns.

use std::future::poll_fn;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use quorate_node::{Drivable, EventLoop, Io};
use tokio::task::{JoinSet, coop, yield_now};
use tokio::time::Instant;

use super::TokioIo;

/// In a test with a paused clock, the longest real time for which the clock is kept from advancing while the
/// node's threads are busy. A sync on a busy disk takes seconds.
const MAX_HOLD: Duration = Duration::from_secs(5);

pub(super) type TokioEventLoop<N> = Box<EventLoop<N, TokioIo>>;

/// Polls the event loop until the node has stopped, or until it moves to another task for a job.
pub(super) async fn run<N: Drivable>(mut event_loop: TokioEventLoop<N>) {
    let mut clock_holder = None;

    let next_job = poll_fn(|context| {
        let waker = event_loop.io_mut().waker.register(context);
        let context = &mut Context::from_waker(&waker);

        let arrivals = event_loop.arrivals();
        let expects_more = event_loop.io_mut().gathering.observe(arrivals, std::time::Instant::now);
        if expects_more {
            event_loop.io_mut().yield_turn(context);
            return Poll::Pending;
        }

        let began = Instant::now();
        let has_stopped = event_loop.poll(context).is_ready();
        if has_stopped {
            return Poll::Ready(None);
        }

        // In tests, tokio's clock may be paused, which shows as no time having elapsed. A paused clock jumps
        // to the next timer once all tasks wait, even if a thread or a socket is about to wake one. So a
        // helper task holds the clock while the event loop is busy.
        if !event_loop.is_busy() || !began.elapsed().is_zero() {
            clock_holder = None;
        } else if clock_holder.is_none() {
            clock_holder = Some(JoinSet::from_iter([hold_clock(context.waker().clone())]));
        }

        match event_loop.io_mut().in_place.take() {
            Some(job) => Poll::Ready(Some(job)),
            None => Poll::Pending,
        }
    });

    // The task is exempt from tokio's cooperative budget, because the event loop limits the work of each poll
    // itself. With the budget, reads could use it up and starve the writes.
    if let Some(job) = coop::unconstrained(next_job).await {
        job.spawn(event_loop);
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
