//! Mistakes get an error that says what to do, and lose nothing.

use std::time::Duration;

use quorate::{EntryMeta, State};
use quorate_tokio::{Error, ErrorKind, Locks, MemoryDisk, Replica, StateMachine};
use serde::{Deserialize, Serialize};

use crate::nodes::{Hosts, List, kill, numbers, ready, status_where, within};

#[track_caller]
pub fn assert_says<T: std::fmt::Debug>(result: Result<T, Error>, kind: ErrorKind, text: &str) {
    let error = result.expect_err(text);
    assert!(error.kind() == kind && error.to_string().contains(text), "{error:?}");
}

#[tokio::test]
async fn error_of_the_system_is_among_the_sources() {
    let hosts = Hosts::new();
    std::fs::write(hosts.directory(0), "a file").expect("it is written");
    std::fs::create_dir_all(hosts.directory(1).join("0000000000000001.log")).expect("it is created");

    for at in [0, 1] {
        let error = hosts.unlisted::<List>(at).alone().start().await.expect_err("it cannot be read");
        let mut sources = std::iter::successors(std::error::Error::source(&error), |cause| cause.source());
        assert!(sources.any(|cause| cause.is::<std::io::Error>()), "{error}");
    }
}

#[tokio::test]
async fn directory_with_data_may_keep_an_ambiguous_address() {
    let hosts = Hosts::new();
    let short = hosts.addresses[0].replace("127.0.0.", "127.");
    let listener = || std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let with_short_address = || Replica::<List>::at(&short, hosts.directory(0)).listener(listener()).alone();
    assert_says(with_short_address().start().await, ErrorKind::Setup, "whole IP address");

    let node = ready(hosts.unlisted::<List>(0).alone()).await;
    node.shutdown().await.expect("it runs");
    ready(with_short_address()).await.command(1).await.expect("it serves");
}

#[tokio::test]
async fn wrong_settings_are_refused_at_the_start() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<List>(0).alone()).await;
    let address = &hosts.addresses[0];
    node.command(1).await.expect("it runs");
    let at = |address: &str| Replica::<List>::at(address, hosts.directory(1));
    for (builder, text) in [
        (at(address).alone(), "stop the process that has this port"),
        (at("localhost").alone(), "write it as HOST:PORT"),
        (at("127.0.0.1:1").cluster(["127.0.0.1:2,127.0.0.1:3"]), "each address by itself"),
        (at("127.0.0.1:1").cluster("127.0.0.1:2, 127.0.0.1:2".split(',')), "twice"),
        (at("127.0.0.1:1").alone().listen("127.1:1"), "whole IP address"),
        (Replica::<List>::at("127.0.0.1:1", "~/list").alone(), "only a shell expands"),
        (at("0.0.0.0:7501").cluster([address]), "pass 0.0.0.0:7501 to `listen`"),
        (hosts.unlisted(1), "list them in `cluster`, or call `alone` or `init`"),
        (hosts.unlisted(1).cluster([1, 0, 1].map(|at| &hosts.addresses[at])), "twice"),
        (hosts.builder(1).alone(), "remove one of the two"),
        (hosts.unlisted(1).alone().tls(hosts.directory(7)), "ca.crt does not exist"),
        (hosts.unlisted(0), "in use"),
    ] {
        assert_says(builder.start().await, ErrorKind::Setup, text);
    }
    kill(node).await;
    assert_says(
        hosts.unlisted::<Locks>(0).start().await,
        ErrorKind::Setup,
        "the application 'List', and this is 'Locks'",
    );
    assert_says(hosts.unlisted::<List>(0).init(), ErrorKind::Setup, "has the data of a node");
    assert_eq!(numbers(&ready(hosts.unlisted(0)).await).await, [1]);
}

#[tokio::test]
async fn directory_is_refused_if_a_foreign_file_would_be_lost() {
    let hosts = Hosts::new();
    let directory = hosts.directory(0);
    std::fs::create_dir_all(directory.join("lost+found")).expect("there is space");
    for name in ["mark", "reserve", "application.new", "identity.json", "identity.json.new", "state-previous"]
    {
        let file = directory.join(name);
        std::fs::write(&file, "precious").expect("there is space");
        let text = format!("{name} is not a file of quorate");
        assert_says(hosts.unlisted::<List>(0).alone().start().await, ErrorKind::Setup, &text);
        assert_eq!(std::fs::read(&file).expect("it is kept"), b"precious");
        std::fs::remove_file(file).expect("it exists");
        assert_eq!(std::fs::read_dir(&directory).expect("it exists").count(), 1, "nothing is added");
    }
}

#[tokio::test]
async fn interrupted_claim_and_unrelated_files_do_not_prevent_a_start() {
    let hosts = Hosts::new();
    for (at, spare) in ["", "Li", "List\n", "\0\0\0\0\0\0"].into_iter().enumerate() {
        let directory = hosts.directory(at);
        std::fs::create_dir_all(directory.join("lost+found")).expect("there is space");
        for (name, content) in [("application.new", spare), ("lock", ""), ("state-machine.toml", "x")] {
            std::fs::write(directory.join(name), content).expect("there is space");
        }
        kill(ready(hosts.unlisted::<List>(at).alone()).await).await;
    }
}

