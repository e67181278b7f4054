//! Clients outside the cluster, their keys and their watches.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use quorate::{CommandIndex, EntryMeta, Event, State, Timestamp};
use quorate_tokio::tls::Authority;
use quorate_tokio::{Client, ErrorKind, Query, Replica, StateError, StateMachine};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::durable::Sum;
use crate::nodes::{Hosts, List, TIMEOUT, init_first, kill, leader, numbers, ready, within};

/// Repeats the numbers of a list this many times.
#[derive(Serialize, Deserialize)]
pub struct Numbers(pub usize);

impl Query<List> for Numbers {
    type Reply = Vec<u32>;

    fn run(self, list: &List, _: Timestamp) -> Result<Vec<u32>, StateError> {
        Ok(list.0.repeat(self.0))
    }
}

/// Asks for a text of this length, which is quick to encode however long it is.
#[derive(Serialize, Deserialize)]
struct Padding(usize);

impl Query<List> for Padding {
    type Reply = String;

    fn run(self, _: &List, _: Timestamp) -> Result<String, StateError> {
        Ok(" ".repeat(self.0))
    }
}

pub async fn client<S: StateMachine>(addresses: &[String]) -> Client<S> {
    Client::of(addresses).timeout(TIMEOUT).connect().await.expect("a node serves")
}

#[tokio::test(start_paused = true)]
async fn overload_of_a_node_reaches_its_client_as_a_kind() {
    let hosts = Hosts::new();
    let builder = hosts.unlisted::<List>(0).alone().serve_clients();
    let _node = ready(builder.limits(|limits| limits.client_bytes = 0)).await;

    let client = Client::<List>::of(&hosts.addresses[..1]).timeout(Duration::from_secs(2));
    let result = async { client.connect().await?.command(1).await }.await;
    assert_eq!(result.map_err(|error| error.kind()), Err(ErrorKind::Overloaded));
}

/// `.ci/release` sets `QUORATE_RESTARTS` to 100.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/deep runs it"]
async fn rolling_restarts_leave_no_command_in_doubt_lost_or_doubled() {
    let restarts = std::env::var("QUORATE_RESTARTS").map_or(2, |count| count.parse().expect("a number"));
    let hosts = Hosts::new();
    let mut nodes = hosts.three_with::<List>(|node| node.serve_clients()).await;
    let is_over = &AtomicBool::new(false);
    let work = async |at: u32| {
        // It learns the other nodes from the first.
        let client = client::<List>(&hosts.addresses[..1]).await;
        let mut sent = Vec::new();
        while !is_over.load(Ordering::Relaxed) {
            sent.push(at << 24 | sent.len() as u32);
            client.command(sent[sent.len() - 1]).await.expect("it is repeated");
        }
        sent
    };
    let restart = async {
        for turn in 0..3 * restarts {
            let before = nodes[0].read(|list| list.0.len()).await.expect("a majority runs");
            within(nodes[0].wait_for(move |list| (list.0.len() > before + 128).then_some(())))
                .await
                .expect("it runs");
            let node = nodes.remove(0);
            if turn % 2 == 0 {
                kill(node).await
            } else {
                node.shutdown().await.expect("it ran")
            }
            nodes.push(ready(hosts.builder(turn % 3).serve_clients()).await);
        }
        is_over.store(true, Ordering::Relaxed);
    };
    let (sent, ()) = tokio::join!(join_all((0..64).map(work)), restart);
    let mut applied = numbers(&nodes[0]).await;
    applied.sort_unstable();
    println!("{} commands", applied.len());
    assert!(applied == sent.concat());
}

