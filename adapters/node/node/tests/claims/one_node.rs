//! Claims about one node: its mailbox, its storage, its end.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use quorate::GroupId;
use quorate_node::{Limits, MemoryDisk, RequestError, StartError, StopReason, Storage};
use quorate_threads::node::{Node, PendingOutcome};

use super::adder::{Adder, Busy, Event, Outcome, Request, Settings};
use super::hooked_storage::HookedStorage;
use super::{
    CLUSTER, ONE, TWO, add_one, bind, block_machine, limits_without_timeouts, machine_records, node,
    run_with_timeout, settings, start_single_node, total, wait_for_outcome, wait_until,
};

/// A node without peers whose disk is paused after the first sync, which stores its incarnation.
fn start_with_paused_disk(limits: Limits) -> (Node<Adder>, MemoryDisk) {
    let disk = MemoryDisk::default();
    let node = node(ONE, &[]).limits(limits).start(disk.open()).expect("the node starts");
    wait_until("the incarnation is durable", || node.handle().counters().records == 1);
    disk.set_paused(true);
    (node, disk)
}

fn submit(node: &Node<Adder>) -> PendingOutcome<Adder> {
    node.handle().submit(Request::Add(1)).expect("the node runs")
}

/// Submits a request and waits until its sync is paused. Later records wait for that sync.
fn submit_paused(node: &Node<Adder>, disk: &MemoryDisk) -> PendingOutcome<Adder> {
    let pending = submit(node);
    wait_until("the sync is paused", || disk.paused_operations() == 1);
    pending
}

fn wait_until_taken(node: &Node<Adder>, requests: u64) {
    wait_until("the machine has the requests", || node.handle().counters().requests == requests);
    // `total` runs between two steps, so the records are queued for storage.
    assert_eq!(total(node.handle(), ONE), requests);
}

#[test]
fn request_returns_its_outcome() {
    let node = start_single_node(&MemoryDisk::default());
    assert_eq!((add_one(node.handle()), add_one(node.handle())), (1, 2));
    assert_eq!(total(node.handle(), ONE), 2);
}

#[test]
fn acknowledged_writes_survive_a_kill() {
    let disk = MemoryDisk::default();
    for incarnation in 1..=5 {
        let node = start_single_node(&disk);
        assert_eq!(add_one(node.handle()), incarnation);
        assert!(matches!(run_with_timeout("kill", || node.kill()), StopReason::Killed));
    }
}

#[test]
fn dropped_node_stops() {
    let node = start_single_node(&MemoryDisk::default());
    let handle = node.handle().clone();
    // Long enough for the machine to wait for input.
    std::thread::sleep(Duration::from_millis(50));
    drop(node);
    let stopped = handle.clone();
    assert!(matches!(run_with_timeout("stop", move || stopped.stopped()), StopReason::Killed));
    assert!(matches!(handle.request(Request::Add(1)), Err(RequestError::NotTaken { .. })));
}

#[test]
fn requests_in_flight_share_syncs() {
    let (node, disk) = start_with_paused_disk(Limits::default());
    let mut outcomes = vec![submit_paused(&node, &disk)];
    outcomes.extend((1..500).map(|_| submit(&node)));
    wait_until_taken(&node, 500);
    disk.set_paused(false);
    for pending in outcomes {
        wait_for_outcome("addition", pending).expect("the node runs");
    }
    let counters = node.handle().counters();
    assert_eq!((counters.records, counters.syncs), (1 + 500, 1 + 2));
}

