//! Admission control: limits the requests in flight on a node, and queues the others.

use crate::store::Unavailable;
use quorate_tokio::{Durations, Histogram};
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout, timeout_at};

/// Time limit of a request, including its time in the queue.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A request in flight for longer shows that there are too many of them.
const SLOW: Duration = Duration::from_secs(1);
/// Time between two looks at the number of permits while a request waits.
const PERMITS_INTERVAL: Duration = Duration::from_millis(50);
/// Least number of permits that are left while requests are slow.
const MIN_PERMITS: usize = 8;

/// A number of permits. A request takes one, and one more for each `bytes_per_permit` of its size. Requests
/// that find too few permits queue in order of arrival.
///
/// While requests are slow, there are fewer permits. So an overloaded node queues requests here, where those of each kind
/// wait apart, and not behind each other in the log.
#[derive(Debug)]
pub(crate) struct Admission(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    semaphore: Arc<Semaphore>,
    max_permits: usize,
    bytes_per_permit: usize,
    /// The permits that exist now.
    permits: AtomicUsize,
    times: Histogram,
    /// Requests whose clients got a timeout, and that the node had not finished then. Each closes its channel when it ends.
    overdue: Mutex<Vec<watch::Receiver<()>>>,
}

/// The permits of a request in flight.
#[derive(Debug)]
pub(crate) struct Permit {
    permits: OwnedSemaphorePermit,
    admission: Arc<Inner>,
    admitted_at: Instant,
    /// The permits that existed then.
    permits_then: usize,
    /// Time limit of a request that had to queue. `None` if it did not: then the node's own timeout applies.
    deadline: Option<Instant>,
}

impl Admission {
    /// Allows `permits` requests in flight, or fewer if they have more than about `bytes` in total.
    pub(crate) fn new(permits: usize, bytes: usize) -> Self {
        Self(Arc::new(Inner {
            semaphore: Arc::new(Semaphore::new(permits)),
            max_permits: permits,
            bytes_per_permit: bytes / permits,
            permits: AtomicUsize::new(permits),
            times: Histogram::default(),
            overdue: Mutex::default(),
        }))
    }

    /// The times that completed requests were in flight.
    pub(crate) fn times(&self) -> Durations {
        self.0.times.read()
    }

    /// Waits for the permits of a request of `weight` bytes. Fails with [`Unavailable::Busy`] after
    /// [`REQUEST_TIMEOUT`].
    pub(crate) async fn acquire(&self, weight: usize) -> Result<Permit, Unavailable> {
        let Inner { semaphore, max_permits, bytes_per_permit, .. } = &*self.0;
        let permit_count = (1 + weight / (*bytes_per_permit).max(1)).min(*max_permits);
        self.0.add_permits_up_to(permit_count);
        let wanted = u32::try_from(permit_count).unwrap_or(u32::MAX);
        if let Ok(permits) = Arc::clone(semaphore).try_acquire_many_owned(wanted) {
            return Ok(self.permit(permits, None));
        }
        let until = Instant::now() + REQUEST_TIMEOUT;
        let mut queued = pin!(timeout_at(until, Arc::clone(semaphore).acquire_many_owned(wanted)));
        let permits = loop {
            match timeout(PERMITS_INTERVAL, &mut queued).await {
                Ok(permits) => break permits,
                // Slow requests may have taken back some that this one needs.
                Err(_) => self.0.add_permits_up_to(permit_count),
            }
        };
        Ok(self
            .permit(permits.map_err(|_| Unavailable::Busy)?.map_err(|_| Unavailable::Stopped)?, Some(until)))
    }

    /// Waits until the node has finished the requests that have timed out so far.
    pub(crate) async fn finish_overdue(&self) {
        let overdue = self.0.overdue.lock().unwrap_or_else(PoisonError::into_inner).clone();
        for mut request in overdue {
            let _closed = request.changed().await;
        }
    }

