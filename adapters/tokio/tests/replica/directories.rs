//! Data directories that are deleted, moved or replaced under a running node.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate::EntryMeta;
use quorate::cluster::Problem;
use quorate_tokio::redb::{Redb, RedbState, Result, Table, Transaction};
use quorate_tokio::{ErrorKind, Health, Replica, StateMachine};

use crate::clients::client;
use crate::nodes::{Hosts, List, kill, leader, numbers, ready, status_where, within};

const NOTES: Table<u32, String> = Table::new("notes");

/// Stores a long note under each number, and returns it.
struct Notes;

impl RedbState for Notes {
    type Command = u32;
    type Reply = String;

    fn apply(write: &Transaction, _: EntryMeta, number: &u32) -> Result<String> {
        let note = " ".repeat(64 << 10);
        write.insert(NOTES, number, &note)?;
        Ok(note)
    }
}

/// The files below a directory, with their contents.
fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths =
        fs::read_dir(directory).expect("it exists").map(|entry| entry.expect("it is readable").path());
    let of_path = |path: PathBuf| match fs::read(&path) {
        Ok(bytes) => [(path, bytes)].into(),
        Err(_) => files(&path),
    };
    paths.flat_map(of_path).collect()
}

/// Deletes the directory of a running node, which may create a file meanwhile.
fn delete(directory: &Path) {
    while let Err(error) = fs::remove_dir_all(directory) {
        assert_eq!(error.kind(), std::io::ErrorKind::DirectoryNotEmpty);
    }
}

fn rename(from: &Path, to: &Path) {
    fs::rename(from, to).expect("the target is free");
}

/// Waits until a node reports its loss, and checks that it refuses a command.
async fn assert_lost<S: StateMachine<Command = u32>>(node: &Replica<S>, directory: &Path) {
    status_where(node, |status| matches!(status.problems.first(), Some(Problem::LostDirectory(_)))).await;
    let cause = format!("{} was deleted, moved or replaced", directory.display());
    let verdict = node.health().await.expect_err("it is not ready").to_string();
    assert!(verdict.contains(&cause), "{verdict}");

    let error = node.command(0).await.map(drop).expect_err("it stores nothing");
    assert_eq!((error.kind(), error.may_have_taken_effect()), (ErrorKind::Unavailable, false));
    assert!(error.to_string().contains(&cause), "{error}");
}

#[tokio::test]
async fn idle_node_refuses_writes_until_its_directory_is_back() {
    let hosts = Hosts::new();
    let start = || ready(hosts.unlisted::<List>(0).alone());
    let node = start().await;
    node.command(1).await.expect("it runs");

    rename(&hosts.directory(0), &hosts.directory(1));
    assert_lost(&node, &hosts.directory(0)).await;
    rename(&hosts.directory(1), &hosts.directory(0));
    within(node.ready()).await.expect("it runs");
    node.command(2).await.expect("its directory is back");
    assert_eq!(node.health().await.expect("it serves").health, Health::Healthy);

    kill(node).await;
    assert_eq!(numbers(&start().await).await, [1, 2]);
}

#[tokio::test]
async fn backup_saves_the_state_of_a_node_whose_directory_was_deleted() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Redb<Notes>>(0).alone()).await;
    node.command(7).await.expect("it runs");
    delete(&hosts.directory(0));
    assert_lost(&node, &hosts.directory(0)).await;

    let file = hosts.root.path().join("backup");
    node.backup(&file, None).await.expect("the node has kept its files open");
    node.shutdown().await.expect("it has kept running");
    assert!(!hosts.directory(0).exists());

    let restored = hosts.unlisted::<Redb<Notes>>(1).alone().restore(&file, None).expect("it is whole");
    let restored = ready(restored).await;
    let view = restored.view().await.expect("it serves");
    assert!(view.get(NOTES, &7).expect("it is intact").is_some());
}

#[tokio::test]
async fn backup_needs_no_majority_once_all_directories_are_deleted() {
    let hosts = Hosts::new();
    let nodes = hosts.three::<List>().await;
    nodes[1].command(7).await.expect("a majority runs");
    for at in 0..3 {
        delete(&hosts.directory(at));
    }
    assert_lost(&nodes[1], &hosts.directory(1)).await;
    status_where(&nodes[1], |status| {
        status.problems.iter().any(|problem| matches!(problem, Problem::HungDisk(_)))
    })
    .await;

    let file = hosts.root.path().join("backup");
    nodes[1].backup(&file, None).await.expect("the node has its state in memory");
    let restored = hosts.unlisted::<List>(3).alone().restore(&file, None).expect("it is whole");
    assert_eq!(numbers(&ready(restored).await).await, [7]);
}