#[test]
fn full_mailbox_returns_or_blocks_the_request() {
    let (node, disk) =
        start_with_paused_disk(Limits { queued_requests: 4, in_flight_requests: 2, ..Limits::default() });
    let handle = node.handle();
    let _pending: Vec<_> = (0..6).map(|_| submit(&node)).collect();
    wait_until_taken(&node, 2);
    match handle.try_request(Request::Add(5)) {
        Err(RequestError::Full(Request::Add(5))) => {}
        other => panic!("the request was not returned: {other:?}"),
    }
    let waiting = handle.clone();
    let waiting = std::thread::spawn(move || add_one(&waiting));
    // Long enough for the request to block; the test also passes if it is not.
    std::thread::sleep(Duration::from_millis(20));
    assert!(!waiting.is_finished(), "the mailbox was full");
    disk.set_paused(false);
    let sum = run_with_timeout("the blocked request", || waiting.join()).expect("no panic");
    assert_eq!(sum, 7, "a blocked request follows those before it");
}

#[test]
fn slow_storage_leaves_requests_in_the_mailbox() {
    let (node, disk) =
        start_with_paused_disk(Limits { queued_requests: 4, storage_bytes: 1, ..Limits::default() });
    let handle = node.handle();
    // The first is being synced, the second waits for that sync.
    let mut outcomes = vec![submit_paused(&node, &disk), submit(&node)];
    wait_until_taken(&node, 2);
    outcomes.extend((0..4).map(|_| handle.try_request(Request::Add(1)).expect("the mailbox has capacity")));
    (0..100).for_each(|_| assert_eq!(total(handle, ONE), 2, "the machine accepted more requests"));
    assert!(matches!(handle.try_request(Request::Add(1)), Err(RequestError::Full(_))));
    disk.set_paused(false);
    for pending in outcomes {
        wait_for_outcome("addition", pending).expect("the node runs");
    }
}

#[test]
fn refused_request_is_returned_and_not_retried() {
    let disk = MemoryDisk::default();
    let settings = Settings { window: 1, ..settings(ONE, &[]) };
    let node = Node::<Adder>::builder(CLUSTER, ONE, settings).start(disk.open()).expect("the node starts");
    disk.set_paused(true);
    let first = submit(&node);
    match node.handle().request(Request::Add(7)) {
        Err(RequestError::Refused(Busy(Request::Add(7)))) => {}
        other => panic!("the request was not returned: {other:?}"),
    }
    disk.set_paused(false);
    assert_eq!(wait_for_outcome("addition", first).expect("the node runs"), Outcome::Added(1));
    assert_eq!(node.handle().counters().refused, 1);
}

#[test]
fn timed_out_wait_can_be_repeated() {
    let (node, disk) = start_with_paused_disk(Limits::default());
    let late = submit(&node).wait_timeout(Duration::from_millis(1)).expect_err("the disk is paused");
    disk.set_paused(false);
    assert_eq!(wait_for_outcome("addition", late).expect("the node runs"), Outcome::Added(1));
}

#[test]
fn dropped_requests_are_cleaned_up() {
    let (node, disk) =
        start_with_paused_disk(Limits { queued_requests: 8, in_flight_requests: 4, ..Limits::default() });
    let handle = node.handle();
    // The machine has four of them, the mailbox has eight.
    let replies: Vec<_> = (0..12).map(|_| submit(&node)).collect();
    wait_until_taken(&node, 4);
    for pending in replies {
        drop(pending.wait_timeout(Duration::from_millis(1)).expect_err("the disk is paused"));
    }
    disk.set_paused(false);
    assert_eq!(add_one(handle), 5, "only the requests that the machine had take effect");
    let counters = handle.counters();
    assert_eq!((counters.abandoned, counters.unclaimed), (8, 4), "{counters:?}");
    assert_eq!((counters.requests, counters.outcomes), (5, 5), "{counters:?}");
}

#[test]
fn failed_sync_stops_the_node_with_a_reason() {
    let disk = MemoryDisk::default();
    let node = start_single_node(&disk);
    assert_eq!(add_one(node.handle()), 1);
    disk.set_failing(true);
    match wait_for_outcome("request", submit(&node)) {
        Err(RequestError::Stopped(StopReason::Storage(error))) => {
            assert_eq!(error.to_string(), "the memory disk is set to fail");
        }
        other => panic!("another outcome: {other:?}"),
    }
    disk.set_failing(false);
    assert!(matches!(node.handle().stopped(), StopReason::Storage(_)), "the write was retried");
    assert!(matches!(
        node.handle().request(Request::Add(1)),
        Err(RequestError::NotTaken { request: Request::Add(1), reason: StopReason::Storage(_) })
    ));
    assert_eq!(machine_records(&disk), 1, "the failed write is not on the disk");
}

