//! Claims about a node that stores its data in files.

use std::time::Duration;

use quorate_disk::{Error, Options};
use quorate_node::{StartError, StopReason, StorageError};
use quorate_threads::node::Node;

use super::adder::{Adder, Outcome, Request, Settings};
use super::{CLUSTER, ONE, TWO, add_one, node, run_with_timeout, settings, wait_until};

pub fn small_options() -> Options {
    Options { segment_bytes: 1 << 16, max_record_bytes: 1 << 12, reserve_bytes: 0, ..Options::default() }
}

#[test]
fn acknowledged_writes_survive_a_kill() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    for incarnation in 0..3 {
        let node = node(ONE, &[]).start_in(directory.path(), small_options()).expect("the node starts");
        for sum in 1..=10 {
            assert_eq!(add_one(node.handle()), incarnation * 10 + sum);
        }
        assert!(matches!(run_with_timeout("kill", || node.kill()), StopReason::Killed));
    }
}

#[test]
fn snapshots_are_written_read_and_loaded() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let settings = Settings { snapshot_after: 10, ..settings(ONE, &[]) };
    let start =
        || Node::<Adder>::builder(CLUSTER, ONE, settings.clone()).start_in(directory.path(), small_options());
    let node = start().expect("the node starts");
    for snapshots in 1..=2 {
        (0..10).for_each(|_| _ = add_one(node.handle()));
        wait_until("a snapshot is written", || node.handle().counters().snapshot_tasks == snapshots);
    }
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
fn locked_or_foreign_directory_is_rejected() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let first = node(ONE, &[]).start_in(directory.path(), small_options()).expect("the node starts");
    let second = storage_error(node(ONE, &[]).start_in(directory.path(), small_options()));
    assert!(matches!(second.cause().downcast_ref(), Some(Error::Locked { .. })), "{second}");
    run_with_timeout("shutdown", || first.shutdown());
    let other = storage_error(node(TWO, &[]).start_in(directory.path(), small_options()));
    assert!(matches!(other.cause().downcast_ref(), Some(Error::IdentityMismatch { .. })), "{other}");
    let again = node(ONE, &[]).start_in(directory.path(), small_options()).expect("the node starts");
    assert_eq!(add_one(again.handle()), 1);
}

#[test]
fn full_disk_loses_no_acknowledged_write() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let options = Options { max_bytes: 4 << 16, ..small_options() };
    let limited = node(ONE, &[])
        .limits(quorate_node::Limits::default())
        .start_in(directory.path(), options)
        .expect("the node starts");
    let (mut sum, mut waiting) = (0, None);
    while waiting.is_none() {
        let pending = limited.handle().submit(Request::Add(1)).expect("the node runs");
        let mut pending = Some(pending);
        wait_until("the addition is durable, or the disk is full", || {
            match pending.take().expect("it is put back").wait_timeout(Duration::from_millis(50)) {
                Ok(outcome) => {
                    let Ok(Outcome::Added(next)) = outcome else { panic!("another outcome: {outcome:?}") };
                    sum = next;
                    true
                }
                Err(late) if limited.handle().counters().storage_full > 0 => {
                    waiting = Some(late);
                    true
                }
                Err(late) => {
                    pending = Some(late);
                    false
                }
            }
        });
        assert!(sum < 100_000, "the disk is never full");
    }
    assert!(matches!(run_with_timeout("shutdown", || limited.shutdown()), StopReason::Shutdown));
    // The node may have freed some space by itself.
    if let Some(Ok(Outcome::Added(next))) = waiting.map(|last| super::wait_for_outcome("addition", last)) {
        sum = next;
    }
    // A larger limit gives it space.
    let node = node(ONE, &[]).start_in(directory.path(), small_options()).expect("the node starts");
    assert_eq!(add_one(node.handle()), sum + 1);
}

fn storage_error(started: Result<Node<Adder>, StartError>) -> StorageError {
    match started {
        Err(StartError::Storage(error)) => error,
        other => panic!("storage did not refuse to open: {other:?}"),
    }
}
