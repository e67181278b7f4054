//! The memory for the large buffers of all connections, counted in bytes.
//!
//! A connection waits for space before it takes on bytes that it could refuse. It counts all other bytes at
//! once, even beyond the capacity. While a budget is full, the connection whose client has made no progress
//! for the longest time gives way.

use crate::node::{REQUEST_TIMEOUT, SHARES};
use crate::sync::{Semaphore, Sleep, Timers};
use futures_util::future::{BoxFuture, FutureExt, select_all};
use futures_util::task::AtomicWaker;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// A client has stalled if it has moved no bytes for this time. The time is shorter than
/// [`REQUEST_TIMEOUT`], so a request outlasts the stalled clients for which it waits.
pub(super) const STALL_TIME: Duration = Duration::from_secs(3);

/// The bytes of one kind of buffer: those of the whole server, or a tenant's share of them.
#[derive(Debug)]
pub(super) struct Budget {
    capacity_bytes: usize,
    used_bytes: AtomicUsize,
    /// The number of connections that hold bytes, or wait for them.
    users: AtomicUsize,
    /// The connections that wait for space.
    waiting: Queue,
    /// The connections that hold bytes and wait for their clients.
    stalled: Queue,
    /// The budget of which this one is a share.
    whole: Option<Arc<Self>>,
}

impl Budget {
    pub(super) fn new(capacity_bytes: usize, whole: Option<Arc<Self>>) -> Arc<Self> {
        Arc::new(Self {
            capacity_bytes,
            used_bytes: AtomicUsize::new(0),
            users: AtomicUsize::new(0),
            waiting: Queue::new(),
            stalled: Queue::new(),
            whole,
        })
    }

    /// Creates the share of a tenant. Its bytes count against this budget too.
    pub(super) fn share(self: &Arc<Self>) -> Arc<Self> {
        Self::new(self.capacity_bytes / SHARES, Some(Arc::clone(self)))
    }

    pub(super) fn is_full(&self) -> bool {
        self.levels().any(|level| level.fill() >= 1)
    }

    /// Returns true if twice the capacity is in use.
    pub(super) fn is_overdrawn(&self) -> bool {
        self.levels().any(|level| level.fill() >= 2)
    }

    /// Waits, in the order of arrival, until the budget is not full.
    pub(super) async fn space(self: Arc<Self>) {
        let _user = Reservation::new(&self, 0);
        let mut turns = Vec::new();
        for level in self.levels() {
            turns.push(level.waiting.turn.acquire(1).await);
            level.waiting.until(|| level.fill() == 0).await;
        }
    }

    /// Waits until the calling connection has to give way to the other users of this level. Connections call
    /// this when their clients stop, so the first in the queue has stalled longest.
    async fn shortage(&self, stall: Sleep) {
        let _turn = self.stalled.turn.acquire(1).await;
        stall.await;
        self.stalled.until(|| self.fill() >= 1 && self.users.load(Ordering::Relaxed) > 1).await;
    }

    /// This budget, followed by the whole if this one is a share.
    fn levels(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.whole.as_deref())
    }

    /// How many times the capacity of this level is in use.
    fn fill(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed) / self.capacity_bytes
    }
}

/// Connections in the order of their arrival. Only the first one watches the budget.
#[derive(Debug)]
struct Queue {
    turn: Semaphore,
    first: AtomicWaker,
}

impl Queue {
    fn new() -> Self {
        Self { turn: Semaphore::new(1), first: AtomicWaker::new() }
    }

    /// Waits for a condition on the budget. The caller must hold the turn.
    async fn until(&self, condition: impl Fn() -> bool) {
        poll_fn(|context| {
            self.first.register(context.waker());
            if condition() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

/// Bytes that count against a budget until this value is dropped.
struct Reservation {
    budget: Arc<Budget>,
    bytes: usize,
}

impl Reservation {
    fn new(budget: &Arc<Budget>, bytes: usize) -> Self {
        for level in budget.levels() {
            level.used_bytes.fetch_add(bytes, Ordering::Relaxed);
            level.users.fetch_add(1, Ordering::Relaxed);
            level.stalled.first.wake();
        }
        Self { budget: Arc::clone(budget), bytes }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        for level in self.budget.levels() {
            level.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
            level.users.fetch_sub(1, Ordering::Relaxed);
            level.waiting.first.wake();
        }
    }
}

/// One connection's use of a budget.
#[derive(Default)]
pub(super) struct Claim {
    reservation: Option<Reservation>,
    space: Option<BoxFuture<'static, Option<()>>>,
    shortage: Option<BoxFuture<'static, ()>>,
}

impl Claim {
    pub(super) fn bytes(&self) -> usize {
        self.reservation.as_ref().map_or(0, |reservation| reservation.bytes)
    }

    /// Sets the number of bytes that the connection holds, even if the budget is full.
    pub(super) fn hold(&mut self, budget: &Arc<Budget>, bytes: usize) {
        self.reservation.take_if(|reservation| reservation.bytes != bytes);
        self.reservation.get_or_insert_with(|| Reservation::new(budget, bytes));
    }

    /// Returns false if the connection has held nothing.
    pub(super) fn release(&mut self) -> bool {
        self.shortage = None;
        self.reservation.take().is_some()
    }

    /// Waits for space. Returns false after [`REQUEST_TIMEOUT`]. The connection must keep polling, or else
    /// [stop waiting](Self::stop_waiting), because others queue behind it.
    pub(super) fn poll_space(
        &mut self,
        budget: &Arc<Budget>,
        timers: &Timers,
        context: &mut Context<'_>,
    ) -> Poll<bool> {
        let space = self.space.get_or_insert_with(|| {
            let timers = timers.clone();
            let space = Arc::clone(budget).space();
            async move { timers.timeout(REQUEST_TIMEOUT, space).await }.boxed()
        });
        let has_space = ready!(space.poll_unpin(context)).is_some();
        self.stop_waiting();
        Poll::Ready(has_space)
    }

    pub(super) fn stop_waiting(&mut self) {
        self.space = None;
    }

    /// Notes that the client has made progress.
    pub(super) fn on_progress(&mut self) {
        self.shortage = None;
    }

    /// Returns true if the connection has to free its bytes, because others need them. `awaits_client` is
    /// true if only the client can free them.
    pub(super) fn must_give_way(
        &mut self,
        awaits_client: bool,
        timers: &Timers,
        context: &mut Context<'_>,
    ) -> bool {
        let Some(held) = self.reservation.as_ref().filter(|held| awaits_client && held.bytes > 0) else {
            self.shortage = None;
            return false;
        };

        let shortage = self.shortage.get_or_insert_with(|| {
            let budget = Arc::clone(&held.budget);
            let timers = timers.clone();
            async move {
                select_all(budget.levels().map(|level| level.shortage(timers.sleep(STALL_TIME)).boxed()))
                    .await;
            }
            .boxed()
        });
        shortage.poll_unpin(context).is_ready()
    }
}