#[test]
fn node_with_a_full_disk_waits_for_space() {
    let disk = MemoryDisk::default();
    let node = node(ONE, &[]).limits(Limits::default()).start(disk.open()).expect("the node starts");
    assert_eq!(add_one(node.handle()), 1);
    disk.set_full(true);
    let waiting = submit(&node);
    wait_until("the disk refuses the record twice", || node.handle().counters().storage_full > 1);
    assert_eq!(total(node.handle(), ONE), 2, "the machine runs");
    let waiting = waiting.wait_timeout(Duration::from_millis(1)).expect_err("the record is not durable");
    disk.set_full(false);
    assert_eq!(wait_for_outcome("addition", waiting).expect("the node runs"), Outcome::Added(2));

    disk.set_full(true);
    let lost = submit(&node);
    wait_until_taken(&node, 3);
    assert!(matches!(run_with_timeout("shutdown", || node.shutdown()), StopReason::Shutdown));
    assert!(matches!(wait_for_outcome("addition", lost), Err(RequestError::Stopped(StopReason::Shutdown))));
    assert_eq!(machine_records(&disk), 2, "only acknowledged records are on the disk");
}

#[test]
fn shutdown_completes_what_the_machine_has_and_returns_the_rest() {
    let (node, disk) = start_with_paused_disk(Limits { in_flight_requests: 2, ..limits_without_timeouts() });
    // One is being synced, one waits for that sync, three are in the mailbox.
    let mut taken = vec![submit_paused(&node, &disk)];
    let mut not_taken: Vec<_> = (0..4).map(|_| submit(&node)).collect();
    taken.extend(not_taken.drain(..1));
    wait_until_taken(&node, 2);
    let handle = node.handle().clone();
    let shutdown = std::thread::spawn(move || node.shutdown());
    for pending in not_taken {
        match wait_for_outcome("addition", pending) {
            Err(RequestError::NotTaken { reason: StopReason::Shutdown, .. }) => {}
            other => panic!("the machine had the request: {other:?}"),
        }
    }
    assert!(!shutdown.is_finished(), "shutdown waits for queued writes");
    disk.set_paused(false);
    for (sum, pending) in (1..).zip(taken) {
        assert_eq!(wait_for_outcome("addition", pending).expect("it was taken"), Outcome::Added(sum));
    }
    assert!(matches!(run_with_timeout("shutdown", || shutdown.join()), Ok(StopReason::Shutdown)));
    assert_eq!(machine_records(&disk), 2);
    assert!(matches!(handle.try_request(Request::Add(1)), Err(RequestError::NotTaken { .. })));
}

#[test]
fn shutdown_under_load_completes_every_request() {
    for _ in 0..20 {
        let disk = MemoryDisk::default();
        let node = node(ONE, &[])
            .limits(Limits { queued_requests: 4, ..limits_without_timeouts() })
            .start(disk.open())
            .expect("the node starts");
        let clients: Vec<_> = (0..16)
            .map(|_| {
                let handle = node.handle().clone();
                // More clients than mailbox slots, so some of them always block.
                std::thread::spawn(move || {
                    let mut known = 0;
                    loop {
                        match handle.request(Request::Add(1)) {
                            Ok(_) => known += 1,
                            Err(RequestError::NotTaken { reason: StopReason::Shutdown, .. }) => break,
                            Err(other) => panic!("another outcome: {other:?}"),
                        }
                    }
                    known
                })
            })
            .collect();
        let handle = node.handle().clone();
        wait_until("the clients are busy", || handle.counters().outcomes > 100);
        let shutdowns: Vec<_> = (0..3)
            .map(|_| {
                let handle = node.handle().clone();
                std::thread::spawn(move || handle.shutdown())
            })
            .collect();
        assert!(matches!(run_with_timeout("shutdown", || node.shutdown()), StopReason::Shutdown));
        for shutdown in shutdowns {
            assert!(matches!(
                run_with_timeout("concurrent shutdown", || shutdown.join()),
                Ok(StopReason::Shutdown)
            ));
        }
        let count =
            |client: JoinHandle<usize>| run_with_timeout("client", || client.join()).expect("no panic");
        assert_eq!(clients.into_iter().map(count).sum::<usize>(), machine_records(&disk));
    }
}

