//! Tests of servers on replicated nodes, with files and sockets.

use crate::locks::wait_for_leader;
use crate::support::{TestClient, cluster, data_directory};
use std::time::{Duration, Instant};

/// Time in which a node notices that it has no majority.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn pipelined_writes_are_applied_in_order() {
    let data = data_directory();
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
    let data = data_directory();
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
    // The other two are a majority, whether this node led or not.
    let (stopped, _served) = nodes.remove(0);
    stopped.shutdown().await;
    let unavailable = clients.remove(0).request("SET a v").await;
    assert!(unavailable.starts_with("CLUSTERDOWN this node is stopping"), "{unavailable}");
    for client in &mut clients {
        client.assert_replies(&[("MGET a b c", "[\"mine\" \"mine\" \"mine\"]"), ("DEL none", "0")]).await;
    }
}

#[tokio::test]
async fn frontend_ends_with_the_reason_of_its_node() {
    let data = data_directory();
    let (node, _served) = cluster(1, &data).await.remove(0);
    let frontend = node.frontend();
    node.shutdown().await;
    assert!(tokio::time::timeout(LEADER_TIMEOUT, node.ended(&frontend)).await.expect("it ends").is_some());
}

#[tokio::test]
async fn commands_on_all_keys_see_acknowledged_transactions() {
    let data = data_directory();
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
    let data = data_directory();
    let mut nodes = cluster(3, &data).await;
    let leader = wait_for_leader(&nodes).await;
    nodes.swap(leader, 2);
    let mut client = TestClient::connect(&nodes[2].1).await;
    for (node, _served) in nodes.drain(..2) {
        node.shutdown().await;
    }
    let start = Instant::now();
    while client.request("QUORATE.STATUS").await.contains("\"role\" \"leader\"") {
        assert!(start.elapsed() < LEADER_TIMEOUT, "it still leads");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn every_node_returns_the_token_of_a_grant_to_its_holder_alone() {
    let data = data_directory();
    let nodes = cluster(3, &data).await;
    for (_, served) in &nodes {
        let mut client = TestClient::connect(served).await;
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
