//! Claims about futures that are dropped before they complete.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;

use quorate_tokio::MemoryDisk;
use quorate_tokio::node::{Builder, Limits, Node, RequestError, StopReason};
use tokio::time::timeout;

use crate::adder::{Adder, Outcome, Request};
use crate::{CLUSTER, ONE, TIMEOUT, limits_without_timeouts, machine_records, settings};

fn builder() -> Builder<Adder> {
    Node::builder(CLUSTER, ONE, settings(ONE, &[]))
}

/// Polls a future once.
async fn poll_once<F: Future>(mut future: Pin<&mut F>) -> Poll<F::Output> {
    poll_fn(|context| Poll::Ready(future.as_mut().poll(context))).await
}

async fn wait_until_taken(node: &Node<Adder>, requests: u64) {
    while node.handle().counters().requests < requests {
        tokio::task::yield_now().await;
    }
}

/// A node with a paused disk.
async fn start_with_paused_disk(limits: Limits) -> (Node<Adder>, MemoryDisk) {
    let disk = MemoryDisk::default();
    let node = builder().limits(limits).start(disk.open()).await.expect("the node starts");
    disk.set_paused(true);
    (node, disk)
}

/// Polls 13 requests once. The machine accepts four of them, the mailbox eight, and one waits for the
/// mailbox.
async fn fill_mailbox(
    node: &Node<Adder>,
) -> Vec<Pin<Box<impl Future<Output = Result<Outcome, RequestError<Adder>>>>>> {
    let mut requests: Vec<_> = (0..13).map(|_| Box::pin(node.handle().request(Request::Add(1)))).collect();
    for (count, request) in (1..).zip(&mut requests) {
        assert!(poll_once(request.as_mut()).await.is_pending(), "the disk is paused");
        wait_until_taken(node, 4.min(count)).await;
    }
    requests
}

const SMALL_MAILBOX: fn() -> Limits =
    || Limits { queued_requests: 8, in_flight_requests: 4, ..Limits::default() };

#[tokio::test]
async fn dropped_request_futures_are_cleaned_up() {
    let (node, disk) = start_with_paused_disk(SMALL_MAILBOX()).await;
    let handle = node.handle();
    drop(fill_mailbox(&node).await);
    disk.set_paused(false);
    let outcome = handle.request(Request::Add(1)).await.expect("the node runs");
    assert_eq!(outcome, Outcome::Added(5), "only the requests that the machine had take effect");
    let counters = handle.counters();
    assert_eq!((counters.abandoned, counters.unclaimed), (8, 4), "{counters:?}");
    assert_eq!((counters.requests, counters.outcomes), (5, 5), "{counters:?}");
}

#[tokio::test]
async fn shutdown_does_not_wait_for_futures_that_nobody_polls() {
    let (node, disk) = start_with_paused_disk(SMALL_MAILBOX()).await;
    let mut requests = fill_mailbox(&node).await;
    disk.set_paused(false);
    // The last request has a place in the mailbox now, and does not use it.
    wait_until_taken(&node, 12).await;
    // The same for the last inspection.
    let mut inspections: Vec<_> = (0..17).map(|_| Box::pin(node.handle().inspect(|_| ()))).collect();
    for inspection in &mut inspections {
        assert!(poll_once(inspection.as_mut()).await.is_pending());
    }
    inspections.swap_remove(0).await.expect("the node runs");
    let reason = timeout(TIMEOUT, node.handle().shutdown()).await.expect("nobody has to poll the requests");
    assert!(matches!(reason, StopReason::Shutdown));
    let last = requests.pop().expect("13 requests").await;
    assert!(matches!(last, Err(RequestError::NotTaken { .. })), "{last:?}");
}

#[tokio::test]
async fn shutdown_continues_after_its_future_is_dropped() {
    let (node, disk) = start_with_paused_disk(limits_without_timeouts()).await;
    let handle = node.handle().clone();
    let pending = handle.submit(Request::Add(1)).await.expect("the node runs");
    wait_until_taken(&node, 1).await;
    {
        let mut shutdown = pin!(handle.shutdown());
        assert!(poll_once(shutdown.as_mut()).await.is_pending(), "shutdown waits for queued writes");
    }
    disk.set_paused(false);
    assert!(matches!(handle.stopped().await, StopReason::Shutdown));
    assert_eq!(pending.await.expect("the node has accepted it"), Outcome::Added(1));
    assert_eq!(machine_records(&disk), 1);
}