#[tokio::test]
async fn node_of_another_application_does_not_join() {
    let hosts = Hosts::new();
    let first = ready(hosts.unlisted::<List>(0).init().expect("it is empty")).await;
    let other = hosts.unlisted::<Locks>(1).cluster([&hosts.addresses[0]]).timeout(Duration::from_millis(200));
    let other = other.start().await.expect("it starts");
    within(async {
        while !other.health().await.expect_err("it is refused").to_string().contains("another application") {}
    })
    .await;
    let status = status_where(&other, |status| status.to_string().contains("runs another application")).await;
    assert!(!status.to_string().contains("no member has answered"), "{status}");
    assert_eq!(first.status().members.len(), 1);
}

#[tokio::test]
async fn node_joins_only_after_the_first_is_no_longer_alone() {
    let hosts = Hosts::new();
    let first = ready(hosts.unlisted::<List>(0).alone()).await;
    let second = || hosts.unlisted::<List>(1).cluster([&hosts.addresses[0]]);
    let refused = second().start().await.expect("it starts");
    assert_says(within(refused.stopped()).await, ErrorKind::Stopped, "runs `alone`");
    kill(first).await;
    let _first = ready(hosts.unlisted::<List>(0)).await;
    assert_eq!(ready(second()).await.status().members.len(), 2);
}

/// Divides a number by each command. The first release panics at zero.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Quotients<const IS_FIXED: bool>(Vec<u32>);

impl<const IS_FIXED: bool> State for Quotients<IS_FIXED> {
    type Command = u32;
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, divisor: &u32) {
        self.0.push(60_u32.checked_div(*divisor).or(IS_FIXED.then_some(0)).expect("a divisor of zero"));
    }
}

#[tokio::test]
async fn panic_in_apply_stops_the_node_and_one_in_a_read_does_not() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Quotients<false>>(0).alone()).await;
    node.command(5).await.expect("it runs");
    assert_says(node.read(|state| state.0[7]).await, ErrorKind::Refused, "the read panicked");
    let error = node.command(0).await.expect_err("it panics");
    assert!(error.may_have_taken_effect() && error.to_string().contains("a divisor of zero"), "{error}");
    assert_says(within(node.stopped()).await, ErrorKind::Stopped, "panicked in entry");
    let fixed = ready(hosts.unlisted::<Quotients<true>>(0)).await;
    assert_eq!(fixed.read(|state| state.0.clone()).await, Ok(vec![12, 0]));
}

/// Postcard cannot decode this without its note.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Order {
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<String>,
}

impl State for Order {
    type Command = Order;
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, _: &Order) {}
}

/// A comparison of replicas usually finds such a state first, but a state can change after a comparison.
#[test]
fn state_that_cannot_be_read_back_gives_no_snapshot() {
    assert!(Order { note: Some("x".into()) }.snapshot(1).is_ok());

    let error = Order { note: None }.snapshot(1).err().expect("a field is skipped");
    assert!(error.to_string().contains("`note`"), "{error}");
}

#[tokio::test]
async fn command_or_state_that_cannot_be_read_back_is_not_stored() {
    let hosts = Hosts::new();
    let order = |bytes| Order { note: Some("x".repeat(bytes)) };
    let node = ready(hosts.unlisted::<Order>(0).alone().snapshot_entries(4)).await;
    assert_says(node.command(Order::default()).await, ErrorKind::Encoding, "note");
    assert_says(node.command(order(1 << 20)).await, ErrorKind::Refused, "split it");
    node.command(order((1 << 20) - 4)).await.expect("it fits");
    within(async { while node.command(order(1)).await.and(node.health().await).is_ok() {} }).await;
    let error = node.health().await.expect_err("it cannot be stored").to_string();
    assert!(error.contains("bad_input::Order") && error.contains("`note`"), "{error}");
    kill(node).await;
    let _restarted = ready(hosts.unlisted::<Order>(0)).await;
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn full_disk_is_named_and_the_node_continues_when_there_is_space() {
    let hosts = Hosts::new();
    let disk = MemoryDisk::default();
    let node =
        ready(hosts.unlisted::<List>(0).alone().storage(disk.open()).timeout(Duration::from_millis(500)))
            .await;
    disk.set_full(true);
    within(async {
        while !node
            .command(1)
            .await
            .expect_err("it is full")
            .to_string()
            .contains("disk of this node is full")
        {}
    })
    .await;
    disk.set_full(false);
    within(async { while node.command(2).await.and(node.health().await).is_err() {} }).await;
}

#[tokio::test]
async fn timeout_names_a_refused_connection() {
    let hosts = Hosts::new();
    let builder = hosts.unlisted::<List>(0).cluster(["127.0.0.1:1"]);
    let node = builder.timeout(Duration::from_millis(200)).start().await.expect("it starts");
    let mut error = String::new();
    within(async {
        while !error.contains("127.0.0.1:1: ") {
            error = node.read(|_| ()).await.expect_err("it is alone").to_string();
        }
    })
    .await;
    assert!(error.contains("refused"), "{error}");
}
