//! `Monitor`: a waiter misses no update, and leaves nothing behind.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use loom::future::block_on;
use quorate_loom_tests::{Task, explore, explore_preemptions, spawn};
use quorate_node::sync::Monitor;

fn increment(monitor: &Monitor<u8>) {
    monitor.update(|count| *count += 1);
}

async fn reach(monitor: &Monitor<u8>, goal: u8) {
    monitor.until(|count| (*count >= goal).then_some(())).await;
}

#[test]
fn no_update_is_missed_between_look_and_registration() {
    explore(|| {
        let (monitor, task) = (Arc::default(), Task::default());
        let updater = spawn(&monitor, increment);
        let mut waiter = pin!(reach(&monitor, 1));
        let has_seen_update = task.poll(waiter.as_mut()).is_ready();
        updater.join().expect("no panic");
        assert_eq!(task.wake_ups(), usize::from(!has_seen_update));
    });
}

#[test]
fn waiter_waits_again_after_an_update_that_is_not_enough() {
    explore(|| {
        let monitor = Arc::default();
        let updater = spawn(&monitor, |monitor| (0..2).for_each(|_| increment(monitor)));
        block_on(reach(&monitor, 2));
        assert_eq!(monitor.read(|count| *count), 2);
        updater.join().expect("no panic");
    });
}

#[test]
fn update_wakes_all_waiters() {
    explore_preemptions(3, || {
        let monitor = Arc::default();
        let waiters = [(); 2].map(|()| spawn(&monitor, |monitor| block_on(reach(monitor, 1))));
        increment(&monitor);
        waiters.into_iter().for_each(|waiter| waiter.join().expect("no panic"));
    });
}

#[test]
fn update_wakes_only_the_task_that_polled_last() {
    explore(|| {
        let (monitor, earlier, later) = (Monitor::new(0), Task::default(), Task::default());
        let mut waiter = pin!(reach(&monitor, 1));
        assert_eq!(earlier.poll(waiter.as_mut()), Poll::Pending);
        assert_eq!(later.poll(waiter.as_mut()), Poll::Pending);
        increment(&monitor);
        assert_eq!((earlier.wake_ups(), later.wake_ups()), (0, 1));
    });
}

#[test]
fn dropped_future_leaves_no_waker() {
    explore(|| {
        let (monitor, task) = (Arc::default(), Task::default());
        let updater = spawn(&monitor, increment);
        assert_eq!(task.poll(pin!(reach(&monitor, 2))), Poll::Pending);
        updater.join().expect("no panic");
        assert_eq!(task.wakers(), 0);
    });
}

#[test]
fn dropped_future_leaves_the_waker_of_another() {
    explore(|| {
        let monitor = Arc::default();
        let waiter = spawn(&monitor, |monitor| block_on(reach(monitor, 2)));
        let mut dropped = Box::pin(reach(&monitor, 2));
        assert_eq!(Task::default().poll(dropped.as_mut()), Poll::Pending);
        increment(&monitor);
        drop(dropped);
        increment(&monitor);
        waiter.join().expect("no panic");
    });
}
