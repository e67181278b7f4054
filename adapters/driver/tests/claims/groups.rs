//! Claims about a node that stores the logs of many groups on one disk.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use quorate::multi_raft::{MultiRaft, Request, Settings};
use quorate::raft::Config;
use quorate::replicated::{self, Outcome};
use quorate::space::Heap;
use quorate::{GroupId, Replicated};
use quorate_disk::Options;
use quorate_threads::MemoryDisk;
use quorate_threads::node::{Builder, Handle, Node, PendingOutcome};

use super::counter::{Command, Counter};
use super::{CLUSTER, ONE, run_with_timeout, wait_for_outcome, wait_until};

/// Takes snapshots often.
type Store = MultiRaft<Replicated<Counter, Heap<1, 64, 256>>>;

const ACTIVE_GROUP: GroupId = GroupId::new(0);
const IDLE_GROUPS: u64 = 40;

fn builder() -> Builder<Store> {
    let groups = (0..=IDLE_GROUPS).map(|group| (GroupId::new(group), replicated::Settings::new(ONE, &[ONE])));
    Node::<Store>::builder(CLUSTER, ONE, Settings::new(groups))
}

fn start(directory: &Path) -> Node<Store> {
    let options =
        Options { segment_bytes: 1 << 14, max_record_bytes: 1 << 13, reserve_bytes: 0, ..Options::default() };
    builder().start_in(directory, options).expect("the node starts")
}

/// Adds one to the counter of each group concurrently. Returns the known sums.
fn add(handle: &Handle<Store>, groups: &[GroupId]) -> Vec<Option<u64>> {
    groups.iter().map(|group| submit(handle, *group)).collect::<Vec<_>>().into_iter().map(sum).collect()
}

/// Like [`add`], with a paused disk, so that all additions but the first share a sync.
fn add_together(node: &Node<Store>, disk: &MemoryDisk, groups: &[GroupId]) -> Vec<Option<u64>> {
    let requests = node.handle().counters().requests;
    disk.set_paused(true);
    let mut outcomes = vec![submit(node.handle(), groups[0])];
    wait_until("the sync is paused", || disk.paused_operations() > 0);
    outcomes.extend(groups[1..].iter().map(|group| submit(node.handle(), *group)));
    let all = requests + groups.len() as u64;
    wait_until("the machine has the requests", || node.handle().counters().requests == all);
    // `inspect` runs between two steps, so the records are queued for storage.
    node.handle().inspect(|_| ()).expect("the node runs");
    disk.set_paused(false);
    outcomes.into_iter().map(sum).collect()
}

fn submit(handle: &Handle<Store>, group: GroupId) -> PendingOutcome<Store> {
    let request = Request { group, request: replicated::Request::Command(Command::AddOne) };
    handle.submit(request).expect("the node runs")
}

fn sum(pending: PendingOutcome<Store>) -> Option<u64> {
    match wait_for_outcome("addition", pending) {
        Ok(Outcome::Applied { reply: sum, .. }) => Some(sum),
        _ => None,
    }
}

/// Adds one to the counter of each group, repeating until the sum is known.
fn add_in_all(handle: &Handle<Store>) -> Vec<u64> {
    let groups: Vec<_> = (0..=IDLE_GROUPS).map(GroupId::new).collect();
    let one = |group: &GroupId| {
        (0..1000).find_map(|_| add(handle, &[*group])[0]).expect("an outcome is known after 1000 requests")
    };
    groups.iter().map(one).collect()
}

fn segments(directory: &Path) -> BTreeSet<String> {
    let files = std::fs::read_dir(directory).expect("the directory exists");
    let names = files.filter_map(|file| file.ok()?.file_name().into_string().ok());
    names.filter(|name| name.ends_with(".log")).collect()
}

#[test]
fn idle_groups_checkpoint_before_the_log_grows_long() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let node = start(directory.path());
    let before = add_in_all(node.handle());
    let first = segments(directory.path());
    let mut most = 0;
    for _ in 0..300 {
        add(node.handle(), &[ACTIVE_GROUP; 40]);
        most = most.max(segments(directory.path()).len());
    }
    let last = segments(directory.path());
    assert!(first.is_disjoint(&last), "the first segments still exist: {first:?}, {last:?}");
    let number = |name: &String| u64::from_str_radix(&name[..16], 16).expect("a number");
    assert!(last.iter().map(number).max() > Some(20), "{last:?}");
    assert!(most <= 12, "{most} segments");
    run_with_timeout("kill", || node.kill());

    let node = start(directory.path());
    let after = add_in_all(node.handle());
    assert!(before.iter().zip(&after).all(|(before, after)| before < after), "{before:?}, {after:?}");
    run_with_timeout("shutdown", || node.shutdown());
}

#[test]
fn large_snapshots_are_written_before_any_log_fills() {
    let raft = Config { append_bytes: 1 << 20, ..Config::new(ONE, &[ONE]) };
    let groups: Vec<_> = (0..4).map(GroupId::new).collect();
    // A group without a result for its snapshot requests no other, and its log fills up.
    let replica = replicated::Settings {
        request_timeout: Duration::from_secs(20),
        ..replicated::Settings::with_raft(raft)
    };
    let settings = Settings::new(groups.iter().map(|group| (*group, replica.clone())));
    let disk = MemoryDisk::default();
    let node = Node::<Store>::builder(CLUSTER, ONE, settings).start(disk.open()).expect("the node starts");
    for group in groups.iter().flat_map(|group| [*group; 12]) {
        let pad = replicated::Request::Command(Command::Pad("0".repeat(512 << 10)));
        let pad = node.handle().submit(Request { group, request: pad }).expect("the node runs");
        let outcome = wait_for_outcome("write", pad);
        assert!(matches!(outcome, Ok(Outcome::Applied { .. })), "{outcome:?}");
    }
    // All logs are due for a snapshot at the same time.
    for sum in 1..=60 {
        assert_eq!(add_together(&node, &disk, &groups), [Some(sum); 4]);
    }
    run_with_timeout("shutdown", || node.shutdown());
}

#[test]
fn concurrent_groups_share_a_sync() {
    let disk = MemoryDisk::default();
    let node = builder().start(disk.open()).expect("the node starts");
    add_in_all(node.handle());
    let groups: Vec<_> = (0..=IDLE_GROUPS).map(GroupId::new).collect();
    let before = node.handle().counters();
    for _ in 0..10 {
        add_together(&node, &disk, &groups);
    }
    let after = node.handle().counters();
    let (records, syncs) = (after.records - before.records, after.syncs - before.syncs);
    assert!(records >= 10 * IDLE_GROUPS && syncs * 4 <= records, "{records} records with {syncs} syncs");
    run_with_timeout("shutdown", || node.shutdown());
}