    fn permit(&self, permits: OwnedSemaphorePermit, deadline: Option<Instant>) -> Permit {
        let permits_then = self.0.permits.load(Ordering::Relaxed);
        Permit {
            permits,
            admission: Arc::clone(&self.0),
            admitted_at: Instant::now(),
            permits_then,
            deadline,
        }
    }
}

impl Inner {
    /// Waits for the outcome of a request until a deadline. After that, the request goes on without its client.
    async fn wait_until<T: Send + 'static>(
        &self,
        deadline: Instant,
        completion: impl Future<Output = Result<T, Unavailable>> + Send + 'static,
    ) -> Result<T, Unavailable> {
        let mut completion = Box::pin(completion);
        if let Ok(outcome) = timeout_at(deadline, &mut completion).await {
            return outcome;
        }
        let (running, ended) = watch::channel(());
        let mut overdue = self.overdue.lock().unwrap_or_else(PoisonError::into_inner);
        // Both are bounded by the number of permits.
        overdue.retain(|request| request.has_changed().is_ok());
        overdue.push(ended);
        tokio::spawn(async move {
            let _outcome = completion.await;
            drop(running);
        });
        Err(Unavailable::Unconfirmed)
    }

    /// Makes sure that a large request can get its permits.
    fn add_permits_up_to(&self, count: usize) {
        let add = |permits: usize| (permits < count).then_some(count);
        if let Ok(before) = self.permits.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add) {
            self.semaphore.add_permits(count - before);
        }
    }

    /// Takes back the permits of a completed request. Slow requests halve the number of permits while those that were in
    /// flight with them complete. Fast ones double it.
    fn release(&self, permits: OwnedSemaphorePermit, permits_then: usize, time: Duration) {
        if time > SLOW {
            let (count, least) = (permits.num_permits(), MIN_PERMITS.max(permits_then / 2));
            let remove = |permits: usize| permits.checked_sub(count).filter(|left| *left >= least);
            if self.permits.fetch_update(Ordering::Relaxed, Ordering::Relaxed, remove).is_ok() {
                permits.forget();
            }
        } else if time < SLOW / 2 {
            let next = self.permits.load(Ordering::Relaxed) + 1;
            self.add_permits_up_to(next.min(self.max_permits));
        }
    }
}

