//! Tests of servers on replicated nodes, with files and sockets.

use crate::support::{TestClient, cluster};
use quorate::GroupId;
use quorate_kv::keyspace::limits::VALUE_BYTES;
use quorate_kv::keyspace::{Blob, Command, Split, WriteOperation};
use quorate_server::Store;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::task::JoinSet;

/// Time limit of a request, including its time in the queue.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time without requests after which all groups are quiescent.
const IDLE_TIME: Duration = Duration::from_secs(1);
/// Time in which each node gets the groups that it should lead.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn pipelined_writes_are_applied_in_order() {
    let data = TempDir::new().expect("a directory");
    let nodes = cluster(1, &data).await;
    let mut client = TestClient::connect(&nodes[0].1).await;
    // A single write, so that the requests arrive together.
    client.send_bytes("*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n".repeat(1000).as_bytes()).await;
    for number in 1..=1000 {
        assert_eq!(client.next_reply().await, number.to_string());
    }
}

#[tokio::test]
async fn acknowledged_writes_survive_their_node() {
    let data = TempDir::new().expect("a directory");
    let mut nodes = cluster(3, &data).await;
    let mut clients = Vec::new();
    for (_, served) in &nodes {
        clients.push(TestClient::connect(served).await);
    }
    for (client, key) in clients.iter_mut().zip(["a", "b", "c"]) {
        assert_eq!(client.request(&format!("SET {key} mine NX PX 60000")).await, "OK");
    }
    for client in &mut clients {
        client.assert_replies(&[("MGET a b c", "[\"mine\" \"mine\" \"mine\"]")]).await;
        client.assert_replies(&[("SET a other NX", "nil")]).await;
    }
    // The other two are a majority, whether this node led groups or not.
    let (stopped, _served) = nodes.remove(0);
    stopped.shutdown().await;
    let unavailable = clients.remove(0).request("SET a v").await;
    assert!(unavailable.starts_with("CLUSTERDOWN this node is stopping"), "{unavailable}");
    for client in &mut clients {
        client.assert_replies(&[("MGET a b c", "[\"mine\" \"mine\" \"mine\"]"), ("DEL none", "0")]).await;
    }
}

#[tokio::test]
async fn commands_on_all_keys_see_acknowledged_transactions() {
    let data = TempDir::new().expect("a directory");
    let nodes = cluster(3, &data).await;
    let mut client = TestClient::connect(&nodes[0].1).await;
    for _ in 0..15 {
        assert_eq!(client.request_until_served("MSET a 1 b 1 c 1 d 1 e 1 f 1").await, "OK");
        assert_eq!(client.request_until_served("DBSIZE").await, "6");
        assert_eq!(client.request_until_served("MSET g 1 h 1 i 1 j 1 k 1 l 1").await, "OK");
        let keys = client.request_until_served("KEYS *").await;
        assert_eq!(keys.matches('"').count(), 2 * 12, "{keys}");
        assert_eq!(client.request_until_served("MSET m 1 n 1 o 1 p 1 q 1 r 1").await, "OK");
        assert_eq!(client.request_until_served("FLUSHDB").await, "OK");
        assert_eq!(client.request_until_served("EXISTS m n o p q r").await, "0");
    }
}

#[tokio::test]
async fn status_shows_no_leader_without_a_majority() {
    let data = TempDir::new().expect("a directory");
    let mut nodes = cluster(3, &data).await;
    let mut client = TestClient::connect(&nodes[2].1).await;
    // The first leaders of the groups may be other nodes.
    let start = Instant::now();
    while !client.request("QUORATE.STATUS").await.contains("\"role\" \"leader\"") {
        assert!(start.elapsed() < LEADER_TIMEOUT, "this node leads no group");
        tokio::time::sleep(IDLE_TIME / 10).await;
    }
    // Idle groups become quiescent. Their leaders then notice failures by unanswered heartbeats.
    tokio::time::sleep(IDLE_TIME).await;
    for (replica, _served) in nodes.drain(..2) {
        replica.shutdown().await;
    }
    let start = Instant::now();
    while client.request("QUORATE.STATUS").await.contains("\"role\" \"leader\"") {
        assert!(start.elapsed() < LEADER_TIMEOUT, "it still leads a group");
        tokio::time::sleep(IDLE_TIME / 10).await;
    }
}

#[tokio::test]
async fn every_node_returns_the_token_of_a_grant_to_its_holder_alone() {
    let data = TempDir::new().expect("a directory");
    let nodes = cluster(3, &data).await;
    for (_, served) in &nodes {
        let mut client = TestClient::connect(served).await;
        // Keys of several groups with different leaders.
        for key in ["a", "b", "c", "d", "e", "f"] {
            if client.request(&format!("SET {key} mine NX PX 60000")).await == "nil" {
                client.assert_replies(&[(&format!("GET {key}"), "\"mine\"")]).await;
            }
            let token = client.request(&format!("FENCE {key} mine")).await;
            token.parse::<u64>().expect("a token");
            client
                .assert_replies(&[(&format!("FENCE {key}"), &token), (&format!("FENCE {key} other"), "nil")])
                .await;
        }
    }
}

#[tokio::test]
async fn requests_queue_for_admission_instead_of_failing() {
    let data = TempDir::new().expect("a directory");
    let nodes = cluster(1, &data).await;
    let set = |keys: [String; 2]| {
        let items = keys.map(|key| (key.as_str().into(), "v".into()));
        Command::Write(WriteOperation::SetAll { items: items.into() })
    };
    let mut clients = JoinSet::new();
    for client in 0..1000 {
        let store = Arc::clone(&nodes[0].0);
        clients.spawn(async move {
            for number in 0..5 {
                let keys = ["a", "b"].map(|key| format!("{key}:{client}:{number}"));
                // The first character is the group.
                match set(keys.clone()).split(|key| GroupId::new(u64::from(key[0] - b'a'))) {
                    Ok(Split::MultiGroup(parts, _)) if client % 4 == 0 => {
                        store.transact(parts).await.expect("not refused");
                    }
                    _ => {
                        let command = store.command(GroupId::new(0), set(keys)).await;
                        command.expect("not refused").await.expect("not refused");
                    }
                }
            }
        });
    }
    while let Some(ended) = clients.join_next().await {
        ended.expect("all was carried out");
    }
}

#[tokio::test]
async fn large_requests_queue_for_admission() {
    let data = TempDir::new().expect("a directory");
    let nodes = cluster(1, &data).await;
    let value = Blob::from("v".repeat(VALUE_BYTES).as_str());
    let mut clients = JoinSet::new();
    // More than a group allows in flight.
    for client in 0..48 {
        let (store, key) = (Arc::clone(&nodes[0].0), format!("{client}"));
        let items = vec![(key.as_str().into(), value.clone())];
        clients.spawn(async move {
            let command = Command::Write(WriteOperation::SetAll { items });
            let start = Instant::now();
            let done = match store.command(GroupId::new(0), command).await {
                Ok(reply) => reply.await.map(drop),
                Err(unavailable) => Err(unavailable),
            };
            // On a slow disk, some requests may time out.
            assert!(
                done.is_ok() || start.elapsed() >= REQUEST_TIMEOUT,
                "{done:?} after {:?}",
                start.elapsed()
            );
            done.is_ok()
        });
    }
    let ended = clients.join_all().await;
    assert!(ended.contains(&true), "no request succeeded");
}