#[tokio::test]
async fn key_returns_its_first_reply_after_a_restart_of_everything() {
    let hosts = Hosts::new();
    let start = || ready(hosts.unlisted::<Sum>(0).alone().serve_clients());
    let node = start().await;
    assert_eq!(client::<Sum>(&hosts.addresses[..1]).await.command_with_key("order", 5).await, Ok(5));
    // A backup syncs the state, so the next start skips the command.
    node.backup(hosts.root.path().join("backup"), None).await.expect("there is space");
    kill(node).await;
    let node = start().await;
    let client = client::<Sum>(&hosts.addresses[..1]).await;
    assert_eq!(client.command(1).await, Ok(6));
    assert_eq!(client.command_with_key("order", 5).await, Ok(5));
    for (key, command, cause) in [("order".into(), 6, "another command"), ("x".repeat(129), 5, "too long")] {
        let error = client.command_with_key(key, command).await.expect_err("it is not valid");
        assert!(error.to_string().contains(cause) && !error.may_have_taken_effect(), "{error}");
    }
    assert_eq!(node.read(|state| state.sum).await, Ok(6));

    let restored = hosts.unlisted::<Sum>(1).restore(hosts.root.path().join("backup"), None);
    assert_eq!(ready(restored.expect("it is whole")).await.command_with_key("order", 5).await, Ok(5));
}

#[tokio::test]
async fn client_with_a_certificate_has_queries_and_locks_and_is_no_member() {
    let hosts = Hosts::new();
    let authority = Authority::open(hosts.root.path().join("ca"), "list").expect("a directory");
    let for_node = authority.issue_node("127.0.0.1").expect("a host");
    let node = ready(
        hosts
            .unlisted::<List>(0)
            .tls(for_node)
            .serve_query::<Numbers>()
            .serve_query::<Padding>()
            .init()
            .expect("it is empty"),
    )
    .await;
    let of = || Client::<List>::of(&hosts.addresses[..1]);
    let client =
        of().tls(authority.issue_client("worker").expect("a name")).connect().await.expect("it is known");

    let guard = client.lock("report").await.expect("it is free");
    assert!(node.try_lock("report").await.expect("it runs").is_none());
    client.command_under(&guard, 7).await.expect("it is held");
    assert_eq!(client.query(Numbers(2)).await, Ok(vec![7, 7]));
    let error = client.query(Padding(9 << 20)).await.expect_err("it is too large");
    assert!(error.to_string().contains("8 MiB") && !error.may_have_taken_effect(), "{error}");
    drop((guard, client));
    drop(within(node.lock("report")).await.expect("the client releases it before it ends"));

    let other = Authority::open(hosts.root.path().join("other"), "list").expect("a directory");
    let foreign = other.issue_client("worker").expect("a name");
    std::fs::copy(hosts.root.path().join("ca/ca.crt"), foreign.join("ca.crt")).expect("both exist");
    for stranger in [of(), of().tls(foreign)] {
        stranger
            .timeout(Duration::from_millis(500))
            .connect()
            .await
            .expect_err("it has no certificate of ours");
    }
}

#[tokio::test]
async fn client_that_no_node_can_serve_learns_why() {
    let hosts = Hosts::new();
    let _closed = ready(hosts.unlisted::<List>(0).alone()).await;
    let _open = ready(hosts.unlisted::<List>(1).alone().serve_clients().limits(|it| it.clients = 2)).await;
    let of = |at: usize| Client::<List>::of([&hosts.addresses[at]]).timeout(TIMEOUT);
    for (client, cause) in [(of(0), "`serve_clients`"), (of(1).name("Other"), "another application")] {
        let error = client.connect().await.expect_err("it is refused");
        assert!(error.kind() == ErrorKind::Setup && error.to_string().contains(cause), "{error}");
    }
    let first = of(1).connect().await.expect("there is capacity");
    let error = first.query(Numbers(1)).await.expect_err("it is not served");
    assert!(error.to_string().contains("`serve_query`"), "{error}");

    let of_other_release = Client::<Alarms>::of([&hosts.addresses[1]]).name("List").timeout(TIMEOUT);
    let error = of_other_release.connect().await.expect_err("its command is no number");
    assert!(
        error.kind() == ErrorKind::Setup && error.to_string().contains("`Command` has changed"),
        "{error}"
    );

    let of_locks = Client::<quorate_tokio::Locks>::of([&hosts.addresses[1]]).name("List").timeout(TIMEOUT);
    let second = of_locks.connect().await.expect("there is capacity");
    let error = second.command(()).await.expect_err("it is no number");
    assert_eq!((error.kind(), error.may_have_taken_effect()), (ErrorKind::Outdated, false), "{error}");
    within(async {
        let third = || of(1).timeout(Duration::from_millis(200)).connect();
        while !third().await.expect_err("there is no capacity").to_string().contains("too many clients") {}
    })
    .await;
    first.command(1).await.expect("the node has not applied anything that stops it");
}