impl Permit {
    /// Waits for the outcome of the submitted request. The permits are released when the node has finished
    /// it, also if this method times out before.
    pub(crate) async fn wait_for<T: Send + 'static, E: Into<Unavailable> + Send + 'static>(
        self,
        outcome: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> Result<T, Unavailable> {
        let Self { permits, admission, admitted_at, permits_then, deadline } = self;
        let (is_large, deadline) =
            (permits.num_permits() > 1, deadline.map(|until| (until, Arc::clone(&admission))));
        let completion = async move {
            let outcome = outcome.await;
            let time = admitted_at.elapsed();
            admission.release(permits, permits_then, time);
            if outcome.is_ok() {
                admission.times.record(time);
            }
            outcome.map_err(Into::into)
        };
        if is_large {
            // A client that does not read its replies does not keep the permits.
            let completion = tokio::spawn(completion);
            let completed = async { completion.await.unwrap_or(Err(Unavailable::Stopped)) };
            return match deadline {
                Some((until, admission)) => admission.wait_until(until, completed).await,
                None => completed.await,
            };
        }
        match deadline {
            Some((until, admission)) => admission.wait_until(until, completion).await,
            None => completion.await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::FutureExt;
    use std::future::{pending, ready};

    #[tokio::test(start_paused = true)]
    async fn queueing_and_execution_share_one_timeout() {
        let (admission, start) = (Admission::new(1, 0), Instant::now());
        let first = admission.acquire(0).await.expect("a place");
        tokio::spawn(async move {
            tokio::time::sleep(REQUEST_TIMEOUT - Duration::from_secs(1)).await;
            drop(first);
        });
        let second = admission.acquire(0).await.expect("a place");
        let never = second.wait_for(pending::<Result<(), Unavailable>>()).await;
        assert_eq!((never, start.elapsed()), (Err(Unavailable::Unconfirmed), REQUEST_TIMEOUT));
        // The node has not finished the request.
        assert_eq!(admission.acquire(0).await.map(drop), Err(Unavailable::Busy));
        assert_eq!(start.elapsed(), 2 * REQUEST_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn request_that_timed_out_is_overdue_until_the_node_finishes_it() {
        let (admission, start) = (Admission::new(1, 0), Instant::now());
        let first = admission.acquire(0).await.expect("a permit");
        let (second, ()) = tokio::join!(biased; admission.acquire(0), async { drop(first) });
        let late = async {
            tokio::time::sleep(2 * REQUEST_TIMEOUT).await;
            Ok::<_, Unavailable>(())
        };
        assert_eq!(second.expect("a permit").wait_for(late).await, Err(Unavailable::Unconfirmed));
        admission.finish_overdue().await;
        assert_eq!(start.elapsed(), 2 * REQUEST_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn permits_are_released_when_the_node_is_done() {
        let admission = Admission::new(1, 0);
        for number in 0..3 {
            let permit = admission.acquire(0).await.expect("a place");
            assert_eq!(permit.wait_for(ready(Ok::<_, Unavailable>(number))).await, Ok(number));
        }
        let (permit, start) = (admission.acquire(0).await.expect("a permit"), Instant::now());
        let waiting = tokio::spawn(async move { admission.acquire(0).await.map(|_| admission) });
        tokio::task::yield_now().await;
        drop(permit);
        let admission = waiting.await.expect("no panic").expect("a permit");
        let late = async {
            tokio::time::sleep(2 * REQUEST_TIMEOUT).await;
            Ok::<_, Unavailable>(())
        };
        let permit = admission.acquire(0).await.expect("a permit");
        assert_eq!(permit.wait_for(late).await, Ok(()), "without queueing, the node's own timeout applies");
        assert_eq!(start.elapsed(), 2 * REQUEST_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn large_requests_take_more_permits() {
        let admission = Admission::new(4, 400);
        let small = [99, 0, 99].map(|weight| admission.acquire(weight).now_or_never());
        assert!(small.iter().all(|permit| matches!(permit, Some(Ok(_)))), "{small:?}");
        assert_eq!(
            admission.acquire(100).await.map(drop),
            Err(Unavailable::Busy),
            "100 bytes take two permits"
        );
        drop(small);
        let most = admission.acquire(1_000_000).await.expect("a request never needs more than all permits");
        assert_eq!(admission.acquire(0).await.map(drop), Err(Unavailable::Busy));
        drop(most);
        assert_eq!(admission.acquire(399).await.map(drop), Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_requests_leave_fewer_permits_until_requests_are_fast_again() {
        let admission = Admission::new(64, 0);
        let complete = async |time| {
            let mut requests = Vec::new();
            while let Some(permit) = admission.acquire(0).now_or_never() {
                requests.push(permit.expect("a permit").wait_for(async move {
                    tokio::time::sleep(time).await;
                    Ok::<_, Unavailable>(())
                }));
            }
            futures_util::future::join_all(requests).await.len()
        };
        let counts = [complete(2 * SLOW).await, complete(2 * SLOW).await, complete(2 * SLOW).await];
        assert_eq!(counts, [64, 32, 16]);
        assert_eq!(
            [complete(2 * SLOW).await, complete(2 * SLOW).await],
            [8, 8],
            "some permits are always left"
        );
        assert_eq!([complete(SLOW / 4).await, complete(SLOW / 4).await], [8, 16]);
        let large = admission.acquire(1 << 20).await;
        assert!(large.is_ok(), "a large request still gets its permits");
    }
}
