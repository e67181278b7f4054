//! Limits the transactions that the callers of one node have in progress. Further callers are served first
//! come, first served.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use futures_channel::oneshot;

use crate::sync::lock;

/// A fair semaphore. Clones share their permits.
#[derive(Clone, Debug)]
pub(super) struct Permits(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    taken: usize,
    limit: usize,
    is_closed: bool,
    /// One waiter for each future of a caller, in the order of arrival. Empty while a permit is free.
    waiters: BTreeMap<u64, oneshot::Sender<()>>,
    last_number: u64,
}

/// The right to have one transaction in progress. While its number is among the waiters, it is only a place
/// in the queue.
pub(super) struct Permit {
    permits: Permits,
    number: u64,
}

impl Permits {
    pub(super) fn new(limit: usize) -> Self {
        let state = State { taken: 0, limit, is_closed: false, waiters: BTreeMap::new(), last_number: 0 };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Waits for a permit, behind all earlier callers. Returns `None` once the permits are closed. Dropping
    /// the future passes its turn on, even if that turn has already come.
    pub(super) async fn acquire(&self) -> Option<Permit> {
        let (permit, turn) = self.enqueue();
        if let Some(turn) = turn {
            let _ = turn.await;
        }

        let is_closed = lock(&self.0).is_closed;
        (!is_closed).then_some(permit)
    }

    /// Takes a free permit, or else a place in the queue. The receiver completes when that place has become a
    /// permit.
    fn enqueue(&self) -> (Permit, Option<oneshot::Receiver<()>>) {
        let mut state = lock(&self.0);
        state.last_number += 1;
        let permit = Permit { permits: self.clone(), number: state.last_number };

        if state.taken < state.limit || state.is_closed {
            state.taken += 1;
            return (permit, None);
        }
        let (waiter, turn) = oneshot::channel();
        state.waiters.insert(permit.number, waiter);
        (permit, Some(turn))
    }

    /// Refuses all waiters, and all later callers.
    pub(super) fn close(&self) {
        let mut state = lock(&self.0);
        state.is_closed = true;

        // Each waiter gets a permit, which it drops when it sees that the permits are closed.
        let waiters = std::mem::take(&mut state.waiters);
        state.taken += waiters.len();
        drop(state);
        drop(waiters);
    }

    pub(super) fn are_all_free(&self) -> bool {
        lock(&self.0).taken == 0
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = lock(&self.permits.0);
        let place = state.waiters.remove(&self.number);
        if place.is_some() {
            return;
        }

        // The permit is never free in between, so no later caller can take it.
        let Some((_, next)) = state.waiters.pop_first() else {
            state.taken -= 1;
            return;
        };
        drop(state);
        let _ = next.send(());
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::BoxFuture;

    use super::*;

    type Waiter<'p> = BoxFuture<'p, Option<Permit>>;

    /// Takes the only permit, and queues `N` callers behind it.
    fn queue<const N: usize>(permits: &Permits) -> (Permit, [Waiter<'_>; N]) {
        let held = permits.acquire().now_or_never().flatten().expect("it is free");
        let mut waiters = [(); N].map(|()| permits.acquire().boxed());
        for waiter in &mut waiters {
            assert!(waiter.now_or_never().is_none());
        }
        (held, waiters)
    }

    #[test]
    fn permit_passes_to_the_oldest_waiter() {
        let permits = Permits::new(1);
        let (held, [first, mut second]) = queue(&permits);
        drop(held);

        assert!(permits.acquire().now_or_never().is_none(), "a new caller waits");
        assert!((&mut second).now_or_never().is_none());
        assert!(first.now_or_never().flatten().is_some());
        assert!(second.now_or_never().flatten().is_some());
        assert!(permits.are_all_free());
    }

    #[test]
    fn cancelled_waiter_passes_its_turn_on() {
        let permits = Permits::new(1);
        let (held, [before_its_turn, at_its_turn, mut last]) = queue(&permits);
        drop(before_its_turn);
        drop(held);
        assert!((&mut last).now_or_never().is_none());

        drop(at_its_turn);
        assert!(last.now_or_never().flatten().is_some());
        assert!(permits.are_all_free());
    }

    #[test]
    fn closing_refuses_waiters_and_keeps_count_of_holders() {
        let permits = Permits::new(1);
        let (held, [waiter, cancelled]) = queue(&permits);
        permits.close();
        drop(cancelled);

        assert!(matches!(waiter.now_or_never(), Some(None)));
        assert!(matches!(permits.acquire().now_or_never(), Some(None)));
        assert!(!permits.are_all_free());
        drop(held);
        assert!(permits.are_all_free());
    }
}