#[test]
fn shutdown_stores_the_queued_write_of_a_request_that_it_gives_up() {
    let (node, disk) =
        start_with_paused_disk(Limits { shutdown_timeout: Duration::from_secs(1), ..Limits::default() });
    let (_syncing, queued) = (submit_paused(&node, &disk), submit(&node));
    wait_until_taken(&node, 2);
    let shutdown = std::thread::spawn(move || node.shutdown());
    assert!(matches!(wait_for_outcome("addition", queued), Err(RequestError::Stopped(StopReason::Shutdown))));
    disk.set_paused(false);
    match run_with_timeout("shutdown", || shutdown.join()).expect("no panic") {
        StopReason::Shutdown => assert_eq!(machine_records(&disk), 2),
        too_slow => assert!(too_slow.to_string().contains("check the disk"), "{too_slow}"),
    }
}

#[test]
fn queued_write_of_a_machine_that_has_panicked_is_not_stored() {
    let (node, disk) = start_with_paused_disk(limits_without_timeouts());
    let (_syncing, queued) = (submit_paused(&node, &disk), submit(&node));
    wait_until_taken(&node, 2);
    let _panicking = node.handle().submit(Request::Panic).expect("the node runs");
    assert!(matches!(
        wait_for_outcome("addition", queued),
        Err(RequestError::Stopped(StopReason::Panicked(_)))
    ));
    disk.set_paused(false);
    run_with_timeout("shutdown", || node.shutdown());
    assert_eq!(machine_records(&disk), 1);
}

#[test]
fn shutdown_reports_a_disk_that_hangs() {
    let (node, disk) =
        start_with_paused_disk(Limits { shutdown_timeout: Duration::from_millis(20), ..Limits::default() });
    let pending = submit_paused(&node, &disk);
    let reason = run_with_timeout("shutdown", || node.shutdown());
    assert!(reason.to_string().contains("check the disk"), "{reason}");
    assert!(matches!(
        wait_for_outcome("addition", pending),
        Err(RequestError::Stopped(StopReason::Shutdown))
    ));
    disk.set_paused(false);
}

#[test]
fn machine_panic_stops_the_node_with_its_message() {
    let (node, disk) = start_with_paused_disk(Limits { in_flight_requests: 2, ..Limits::default() });
    // The first is being synced. The second panics once three more are in the mailbox.
    let mut outcomes = vec![submit_paused(&node, &disk)];
    let (release, blocked) = block_machine(node.handle());
    outcomes.push(node.handle().submit(Request::Panic).expect("the node runs"));
    outcomes.extend((0..3).map(|_| submit(&node)));
    drop(release);
    blocked.join().expect("no panic");
    let unseen = outcomes.pop().expect("five requests");
    assert!(matches!(wait_for_outcome("request", unseen), Err(RequestError::NotTaken { .. })));
    disk.set_paused(false);
    for (at, pending) in outcomes.into_iter().enumerate() {
        match (at, wait_for_outcome("request", pending)) {
            (1, Err(RequestError::Stopped(StopReason::Panicked(_)))) => {}
            (0, Err(RequestError::Stopped(StopReason::Panicked(message))))
            | (2.., Err(RequestError::NotTaken { reason: StopReason::Panicked(message), .. })) => {
                assert_eq!(message, "test panic");
            }
            other => panic!("another outcome: {other:?}"),
        }
    }
    assert!(matches!(node.handle().inspect(|_| ()), Err(StopReason::Panicked(_))));
    assert!(matches!(node.handle().request(Request::Add(1)), Err(RequestError::NotTaken { .. })));
    assert!(matches!(run_with_timeout("shutdown", || node.shutdown()), StopReason::Panicked(_)));
}

