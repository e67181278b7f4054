//! `Inbox`: no item is lost, and neither the event loop nor a sender misses a wake-up.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, Waker};

use loom::future::block_on;
use quorate_loom_tests::{Task, explore, explore_preemptions, spawn};

type Inbox = quorate_node::sync::Inbox<u8, u8>;

/// An inbox that is full of the request 0.
fn full(capacity: usize) -> Arc<Inbox> {
    let inbox = Arc::new(Inbox::new(capacity));
    (0..capacity).for_each(|_| assert_eq!(inbox.try_request(0), Ok(())));
    inbox
}

/// Takes all inputs, followed by up to `limit` requests.
fn take(inbox: &Inbox, waker: &Waker, limit: usize) -> Vec<u8> {
    let (mut inputs, mut requests) = (Vec::new(), Vec::new());
    inbox.take(waker, &mut inputs, &mut requests, limit);
    [inputs, requests].concat()
}

/// Takes one request at a time and sleeps as an event loop does, until it has `count` items.
fn drive(inbox: &Inbox, count: usize) -> Vec<u8> {
    let (mut inputs, mut requests) = (Vec::new(), Vec::new());
    block_on(poll_fn(|context| {
        while inbox.take(context.waker(), &mut inputs, &mut requests, 1) {}
        if inputs.len() + requests.len() < count { Poll::Pending } else { Poll::Ready(()) }
    }));
    [inputs, requests].concat()
}

#[test]
fn driver_misses_no_item_of_two_senders() {
    explore_preemptions(3, || {
        let inbox = Arc::new(Inbox::new(1));
        let senders = [spawn(&inbox, |inbox| inbox.send(1)), spawn(&inbox, |inbox| inbox.try_request(2))];
        assert_eq!(drive(&inbox, 2), [1, 2]);
        senders.into_iter().for_each(|sender| assert_eq!(sender.join().expect("no panic"), Ok(())));
    });
}

#[test]
fn only_the_first_sender_wakes_the_task_that_took_last() {
    explore(|| {
        let (inbox, earlier, later) = (Arc::new(Inbox::new(1)), Task::default(), Task::default());
        assert!(take(&inbox, &earlier.waker(), 1).is_empty());
        assert!(take(&inbox, &later.waker(), 1).is_empty());
        let sender = spawn(&inbox, |inbox| inbox.send(1));
        assert_eq!(inbox.send(2), Ok(()));
        assert_eq!(sender.join().expect("no panic"), Ok(()));
        assert_eq!((earlier.wake_ups(), later.wake_ups()), (0, 1));
    });
}

#[test]
fn driver_that_looks_after_it_takes_misses_no_wake() {
    explore(|| {
        let shared = Arc::new((Inbox::new(1), loom::sync::Mutex::new(false)));
        let waking = spawn(&shared, |(inbox, is_raised)| {
            *is_raised.lock().expect("no panic") = true;
            inbox.wake();
        });
        block_on(poll_fn(|context| {
            assert!(take(&shared.0, context.waker(), 1).is_empty());
            if *shared.1.lock().expect("no panic") { Poll::Ready(()) } else { Poll::Pending }
        }));
        waking.join().expect("no panic");
    });
}

#[test]
fn inputs_of_a_sender_keep_their_order() {
    explore(|| {
        let inbox = full(1);
        let sender = spawn(&inbox, |inbox| [1, 2].map(|input| inbox.send(input)));
        assert_eq!(drive(&inbox, 3), [1, 2, 0]);
        assert_eq!(sender.join().expect("no panic"), [Ok(()); 2]);
    });
}

#[test]
fn requests_of_a_sender_keep_their_order() {
    explore_preemptions(3, || {
        let inbox = full(2);
        let sender = spawn(&inbox, |inbox| [1, 2].map(|request| block_on(inbox.request(request))));
        assert_eq!(drive(&inbox, 4), [0, 0, 1, 2]);
        assert_eq!(sender.join().expect("no panic"), [Ok(()); 2]);
    });
}

#[test]
fn full_inbox_returns_the_request() {
    explore(|| {
        let inbox = Arc::new(Inbox::new(1));
        let sender = spawn(&inbox, |inbox| inbox.try_request(1));
        let results = (inbox.try_request(2), sender.join().expect("no panic"));
        let taken = take(&inbox, Waker::noop(), 2);
        assert!(matches!((results, &taken[..]), ((Err(2), Ok(())), [1]) | ((Ok(()), Err(1)), [2])));
    });
}

#[test]
fn request_waits_until_there_is_space() {
    explore(|| {
        let (inbox, task) = (full(1), Task::default());
        let mut request = pin!(inbox.request(1));
        assert_eq!(task.poll(request.as_mut()), Poll::Pending);
        assert!(take(&inbox, Waker::noop(), 0).is_empty());
        assert_eq!(task.wake_ups(), 0);
        assert_eq!(take(&inbox, Waker::noop(), 1), [0]);
        assert_eq!(task.wake_ups(), 1);
        assert_eq!(task.poll(request), Poll::Ready(Ok(())));
    });
}

#[test]
fn free_space_wakes_every_waiting_sender() {
    explore_preemptions(3, || {
        let inbox = full(2);
        let senders = [1, 2].map(|request| spawn(&inbox, move |inbox| block_on(inbox.request(request))));
        assert_eq!(take(&inbox, Waker::noop(), 2), [0, 0]);
        senders.into_iter().for_each(|sender| assert_eq!(sender.join().expect("no panic"), Ok(())));
    });
}

#[test]
fn sender_that_loses_the_space_to_another_waits_again() {
    explore_preemptions(2, || {
        let inbox = full(1);
        let senders = [1, 2].map(|request| spawn(&inbox, move |inbox| block_on(inbox.request(request))));
        assert!(matches!(drive(&inbox, 3)[..], [0, 1, 2] | [0, 2, 1]));
        senders.into_iter().for_each(|sender| assert_eq!(sender.join().expect("no panic"), Ok(())));
    });
}

#[test]
fn each_item_is_taken_or_returned_once() {
    explore_preemptions(3, || {
        let inbox = full(1);
        let senders = [
            spawn(&inbox, |inbox| vec![inbox.send(1), inbox.try_request(2)]),
            spawn(&inbox, |inbox| vec![block_on(inbox.request(3))]),
        ];
        let mut items = take(&inbox, Waker::noop(), 1);
        let (inputs, requests) = inbox.close();
        items.extend(inputs.into_iter().chain(requests));
        let results = senders.into_iter().flat_map(|sender| sender.join().expect("no panic"));
        items.extend(results.filter_map(Result::err));
        items.sort_unstable();
        assert_eq!(items, [0, 1, 2, 3]);
    });
}

#[test]
fn close_wakes_every_waiting_sender() {
    explore_preemptions(3, || {
        let inbox = full(1);
        let senders = [1, 2].map(|request| spawn(&inbox, move |inbox| block_on(inbox.request(request))));
        assert_eq!(inbox.close().1, [0]);
        assert_eq!(senders.map(|sender| sender.join().expect("no panic")), [Err(1), Err(2)]);
    });
}

#[test]
fn dropped_request_leaves_no_waker_and_is_not_taken() {
    explore(|| {
        let (inbox, task) = (full(1), Task::default());
        assert_eq!(task.poll(pin!(inbox.request(1))), Poll::Pending);
        assert_eq!(task.wakers(), 0);
        assert_eq!(take(&inbox, Waker::noop(), 2), [0]);
    });
}