#[tokio::test]
async fn node_that_lost_its_directory_first_takes_no_old_backup() {
    let hosts = Hosts::new();
    let nodes = hosts.three_with::<List>(|node| node.timeout(Duration::from_secs(3))).await;
    delete(&hosts.directory(0));
    assert_lost(&nodes[0], &hosts.directory(0)).await;
    while nodes[1].command_with_key("seven", 7).await.is_err() {}
    delete(&hosts.directory(1));
    assert_lost(&nodes[1], &hosts.directory(1)).await;
    for node in &nodes[..2] {
        let is_hung = |problem: &Problem| matches!(problem, Problem::HungDisk(_));
        status_where(node, |status| status.problems.iter().any(is_hung)).await;
    }

    let file = hosts.root.path().join("backup");
    nodes[0].backup(&file, None).await.expect_err("it lacks a command");
    nodes[1].backup(&file, None).await.expect("it has all commands");
    let restored = hosts.unlisted::<List>(3).alone().restore(&file, None).expect("it is whole");
    assert_eq!(numbers(&ready(restored).await).await, [7]);
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_node_leaves_the_directory_that_has_replaced_its_own() {
    let hosts = Hosts::new();
    let start = |at| ready(hosts.unlisted::<Redb<Notes>>(at).alone().serve_clients().snapshot_entries(8));
    let [own, moved, other] = [0, 2, 1].map(|at| hosts.directory(at));
    start(1).await.shutdown().await.expect("it runs");
    let untouched = files(&other);
    let node = start(0).await;
    let writer = client::<Redb<Notes>>(&hosts.addresses[..1]).await;

    let write = async {
        for number in 1..200 {
            writer.command(number).await.expect("the directory returns in time");
        }
    };
    let replace = async {
        for number in [30, 90, 150] {
            let is_written = move |state: &Redb<Notes>| state.view().get(NOTES, &number).ok()?.map(drop);
            within(node.wait_for(is_written)).await.expect("it runs");
            rename(&own, &moved);
            rename(&other, &own);
            assert_lost(&node, &own).await;
            rename(&own, &other);
            rename(&moved, &own);
        }
    };
    tokio::join!(write, replace);
    assert!(files(&other) == untouched, "the other directory has changed");

    kill(node).await;
    let restarted = start(0).await;
    let view = restarted.view().await.expect("it serves");
    assert_eq!(view.range(NOTES, ..).flatten().count(), 199);
}

#[tokio::test]
async fn leader_whose_directory_is_emptied_hands_over() {
    let hosts = Hosts::new();
    let nodes = hosts.three_with::<List>(|node| node.serve_clients()).await;
    let lost = leader(&hosts, &nodes[0]).await;
    let writer = client::<List>(&hosts.addresses[lost..=lost]).await;

    for file in files(&hosts.directory(lost)).keys() {
        fs::remove_file(file).expect("it exists");
    }
    assert_lost(&nodes[lost], &hosts.directory(lost)).await;
    writer.command(1).await.expect("a majority has its directories");

    let peer = &nodes[(lost + 1) % 3];
    status_where(peer, |status| !status.problems.is_empty()).await;
    assert_eq!(peer.health().await.expect("it serves").health, Health::Degraded);
}

#[tokio::test]
async fn node_without_an_id_does_not_join_in_another_directory() {
    let hosts = Hosts::new();
    let joiner = hosts.builder::<List>(1).start().await.expect("it starts");
    rename(&hosts.directory(1), &hosts.directory(4));
    fs::create_dir(hosts.directory(1)).expect("the path is free");
    assert_lost(&joiner, &hosts.directory(1)).await;

    let first = hosts.builder::<List>(0).init().expect("it is empty").start().await.expect("it starts");
    status_where(&first, |status| status.members.len() == 2).await;
    // This fails unless the directory is empty.
    rename(&hosts.directory(4), &hosts.directory(1));
    within(joiner.ready()).await.expect("it runs");
}

/// The working directory belongs to the process, so the node runs in a child.
#[tokio::test]
async fn relative_paths_outlast_the_working_directory() {
    const NAME: &str = "directories::relative_paths_outlast_the_working_directory";
    if std::env::var_os("IS_CHILD").is_none() {
        let mut child = std::process::Command::new(std::env::current_exe().expect("this program"));
        let output = child.args(["--exact", NAME]).env("IS_CHILD", "1").output().expect("it starts");
        let printed = String::from_utf8_lossy(&output.stdout);
        return assert!(printed.contains("1 passed"), "{printed}");
    }

    let hosts = Hosts::new();
    let [first, second] = ["first", "second/deeper"].map(|name| hosts.root.path().join(name));
    let enter = |path: &Path| fs::create_dir_all(path).and_then(|()| std::env::set_current_dir(path));
    enter(&first).expect("there is space");
    let authority = quorate_tokio::tls::Authority::open("../tls", "notes").expect("it is new");
    let certificates = authority.issue_node("127.0.0.1").expect("a host");
    let builder = Replica::<Redb<Notes>>::at(&hosts.addresses[0], "../0").tls(certificates);
    let listener = hosts.listeners[0].try_clone().expect("a socket");
    let node = ready(builder.listener(listener).alone().snapshot_entries(8)).await;

    enter(&second).and_then(|()| fs::remove_dir(&first)).expect("it is empty");
    // Two checks of the certificates have to fail before the node reports them.
    let began = std::time::Instant::now();
    while node.node().counters().snapshot_tasks < 3 || began.elapsed().as_secs() < 3 {
        node.command(1).await.expect("it runs");
    }
    assert_eq!(node.health().await.expect("it serves").reasons, [""; 0]);
    assert!(files(&hosts.root.path().join("second")).is_empty());
}