#[test]
fn storage_panic_stops_the_node() {
    let storage = HookedStorage::new(|| panic!("panic in sync"));
    let node = node(ONE, &[]).start(storage).expect("the node starts");
    match wait_for_outcome("request", submit(&node)) {
        Err(RequestError::Stopped(StopReason::Panicked(message))) => {
            assert_eq!(message, "panic in sync");
        }
        other => panic!("another outcome: {other:?}"),
    }

    let settings = Settings { snapshot_after: 1, ..settings(ONE, &[]) };
    let storage = HookedStorage::new(|| ());
    let node = Node::<Adder>::builder(CLUSTER, ONE, settings).start(storage).expect("the node starts");
    let _pending = submit(&node);
    let handle = node.handle().clone();
    match run_with_timeout("stop", move || handle.stopped()) {
        StopReason::Panicked(message) => assert_eq!(message, "panic in a snapshot writer"),
        other => panic!("another reason: {other:?}"),
    }
}

#[test]
fn snapshots_are_written_read_and_loaded() {
    let disk = MemoryDisk::default();
    let settings = Settings { snapshot_after: 10, ..settings(ONE, &[]) };
    let start = || Node::<Adder>::builder(CLUSTER, ONE, settings.clone()).start(disk.open());
    let node = start().expect("the node starts");
    for snapshots in 1..=2 {
        (0..10).for_each(|_| _ = add_one(node.handle()));
        wait_until("a snapshot is written", || node.handle().counters().snapshot_tasks == snapshots);
    }
    wait_until("the older snapshot is dropped", || disk.contents().snapshots.len() == 1);
    let outcome = node.handle().request(Request::ReadSnapshot).expect("the node runs");
    let Outcome::Bytes(bytes) = outcome else { panic!("another outcome: {outcome:?}") };
    run_with_timeout("shutdown", || node.shutdown());

    let node = start().expect("the node starts");
    wait_until("the snapshot is loaded", || node.handle().counters().snapshot_tasks == 1);
    assert_eq!(add_one(node.handle()), 21);
    let loaded = node.handle().inspect(|adder| adder.loaded.clone()).expect("the node runs");
    assert_eq!(loaded, Some(bytes));
}

#[test]
fn unrestorable_records_prevent_start() {
    let disk = MemoryDisk::default();
    let mut storage = disk.open();
    storage.append(GroupId::default(), b"nonsense").expect("the disk works");
    storage.sync().expect("the disk works");
    let refused = node(ONE, &[]).start(disk.open());
    assert!(matches!(refused, Err(StartError::Restore(_))), "{refused:?}");
}

#[test]
fn observer_receives_events_without_a_request() {
    let events = Arc::new(AtomicU64::new(0));
    let count = Arc::clone(&events);
    let ((first, first_address), (second, second_address)) = (bind(), bind());
    let addresses = [(ONE, first_address), (TWO, second_address)];
    let observer = move |event: Event| {
        if matches!(event, Event::PeerAdded(ONE)) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    };
    let one = node(ONE, &[ONE, TWO]).peers(addresses.clone()).listener(first);
    let one = one.start(MemoryDisk::default().open()).expect("the node starts");
    let two = node(TWO, &[ONE, TWO]).peers(addresses).listener(second).observe(observer);
    let _two = two.start(MemoryDisk::default().open()).expect("the node starts");
    assert_eq!(add_one(one.handle()), 1);
    assert_eq!(events.load(Ordering::Relaxed), 1);
}
