//! Tests of `quorate-server-client` with nodes in this process.

use crate::support::{TIMEOUT, TestClient, TestServer, cluster, data_directory, without_timers};
use quorate_server::ServerNode;
use quorate_server_client::{Client, Error, Request, blocking};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::{Instant, timeout_at};

type Nodes = Vec<(Arc<ServerNode>, TestServer)>;

fn addresses(nodes: &Nodes) -> Vec<String> {
    nodes.iter().map(|(_, served)| served.address.to_string()).collect()
}

/// Three nodes, and a client that is connected to the first one.
async fn connect(data: &TempDir) -> (Nodes, Client) {
    let nodes = cluster(3, data).await;
    let client = Client::connect(addresses(&nodes)).await.expect("they run");
    (nodes, client)
}

/// Runs a test without timers, and with leases that need no renewal. A single node holds no elections.
async fn with_one_node(test: impl AsyncFnOnce(Client, &TestServer)) {
    let data = data_directory();
    let nodes = cluster(1, &data).await;

    without_timers(async {
        let client = Client::connect(addresses(&nodes)).await.expect("it runs");
        test(client.with_ttl(Duration::from_secs(3600)), &nodes[0].1).await;
    })
    .await;
}

fn now(name: &str) -> Request {
    Request::exclusive(name).wait(Duration::ZERO)
}

async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("it ends in time")
}

#[tokio::test]
async fn lock_excludes_other_requests_until_it_is_released_or_dropped() {
    with_one_node(async |client, _| {
        let first = client.lock("printer").await.expect("it is free");
        assert!(first.holds());
        assert_eq!(client.lock(now("printer")).await.expect_err("it is held"), Error::NotAcquired);
        let token = first.token();
        first.release().await.expect("it is held");
        let second = client.lock(now("printer")).await.expect("it is free");
        assert!(second.token() > token);
        drop(second);
        client.released().await;
        client.lock(now("printer")).await.expect("it is free");
    })
    .await;
}

#[tokio::test]
async fn readers_share_a_lock_and_a_semaphore_has_a_limit() {
    with_one_node(async |client, _| {
        let two = || Request::semaphore("gpu", 2).wait(Duration::ZERO);
        for (request, other) in [(Request::shared("catalogue"), now("catalogue")), (two(), two())] {
            let first = client.lock(request.clone()).await.expect("it is free");
            let second = client.lock(request).await.expect("it is shared");
            assert_eq!(client.lock(other.clone()).await.expect_err("it is held"), Error::NotAcquired);
            first.release().await.expect("it is held");
            second.release().await.expect("it is held");
            client.lock(other).await.expect("it is free");
        }
    })
    .await;
}

#[tokio::test]
async fn observer_sees_the_present_leader_and_then_each_change() {
    let data = data_directory();
    let (mut nodes, client) = connect(&data).await;
    let first = client.campaign("reports", "one").await.expect("nobody leads");
    let mut leaders = client.observe("reports");
    let [leader] = &within(leaders.next()).await.expect("they run")[..] else { panic!("one leads") };
    assert_eq!((leader.value.as_str(), leader.token), ("one", Some(first.token())));
    let next = tokio::spawn(async move { leaders.next().await.map(|present| (present, leaders)) });
    // The observer continues at another node.
    let (node, served) = nodes.remove(0);
    served.stop.send_replace(true);
    node.shutdown().await;
    // Unlike `release`, this has no time limit that an election could exceed.
    drop(first);
    let (present, mut leaders) = within(next).await.expect("no panic").expect("they run");
    assert_eq!(present, []);
    let second = client.campaign("reports", "two").await.expect("nobody leads");
    let [leader] = &within(leaders.next()).await.expect("they run")[..] else { panic!("one leads") };
    assert_eq!((leader.value.as_str(), leader.token), ("two", Some(second.token())));
    second.set_value("three").await.expect("it leads");
    let [leader] = &within(leaders.next()).await.expect("they run")[..] else { panic!("one leads") };
    assert_eq!((leader.value.as_str(), leader.token), ("three", Some(second.token())));
    let [held] = &client.locks("rep").await.expect("they run")[..] else { panic!("one is held") };
    assert_eq!(
        (held.name.as_str(), &held.holders[0].value, held.waiter_count),
        ("reports", &leader.value, 0)
    );
}