/// Each command is an event under its key, and rings again after its milliseconds.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Alarms {
    due: Vec<(Timestamp, String)>,
    #[serde(skip)]
    events: Vec<Event>,
}

impl State for Alarms {
    type Command = (String, u64);
    type Reply = ();

    fn apply(&mut self, entry: EntryMeta, (key, millis): &(String, u64)) {
        self.due.push((entry.time.after(Duration::from_millis(*millis)), key.clone()));
        self.events.push(Event::new(key, &"set"));
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.due.iter().map(|(at, _)| *at).min()
    }

    fn tick(&mut self, entry: EntryMeta) {
        let rung = self.due.extract_if(.., |(at, _)| *at <= entry.time);
        self.events.extend(rung.map(|(_, key)| Event::new(key, &"rung")));
    }

    fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }
}

#[tokio::test]
async fn watch_has_the_events_of_commands_and_timers_and_continues_at_another_node() {
    let hosts = Hosts::new();
    let mut nodes = hosts.three_with::<Alarms>(|node| node.serve_clients()).await;
    let client = client::<Alarms>(&hosts.addresses[..1]).await;
    let mut watch = client.watch::<String>("jobs/", client.index().await.expect("a majority runs"));
    let mut next = async || within(watch.next()).await.map(|event| format!("{} {}", event.key, event.value));
    nodes[1].command(("jobs/1".into(), 3_600_000)).await.expect("a majority runs");
    assert_eq!(next().await.as_deref(), Ok("jobs/1 set"));
    kill(nodes.remove(0)).await;
    for key in ["jobs", "other/2", "jobs/2"] {
        client.command((key.into(), 20)).await.expect("a majority runs");
    }
    assert_eq!([next().await, next().await], ["jobs/2 set", "jobs/2 rung"].map(|it| Ok(it.into())));
}

#[tokio::test]
async fn watch_is_a_stream_that_ends_after_a_lasting_error() {
    use futures_util::{FutureExt, StreamExt};

    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Alarms>(0).alone()).await;
    let start = node.index().await.expect("it runs");
    let mut watch = node.watch::<String>("", start);
    assert!(StreamExt::next(&mut watch).now_or_never().is_none());
    for key in ["a", "b", "c"] {
        node.command((key.into(), 3_600_000)).await.expect("it runs");
    }

    // The method continues the request that the stream has begun, and the other way round.
    assert_eq!(within(watch.next()).await.expect("it runs").key, "a");
    let keys = watch.by_ref().take(2).map(|event| event.expect("it runs").key);
    assert_eq!(within(keys.collect::<Vec<_>>()).await, ["b", "c"]);

    let misread = node.watch::<u8>("", start).take(3).map(|event| event.err().map(|error| error.kind()));
    assert_eq!(within(misread.collect::<Vec<_>>()).await, [Some(ErrorKind::Encoding); 3]);

    node.shutdown().await.expect("it ran");
    let rest = watch.by_ref().map(|event| event.map_err(|error| error.kind()));
    assert_eq!(within(rest.collect::<Vec<_>>()).await, [Err(ErrorKind::Stopped)]);
    assert_eq!(watch.next().await.map_err(|error| error.kind()), Err(ErrorKind::Stopped));
}

