//! Backups, and new clusters from them or from surviving nodes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate::cluster::Problem;
use quorate::{EntryMeta, State, Timestamp};
use quorate_tokio::Replica;
use quorate_tokio::tls::Authority;

use crate::durable::{Sum, add};
use crate::nodes::{Hosts, List, kill, numbers, ready, status_where, within};

const KEY: [u8; 32] = [7; 32];

#[tokio::test]
async fn restored_cluster_has_the_state_greater_indexes_and_can_grow() {
    let old = Hosts::new();
    let new = Hosts::new();
    let (nodes, file) = (old.three::<List>().await, old.root.path().join("backup"));
    nodes[0].command(1).await.expect("a majority runs");
    assert!(nodes[1].backup(&file, Some(&KEY)).await.expect("there is space") > 0);
    let later = nodes[0].command(2).await.expect("a majority runs");

    let first = ready(new.unlisted::<List>(0).restore(&file, Some(&KEY)).expect("it is intact")).await;
    assert!(first.command(3).await.expect("it runs") > later);
    assert_eq!(numbers(&ready(new.builder(3)).await).await, [1, 3]);
    let used = new.unlisted::<List>(0).restore(&file, Some(&KEY)).expect_err("it has data");
    assert!(used.to_string().contains("is not empty"), "{used}");
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn cluster_with_tls_survives_a_restart_and_is_restored_from_its_backup() {
    let old = Hosts::new();
    let new = Hosts::new();
    let authority = Authority::open(old.root.path().join("authority"), "list").expect("there is space");
    let (tls, file) = (authority.issue_node("127.0.0.1").expect("a host"), old.root.path().join("backup"));
    // The second backup replaces the first one.
    for number in [1, 2] {
        let nodes = old.three_with::<List>(|node| node.tls(&tls)).await;
        nodes[0].command(number).await.expect("a majority runs");
        nodes[1].backup(&file, Some(&KEY)).await.expect("there is space");
        for node in nodes {
            kill(node).await;
        }
    }

    let restored = new.unlisted::<List>(0).tls(&tls).restore(&file, Some(&KEY)).expect("it is intact");
    let joining = |at| new.unlisted(at).cluster([&new.addresses[0]]).tls(&tls);
    let (_first, second, third) = (ready(restored).await, ready(joining(1)).await, ready(joining(2)).await);
    assert_eq!([numbers(&second).await, numbers(&third).await], [[1, 2], [1, 2]]);
}

/// Rings two seconds after its command. The test sees that without a read.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Alarm(Option<Timestamp>);

static HAS_RUNG: AtomicBool = AtomicBool::new(false);

impl State for Alarm {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, entry: EntryMeta, (): &()) {
        self.0 = Some(entry.time.after(Duration::from_secs(2)));
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.0
    }

    fn tick(&mut self, entry: EntryMeta) {
        if self.0.is_some_and(|due| due <= entry.time) {
            HAS_RUNG.store(true, Ordering::SeqCst);
        }
    }
}

#[tokio::test]
async fn restored_node_has_no_effect_until_a_majority_of_its_list_has_joined() {
    let hosts = Hosts::new();
    let file = hosts.root.path().join("backup");
    let old = ready(hosts.unlisted::<Alarm>(4).alone()).await;
    old.command(()).await.expect("it runs");
    old.backup(&file, None).await.expect("there is space");
    old.shutdown().await.expect("it ran");
    HAS_RUNG.store(false, Ordering::SeqCst);

    // The list names four nodes, and one of them twice.
    let alias = hosts.addresses[1].replace("127.0.0.1", "localhost");
    let node = |at| hosts.unlisted::<Alarm>(at).cluster(hosts.addresses[..4].iter().chain([&alias]));
    // A node has already waited in the directory of the restore.
    kill(node(0).start().await.expect("it starts")).await;
    let first = node(0).restore(&file, None).expect("it is intact").start().await.expect("it starts");
    let _second = node(1).start().await.expect("it starts");
    let lacks_two = |problem: &Problem| matches!(problem, Problem::AwaitsList(absent) if absent.len() == 2);
    status_where(&first, |status| status.problems.iter().any(lacks_two)).await;
    tokio::time::sleep(Duration::from_secs(1)).await;

    let refusal = first.read_stale(|_| ()).await.expect_err("it waits");
    assert!(refusal.to_string().contains("shorter list"), "{refusal}");
    assert!(!HAS_RUNG.load(Ordering::SeqCst));

    let _third = ready(node(2)).await;
    within(first.wait_for(|_| HAS_RUNG.load(Ordering::SeqCst).then_some(()))).await.expect("it runs");
}