#[tokio::test]
async fn withdrawn_request_leaves_the_queue() {
    with_one_node(async |client, served| {
        let held = client.lock("printer").await.expect("it is free");
        let mut observer = TestClient::connect(served).await;
        tokio::select! {
            result = client.lock("printer") => panic!("it is held: {result:?}"),
            () = observer.wait_for_waiter() => {}
        }

        held.release().await.expect("it is held");
        client.lock("printer").await.expect("nobody else waits");
    })
    .await;
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn holder_and_waiter_continue_when_their_node_stops() {
    let data = data_directory();
    let (mut nodes, client) = connect(&data).await;
    let client = client.with_ttl(Duration::from_secs(10));
    let held = client.lock("printer").await.expect("it is free");
    let waiting = tokio::spawn({
        let client = client.clone();
        async move { client.lock("printer").await }
    });
    let (node, served) = nodes.remove(0);
    served.stop.send_replace(true);
    node.shutdown().await;
    // Longer than the lease: it is renewed through another node.
    tokio::time::sleep(Duration::from_secs(12)).await;
    assert!(held.holds() && !waiting.is_finished());
    let token = held.token();
    without_timers(held.release()).await.expect("it is held");
    let next = within(waiting).await.expect("no panic").expect("it is free");
    assert!(next.token() > token);
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn holder_learns_that_its_lock_is_in_jeopardy_and_then_lost() {
    let data = data_directory();
    let (nodes, client) = connect(&data).await;
    let ttl = Duration::from_secs(3);
    let held = client.with_ttl(ttl).lock("printer").await.expect("it is free");
    for (node, served) in nodes {
        served.stop.send_replace(true);
        node.shutdown().await;
    }

    // The lease and this limit are timers of one thread. They fire in order, however late that thread runs.
    let limit = Instant::now() + 2 * ttl;
    let error = timeout_at(limit, held.jeopardy(ttl / 3)).await.expect("the lease is not renewed");
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    assert!(held.remaining() <= ttl / 3);

    timeout_at(limit, held.lost()).await.expect("the lease expires");
    assert!(!held.holds());
    held.release().await.expect_err("it is lost");
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn holder_learns_that_its_session_was_closed() {
    let data = data_directory();
    let (nodes, client) = connect(&data).await;
    let held = client.lock("printer").await.expect("it is free");
    let locks = client.locks("printer").await.expect("they run");
    let session = locks[0].holders[0].session.expect("a session holds it");

    let mut other = TestClient::connect(&nodes[1].1).await;
    other.assert_replies(&[(&format!("LOCK.CLOSE {session}"), "OK")]).await;
    assert_eq!(within(held.lost()).await, Error::Expired);
    assert!(!held.holds());
}

#[tokio::test]
async fn blocking_client_releases_a_lock_at_the_end_of_its_scope() {
    let data = data_directory();
    let (nodes, _) = connect(&data).await;
    let addresses = addresses(&nodes);
    let blocking = move || {
        let client = blocking::Client::connect(addresses).expect("they run");
        let token = client.lock("printer").expect("it is free").token();
        let held = client.lock(now("printer")).expect("it is free");
        assert!(held.holds() && held.token() > token);
        held.set_value("busy").expect("it is held");
        let [Ok(holders)] = &client.observe("printer").take(1).collect::<Vec<_>>()[..] else {
            panic!("they run")
        };
        assert_eq!(holders[0].value, "busy");
        held.release().expect("it is held");
    };
    tokio::task::spawn_blocking(blocking).await.expect("no panic");
}

#[tokio::test]
async fn errors_name_the_nodes_and_no_password() {
    let refused =
        Client::connect(["127.0.0.1:1", "redis://ann:secret@127.0.0.1:2"]).await.expect_err("closed");
    let text = refused.to_string();
    assert!(text.contains("127.0.0.1:1: Connection refused") && text.contains("127.0.0.1:2"), "{text}");
    assert!(!text.contains("secret"), "{text}");
    assert_eq!(Client::connect(["http://ann:secret@x"]).await.expect_err("invalid"), Error::Address);
    let data = data_directory();
    let (_nodes, client) = connect(&data).await;
    let error = client.lock("x".repeat(65)).await.expect_err("too long");
    assert!(error.to_string().contains("lock name is longer than 64 bytes"), "{error}");
}