/// Other keys change under a watch at the node `watched`. Then each of `count` nodes is restarted in turn,
/// with a `pause` before each.
async fn quiet_watch_survives(
    count: usize,
    watched: usize,
    pause: Duration,
    stop: impl AsyncFn(Replica<Alarms>),
) {
    let hosts = Hosts::new();
    let addresses = &hosts.addresses[..count];
    let settings = |at| hosts.unlisted::<Alarms>(at).cluster(addresses).serve_clients().snapshot_entries(4);
    let mut nodes = Vec::new();
    for at in 0..count {
        nodes.push(init_first(at, settings(at)).start().await.expect("it starts"));
    }
    for node in &nodes {
        within(node.ready()).await.expect("it runs");
    }

    // On a connection of this age, the first wait of the watch lasts until the restarts.
    let client = client::<Alarms>(&addresses[watched..=watched]).await;
    sleep(TIMEOUT).await;
    let mut watch = client.watch::<String>("quiet", client.index().await.expect("a majority runs"));
    let event = tokio::spawn(async move { watch.next().await });
    sleep(Duration::from_secs(1)).await;
    for _ in 0..20 {
        client.command(("other".into(), 3_600_000)).await.expect("a majority runs");
    }
    sleep(pause * 3 / 2).await;

    for at in 0..count {
        stop(nodes.remove(at)).await;
        nodes.insert(at, ready(settings(at)).await);
        sleep(pause).await;
    }
    client.command(("quiet".into(), 3_600_000)).await.expect("a majority runs");
    assert_eq!(within(event).await.expect("no panic").map(|event| event.value).as_deref(), Ok("set"));
}

#[tokio::test(start_paused = true)]
async fn quiet_watch_survives_a_rolling_restart() {
    for (count, watched) in [(1, 0), (3, 0), (3, 2)] {
        let shut_down = async |node: Replica<Alarms>| node.shutdown().await.expect("it ran");
        quiet_watch_survives(count, watched, Duration::from_secs(2), shut_down).await;
    }
}

#[tokio::test(start_paused = true)]
async fn quiet_watch_survives_being_moved_by_each_crash() {
    quiet_watch_survives(3, 0, Duration::from_secs(2), kill).await;
}

#[tokio::test(start_paused = true)]
async fn quiet_watch_survives_the_crash_of_the_last_node_that_has_its_events() {
    for (count, watched) in [(3, 2), (1, 0)] {
        quiet_watch_survives(count, watched, Duration::from_millis(100), kill).await;
    }
}

#[tokio::test]
async fn watch_from_an_index_that_is_gone_says_so() {
    let hosts = Hosts::new();
    let small = hosts.unlisted(0).alone().serve_clients().limits(|it| it.event_bytes = 1000);
    let (node, client): (Replica<Alarms>, Client<Alarms>) =
        (ready(small).await, client(&hosts.addresses[..1]).await);
    let mut last = CommandIndex::default();
    for _ in 0..20 {
        last = node.command_with_index(("key".into(), 3_600_000)).await.expect("it runs").1;
    }
    for handle in [&**node, &*client] {
        let error = handle.watch::<String>("", CommandIndex::default()).next().await.expect_err("it is gone");
        assert_eq!(error.kind(), ErrorKind::TooOld, "{error}");
        let recent = handle.watch::<String>("key", CommandIndex::new(last.get() - 1)).next().await;
        assert_eq!(recent.map(|event| event.index), Ok(last));
    }
}