#[tokio::test]
async fn unusable_backup_is_refused_and_leaves_nothing_behind() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<List>(0).alone()).await;
    let file = hosts.root.path().join("backup");
    node.command(1).await.expect("it runs");
    node.backup(&file, None).await.expect("there is space");
    let refusal = |name: &str, key| {
        hosts.unlisted::<List>(1).name(name).restore(&file, key).expect_err("it is unusable").to_string()
    };
    assert!(refusal("Other", None).contains("of the application 'List', and this is 'Other'"));
    assert!(refusal("List", Some(&KEY)).contains("not encrypted"));
    let bytes = std::fs::read(&file).expect("it exists");
    for length in [0, 20].into_iter().chain(bytes.len() - 12..bytes.len()) {
        std::fs::write(&file, &bytes[..length]).expect("there is space");
        assert!(refusal("List", None).contains("truncated"), "{}", refusal("List", None));
    }
    assert!(!hosts.directory(1).exists());
    assert!(node.backup(hosts.root.path().join("missing/backup"), None).await.is_err());
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn survivor_with_the_longest_log_bootstraps_a_new_cluster() {
    // With a snapshot that lacks the state, and without any.
    for entries in [20, 1000] {
        let hosts = Hosts::new();
        let mut nodes = hosts.three_with::<Sum>(|node| node.snapshot_entries(entries)).await;
        add(&nodes[0], 5).await;
        kill(nodes.remove(2)).await;
        add(&nodes[0], 45).await;
        let in_use = hosts.unlisted::<Sum>(3).recover([hosts.directory(0)]);
        assert!(in_use.is_err(), "the node runs");
        for node in nodes {
            kill(node).await;
        }
        let recovered = hosts.unlisted::<Sum>(3).recover([2, 0].map(|at| hosts.directory(at)));
        let first = ready(recovered.expect("they are intact")).await;
        assert_eq!(first.command(1).await, Ok(51));
        let second = ready(hosts.unlisted::<Sum>(4).cluster([&hosts.addresses[3]])).await;
        assert_eq!(second.read(|state| state.sum).await, Ok(51));
    }
}

#[test]
fn missing_directory_of_a_survivor_is_named() {
    let hosts = Hosts::new();
    let error = hosts.unlisted::<List>(0).recover([hosts.directory(1)]).expect_err("it is missing");
    assert!(error.to_string().ends_with("check the path"), "{error}");
}

#[tokio::test]
async fn state_in_memory_is_recovered_from_its_snapshot_and_its_log() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<List>(0).alone().snapshot_entries(20)).await;
    for number in 0..50 {
        node.command(number).await.expect("it runs");
    }
    kill(node).await;
    let recovered = ready(hosts.unlisted(1).recover([hosts.directory(0)]).expect("it is intact")).await;
    assert!(numbers(&recovered).await.into_iter().eq(0..50));
}

#[tokio::test]
async fn bootstrap_can_be_repeated_after_its_port_was_in_use() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<List>(0).alone()).await;
    let file = hosts.root.path().join("backup");
    node.backup(&file, None).await.expect("there is space");
    // `hosts` has bound all ports.
    let unbound = |at: usize| Replica::<List>::at(&hosts.addresses[at], hosts.directory(at));
    for refused in [unbound(1).init(), unbound(2).restore(&file, None)] {
        let error = refused.expect_err("the port is in use").to_string();
        assert!(error.contains("stop the process that has this port"), "{error}");
    }
    let _first = ready(hosts.unlisted::<List>(1).init().expect("it is still empty")).await;
    let _restored = ready(hosts.unlisted::<List>(2).restore(&file, None).expect("it is still empty")).await;
}

#[tokio::test]
async fn directory_of_an_earlier_format_is_refused_and_unchanged() {
    /// The start of a segment: magic, version and checksum.
    const FORMAT_4: &[u8] = b"qrt-log\0\x04\0\0\0\x9d\x81\x41\x8e";

    let hosts = Hosts::new();
    kill(ready(hosts.unlisted::<List>(0).alone()).await).await;
    let files = || {
        let entries = hosts.directory(0).read_dir().expect("a directory").flatten();
        BTreeMap::from_iter(
            entries.map(|entry| (entry.path(), std::fs::read(entry.path()).unwrap_or_default())),
        )
    };
    for (path, bytes) in files().into_iter().filter(|(_, bytes)| bytes.starts_with(b"qrt-log")) {
        std::fs::write(path, [FORMAT_4, &bytes[FORMAT_4.len()..]].concat()).expect("there is space");
    }

    let before = files();
    let started = hosts.unlisted::<List>(0).alone().start().await.map(drop);
    let recovered = hosts.unlisted::<List>(1).recover([hosts.directory(0)]).map(drop);
    for result in [started, recovered] {
        let error = result.expect_err("another format").to_string();
        assert!(error.contains("format version 4"), "{error}");
    }
    assert!(files() == before);
}
