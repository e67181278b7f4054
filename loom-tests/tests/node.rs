//! A node of `quorate-threads` with its storage thread: each request gets one result, and the result is true.

use loom::thread;
use quorate::cluster::StoredRecord;
use quorate::{ClusterId, NodeId};
use quorate_loom_tests::explore_preemptions;
use quorate_threads::{MemoryDisk, Node, RequestError, StopReason};

#[allow(dead_code, reason = "the tests of the drivers need the other functions")]
#[path = "../../adapters/driver/tests/common/adder.rs"]
mod adder;

use adder::{Adder, Outcome, Request, Settings};

/// Few preemptions, because three or four threads share much state.
const MAX_PREEMPTIONS: usize = 2;

/// Runs a test on a thread of its own, because a node does not fit the stack of loom's first thread.
fn explore(test: fn()) {
    explore_preemptions(MAX_PREEMPTIONS, move || {
        let thread = thread::Builder::new().stack_size(1 << 16).spawn(test).expect("the thread starts");
        thread.join().expect("the test passes");
    });
}

fn start(disk: &MemoryDisk) -> Node<Adder> {
    let id = NodeId::new(1);
    let settings = Settings { id, peers: Vec::new(), window: 9, snapshot_after: 0 };
    Node::builder(ClusterId::new(1), id, settings).start(disk.open()).expect("the node starts")
}

/// The number of durable records of the machine, without the one that the node writes about itself.
fn records(disk: &MemoryDisk) -> usize {
    let is_of_machine =
        |record: &&Vec<u8>| matches!(StoredRecord::decode(record), Ok(StoredRecord::Machine(_)));
    disk.contents().records.iter().filter(is_of_machine).count()
}

#[test]
fn outcome_is_returned_once_it_is_durable() {
    explore(|| {
        let disk = MemoryDisk::default();
        let node = start(&disk);
        let outcome = node.handle().request(Request::Add(7));
        assert!(matches!(outcome, Ok(Outcome::Added(7))));
        assert_eq!(records(&disk), 1);
        assert!(matches!(node.kill(), StopReason::Killed));
    });
}

#[test]
fn request_during_shutdown_gets_a_true_result() {
    explore(|| {
        let disk = MemoryDisk::default();
        let node = start(&disk);
        let handle = node.handle().clone();
        let requesting = thread::spawn(move || handle.request(Request::Add(7)));
        assert!(matches!(node.shutdown(), StopReason::Shutdown));
        match requesting.join().expect("no panic") {
            Ok(Outcome::Added(7)) => assert_eq!(records(&disk), 1, "an acknowledged request is durable"),
            Err(RequestError::NotTaken { request: Request::Add(7), reason: StopReason::Shutdown }) => {
                assert_eq!(records(&disk), 0, "a returned request has no effect");
            }
            Err(RequestError::Stopped(StopReason::Shutdown)) => {
                assert_eq!(records(&disk), 1, "a queued write becomes durable");
            }
            other => panic!("{other:?}"),
        }
    });
}

#[test]
fn request_during_kill_gets_a_true_result() {
    explore(|| {
        let disk = MemoryDisk::default();
        let node = start(&disk);
        let (handle, watching) = (node.handle().clone(), node.handle().clone());
        let requesting = thread::spawn(move || handle.request(Request::Add(7)));
        drop(node);
        assert!(matches!(watching.stopped(), StopReason::Killed));
        match requesting.join().expect("no panic") {
            Ok(Outcome::Added(7)) => assert_eq!(records(&disk), 1, "an acknowledged request is durable"),
            Err(RequestError::NotTaken { request: Request::Add(7), reason: StopReason::Killed }) => {
                assert_eq!(records(&disk), 0, "a returned request has no effect");
            }
            Err(RequestError::Stopped(StopReason::Killed)) => {}
            other => panic!("{other:?}"),
        }
    });
}

#[test]
fn request_on_failed_storage_gets_the_stop_reason() {
    explore(|| {
        let disk = MemoryDisk::default();
        let node = start(&disk);
        disk.set_failing(true);
        // The write of the node's own record may fail before the machine has the request.
        match node.handle().request(Request::Add(7)) {
            Err(RequestError::Stopped(reason) | RequestError::NotTaken { reason, .. }) => {
                assert!(matches!(reason, StopReason::Storage(_)), "{reason:?}");
            }
            other => panic!("{other:?}"),
        }
        assert!(matches!(node.shutdown(), StopReason::Storage(_)), "the node had already stopped");
    });
}

#[test]
fn shutdown_does_not_wait_for_dropped_outcomes() {
    explore(|| {
        let disk = MemoryDisk::default();
        let node = start(&disk);
        drop(node.handle().submit(Request::Add(7)).expect("the node runs"));
        assert!(matches!(node.shutdown(), StopReason::Shutdown));
        assert!(records(&disk) <= 1);
    });
}

#[test]
fn inspect_during_shutdown_succeeds_or_gets_the_reason() {
    explore(|| {
        let disk = MemoryDisk::default();
        let node = start(&disk);
        let handle = node.handle().clone();
        let inspecting = thread::spawn(move || handle.inspect(|machine| machine.total(NodeId::new(1))));
        assert!(matches!(node.shutdown(), StopReason::Shutdown));
        assert!(matches!(inspecting.join().expect("no panic"), Ok(0) | Err(StopReason::Shutdown)));
    });
}