#[tokio::test]
async fn watch_notices_that_its_cluster_was_restored() {
    let hosts = Hosts::new();
    let alarm = ("key".to_owned(), 3_600_000);
    let old = ready(hosts.unlisted::<Alarms>(0).alone()).await;
    let file = hosts.root.path().join("backup");
    old.command(alarm.clone()).await.expect("it runs");
    old.backup(&file, None).await.expect("there is space");
    let (_, lost) = old.command_with_index(alarm.clone()).await.expect("it runs");
    let new = ready(hosts.unlisted::<Alarms>(1).restore(&file, None).expect("it is whole")).await;
    new.command(alarm).await.expect("it runs");
    let error = within(new.watch::<String>("", lost).next()).await.expect_err("its last event is undone");
    assert_eq!(error.kind(), ErrorKind::TooOld, "{error}");
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn client_continues_in_a_restored_cluster_without_its_guard() {
    let hosts = Hosts::new();
    let file = hosts.root.path().join("backup");
    let old = ready(hosts.unlisted::<Alarms>(0).alone().serve_clients()).await;
    let client = client::<Alarms>(&hosts.addresses[..1]).await;
    let guard = client.lock_with_ttl("job", Duration::from_secs(3600)).await.expect("it is free");
    old.backup(&file, None).await.expect("there is space");
    kill(old).await;

    std::fs::remove_dir_all(hosts.directory(0)).expect("it is closed");
    let restored = hosts.unlisted::<Alarms>(0).serve_clients().restore(&file, None).expect("it is whole");
    let new = ready(restored).await;
    let (_, first) = new.read_with_index(|_| ()).await.expect("it runs");
    let mut watch = client.watch::<String>("", first);

    assert!(within(guard.lost()).await.to_string().contains("restored"));
    let alarm = || ("key".to_owned(), 3_600_000);
    // A caller that leaves does not take the news with it.
    assert!(client.command(alarm()).now_or_never().is_none());
    tokio::task::yield_now().await;
    let error = client.command(alarm()).await.expect_err("it reports the restore");
    assert_eq!((error.kind(), error.may_have_taken_effect()), (ErrorKind::Restored, false));
    let error = client.command_under(&guard, alarm()).await.expect_err("the old cluster has granted it");
    assert_eq!(error.kind(), ErrorKind::LockLost);

    client.command(alarm()).await.expect("it continues");
    assert_eq!(within(watch.next()).await.map(|event| event.value).as_deref(), Ok("set"));
    assert!(within(client.lock("job")).await.expect("the old session is closed").token() > guard.token());
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn lock_that_is_asked_for_during_a_recovery_has_a_token_of_the_new_cluster() {
    let hosts = Hosts::new();
    let mut nodes = hosts.three_with::<List>(|builder| builder.serve_clients()).await;
    let at = leader(&hosts, &nodes[0]).await;
    let survivor = nodes.remove(at);
    let client = client::<List>(&hosts.addresses[at..=at]).await;
    let old_index = client.index().await.expect("a majority runs");
    join_all(nodes.into_iter().map(kill)).await;

    // The request reaches the log of the survivor, and the recovery applies it.
    let recover = async {
        sleep(Duration::from_millis(200)).await;
        kill(survivor).await;
        let retired = hosts.root.path().join("retired");
        std::fs::rename(hosts.directory(at), &retired).expect("it is closed");
        ready(hosts.unlisted::<List>(at).serve_clients().recover([retired]).expect("it is whole")).await
    };
    let (guard, _new) = tokio::join!(client.try_lock("job"), recover);

    let guard = guard.expect("the client continues").expect("no other guard holds the lock");
    // The indexes of a recovered cluster begin far beyond the old ones.
    assert!(guard.token() > old_index.get() + 1_000);
}

/// Replies with its command as a `T`, and emits that.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Echo<T, const VERSION: u8> {
    #[serde(skip)]
    events: Vec<Event>,
    last: T,
}

impl<T, const VERSION: u8> State for Echo<T, VERSION>
where
    T: From<u8> + Clone + Default + std::fmt::Debug + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    const VERSION: u8 = VERSION;
    type Command = u8;
    type Reply = T;

    fn apply(&mut self, _: EntryMeta, number: &u8) -> T {
        self.last = T::from(*number);
        self.events.push(Event::new("echo", &self.last));
        self.last.clone()
    }

    fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }
}

#[tokio::test]
async fn value_of_another_release_is_the_same_or_an_error() {
    let hosts = Hosts::new();
    let _node = ready(hosts.unlisted::<Echo<i64, 2>>(0).max_version(1).alone().serve_clients()).await;
    let unchanged = client::<Echo<i64, 1>>(&hosts.addresses[..1]).await;
    let changed = client::<Echo<u64, 1>>(&hosts.addresses[..1]).await;
    let start = changed.index().await.expect("it runs");

    assert_eq!(unchanged.command(100).await, Ok(100));
    let error = changed.command(100).await.expect_err("it would be 200");
    assert_eq!((error.kind(), error.may_have_taken_effect()), (ErrorKind::Outdated, true), "{error}");

    assert_eq!(within(unchanged.watch::<i64>("echo", start).next()).await.map(|event| event.value), Ok(100));
    let error = within(changed.watch::<u64>("echo", start).next()).await.expect_err("it would be 200");
    assert_eq!(error.kind(), ErrorKind::Encoding, "{error}");
}

