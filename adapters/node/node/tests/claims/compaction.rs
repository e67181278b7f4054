//! Claims about the size of a node's log.

use std::collections::BTreeSet;
use std::iter::repeat_n;
use std::path::Path;
use std::time::Duration;

use quorate::raft::Config;
use quorate::replicated::{Outcome, Request, Settings};
use quorate_disk::Options;
use quorate_threads::MemoryDisk;
use quorate_threads::node::{Handle, Node};

use super::counter::Command;
use super::managed::Store;
use super::replicated::{addition, count};
use super::{CLUSTER, ONE, run_with_timeout, wait_for_outcome};

fn start(directory: &Path) -> Node<Store> {
    let options =
        Options { segment_bytes: 1 << 14, max_record_bytes: 1 << 13, reserve_bytes: 0, ..Options::default() };
    let builder = Node::<Store>::builder(CLUSTER, ONE, Settings::new(ONE, &[ONE]));
    builder.start_in(directory, options).expect("the node starts")
}

/// Makes `count` concurrent additions.
fn add(handle: &Handle<Store>, count: usize) {
    let outcomes: Vec<_> = (0..count).map(|_| handle.submit(addition()).expect("the node runs")).collect();
    for pending in outcomes {
        wait_for_outcome("addition", pending).expect("the node runs");
    }
}

fn segments(directory: &Path) -> BTreeSet<String> {
    let files = std::fs::read_dir(directory).expect("the directory exists");
    let names = files.filter_map(|file| file.ok()?.file_name().into_string().ok());
    names.filter(|name| name.ends_with(".log")).collect()
}

/// The node's record about itself shares the segments with the application's log, and does not change.
#[test]
#[ignore = "slow: .ci/deep runs it"]
fn idle_records_do_not_retain_old_segments() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let node = start(directory.path());
    let first = segments(directory.path());
    let mut most = 0;
    for _ in 0..300 {
        add(node.handle(), 40);
        most = most.max(segments(directory.path()).len());
    }

    let last = segments(directory.path());
    assert!(first.is_disjoint(&last), "the first segments still exist: {first:?}, {last:?}");
    let number = |name: &String| u64::from_str_radix(&name[..16], 16).expect("a number");
    assert!(last.iter().map(number).max() > Some(20), "{last:?}");
    assert!(most <= 12, "{most} segments");
    let before = count(node.handle());
    run_with_timeout("kill", || node.kill());

    let node = start(directory.path());
    assert!(count(node.handle()) > before);
    run_with_timeout("shutdown", || node.shutdown());
}

#[test]
fn large_snapshot_is_written_before_the_log_fills() {
    let raft = Config { append_bytes: 1 << 20, ..Config::new(ONE, &[ONE]) };
    // A machine without a result for its snapshot requests no other, and its log fills up.
    let mut settings = Settings::with_raft(raft);
    settings.request_timeout = Duration::from_secs(20);
    let builder = Node::<Store>::builder(CLUSTER, ONE, settings);
    let node = builder.start(MemoryDisk::default().open()).expect("the node starts");

    let padding = repeat_n(Command::Pad("0".repeat(512 << 10)), 12);
    for command in padding.chain(repeat_n(Command::AddOne, 60)) {
        let pending = node.handle().submit(Request::Command(command)).expect("the node runs");
        let outcome = wait_for_outcome("write", pending);
        assert!(matches!(outcome, Ok(Outcome::Applied { .. })), "{outcome:?}");
    }
    run_with_timeout("shutdown", || node.shutdown());
}