#[tokio::test]
async fn read_only_client_gets_queries_and_announcements() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<List>(0).alone().read_only_clients().serve_query::<Numbers>()).await;
    node.announce(&1_u32).expect("it is small");

    let client = client::<List>(&hosts.addresses[..1]).await;
    assert_eq!(within(client.connection().announcement()).await, Ok(1_u32));
    node.announce(&2_u32).expect("it is small");
    assert_eq!(within(client.connection().announcement()).await, Ok(2_u32));

    assert_eq!(client.command(7).await.map_err(|error| error.kind()), Err(ErrorKind::Refused));
    assert_eq!(client.query(Numbers(1)).await, Ok(Vec::new()));
}

#[tokio::test]
async fn announcement_of_another_cluster_is_ignored() {
    let hosts = Hosts::new();
    let other = ready(hosts.unlisted::<List>(0).alone().serve_clients()).await;
    let own = ready(hosts.unlisted::<List>(1).alone().serve_clients()).await;
    other.announce(&1_u32).expect("it is small");

    let client =
        Client::<List>::of(None::<String>).lazy().timeout(TIMEOUT).connect().await.expect("it starts");
    let (cluster, _) = own.node().joined().await.expect("it runs");
    client.connection().redirect(cluster, &hosts.addresses[..2]);
    client.command(7).await.expect("the second address serves");

    assert_eq!(numbers(&own).await, [7]);
    assert_eq!(futures_util::FutureExt::now_or_never(client.connection().announcement::<u32>()), None);
}

#[tokio::test]
async fn key_outlasts_other_callers_and_a_restart_with_a_larger_table() {
    let hosts = Hosts::new();
    let node = |table_bytes| {
        let mut keys = quorate::exactly_once::KeyLimits::default();
        keys.retention = 100 * TIMEOUT;
        keys.table_bytes = table_bytes;
        ready(hosts.unlisted::<List>(0).alone().limits(|limits| limits.keys = keys))
    };

    let small = node(64).await;
    let first = small.command_with_key("a", 1).await.expect("the table is empty");
    small.command_with_key("b", 2).await.expect("the table has space for two");
    let refused = small.command_with_key("c", 3).await.expect_err("the table is full");
    assert_eq!((refused.kind(), refused.may_have_taken_effect()), (ErrorKind::Overloaded, false));
    small.command(4).await.expect("it has no key");
    kill(small).await;

    // The replay refuses the same command again.
    let large = node(1024).await;
    assert_eq!(large.command_with_key("a", 1).await, Ok(first));
    large.command_with_key("c", 3).await.expect("the table has space now");
    assert_eq!(numbers(&large).await, [1, 2, 4, 3]);
}

#[tokio::test]
async fn late_retry_with_its_first_index_fails_and_has_no_effect() {
    let hosts = Hosts::new();
    let mut keys = quorate::exactly_once::KeyLimits::default();
    keys.retention = Duration::ZERO;
    keys.table_bytes = 8 * quorate::exactly_once::KeyLimits::KEY_BYTES;
    let node =
        ready(hosts.unlisted::<List>(0).alone().serve_clients().limits(|limits| limits.keys = keys)).await;
    let client = client::<List>(&hosts.addresses[..1]).await;

    for (key, handle) in [("local", &**node), ("remote", &*client)] {
        let since = handle.index().await.expect("it serves");
        let first = handle.command_with_key_since(key, since, 1).await.expect("the key is new");
        assert_eq!(handle.command_with_key_since(key, since, 1).await, Ok(first));
        for number in 0..8 {
            handle.command_with_key(format!("{key} {number}"), 0).await.expect("the keys have expired");
        }

        let error = handle.command_with_key_since(key, since, 1).await.expect_err("the key is forgotten");
        assert_eq!((error.kind(), error.may_have_taken_effect()), (ErrorKind::Forgotten, true));
    }
    assert_eq!(numbers(&node).await.iter().sum::<u32>(), 2);
}
